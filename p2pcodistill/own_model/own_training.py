"""Makes a site's own model once the global one is done, in the same way for the reference loop and those of libraries."""

from __future__ import annotations

import contextlib
import hashlib
import math
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol

import torch

from p2pcodistill.codistiller import Codistiller
from p2pcodistill.core.diagnostics import Warner, note
from p2pcodistill.core.files.atomic import replacing
from p2pcodistill.core.files.private import make_folder
from p2pcodistill.core.models.copying import copy_into, on_host
from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.core.strategies.divergence import has_diverged
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.metrics.paired import RowLosses
from p2pcodistill.own_model.choice import GLOBAL, OWN, compare_models
from p2pcodistill.own_model.events import OwnModelAdvanced
from p2pcodistill.own_model.own_model import OwnModel
from p2pcodistill.own_model.recommendation import recommend

SAVING_INTERVAL_S = 30.0
_MAX_SAVING_RATIO = 0.05
_NUM_REPORTS = 20


@dataclass(frozen=True, slots=True)
class Measured:
    """A model on the site's validation data: its `losses` row by row, or else their mean, and the task's `metrics`."""

    losses: RowLosses | float
    metrics: Mapping[str, float]

    @property
    def loss(self) -> float:
        """The mean."""
        return self.losses.mean if isinstance(self.losses, RowLosses) else self.losses


class Loop(Protocol):
    """What differs between training loops. All ranks call its methods."""

    @property
    def groups(self) -> Sequence[dict[str, Any]]:
        """Those of the optimizers' parameters."""

    @property
    def peak_rates(self) -> Sequence[float]:
        """The run's learning rate for each of these."""

    def student_of(self, codistiller: Codistiller) -> AbstractContextManager[OwnModel]:
        """While this lasts, `update` trains the model as the student of what it is now; see `student_of`."""

    def update(self, step: int) -> None:
        """Make the update after `step`, on the next batch."""

    def state_dict(self) -> dict[str, Any]:
        """What a restart needs besides the weights."""

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Go on from that."""

    def save(self) -> None:
        """Write the model as the site's own."""

    def measure(self) -> Measured:
        """Evaluate the model as the site's own; the result on rank 0 counts."""


def student_of(codistiller: Codistiller) -> OwnModel:
    """The `OwnModel` of the model that `codistiller` has trained."""
    context = codistiller.context
    outputs = context.gate.outputs
    return OwnModel(
        context.teachers.student, forward=context.forward, outputs=outputs.kind, class_axis=outputs.class_axis
    )


@torch.no_grad()
def shift_last_bias(codistiller: Codistiller) -> None:
    """Give the model the site's class frequencies, if it was trained for those of all. The bias of its logits is taken to be
    its last trained vector with a number for each class."""
    part, shift_K = _changed_part(codistiller), codistiller.logit_shift
    if shift_K is None:
        return
    state, own = part.read(), part.state()
    biases = [
        name
        for name, tensor in state.tensors.items()
        if tensor.shape == shift_K.shape and name not in state.buffers
    ]
    for name, cut in part.cut(dict.fromkeys(biases[-1:], shift_K)):
        own[name].add_(cut.to(own[name]))


def own_steps(share: float, run_steps: int) -> int:
    """The updates of the own model, at this `global_model.own_model_share`."""
    return math.ceil(round(share * run_steps, 6))


def make_own_model(
    codistiller: Codistiller,
    loop: Loop,
    *,
    num_steps: int,
    digest: str,
    folder: Path,
    report: Callable[[Event], None] | None = None,
) -> Measured | None:
    """On every rank: train the site's own model for `num_steps`, save it and evaluate it. Events go to `report` or the node.

    The model holds the global one before and afterwards. `folder` keeps the progress, which only counts for the global model
    with this `digest`; that of rank 0 is taken. Returns None if the node has asked to stop, or after a warning if it failed:
    the global model must not be lost for that. With several ranks, errors are raised, as the others cannot go on.
    """
    report = report or codistiller.report
    try:
        with (
            _restored(_changed_part(codistiller), loop.groups),
            loop.student_of(codistiller) as own,
        ):
            progress = _Progress(codistiller, loop, folder, f"{digest} {num_steps} {[*loop.peak_rates]}")
            if not _train(codistiller, loop, progress, num_steps, report):
                return None
            own.finish()
            if not has_diverged(codistiller.context):
                loop.save()
                return loop.measure()
            why = "its weights are not finite"
    except Exception as error:
        if codistiller.context.ranks.world_size > 1:
            error.add_note(
                "This happened while the own model was made: global_model.own_model_share = 0 leaves that out."
            )
            raise
        note("the own model has failed", error)
        why = f"{type(error).__name__}: {str(error).partition(chr(10))[0]}"
    warning = f"there is no own model ({why}): use the global one; global_model.own_model_share = 0 saves the attempt"
    Warner(report)(warning)
    return None


