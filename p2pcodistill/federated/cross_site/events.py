"""The events of testing models at a site, and of the consensus model."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.federated.results.events import DIGEST_CHARS as DIGEST_CHARS

OWN, MEMBER, CONSENSUS, GLOBAL, LONE = KINDS = ("own", "member", "consensus", "global", "lone")
"""The kinds of tested models: the one that this site has kept, the one that another member has kept, the mean of these, the
global model, and the one that this site has trained alone."""
MAX_FIGURES = 8
MAX_FIGURE_NAME_CHARS = 32


@dataclass(frozen=True, slots=True)
class ModelTested(Event):
    """The script's `test` has scored a model on `num_rows` of this site's test data.

    It replaces an earlier result of the same `kind` and `owner`."""

    name: ClassVar[str] = "model-tested"
    kind: str
    owner: str
    """The site that has trained the model; empty for the consensus and the global model."""
    digest: str
    """Of the weights that may travel, in hexadecimal. It is the same at all sites that have tested this model."""
    num_rows: int
    figures: dict[str, float]
    """In the script's order. In a record, a figure that is undefined at this site is None."""


@dataclass(frozen=True, slots=True)
class ModelNotTested(Event):
    """There are no figures of a model, for example because `test` has raised an exception.

    The `reason` may quote the site's data, so it never leaves the site."""

    name: ClassVar[str] = "model-not-tested"
    kind: str
    owner: str
    reason: str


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
