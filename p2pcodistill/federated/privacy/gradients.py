"""The sum of a batch's gradients, each row's clipped by itself. Opacus computes the gradients of several rows
at once; one row at a time needs none of its hooks, and so works for more models.

Axes of tensors: B rows, N trained weights.
"""

from __future__ import annotations

import contextlib
import warnings
from collections.abc import Callable, Generator, Iterator, Sequence
from typing import TypeAlias

import torch
from torch import Tensor, nn

from p2pcodistill.errors import ConfigError
from p2pcodistill.federated.privacy.accounting import import_opacus

Losses: TypeAlias = Callable[[Tensor], Tensor]
"""Given the indices of rows (int64, on the CPU), runs the model on them, and returns the loss of each."""

_NUM_PROBED_ROWS = 5
_MAX_CPU_NUMBERS = 1 << 22
"""For the gradients of the rows that a CPU computes together. More would leave its caches, and need fresh pages."""
_TOLERANCE, _ROUGH_TOLERANCE = 0.002, 0.05
"""How far rounding may move a row's gradient between a batch and that row alone, relative to its norm: in float32 on the
CPU, and with fewer bits, which GPUs may also use for float32."""
_ONE_BY_ONE = "set privacy.max_rows_at_once = 1 to compute each row by itself"
_REPLACED = {nn.RNNBase: "DPLSTM, DPGRU or DPRNN", nn.MultiheadAttention: "DPMultiheadAttention"}


