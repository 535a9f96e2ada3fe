"""The events of masked sums, which the node writes, and these in words."""

from __future__ import annotations

from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.words import named

SCORES_SUM = "scores of the model"
"""How the title of an evaluation's sum begins. The model's digest follows."""


class SumAwaited(Event, name="sum-awaited"):
    """The sum `title` waits for these `members`, for at most `wait_s`; none: until they come, since too few are there,
    or since they `have_added` to this sum or an earlier one, or may have. Those `elsewhere` have another stage, or other
    revoked members. Short waits are not reported. One without a limit is reported again once it `is_long`."""

    title: str
    members: list[str]
    wait_s: float | None
    elsewhere: list[str]
    have_added: bool = False
    is_long: bool = False


class PartPublished(Event, name="part-published"):
    """The site's masked part of the `number`th sum `title` is about to leave. It comes from `num_rows` rows or people; None:
    the ranks have not told. Its masks cancel with those of the `members`, and the `recipients` may get the total."""

    title: str
    number: int
    num_rows: int | None
    num_bytes: int
    members: list[str]
    recipients: list[str]


class SumTaken(Event, name="sum-taken"):
    """The site has the total of the `number`th sum `title`, with the parts of `members`, each of `num_bytes`. The `absent`
    members did not come in time."""

    title: str
    number: int
    members: list[str]
    absent: list[str]
    num_bytes: int


class RowsLacking(Event, name="rows-lacking"):
    """The result of the site's sums lacks the rows of these `members`, each with the reason, and of the `retired` ones.
    Only the first kind has to be corrected."""

    members: dict[str, str]
    retired: list[str]

    @property
    def in_words(self) -> str:
        """For the user."""
        reasons = self.members | dict.fromkeys(self.retired, "it has retired")
        return f"the result lacks the rows of {', '.join(f'{name} ({why})' for name, why in reasons.items())}"


class RegressionFitted(Event, name="regression-fitted"):
    """The site has the exact regression that the `summary` describes. Its estimates are of this `measure`, such as odds
    ratios, and have this kind of `interval`. The four lists have an entry for each line as it is printed; `num_more` lines
    are left out. The `cautions` are what a reader of the estimates has to know."""

    summary: str
    measure: str
    interval: str
    depths: list[int]
    labels: list[str]
    estimates: list[str]
    p_values: list[str]
    num_more: int
    cautions: list[str]

    @property
    def rows(self) -> list[tuple[int, str, str, str]]:
        """The depth, label, estimate and p-value of each line."""
        return [*zip(self.depths, self.labels, self.estimates, self.p_values, strict=False)]

    @property
    def has_tests(self) -> bool:
        """Whether there are p-values."""
        return any(self.p_values)

    @property
    def heading(self) -> str:
        """As in `odds ratio (95% CI)`."""
        return f"{self.measure} ({self.interval})"

    @property
    def in_words(self) -> str:
        """The summary as a sentence."""
        return f"{self.summary[:1].upper()}{self.summary[1:]}."


class LengthChosen(Event, name="length-chosen"):
    """The run has `num_steps`, in which the `num_rows` training rows of `num_sites` are read `num_passes` times."""

    num_steps: int
    num_passes: float
    num_rows: int
    num_sites: int

    @property
    def in_words(self) -> str:
        """For the user."""
        whose = f"{self.num_sites} sites" if self.num_sites > 1 else "this site"
        why = f": {self.num_passes:.1f} passes over the {self.num_rows} training rows of {whose}"
        return f"makes {self.num_steps} steps{why if self.num_rows else ', since no rows are counted'}"


class ConvergenceJudged(Event, name="convergence-judged"):
    """On `num_rows` validation rows of `num_sites`, the model had these `losses` at these `steps`, the last of which is the
    end. The `verdict` is `improving`, `level`, `overfitted` or `unclear`. `stage` is that of the global model; 0 without
    one. A run that `has_head` began with a head from sums."""

    verdict: str
    steps: list[int]
    losses: list[float]
    num_rows: int
    num_sites: int
    stage: int
    has_head: bool


class StepsJudged(Event, name="steps-judged"):
    """On `num_rows` validation rows of `num_sites`, the head from sums has the `head_loss`, and the model after the steps
    the `trained_loss`. The better one is saved."""

    head_loss: float
    trained_loss: float
    num_rows: int
    num_sites: int

    @property
    def keeps_head(self) -> bool:
        """Whether the saved model is the one before the first step."""
        return not self.trained_loss < self.head_loss

    @property
    def in_words(self) -> str:
        """For the user."""
        whose = f"{self.num_sites} sites" if self.num_sites > 1 else "this site"
        figures = (
            f"on {self.num_rows} validation rows of {whose}, the loss is {self.head_loss:.4g} with the head from sums "
            f"alone, and {self.trained_loss:.4g} after the steps"
        )
        if self.keeps_head:
            return (
                f"the steps have not improved the model, so it is saved without them: {figures}. Next time, "
                "training.num_steps = 0 spares their cost, or a lower training.learning_rate may help"
            )
        return f"the steps are kept, since they have lowered the validation loss: {figures}"


def sum_in_words(event: SumAwaited | SumTaken, *, is_exact: bool = False) -> str | None:
    """What a site tells its user; None if there is nothing to say. The titles of the sums of a fit that `is_exact` mean
    nothing to the user."""
    if isinstance(event, SumTaken):
        if is_exact:
            absent = ", ".join(event.absent)
            return f"goes on without {absent}, which did not come in time" if absent else None
        if (event.number or not event.members) and not event.absent:
            return None
        without = f"; {', '.join(map(named, event.absent))} did not come in time" if event.absent else ""
        return f"has the sum {event.title!r} of {', '.join(map(named, event.members)) or 'nobody'}{without}"
    if event.wait_s is not None:
        how_long = f"for at most {event.wait_s:g} s"
    elif event.have_added:
        how_long = "without a limit, since totals with and without a member give its part away"
    else:
        how_long = "without a limit, as too few are there to hide a part (sums.min_members). Have them start their nodes"
    if event.is_long:
        how_long += (
            ". If they have left for good, list them under `retired` at all sites, or have the lead run `p2pcodistill "
            "revoke --keep`"
        )
    what = "the sums" if is_exact else f"the sum {event.title!r}"
    told = f"waits for {', '.join(map(named, event.members))} to add to {what}, {how_long}"
    if event.title.startswith(SCORES_SUM):
        told += ". A member that evaluates another model adds to another sum: all need the same one"
    if event.elsewhere:
        told += (
            f". {', '.join(event.elsewhere)} has another global_model.stage, or other revoked members: make them the same, "
            "and restart the nodes"
        )
    return told
