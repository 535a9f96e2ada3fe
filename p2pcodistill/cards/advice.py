"""In words: which of its models a site should use, and the figures behind that. None of this leaves the site."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from p2pcodistill.assembly.state import SiteState
from p2pcodistill.core.words import counted, printable
from p2pcodistill.metrics.scores import few_rows_caveat, show
from p2pcodistill.own_model.events import ModelsCompared

_NAMES = {"own": "personalised model", "lone": "local-only baseline"}
_ORDER = ("own", "global", "lone")
_TINY = 0.0005
_FEW_OF_A_CLASS = 10
"""With fewer rows of a class, one or two of them can decide which model has the lower loss."""
_FIGURES = {
    "auc": "AUC",
    "f1": "F1",
    "micro_f1": "F1",
    "accuracy": "accuracy",
    "token_accuracy": "token accuracy",
    "rmse": "RMSE",
    "c_index": "C-index",
    "calibration_error": "calibration error",
    "mean_risk": "mean predicted risk",
}


def difference_in_words(difference: Sequence[float], *, caveat: str | None = None) -> str:
    """A difference, which may be followed by the ends of its interval: `-0.042 (-0.061 to -0.020)`."""
    sizes = [abs(number) for number in difference if number]
    if sizes and min(sizes) < _TINY <= max(sizes) < 1:  # an exponent would stand out from the others
        value, *interval = (f"{number:+.4f}" for number in difference)
    else:
        value, *interval = (show(number) if number < 0 else f"+{show(abs(number))}" for number in difference)
    remarks = "; ".join(filter(None, [" to ".join(interval), caveat]))
    return f"{value} ({remarks})" if remarks else value


@dataclass(frozen=True, slots=True)
class Advice:
    """What a site has `compared`. It `has_global_model` or has codistilled; it `is_private` if it has `[privacy]`."""

    compared: ModelsCompared
    has_global_model: bool = True
    is_private: bool = False

    @classmethod
    def of(cls, state: SiteState) -> Advice | None:
        """None until the site has compared its models."""
        compared = state.scores.compared
        return None if compared is None else cls(compared, state.has_global_model, state.privacy is not None)

    @property
    def loss_name(self) -> str:
        """Such as `log loss`."""
        return printable(self.compared.loss_name)

    @property
    def models(self) -> list[str]:
        """The keys of those that were compared."""
        return [model for model in _ORDER if model in self.compared.losses]

    def name_of(self, model: str) -> str:
        """For people."""
        if model == "global" and not self.has_global_model:
            return "codistilled model"
        return _NAMES.get(model, f"{printable(model)} model")

    def loss_of(self, model: str) -> str:
        """With as many decimals as it takes to tell the losses apart."""
        losses = {loss for loss in self.compared.losses.values() if loss is not None}
        if (loss := self.compared.losses.get(model)) is None:
            return "not finite" if losses else "–"
        if len({*map(show, losses)}) == len(losses):
            return show(loss)
        return next(
            (f"{loss:.{n}f}" for n in (4, 5) if len({round(x, n) for x in losses}) == len(losses)), show(loss)
        )

    def against(self, model: str, other: str) -> str:
        """The loss of `model` minus that of `other`; empty if that is not known."""
        difference = self.compared.differences.get(f"{model}-{other}")
        return difference_in_words(difference) if difference else ""

    def has_intervals(self, other: str) -> bool:
        """Whether one of the differences `against` this model comes with an interval."""
        return any(len(self.compared.differences.get(f"{model}-{other}") or ()) > 1 for model in self.models)

    @property
    def rows(self) -> str:
        """What the figures are measured on."""
        num_rows, num_folds = self.compared.num_rows, self.compared.num_folds
        if num_rows is None:
            return "on the validation data"
        only = "only " if few_rows_caveat(num_rows) else ""
        if num_folds:
            return f"in {num_folds}-fold cross-validation over {only}{num_rows:,} examples"
        return f"on {only}{counted(num_rows, 'validation example')}"

    @property
    def _num_rarer_rows(self) -> int | None:
        """Of two classes: the rows of the rarer one; None otherwise."""
        if self._rate is None or self.compared.num_rows is None:
            return None
        return round(min(self._rate, 1 - self._rate) * self.compared.num_rows)

    @property
    def _doubt_of_gain(self) -> str:
        """A sentence if the rows leave open that the lone model is better than the recommended one."""
        difference = self.compared.differences.get(f"{self.compared.recommended}-lone")
        if not difference or (len(difference) > 1 and difference[-1] <= 0):
            return ""
        if len(difference) == 1:
            return " These data give no confidence interval, and cannot tell if it beats the local-only baseline."
        most = show(difference[-1])
        return f" There are too few examples to tell if it beats the local-only baseline: its loss may be {most} higher."

    @property
    def in_words(self) -> str:
        """Which model to use, and why: sentences, of which the first begins in lower case."""
        compared, chosen = self.compared, self.compared.recommended
        where = f" ({printable(compared.place)})" if compared.place else ""
        told = f"use the {self.name_of(chosen)}{where} at this site"
        others = [model for model in self.models if model != chosen]
        if (loss := compared.losses.get(chosen)) is None:
            told += ". No validation data have confirmed that."
        else:
            against = " and ".join(f"{self.loss_of(model)} for the {self.name_of(model)}" for model in others)
            told += f": its {self.loss_name} {self.rows} is {self.loss_of(chosen)}"
            told += f", against {against}." if others else "."
            if better := [of for of in others if (other := compared.losses[of]) is not None and other < loss]:
                told += (
                    f" The lower loss of the {' and the '.join(map(self.name_of, better))} is within chance,"
                )
                told += f" and the {self.name_of(chosen)} is usually the better choice."
            told += self._doubt_of_gain
            if others and (num_rarer := self._num_rarer_rows) is not None and num_rarer < _FEW_OF_A_CLASS:
                told += f" The rarer class has only {num_rarer} examples, so this choice is uncertain."
        if chosen != "global" and self.has_global_model:
            told += " For data of other sites, use the global model."
        if self.is_private and "own" in compared.losses:
            told += " The personalised model must not leave the site: differential privacy does not cover it."
        return told

    @property
    def figures(self) -> dict[str, dict[str, str]]:
        """What is shown beside the loss: by heading, and then by model."""
        metrics = self.compared.metrics
        return {
            heading: {
                model: show(value) for model, of in metrics.items() if (value := of.get(key)) is not None
            }
            for key, heading in _FIGURES.items()
            if any(key in of for of in metrics.values())
        }

    @property
    def rate(self) -> str:
        """Of two classes: the share of the rows that have the second; empty otherwise."""
        return "" if self._rate is None else show(self._rate)

    @property
    def _rate(self) -> float | None:
        return next(
            (rate for of in self.compared.metrics.values() if (rate := of.get("rate")) is not None), None
        )
