"""What a node tells its ranks about the file of the kept model, and what they report of it and of tests."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from p2pcodistill.core.config.strict import StrictModel
from p2pcodistill.core.telemetry.event import Event

DIGEST_CHARS = 16
EARLIER_MODEL_FILE = "earlier-model.safetensors"
"""In a run folder: where releases up to 0.12.0 have left the kept model if they could not write a later one."""
OWN, MEMBER, CONSENSUS, GLOBAL, LONE = KINDS = ("own", "member", "consensus", "global", "lone")
"""The kinds of tested models: the one that this site has kept, the one that another member has kept, the mean of these, the
global model, and the one that this site has trained alone."""
MAX_FIGURES = 8
MAX_FIGURE_NAME_CHARS = 32


class ResultSpec(StrictModel):
    """Where the file goes, and what it says of itself."""

    run_folder: Path
    run: str
    site: str
    is_alone: bool = False


class ModelSaved(Event, name="model-saved"):
    """The file at `path` holds the model that the site has kept after `step` updates."""

    step: int
    path: str
    has_changed: bool = False
    """Whether `finish` has changed the weights of a script that saves them by itself."""


class ModelNotSaved(Event, name="model-not-saved"):
    """The model that the site has kept after `step` updates is not at `path`. The ranks have also warned of `why`."""

    step: int
    path: str
    why: str
    has_changed: bool = False
    has_diverged: bool = False
    is_unwritable: bool = False
    """Whether no such site writes that file, whatever its weights and its disk."""
    may_follow: bool = False
    """Whether rank 0 tries again as it exits, when it may no longer reach the node. Any file at `path` is then that one."""


class WeightsSetAside(Event, name="weights-set-aside"):
    """The weights after `step` updates do not become the result, and are at `path` unless there is a `failure`.

    The `cause` is `error`, `stop`, `replaced` for an earlier result that has taken their place, or `uncontributed` for
    changes that the final global model lacks."""

    step: int
    path: str
    cause: str
    error: str = ""
    """The type of the exception."""
    failure: str = ""

    def failed(self, failure: BaseException) -> WeightsSetAside:
        """The same for weights that this `failure` has kept from being saved."""
        return replace(self, failure=str(failure) or type(failure).__name__)


class ModelTested(Event, name="model-tested"):
    """The script's `test` has scored a model on `num_rows` of this site's test data.

    It replaces an earlier result of the same `kind` and `owner`."""

    kind: str
    owner: str
    """The site that has trained the model; empty for the consensus and the global model."""
    digest: str
    """Of the weights that may travel, in hexadecimal. It is the same at all sites that have tested this model."""
    num_rows: int
    figures: dict[str, float]
    """In the script's order. In a record, a figure that is undefined at this site is None."""


class ModelNotTested(Event, name="model-not-tested"):
    """There are no figures of a model, for example because `test` has raised an exception.

    The `reason` may quote the site's data, so it never leaves the site."""

    kind: str
    owner: str
    reason: str


def model_in_words(kind: str, owner: str) -> str:
    """As the site that tests it calls it."""
    if kind == MEMBER:
        return f"the model of {owner}"
    return {OWN: "its kept model", LONE: "its local-only baseline"}.get(kind, f"the {kind} model")
