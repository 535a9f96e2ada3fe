"""What a site's events say of the model that it has kept, and of those that it has tested."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from pathlib import Path

from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.node_events import GroupJoined, NodeStarted
from p2pcodistill.core.telemetry.state.site import CoreState
from p2pcodistill.core.telemetry.training_events import TrainingRefused
from p2pcodistill.core.words import counted, printable, whole
from p2pcodistill.results.events import (
    GLOBAL,
    MEMBER,
    OWN,
    ModelNotSaved,
    ModelNotTested,
    ModelSaved,
    ModelTested,
    WeightsSetAside,
    model_in_words,
)

_BESIDE_RESULT = ("replaced", "uncontributed")
"""The causes of `WeightsSetAside` in a launch that also ends with a result."""


@dataclass(frozen=True, slots=True)
class SiteMetrics:
    """The `figures` of one model at one site. The fields are those of `ModelTested`; None is an undefined figure."""

    kind: str
    owner: str
    digest: str
    num_rows: int
    figures: dict[str, float | None]


@dataclass
class ResultStatus(CoreState):
    """The part of a site's state that concerns its result and `test=`. Models go by `model_in_words`."""

    tested: dict[str, SiteMetrics] = field(default_factory=dict)
    untested: dict[str, ModelNotTested] = field(default_factory=dict)
    kept_model: ModelSaved | None = None
    unsaved_model: ModelNotSaved | None = None
    set_aside: WeightsSetAside | None = None
    """The last weights that were no result, since the node has started; None once a later launch has made up for them."""
    is_set_aside_earlier: bool = False
    """Whether the ranks have been launched again since then, as after a crash."""
    testing_members: tuple[str, ...] = ()
    _of_last_launch: tuple[dict[str, SiteMetrics], ModelSaved | None, ModelNotSaved | None] | None = None

    def take(self, event: Event) -> None:
        """See `CoreState`."""
        super().take(event)
        match event:
            case GroupJoined():  # it will end with other models, or test them again
                self._of_last_launch = self.tested, self.kept_model, self.unsaved_model
                self.tested, self.untested = {}, {}
                self.kept_model = self.unsaved_model = None
                self.is_set_aside_earlier = True
                if self.set_aside and self.set_aside.cause in _BESIDE_RESULT:
                    self.set_aside = None
            case TrainingRefused() if self._of_last_launch is not None:
                self.tested, self.kept_model, self.unsaved_model = self._of_last_launch
            case ModelTested(kind, owner):
                self.untested.pop(model := model_in_words(kind, owner), None)
                self.tested[model] = SiteMetrics(kind, owner, event.digest, event.num_rows, {**event.figures})
            case ModelNotTested(kind, owner):
                self.tested.pop(model := model_in_words(kind, owner), None)
                self.untested[model] = event
            case ModelSaved():
                self.kept_model, self.unsaved_model = event, None
                if self.set_aside and self.set_aside.cause not in _BESIDE_RESULT:
                    self.set_aside = None
            case ModelNotSaved():
                self.kept_model, self.unsaved_model = None, event
            case WeightsSetAside():
                self.set_aside, self.is_set_aside_earlier = event, False
            case NodeStarted():
                self.testing_members, self.set_aside = tuple(event.testing_members), None

    def locate_in(self, run_folder: Path) -> None:
        """Name the files in the folder whose log was read. Events say where they were written, but the folder may have
        been moved or copied since, and another run may have its place."""
        folder, late = run_folder.resolve(), self.unsaved_model
        if late and late.may_follow and (folder / Path(late.path).name).is_file():
            self.kept_model, self.unsaved_model = ModelSaved(late.step, late.path, late.has_changed), None
            self.warnings = [each for each in self.warnings if each != whole(late.why)]
        if kept := self.kept_model:
            self.kept_model = replace(kept, path=str(folder / Path(kept.path).name))

    @property
    def own_test(self) -> SiteMetrics | None:
        """Of the model with which the script has ended."""
        return self.tested.get(model_in_words(OWN, "")) or self.tested.get(model_in_words(GLOBAL, ""))

    def tests_in_words(self) -> Iterator[str]:
        """A line for each model but those of other members, which are left to the table."""
        yield from (result_news(cell) for cell in self.tested.values() if cell.kind != MEMBER)
        if self.kept_model is not None:
            yield result_news(self.kept_model)


def figure_in_words(value: float | None) -> str:
    """With the four digits that a card has, or with four decimals where that lines up shares and loses little."""
    if value is None:
        return "undefined"
    is_share = abs(value) <= 1 and (abs(value) >= 0.01 or round(value, 4) == value)
    return f"{value:.4f}" if is_share else f"{value:#.4g}".rstrip(".")


def result_news(event: SiteMetrics | ModelSaved | ModelTested | ModelNotTested) -> str:
    """What follows the site's name."""
    match event:
        case ModelNotTested():
            told = f"could not test {model_in_words(event.kind, event.owner)}: {event.reason}"
        case ModelSaved():
            told = f"the kept model is in {event.path}"
        case _:
            figures = ", ".join(f"{name} {figure_in_words(value)}" for name, value in event.figures.items())
            told = f"{model_in_words(event.kind, event.owner)} has {figures} on {counted(event.num_rows, 'test example')}"
    return printable(told, max_characters=4000)
