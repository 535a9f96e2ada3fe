"""The event that the ranks report of differential privacy."""

from __future__ import annotations

from p2pcodistill.core.telemetry.event import Event


class PrivacySpent(Event, name="privacy-spent"):
    """The ledger has been charged for `num_charged` of the `num_steps` that together have this guarantee for each `unit`."""

    num_charged: int
    num_steps: int
    epsilon: float
    delta: float
    unit: str

    @property
    def in_words(self) -> str:
        """The guarantee, and what is left of it. `unit` has not been made printable."""
        guarantee = f"epsilon = {self.epsilon:g} and delta = {self.delta:g} for each {self.unit}"
        return f"{guarantee}; {self.num_charged} of {self.num_steps} steps are spent"