def recommend_one(
    codistiller: Codistiller, own: Measured | None, global_loss: float, file: Path, places: Mapping[str, Path]
) -> None:
    """For a library's loop: name the better of the two models in `file`, and tell the node. Only rank 0 does anything."""
    if (finished := codistiller.global_model) is not None:
        losses: dict[str, RowLosses | float] = {GLOBAL: global_loss, **({OWN: own.losses} if own else {})}
        recommend(compare_models(losses, loss_name="loss"), file, places, finished.digest, codistiller.report)


def _train(
    codistiller: Codistiller, loop: Loop, progress: _Progress, num_steps: int, report: Callable[[Event], None]
) -> bool:
    """Returns whether it has made all steps."""
    first = progress.load()
    report(OwnModelAdvanced(first, num_steps))
    for step in range(first, num_steps):
        if codistiller.votes_to_stop():
            progress.save(step)
            return False
        for group, rate in zip(loop.groups, loop.peak_rates, strict=True):
            group["lr"] = rate * OwnModel.rate_factor(step, num_steps)
        loop.update(step)
        if step + 1 == num_steps or progress.is_due():
            progress.save(step + 1, is_last=step + 1 == num_steps)
        if (num_steps - step - 1) % max(1, num_steps // _NUM_REPORTS) == 0:
            report(OwnModelAdvanced(step + 1, num_steps))
    return True


def _changed_part(codistiller: Codistiller) -> ModelPart:
    return codistiller.context.teachers.student.with_local()


@contextlib.contextmanager
def _restored(part: ModelPart, groups: Sequence[dict[str, Any]]) -> Iterator[None]:
    weights, rates = on_host(part.state()), [group["lr"] for group in groups]
    try:
        yield
    finally:
        copy_into(part.state(), weights)
        for group, rate in zip(groups, rates, strict=True):
            group["lr"] = rate


class _Progress:
    """A file for each rank, with its part of the weights. It can be made again, so one that does not fit is ignored."""

    def __init__(self, codistiller: Codistiller, loop: Loop, folder: Path, made_from: str) -> None:
        self._part, self._ranks = _changed_part(codistiller), codistiller.context.ranks
        self._loop = loop
        self._path = folder / f"rank-{self._ranks.rank}-of-{self._ranks.world_size}.pt"
        self._key = self._ranks.broadcast_object(hashlib.sha256(made_from.encode()).hexdigest())
        self._due_s = time.monotonic() + SAVING_INTERVAL_S

    def load(self) -> int:
        """Returns the number of steps that are made."""
        try:
            saved = torch.load(self._path, map_location="cpu", weights_only=True)
            step = int(saved["step"]) if saved["key"] == self._key else 0
        except Exception:  # torch raises all kinds for a damaged file
            step = 0
        lowest, highest = self._ranks.min_max(step)
        if not lowest or lowest != highest:
            return 0
        copy_into(self._part.state(), saved["weights"])
        if saved["loop"] is not None:
            self._loop.load_state_dict(saved["loop"])
        return step

    def is_due(self) -> bool:
        return bool(self._ranks.min_max(time.monotonic() >= self._due_s)[1])

    def save(self, step: int, *, is_last: bool = False) -> None:
        start_s = time.monotonic()
        state = None if is_last else self._loop.state_dict()
        saved = {"key": self._key, "step": step, "weights": on_host(self._part.state()), "loop": state}
        make_folder(self._path.parent)
        with replacing(self._path, self._path.with_suffix(".part"), is_synced=True) as staged:
            torch.save(saved, staged)
        now_s = time.monotonic()
        self._due_s = now_s + max(SAVING_INTERVAL_S, (now_s - start_s) / _MAX_SAVING_RATIO)
