"""What the events of `script_events` add to a site's state, and which script it runs."""

from __future__ import annotations

from dataclasses import dataclass, field

from p2pcodistill.assembly.script_events import CardNoticed, FiguresAwaited, ScriptCompared
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.node_events import (
    EarlierTrainingFound,
    GroupExited,
    GroupStarted,
    NodeStarted,
    NodeStopped,
)
from p2pcodistill.core.telemetry.state.site import CoreState
from p2pcodistill.core.telemetry.training_events import AttemptBegun, EarlierTrainingAhead, TrainingRefused
from p2pcodistill.core.words import printable


@dataclass
class ScriptStatus(CoreState):
    """The part of a site's state that concerns its script and the members' cards."""

    script_digest: str | None = None
    crash: GroupExited | None = None
    """How the workers last ended since the node was started, unless that was with status 0."""
    notices: dict[str, str] = field(default_factory=dict)
    """The words of each `CardNoticed` that holds, by its kind and member."""
    figures_awaited: FiguresAwaited | None = None
    earlier_training: EarlierTrainingFound | None = None
    """What the weights contain that their user may have meant to get rid of."""
    has_changed_program: bool = False
    """Whether the site's last correction was another script or other arguments, and not a restart after Ctrl-C."""
    _script_compared: ScriptCompared | None = None
    _compared_before_launch: ScriptCompared | None = None

    def take(self, event: Event) -> None:
        """See `CoreState`."""
        if isinstance(event, AttemptBegun):
            self.has_changed_program |= self._program not in (None, event.program)
        super().take(event)
        match event:
            case NodeStarted():
                self.script_digest, self.notices = event.script_digest, {}
                self.crash = self.figures_awaited = None
            case NodeStopped():
                self.figures_awaited = None
            case GroupExited():
                self.crash = event if event.exit_status else None
            case CardNoticed(words=""):
                self.notices.pop(f"{event.kind} {event.member}", None)
            case CardNoticed():
                self.notices[f"{event.kind} {event.member}"] = printable(event.words)
            case EarlierTrainingAhead():
                self.has_changed_program = not event.was_interrupted
            case EarlierTrainingFound():
                self.earlier_training = event if event.changed or event.is_abandoned else None
            case FiguresAwaited():
                self.figures_awaited = event
            case ScriptCompared():
                self._script_compared = event
                self.state = "serving" if self.state == "baseline" else self.state
            case GroupStarted():
                self._compared_before_launch = self._script_compared
            case TrainingRefused():
                self._script_compared = self._script_compared or self._compared_before_launch
            case AttemptBegun(is_resumed=False):
                self.times.begin_attempt()
                self._script_compared = None

    @property
    def script_compared(self) -> ScriptCompared | None:
        """The verdict of `--baseline`. It no longer counts once the run is longer, or has begun anew."""
        compared = self._script_compared
        return compared if compared is not None and compared.step == self.step else None
