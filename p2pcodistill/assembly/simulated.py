"""The codistiller of a script that is compared with training alone, by `simulate` or by its node. It does what a fair
comparison needs."""

from __future__ import annotations

import atexit
import hashlib
import math
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import torch
from torch import Tensor

from p2pcodistill.assembly.held_out import ValidationBatches
from p2pcodistill.assembly.this_site import Simulation, read_simulation
from p2pcodistill.codistiller import Codistiller
from p2pcodistill.core.checkpoint.snapshot import own_names
from p2pcodistill.core.codistill.training_log import Number
from p2pcodistill.core.codistill.validations import ValidationLog
from p2pcodistill.core.diagnostics import note
from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.distributed.shards import is_sharded
from p2pcodistill.core.group.joining import await_start
from p2pcodistill.core.losses.head_logits import HeadLogits
from p2pcodistill.core.models.forward import map_tensors
from p2pcodistill.core.models.hooks import add_forward_hook, add_forward_pre_hook
from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.core.strategies.base import Evaluate, unmeasured
from p2pcodistill.errors import ConfigError
from p2pcodistill.own_model.events import (
    OTHER_MODEL_LOGGED,
    RESTORED_LATE,
    RESTORED_LATE_CODE,
    UNSEEDED,
    ComparisonSpoilt,
    HeldOutCounted,
    ProgressTested,
    StartFingerprinted,
)
from p2pcodistill.results.changes import is_plain

_NUM_SAMPLED = 1 << 14
_NUM_TEST_POINTS = 20
"""Of a test curve. Without a planned length, its points are a tenth of the steps so far apart."""
_MAX_CHOSEN_SEED = 1 << 40
"""PyTorch seeds itself with a far larger number."""


