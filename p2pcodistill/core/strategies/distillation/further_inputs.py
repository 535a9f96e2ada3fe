"""Distillation on inputs other than the training batch, such as written text.

The student needs a second forward pass for them, whose gradient is added to that of the script's pass. DDP and FSDP2 both
expect a single pass, so this module also prepares them for the second one. The teachers start without a recurrent state,
and neither the gate nor the fit sees their predictions.
"""

from __future__ import annotations

import weakref
from collections.abc import Mapping
from typing import Any

from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from p2pcodistill.core.losses.head_logits import HeadLogits
from p2pcodistill.core.models.forward import Forward, own_containers
from p2pcodistill.core.models.sharding import replicated_by_ddp, sharded_root, with_own_backward
from p2pcodistill.core.models.trial_runs import autograd_nodes_between
from p2pcodistill.core.strategies.base import Batch, Context
from p2pcodistill.core.strategies.distillation.comparison import Comparison
from p2pcodistill.errors import ConfigError


class FurtherInputs:
    """Computes the distillation loss on further inputs at one rank. If the model is sharded, all ranks make the same
    calls."""

    def __init__(self, context: Context, comparison: Comparison) -> None:
        self._context, self._comparison = context, comparison
        self._is_first_call = True
        self._ddp: DistributedDataParallel | None = None
        self._roots: list[weakref.ref[Tensor]] = []  # of the graphs that the next backward pass goes through

    def note_batch(self, batch: Batch) -> None:
        """Call this with each training batch, before `psi`."""
        logits: object = batch.logits
        self._roots = [weakref.ref(logits.hidden if isinstance(logits, HeadLogits) else batch.logits)]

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
        model, roots = self._context.model, [root for each in self._roots if (root := each()) is not None]
        if self._is_first_call and roots:
            _refuse_reentrant_ddp(loss, model)
            self._ddp, self._is_first_call = _ddp_that_finds_unused(roots[0]), False
        if self._ddp is not None and self._ddp.require_forward_param_sync:  # which is false under `no_sync`
            # These inputs may use weights that DDP has found unused by the batch, such as experts.
            self._ddp.reducer.prepare_for_backward([*roots, loss])
        return with_own_backward(loss, model)


def _ddp_that_finds_unused(output: Tensor) -> DistributedDataParallel | None:
    """The wrapper with `find_unused_parameters` that has returned `output`. All its outputs pass one function."""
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
