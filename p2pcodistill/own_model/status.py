"""What a site's events say of the models that it trains after the run, and of how they compare."""

from __future__ import annotations

from dataclasses import dataclass, field

from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.state.scores import ScoreState
from p2pcodistill.core.telemetry.state.site import CoreState
from p2pcodistill.core.telemetry.training_events import Evaluated
from p2pcodistill.own_model.events import (
    BaselineAdvanced,
    ModelsCompared,
    OwnModelAdvanced,
)


@dataclass
class ComparedScores(ScoreState):
    """The scores of the run's model, beside those of the site's other models."""

    compared: ModelsCompared | None = None
    """How the model of the last evaluation compares with the site's other models."""

    def update(self, event: Evaluated) -> None:
        """An evaluation outdates the comparisons."""
        super().update(event)
        self.compared = None


@dataclass
class ComparisonStatus(CoreState):
    """The part of a site's state that concerns its own model and its baseline."""

    scores: ComparedScores = field(default_factory=ComparedScores)
    later_progress: BaselineAdvanced | OwnModelAdvanced | None = None
    """How far the model is that the site trains after the run, if the state is `own model` or `baseline`."""

    def take(self, event: Event) -> None:
        """See `CoreState`."""
        super().take(event)
        match event:
            case BaselineAdvanced() | OwnModelAdvanced() if self.state != "stopping":
                self.state = "baseline" if isinstance(event, BaselineAdvanced) else "own model"
                self.later_progress = event
            case ModelsCompared():
                self.scores.compared = event
                if self.state in ("own model", "baseline"):
                    self.state = "serving" if self.neighbours else "finished"
