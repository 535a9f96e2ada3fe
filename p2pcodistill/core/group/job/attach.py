"""Attaches the ranks of a user-launched job to their site's node: rank 0 connects, and broadcasts the outcome to the
others."""

from __future__ import annotations

import contextlib
import json
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import timedelta
from types import TracebackType
from typing import TYPE_CHECKING

import torch.distributed as dist

from p2pcodistill.core.config.site import JOB_KEY_VARIABLE, NODE_VARIABLE, CoreSpec
from p2pcodistill.core.config.strict import parse_model
from p2pcodistill.core.diagnostics import warn
from p2pcodistill.core.distributed.consensus import WAIT_TOLD_S
from p2pcodistill.core.distributed.ranks import Ranks, new_gloo_group
from p2pcodistill.core.group.job.key import read_job
from p2pcodistill.errors import AddressError, ConfigError, GroupError, IdentityError, MachineError, UserError

if TYPE_CHECKING:
    from p2pcodistill.core.group.job.link import JobLink

MEETING_TIMEOUT = timedelta(minutes=30)
"""How long ranks wait for each other to call `join`: as long as torch does for a gloo collective."""
_ERRORS = {kind.__name__: kind for kind in (AddressError, ConfigError, IdentityError, MachineError)}


@dataclass(frozen=True, slots=True)
class Attachment:
    """One rank's handle on its node. Only rank 0 has the `link`. `group` is only for broadcasts; None for a single rank."""

    spec: CoreSpec
    link: JobLink | None
    group: dist.ProcessGroup | None


def attach(timeout_s: float, spec_type: type[CoreSpec] = CoreSpec) -> Attachment:
    """Call it on every rank. Raises the same UserError on all of them if rank 0 has no key, or if the node refuses or does
    not answer in time.

    No other rank reads the key: if it failed before it has met the others, they would wait for it in vain.
    """
    from p2pcodistill.core.group.job.link import JobLink  # late: ranks that a node launches need none

    num_ranks = dist.get_world_size() if dist.is_initialized() else 1
    group = _meet() if num_ranks > 1 else None
    link, failure, text = None, "", ""
    if group is None or dist.get_rank() == 0:
        try:
            link = JobLink(read_job(), num_ranks, timeout_s)
            text = _checked(link, spec_type)
        except UserError as error:
            failure, text = type(error).__name__, str(error)
    failure, text = Ranks(group).broadcast_object([failure, text])
    if failure:
        raise _ERRORS.get(failure, GroupError)(text)
    return Attachment(_read(text, spec_type), link, group)


def _meet() -> dist.ProcessGroup | None:
    """A new gloo group of all ranks. It cannot distinguish a rank that is late from one that will never come: after
    MEETING_TIMEOUT, it raises MachineError."""
    rank = dist.get_rank()
    advice = (
        f"look at the output of each machine: all need {NODE_VARIABLE} and {JOB_KEY_VARIABLE}, and perhaps "
        "GLOO_SOCKET_IFNAME"
    )
    words = f"rank {rank} has waited for {WAIT_TOLD_S} s for the others to call p2pcodistill.join."
    try:  # a group of its own, because its timeout would also limit each later transfer
        with warn.if_slow(WAIT_TOLD_S, f"{words} Unless they are still busy, {advice}"):
            meeting = dist.new_group(backend="gloo", timeout=MEETING_TIMEOUT)
    except RuntimeError as error:
        why = str(error).strip().partition("\n")[0]
        raise MachineError(
            f"rank {rank} has not met the others in p2pcodistill.join, which waits for up to "
            f"{MEETING_TIMEOUT / timedelta(minutes=1):g} min ({why}). If some need longer to get there, give "
            f"init_process_group a longer timeout, and call torch.distributed.barrier() before it; otherwise {advice}"
        ) from None
    group = new_gloo_group()
    dist.destroy_process_group(meeting)
    return group


def _read(text: str, spec_type: type[CoreSpec]) -> CoreSpec:
    return parse_model(spec_type, json.loads(text), source="the node's settings")


def _checked(link: JobLink, spec_type: type[CoreSpec]) -> str:
    """The node's settings. If this release cannot follow them, the link is closed, and ConfigError raised."""
    try:
        _read(link.spec, spec_type)
    except ConfigError as error:
        link.close(0, "has another release of p2pcodistill")
        raise ConfigError(f"install the same release of p2pcodistill as at the node: {error}") from None
    return link.spec


@contextlib.contextmanager
def without_traceback() -> Iterator[None]:
    """If a UserError from this context ends the script, it is shown without a traceback: the script is not at fault."""
    try:
        yield
    except UserError as error:
        refusal, show = error, sys.excepthook

        def tell(kind: type[BaseException], uncaught: BaseException, at: TracebackType | None) -> None:
            if uncaught is refusal:
                sys.stderr.write(f"p2pcodistill: {refusal}\n")  # in one piece, among those of other ranks
            else:
                show(kind, uncaught, at)

        sys.excepthook = tell
        raise