class SimulatedCodistiller(Codistiller):
    """Begins together with the other sites, and reports fingerprints of its first weights and batch, and the size of
    its validations.

    On one machine, a short script could otherwise finish while its neighbours still import their libraries.
    """

    _is_compared = True

    def __init__(self, simulation: Simulation, *arguments: Any, **options: Any) -> None:
        await_start(simulation.start_file)
        self._is_at_real_site = simulation.start_file is None
        self.held_out = ValidationBatches()
        """The validation batches since the last update or logged loss."""
        self.counts_shown = True
        """False if a trainer adds them itself."""
        super().__init__(*arguments, **options)
        self.validations.fills_gaps = not self._is_at_real_site
        self._joined_weights = self._fingerprint_weights()
        self._first_weights: str | None = None
        self._first_batch: str | None = None
        self._inputs: dict[bool, str | None] = {}  # of the first call with gradients, and of that without
        self._has_stepped = False
        self._tested_step = 0 if simulation.has_test_curve else math.inf
        self._hook = None
        if not isinstance(model := self.context.model, torch.jit.ScriptModule):  # which takes no hooks
            self._hook = add_forward_pre_hook(model, _Hook(self._note_call), with_kwargs=True)

    def _note_call(self, arguments: Any, keywords: dict[str, Any]) -> None:
        if self._has_stepped or torch.is_grad_enabled() in self._inputs:
            return
        self._inputs[torch.is_grad_enabled()] = _fingerprint((arguments, [*keywords.values()]))
        if torch.is_grad_enabled():
            self._note_weights()

    def _note_weights(self) -> None:
        # A script may have loaded weights since it joined, unless its mode replaces them by a common start.
        if not self._collaboration.writes_weights:
            self._first_weights = self._fingerprint_weights()

    def loss(
        self,
        logits: Tensor | HeadLogits | None,
        inputs: Any,
        targets: Any = None,
        *,
        mask: Tensor | None = None,
    ) -> Tensor:
        """See `Codistiller`."""
        if not self._has_stepped and self._first_batch is None and torch.is_grad_enabled():
            self._first_batch = _fingerprint((inputs, targets))
            self._note_weights()
        if self.counts_shown and not (torch.is_grad_enabled() or self.context.judge.is_asking):
            self.held_out.add(inputs, targets, mask)
        return super().loss(logits, inputs, targets, mask=mask)

    def step(self, *, is_last: bool = False, num_tokens: int | None = None) -> None:
        """See `Codistiller`."""
        if not self._has_stepped:
            self._report_start()
            self._has_stepped = True
        self.held_out.clear()
        super().step(is_last=is_last, num_tokens=num_tokens)
        if not (is_last or self.stop_requested):
            self._extend_test_curve()

    def _extend_test_curve(self) -> None:
        """Call the script's `test`, if a point is due. `finish` measures the last one, and a failure ends the curve."""
        step, planned_steps = self.num_steps, self._planned_steps()
        interval_steps = planned_steps / _NUM_TEST_POINTS or max(10, step // 10)
        if step < self._tested_step + interval_steps or step == planned_steps:
            return
        if self._collaboration.has_mixed(step) is False:  # the point follows the next round
            return
        model, student = self.context.model, self.context.teachers.student
        # A real site makes no such call, so it takes no time.
        with self._stopwatch.paused(), self.global_weights(), self._in_call():
            metrics = self._tester.measure(student if student.module is model else ModelPart(model))
        self._tested_step = math.inf if metrics is None else step
        if metrics is not None:
            self.report(ProgressTested(step, metrics))

    def finish(self, evaluate: Evaluate = unmeasured, *, has_trainer: bool = False) -> None:
        """See `Codistiller`."""
        self._report_held_out()
        super().finish(evaluate, has_trainer=has_trainer)

    def _report_held_out(self) -> None:
        """A script may only log at rank 0, so the ranks cannot add their counts."""
        count, unit = self.held_out.count(Ranks())
        self.held_out.clear()
        if count:
            self.report(HeldOutCounted(count, unit, True, self.context.ranks.world_size > 1))

    def _count_validate(self) -> None:
        """On every rank: run `validate`. Inputs count once, also if it passes them again, or all ranks have the same."""
        held_out, seen = ValidationBatches(), dict[str | None, None]()

        def note_call(arguments: Any, keywords: dict[str, Any], output: Any) -> None:
            if (mark := _fingerprint((arguments, [*keywords.values()]))) is None or mark not in seen:
                seen[mark] = None
                held_out.add_call(arguments, keywords, output)

        model, ranks, judge = self.context.model, self.context.ranks, self.context.judge
        with ExitStack() as hooks:
            if self._hook is not None:
                hooks.enter_context(add_forward_hook(model, _Hook(note_call), with_kwargs=True))
            self.ending.validation_loss()
        if not judge.returns_metric:  # the loss is that of a sample of the batches that it shows
            held_out.clear()
            for batch in judge.shown.kept:
                with batch.opened() as opened:
                    held_out.add(*opened)
        lowest, highest = ranks.min_max(int.from_bytes(hashlib.sha256(repr(seen).encode()).digest()[:7]))
        count, unit = held_out.count(Ranks() if lowest == highest else ranks)
        if count:
            self.report(HeldOutCounted(count, unit, is_logged=False))

    def _report_start(self) -> None:
        self._inputs.pop(False, None)
        if self.context.judge.is_scripts:
            self._count_validate()
        if self._hook is not None:
            self._hook.remove()
        is_seeded = torch.initial_seed() <= _MAX_CHOSEN_SEED
        if self._is_at_real_site and not is_seeded:
            self.context.warn(UNSEEDED)
        self.report(
            StartFingerprinted(
                self.num_steps,
                self._first_weights,
                self._first_batch,
                self._joined_weights,
                inputs=self._inputs.get(True),
                held_out=self._inputs.get(False),
                is_seeded=is_seeded,
            )
        )

    def log(self, *, loss: Number | None = None, val_loss: Number | None = None, **metrics: Number) -> None:
        """See `Codistiller`."""
        is_of_global = val_loss is not None and self.has_global_model and not self.context.judge.is_asking
        if is_of_global and self.validations.has_left_result():
            self.context.warn(OTHER_MODEL_LOGGED)
            self.report(ComparisonSpoilt(OTHER_MODEL_LOGGED))
        if val_loss is not None and not self.context.judge.is_asking:
            self._report_held_out()
        super().log(loss=loss, val_loss=val_loss, **metrics)

    def close(self) -> None:
        """See `Codistiller`."""
        if self._hook is not None:  # a site that only teaches or tests makes no step
            self._hook.remove()
        if not self.validations.is_closed:
            atexit.register(_tell_late_restoring, self.validations)
        super().close()

    def _fingerprint_weights(self) -> str | None:
        own_name, local = own_names(self.context.model), self.context.teachers.student.local
        weights = self.context.model.named_parameters()
        trained = [weight for name, weight in weights if weight.requires_grad and own_name(name) not in local]
        return _fingerprint(trained[:4] + trained[-4:])


def _tell_late_restoring(validations: ValidationLog) -> None:
    """The log is closed by now, so `simulate` finds this line in the script's output."""
    if validations.has_other_model():
        note(f"{RESTORED_LATE} {RESTORED_LATE_CODE}")


class _Hook:
    """A hook around `forward` that does nothing in compiled code.

    Models that 0.14.0 or an earlier release has pickled before their first step name this class, and create it without
    `note`."""

    def __init__(self, note: Callable[..., None] | None = None) -> None:
        self._note = note

    def __call__(self, _: torch.nn.Module, *call: Any) -> None:
        if not torch.compiler.is_compiling() and self._note is not None:
            self._note(*call)


def held_out_of(codistiller: Codistiller) -> ValidationBatches | None:
    """For a trainer, which adds its validation batches to it from now on. None unless the run will get a verdict."""
    if not isinstance(codistiller, SimulatedCodistiller):
        return None
    codistiller.counts_shown = False
    return codistiller.held_out


def check_trial(codistiller: Codistiller, num_steps: float, lacking: str | None) -> None:
    """Before a trainer's `num_steps` under `simulate`: warn if they are too few for a verdict, and raise ConfigError
    if it is `lacking` something to validate."""
    if read_simulation() is None:
        return
    if lacking:
        raise ConfigError(
            f"the comparison with training alone needs validation losses: give the trainer {lacking}"
        )
    burn_in_steps = codistiller.context.config.burn_in_of(num_steps)
    if codistiller.has_teachers and not codistiller.has_budget and 0 < num_steps <= burn_in_steps:
        why = (
            f"all {num_steps} steps will be burn-in: train for longer, or lower codistillation.burn_in_steps"
        )
        codistiller.context.warn(why)


def _fingerprint(nested: Any) -> str | None:
    """A hash of a sample of each ordinary tensor in `nested`; None if there is none, as in a sharded model."""
    hashes: list[bytes] = []

    def add(tensor: Tensor) -> Tensor:
        if is_plain(tensor) and tensor.ndim and not (tensor.is_nested or is_sharded(tensor)):
            # An odd stride does not always hit the same column.
            sample = tensor.detach().as_subclass(Tensor).flatten()[:: tensor.numel() // _NUM_SAMPLED | 1]
            hashes.append(hashlib.sha256(repr(sample.tolist()).encode()).digest())
        return tensor

    map_tensors(add, nested)
    return hashlib.sha256(b"".join(hashes)).hexdigest()[:16] if hashes else None
