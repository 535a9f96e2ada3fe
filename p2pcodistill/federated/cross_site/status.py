"""What a site's events say of the members' kept weights, and of the consensus model."""

from __future__ import annotations

from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING

from p2pcodistill.assembly.features import StatePart
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.node_events import GroupExited, GroupJoined, NodeStarted, NodeStopped
from p2pcodistill.core.telemetry.training_events import TrainingRefused
from p2pcodistill.federated.cross_site.events import ConsensusSaved, KeptWeightsAwaited

if TYPE_CHECKING:
    from p2pcodistill.assembly.state import SiteState


@dataclass
class CrossSiteStatus(StatePart):
    """The part of a site's state that concerns `cross_site`."""

    consensus: ConsensusSaved | None = None
    kept_awaited: KeptWeightsAwaited | None = None
    _of_last_launch: ConsensusSaved | None = None

    def take(self, event: Event, state: SiteState) -> None:
        """See `StatePart`."""
        match event:
            case GroupJoined():
                self._of_last_launch, self.consensus = self.consensus, None
            case TrainingRefused():
                self.consensus = self._of_last_launch
            case ConsensusSaved():
                self.consensus = event
            case KeptWeightsAwaited():
                self.kept_awaited = event if event.members else None
                state.note_wait(event.members, "end", None)
            case NodeStarted() | GroupExited() | NodeStopped():
                self.kept_awaited = None

    def locate_in(self, run_folder: Path) -> None:
        """See `StatePart`."""
        if consensus := self.consensus:
            self.consensus = replace(consensus, path=str(run_folder.resolve() / Path(consensus.path).name))
