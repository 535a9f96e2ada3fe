"""The events of the members' kept weights, and of the consensus model."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from p2pcodistill.core.telemetry.event import Event


@dataclass(frozen=True, slots=True)
class ConsensusSaved(Event):
    """The file at `path` holds the plain mean of the weights that the `members` have kept."""

    name: ClassVar[str] = "consensus-saved"
    digest: str
    members: list[str]
    missing: list[str]
    """The members that train, and whose weights it does not hold."""
    path: str
    left_out: str = ""
    """In words: the tensors that have changed at this site, and that it lacks. It is tested with the site's own."""


@dataclass(frozen=True, slots=True)
class KeptWeightsAwaited(Event):
    """The site has done its own part, and waits for the weights that these `members` keep; for nobody if there are none."""

    name: ClassVar[str] = "kept-weights-awaited"
    members: list[str]