class RowGradients:
    """The gradients of `losses` for the `trained` parameters of `model`. Between calls, the model is as it was."""

    def __init__(
        self, model: nn.Module, trained: Sequence[nn.Parameter], losses: Losses, max_rows: int
    ) -> None:
        """At most `max_rows` are computed together. Raises ConfigError for layers that Opacus cannot handle."""
        self._hooks = import_opacus().grad_sample.grad_sample_module.GradSampleHooks
        self._model, self._trained, self._losses, self._max_rows = model, trained, losses, max_rows
        known = {*trained}
        self._others = [each for each in model.parameters() if each.requires_grad and each not in known]
        self._layers = {
            layer for layer in model.modules() if not known.isdisjoint(layer.parameters(recurse=False))
        }
        for name, layer in model.named_modules():
            if isinstance(layer, nn.modules.batchnorm._BatchNorm) and layer.running_mean is None:
                raise _coupled(f"{name!r} takes its statistics from the batch")
            if max_rows == 1 and isinstance(layer, nn.MultiheadAttention):
                continue  # unlike a recurrent layer on a GPU, it has a backward pass in eval mode
            for kind, replacement in _REPLACED.items():
                if layer in self._layers and isinstance(layer, kind):
                    raise ConfigError(
                        f"the {type(layer).__name__} {name!r} has no gradients of single rows: use {replacement} of "
                        "opacus.layers at all sites"
                    )

    def clipped_sum(self, rows_B: Tensor, clip_norm: float) -> tuple[Tensor, Tensor]:
        """(sum_N in float64, losses_B). No row adds more than `clip_norm`, and one that is not finite adds nothing."""
        device = self._trained[0].device
        sum_N = torch.zeros(sum(each.numel() for each in self._trained), dtype=torch.float64, device=device)
        losses, max_rows = [torch.zeros(0, device=device)], self._max_rows
        if device.type == "cpu":
            max_rows = min(max_rows, max(1, _MAX_CPU_NUMBERS // len(sum_N)))
        with self._without_chance(), contextlib.closing(self._in_parts(rows_B, max_rows)) as parts:
            for gradients_BN, losses_B in parts:
                sum_N += _clipped(gradients_BN, clip_norm).sum(dim=0)
                losses.append(losses_B.to(device))
        return sum_N, torch.cat(losses)

    def require_independent(self, num_rows: int, clip_norm: float) -> None:
        """Raise ConfigError if, for a few rows, the gradient in a batch is not that of the row alone.

        Clipping bounds a row's influence only if that holds for all rows. This finds mistakes, but proves nothing.
        """
        # With the first and the last: rows may be sorted by length, and the longest decides about the padding.
        rows = {place * (num_rows - 1) // (_NUM_PROBED_ROWS - 1) for place in range(_NUM_PROBED_ROWS)}
        rows_B = torch.tensor(sorted(rows), device="cpu")
        with self._without_chance():
            together_BN = torch.cat([part_BN for part_BN, _ in self._in_parts(rows_B, self._max_rows)])
            try:
                with self._noting_precision() as is_rough:
                    alone_BN = torch.cat([self._of_one_row(row)[0] for row in torch.split(rows_B, 1)])
            except ValueError as error:  # as from a batch norm
                raise _coupled(f"a single row cannot be computed ({error})") from None
        for gradients_BN in (together_BN, alone_BN):  # as in a step; and NaN would pass any comparison
            gradients_BN[~gradients_BN.norm(dim=1).isfinite()] = 0.0
        tolerance = _ROUGH_TOLERANCE if any(is_rough) else _TOLERANCE
        limits_B = tolerance * alone_BN.norm(dim=1) + 1e-4 * clip_norm
        if bool(((together_BN - alone_BN).norm(dim=1) > limits_B).any()):
            advice = f"; {_ONE_BY_ONE}" if self._max_rows > 1 else ""
            raise _coupled("a row's gradient in a batch is not that of the row alone", advice)

    def _in_parts(self, rows_B: Tensor, max_rows: int) -> Generator[tuple[Tensor, Tensor]]:
        """In the order of the rows. Parts of one row come last, without hooks, which fail if a model squeezes that axis."""
        parts = rows_B.tensor_split(-(-len(rows_B) // max_rows)) if len(rows_B) else ()
        with self._hooked():
            yield from (self._of_rows(part_B) for part_B in parts if len(part_B) > 1)
        yield from (self._of_one_row(part_B) for part_B in parts if len(part_B) == 1)

    def _of_one_row(self, row_1: Tensor) -> tuple[Tensor, Tensor]:
        """Like `_of_rows`, without hooks."""
        loss_1 = self._losses_of(row_1)
        parts = torch.autograd.grad(loss_1.sum(), self._trained, materialize_grads=True)
        gradient_N = torch.cat([part.flatten().float().to(parts[0].device) for part in parts])
        return gradient_N[None], loss_1.detach().float()

    def _losses_of(self, rows_B: Tensor) -> Tensor:
        losses_B = self._losses(rows_B)
        if not isinstance(losses_B, Tensor) or losses_B.shape != rows_B.shape:
            raise ConfigError(
                f"the function of PrivateTraining has to return one loss for each row, {len(rows_B)} here: pass "
                'reduction="none", and average over any further axes'
            )
        return losses_B

    def _of_rows(self, rows_B: Tensor) -> tuple[Tensor, Tensor]:
        """(gradients_BN in float32, losses_B)"""
        losses_B = self._losses_of(rows_B)
        losses_B.sum().backward()  # type: ignore[no-untyped-call]
        parts, device = [], self._trained[0].device
        for parameter in self._trained:
            part = parameter.grad_sample  # type: ignore[attr-defined]
            if part is None and parameter.grad is None:  # it has no part in this loss
                part = parameter.new_zeros(len(rows_B), *parameter.shape)
            if not isinstance(part, Tensor) or part.shape != (len(rows_B), *parameter.shape):
                name = next(name for name, each in self._model.named_parameters() if each is parameter)
                raise ConfigError(
                    f"{name!r} has no gradient for each row: its layer has to be called with the rows on the first axis; "
                    f"freeze it, or {_ONE_BY_ONE}"
                )
            parts.append(part.reshape(len(rows_B), -1).float().to(device))
            parameter.grad = parameter.grad_sample = None  # type: ignore[attr-defined]
        return torch.cat(parts, dim=1), losses_B.detach().float()

    @contextlib.contextmanager
    def _without_chance(self) -> Iterator[None]:
        """Only layers with Opacus's hooks are in training mode, which these need. So norms keep their running statistics,
        and there is no dropout, whose seeded masks would shift for all rows when one is added."""
        modes = {layer: layer.training for layer in self._model.modules()}
        try:
            for layer in modes:
                layer.training = self._max_rows > 1 and layer in self._layers
            for parameter in self._others:
                parameter.requires_grad_(False)
            with torch.enable_grad():
                yield
        finally:
            for layer, mode in modes.items():
                layer.training = mode
            for parameter in self._others:
                parameter.requires_grad_(True)

    @contextlib.contextmanager
    def _noting_precision(self) -> Iterator[list[bool]]:
        """For each result of a layer within this context, whether it may have been rounded to less than float32."""
        is_rough: list[bool] = []

        def note(_layer: nn.Module, _inputs: object, output: object) -> None:
            if isinstance(output, Tensor) and output.is_floating_point():
                is_rough.append(output.element_size() < 4 or output.device.type != "cpu")

        with contextlib.ExitStack() as hooks:
            for layer in self._model.modules():
                if not isinstance(layer, torch.jit.ScriptModule):  # which takes no hooks
                    hooks.enter_context(layer.register_forward_hook(note))
            yield is_rough

    @contextlib.contextmanager
    def _hooked(self) -> Iterator[None]:
        self._model.zero_grad()
        if self._max_rows == 1:
            yield
            return
        try:
            hooks = self._hooks(self._model, loss_reduction="sum", strict=False)
        except NotImplementedError:
            trained = (item for item in self._model.named_modules() if item[1] in self._layers)
            name = next((name for name, layer in trained if [*layer.buffers()]), "a layer")
            raise ConfigError(
                f"{name!r} cannot be trained row by row: freeze it, or for a batch norm, use GroupNorm at all sites"
            ) from None
        try:
            with warnings.catch_warnings(), contextlib.ExitStack() as own_hooks:
                warnings.filterwarnings("ignore", "Full backward hook is firing")
                for layer in self._layers:
                    if isinstance(layer, nn.Conv2d):
                        own_hooks.enter_context(layer.register_forward_hook(_keep_in_plain_layout))
                yield
        finally:
            hooks.cleanup()
            self._model.zero_grad()


def _keep_in_plain_layout(layer: nn.Module, _inputs: object, _output: object) -> None:
    """Opacus misreads the input that it has kept if the channels are last in memory, as is usual on GPUs. `contiguous`
    would leave the strides of a single pixel as they are."""
    for kept in getattr(layer, "activations", [])[-1:]:
        kept[0] = kept[0].flatten().view(kept[0].shape)


def _clipped(gradients_BN: Tensor, clip_norm: float) -> Tensor:
    norms_B = gradients_BN.square().sum(dim=1).sqrt()  # `norm` keeps a running sum, which loses small squares
    factors_B = torch.where(norms_B.isfinite(), (clip_norm / (norms_B * (1 + 1e-5))).clamp(max=1.0), 0.0)
    return gradients_BN.nan_to_num_(0.0, 0.0, 0.0).mul_(factors_B[:, None])


def _coupled(what: str, advice: str = "") -> ConfigError:
    return ConfigError(
        f"{what}, so clipping would not protect it: a row's loss must depend neither on other rows (statistics of the "
        f"batch, padding without a mask) nor on chance (random augmentation){advice}"
    )
