"""A site's whole state: what the events of any site say of it, and a part for each feature whose events it has."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, cast

from pydantic import PlainSerializer, PlainValidator

from p2pcodistill.assembly.events import EVENTS
from p2pcodistill.assembly.features import FOLDERS, Feature, StatePart, feature, folder_of_event
from p2pcodistill.assembly.script_status import ScriptStatus
from p2pcodistill.assembly.simulation_status import SimulationStatus
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.node_events import FramePublished, NodeStarted
from p2pcodistill.core.telemetry.records import EventTypes
from p2pcodistill.core.telemetry.state.ending import shows_finish
from p2pcodistill.core.telemetry.state.saving import adapter_of, read_state_of
from p2pcodistill.core.telemetry.state.site import Shortfall
from p2pcodistill.core.telemetry.training_events import TrainingStarted
from p2pcodistill.own_model.status import ComparisonStatus
from p2pcodistill.results.status import ResultStatus

if TYPE_CHECKING:
    from p2pcodistill.federated.cross_site.events import ConsensusSaved
    from p2pcodistill.federated.cross_site.status import CrossSiteStatus
    from p2pcodistill.federated.global_model.status import BudgetState, GlobalModelState, GlobalModelStatus
    from p2pcodistill.federated.privacy.events import PrivacySpent
    from p2pcodistill.federated.privacy.status import PrivacyStatus
    from p2pcodistill.federated.sums.events import RegressionFitted
    from p2pcodistill.federated.sums.status import SumsStatus


def _saved(parts: dict[str, StatePart]) -> dict[str, Any]:
    return {folder: adapter_of(type(part)).dump_python(part, mode="json") for folder, part in parts.items()}


def _restored(saved: object) -> dict[str, StatePart]:
    if not isinstance(saved, dict) or saved.keys() - FOLDERS.keys():
        raise ValueError("these are no parts of this version's features")
    return {folder: adapter_of(feature(folder).state).validate_python(part) for folder, part in saved.items()}


@dataclass
class SiteState(ComparisonStatus, ResultStatus, ScriptStatus, SimulationStatus):
    """One site's state according to its records so far."""

    event_types: ClassVar[EventTypes] = EVENTS

    parts: Annotated[dict[str, StatePart], PlainValidator(_restored), PlainSerializer(_saved)] = field(
        default_factory=dict
    )
    """By the folders of their features, and in that order."""
    expects_global_model: bool = False
    """Whether the site's file asks for a global model, which is known before the workers have joined."""
    is_exact: bool = False
    """Whether the model comes from sums, and not from steps."""
    _num_trained: int = 0

    def take(self, event: Event) -> None:
        """See `CoreState`."""
        super().take(event)
        if isinstance(event, NodeStarted):
            self.expects_global_model = event.has_global_model
        elif isinstance(event, TrainingStarted):
            self.is_exact, self._num_trained = event.is_exact, event.num_parameters - event.num_frozen
        folder = None if event.name in EVENTS.by_name else folder_of_event(event.name)
        if folder is not None and folder not in self.parts:
            self.parts[folder] = feature(folder).state()
            self.parts = {each: self.parts[each] for each in FOLDERS if each in self.parts}
        for part in self.parts.values():
            part.take(event, self)

    def locate_in(self, run_folder: Path) -> None:
        """See `ResultStatus`."""
        super().locate_in(run_folder)
        for part in self.parts.values():
            part.locate_in(run_folder)

    @property
    def features(self) -> list[Feature]:
        """Those whose events the site has had."""
        return [*map(feature, self.parts)]

    @property
    def owes_comparison(self) -> bool:
        """Whether the baseline or the own model has been begun, and is not done."""
        return bool(self.later_progress) and not (self.scores.compared or self.script_compared)

    @property
    def state_in_words(self) -> str:
        """See `CoreState`."""
        if self.state == "training" and self.is_exact:
            return "fitting"
        if self.state == "stopped" and shows_finish(self) and not self.owes_comparison:
            return "finished"  # the node was only serving its peers
        told = (part.state_in_words(self) for part in self.parts.values())
        return next(filter(None, told), super().state_in_words)

    def exchange_shortfalls(self) -> list[Shortfall] | None:
        """See `CoreState`."""
        found = (part.exchange_shortfalls(self) for part in self.parts.values())
        return next((each for each in found if each is not None), None)

    def other_shortfalls(self) -> list[Shortfall]:
        """See `CoreState`."""
        return [each for part in self.parts.values() for each in part.other_shortfalls()]

    # --- what the views and the cards ask of single parts; None before their first event -----------------------------

    @property
    def cross_site(self) -> CrossSiteStatus | None:
        """The part of `cross_site`."""
        return cast("CrossSiteStatus | None", self.parts.get("federated.cross_site"))

    @property
    def consensus(self) -> ConsensusSaved | None:
        """The consensus model of the workers' last launch."""
        return None if self.cross_site is None else self.cross_site.consensus

    @property
    def sums(self) -> SumsStatus | None:
        """The part of `[sums]`."""
        return cast("SumsStatus | None", self.parts.get("federated.sums"))

    @property
    def regression(self) -> RegressionFitted | None:
        """The result of an exact fit since the workers last began."""
        return None if self.sums is None else self.sums.regression

    @property
    def privacy(self) -> PrivacySpent | None:
        """The last charge to the ledger."""
        part = cast("PrivacyStatus | None", self.parts.get("federated.privacy"))
        return None if part is None else part.spent

    @property
    def global_model(self) -> GlobalModelState | None:
        """The global model in the workers' current launch."""
        part = cast("GlobalModelStatus | None", self.parts.get("federated.global_model"))
        return None if part is None else part.launch

    @property
    def budget(self) -> BudgetState | None:
        """Its budget of tokens, if it has one."""
        part = cast("GlobalModelStatus | None", self.parts.get("federated.global_model"))
        return None if part is None else part.budget

    # --- what follows from these -------------------------------------------------------------------------------------

    @property
    def has_global_model(self) -> bool:
        """Whether the site trains a global model, or is about to."""
        return self.expects_global_model or self.global_model is not None

    def plain_bytes(self, published: FramePublished) -> int:
        """The size of a contribution also counts a byte of importance for each weight."""
        if self.global_model is None or not self._num_trained:
            return super().plain_bytes(published)
        return min(published.num_fp16_bytes, 2 * self._num_trained)

    @property
    def troubles(self) -> dict[str, str]:
        """See `TroublesChanged`."""
        return {} if self.global_model is None else self.global_model.troubles

    @property
    def numbers_frames_by_steps(self) -> bool:
        """With a budget of tokens, rounds number the frames."""
        return self.budget is None

    @property
    def done_share(self) -> float | None:
        """The share of the site's steps that is done, or else of the run's budget of tokens."""
        return super().done_share if self.num_steps or self.budget is None else self.budget.spent.share

    @property
    def time_left_s(self) -> float | None:
        """Without a number of steps, the seconds until the budget of tokens is spent."""
        left_s = super().time_left_s
        return (
            self.budget.time_left_s if left_s is None and self.budget and self.state == "training" else left_s
        )

    @property
    def shows_steps(self) -> bool:
        """False for a model that comes from sums, and while a global model may still turn out to come from sums."""
        has_begun = self.step or self.num_steps or self.later_progress
        return not self.is_exact and bool(has_begun or not self.has_global_model)

    @property
    def time_shares(self) -> dict[str, float]:
        """What the run's time has gone into; empty if that is unknown, or if the site makes no updates."""
        return self.times.shares if self.step and not (self.is_exact or self.only_evaluates) else {}


def read_state(path: Path) -> SiteState:
    """The state of the site whose events are logged in `path`."""
    state = read_state_of(path, SiteState)
    state.locate_in(path.parent)
    return state
