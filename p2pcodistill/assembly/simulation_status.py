"""What the events of a simulation add to a site's state."""

from __future__ import annotations

from dataclasses import dataclass

from p2pcodistill.assembly.simulation_events import FaultInjected, SyntheticMeasured
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.state.site import CoreState
from p2pcodistill.core.words import printable


@dataclass
class SimulationStatus(CoreState):
    """The part of a site's state that concerns injected faults, and simulations without training."""

    synthetic: SyntheticMeasured | None = None
    """Set if this is a whole simulation without training, and not a site."""
    num_faults: int = 0
    last_fault: str | None = None

    def take(self, event: Event) -> None:
        """See `CoreState`."""
        super().take(event)
        match event:
            case FaultInjected():
                self.num_faults += 1
                factor = "" if event.factor is None else f" by {event.factor:g}"
                whom = "" if self.synthetic is None else f" of {event.site}"
                self.last_fault = printable(f"{event.kind}{whom}{factor} at step {event.step}")
                if event.ends_node and self.synthetic is None:
                    self.state = "killed"
                    self.peers.last, self.peers.connected = self.peers.connected, set()
            case SyntheticMeasured():
                self.state = "simulating"
                self.step, self.num_steps, self.synthetic = event.step, event.num_steps, event

    @property
    def num_bytes_sent(self) -> int:
        """See `CoreState`. A simulation without training counts the bytes of all its sites."""
        return self.synthetic.num_bytes_sent if self.synthetic else super().num_bytes_sent
