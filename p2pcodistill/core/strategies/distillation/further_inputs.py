"""Distillation on inputs other than the training batch, for written text and `Context.distil`.

The student needs a second forward pass for them, whose gradient is added to that of the script's pass. DDP and FSDP2 both
expect a single pass, so this module also prepares them for the second one. The teachers start without a recurrent state,
and neither the gate nor the fit sees their predictions.
"""

from __future__ import annotations

import math
import weakref
from collections.abc import Mapping
from typing import Any

from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from p2pcodistill.core.distributed.shards import full_tensor
from p2pcodistill.core.losses.head_logits import graph_output
from p2pcodistill.core.models.copying import same_random_numbers
from p2pcodistill.core.models.forward import Forward, State, own_containers
from p2pcodistill.core.models.sharding import replicated_by_ddp, sharded_root, with_own_backward
from p2pcodistill.core.models.trial_runs import autograd_nodes_between
from p2pcodistill.core.strategies.base import Batch, Context, Teachers, require_members
from p2pcodistill.core.strategies.distillation.comparison import TeacherComparison
from p2pcodistill.core.strategies.distillation.selection import TeacherSelection, TeacherWeights
from p2pcodistill.errors import ConfigError


class FurtherInputs:
    """Computes the distillation loss on further inputs at one rank. If the model is sharded, all ranks make the same
    calls."""

    def __init__(self, context: Context, selection: TeacherSelection, comparison: TeacherComparison) -> None:
        self._context, self._selection, self._comparison = context, selection, comparison
        self._step = 0
        self._has_run = self._has_inspected_wrapper = False
        self._ddp: DistributedDataParallel | None = None
        self._output: weakref.ref[Tensor] | None = None  # the output of the script's own forward pass
        # The losses of the further forward passes since then, if DDP's reducer needs them.
        self._losses: list[Tensor] = []

    def note_batch(self, batch: Batch, step: int) -> None:
        """Call this with each training batch, before the other methods."""
        self._output = weakref.ref(graph_output(batch.logits))
        self._step, self._losses = step, []

    def loss(self, inputs: Any, teachers: Teachers | None, mask: Tensor | None) -> Tensor | None:
        """Implements `Context.distil`, but returns None instead of a loss of 0."""
        bank = self._context.teachers
        if bank.student.module is not self._context.model:
            raise ConfigError(
                "context.distil runs the neighbours' models, but with shared=, they only send predictions: exchange weights"
            )
        if self._context.gate.outputs.kind == "none":
            raise ConfigError('context.distil compares predictions: pass join another outputs= than "none"')
        weight, shares = self._selection.weights(self._step) if teachers is None else self._named(teachers)
        is_first, self._has_run = not self._has_run, True
        if shares:
            return weight * self.psi(inputs, shares, self._forward_like_loop, mask)
        if not (is_first and bank.teachers):
            return None
        with same_random_numbers(bank.device):  # a dry run, so that errors show before burn-in ends
            shares = dict.fromkeys(bank.kinds, 1 / len(bank.kinds))
            return 0.0 * self.psi(inputs, shares, self._forward_like_loop, mask)

    def _named(self, teachers: Teachers) -> TeacherWeights:
        """Return the weights of the named `teachers` that are loaded and not expired."""
        if isinstance(teachers, str):
            raise ConfigError(f"teachers= takes a list of names: write teachers=[{teachers!r}]")
        context = self._context
        if context.members is not None:
            require_members(teachers, context.members, "teachers")
        usable = context.teachers.versions.keys() - context.limits.expired
        if not isinstance(teachers, Mapping):
            names = sorted(usable.intersection(teachers))
            return TeacherWeights(1.0, {name: 1 / len(names) for name in names})
        if not all(0 <= weight < math.inf for weight in teachers.values()):
            raise ConfigError(
                f"teachers= takes finite weights of at least 0, not {dict(teachers)}: correct them"
            )
        weights = {name: teachers[name] for name in sorted(usable.intersection(teachers)) if teachers[name]}
        total = sum(weights.values())
        return TeacherWeights(total, {name: weight / total for name, weight in weights.items()})

    def _forward_like_loop(self, model: nn.Module, inputs: Any, state: State) -> tuple[Tensor, State]:
        """Call the script's `forward`, and apply the loop's batch-independent post-processing, such as a temperature."""
        gate, (logits, state) = self._context.gate, self._context.forward(model, inputs, state)
        if isinstance(logits, Tensor):
            logits = gate.like_loop(gate.rearrangement.for_all_examples()(full_tensor(logits)))
        return logits, state

    def psi(
        self, inputs: Any, shares: Mapping[str, float], forward: Forward, mask: Tensor | None = None
    ) -> Tensor:
        """Run the student and the teachers in `shares` on the `inputs` with `forward`, and compare them."""
        context, comparison = self._context, self._comparison
        outputs = {name: context.teachers.runner.predict_stateless(name, inputs, forward) for name in shares}
        logits, _ = forward(sharded_root(context.model), own_containers(inputs), None)
        batch = comparison.whole(Batch(logits, inputs, None, mask))
        predictions = {name: comparison.align(name, outputs.pop(name), batch) for name in shares}
        return self._for_backward(comparison.psi(batch, predictions, shares))

    def _for_backward(self, loss: Tensor) -> Tensor:
        if not loss.requires_grad:
            return loss
        model, output = self._context.model, None if self._output is None else self._output()
        if output is not None and not self._has_inspected_wrapper:
            _refuse_reentrant_ddp(loss, model)
            self._ddp, self._has_inspected_wrapper = _ddp_that_finds_unused(output), True
        # `require_forward_param_sync` is False under `no_sync`.
        if output is not None and self._ddp is not None and self._ddp.require_forward_param_sync:
            # These inputs may use parameters that DDP has marked as unused in the training batch, such as other experts.
            self._losses.append(loss)
            self._ddp.reducer.prepare_for_backward([output, *self._losses])
        return with_own_backward(loss, model)


def _ddp_that_finds_unused(output: Tensor) -> DistributedDataParallel | None:
    """Return the DDP wrapper with `find_unused_parameters` that produced `output`, if any. All outputs of such a wrapper
    pass through one autograd function, which holds a reference to it."""
    for function in autograd_nodes_between(output, []):
        if hasattr(function, "ddp_weakref") and not function.ddp_weakref().static_graph:
            wrapper: DistributedDataParallel = function.ddp_weakref()
            return wrapper
    return None


def _refuse_reentrant_ddp(loss: Tensor, model: nn.Module) -> None:
    is_reentrant = any(
        each.name() == "CheckpointFunctionBackward" for each in autograd_nodes_between(loss, [])
    )
    if is_reentrant and replicated_by_ddp(dict(model.named_parameters())):
        raise ConfigError(
            "distillation on written text or other further inputs runs the model twice in a step, which "
            "DistributedDataParallel does not allow with reentrant checkpointing: checkpoint with use_reentrant=False"
        )
