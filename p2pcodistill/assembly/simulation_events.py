"""Events of a simulation: what it did to sites and links, and what it measured."""

from __future__ import annotations

from p2pcodistill.core.telemetry.event import Event


class FaultInjected(Event, name="fault-injected"):
    """The simulation injected a fault at `site`, which had completed `step` steps as far as its events told.

    `kind` is that of the scenario's fault, `factor` how many times slower a slowed site is, `offset_s` how far a clock is
    off from now on, and `does` what a hostile site does.
    """

    site: str
    kind: str
    step: int
    factor: float | None = None
    offset_s: float | None = None
    does: str | None = None

    @property
    def ends_node(self) -> bool:
        """Whether the fault ended the node that was running at the site."""
        return self.kind in ("kill", "replace", "hostile")


class RoundCompleted(Event, name="round-completed"):
    """In a lockstep arm, the site has mixed its weights after `step` updates, or the gradients for that update."""

    step: int


class SyntheticMeasured(Event, name="synthetic-measured"):
    """A simulation without training as a whole, at `step` of each site: what has been exchanged by now.

    Staleness is over all edges and the time up to now. `known_ratio` is the share of all pairs of sites in which one has
    learnt of the other. `num_deliveries` counts versions that came into use, once for each student.
    """

    step: int
    num_steps: int
    num_sites: int
    num_sites_up: int
    mean_staleness_steps: float | None
    max_staleness_steps: int
    known_ratio: float
    num_deliveries: int
    num_bytes_sent: int


class LinkCarried(Event, name="link-carried"):
    """What a simulated link between two `sites` carried in total, both ways, and how often it broke a connection."""

    sites: list[str]
    num_bytes: int
    num_cuts: int
    num_swallowed: int = 0
    """Pieces or payloads that a black hole swallowed."""
    num_packets_lost: int = 0
    """Packets that were lost, by the link's `loss_ratio`, and sent again."""
