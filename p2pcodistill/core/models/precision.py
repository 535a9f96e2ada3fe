"""Weight-only quantisation of teachers: weights are stored in a smaller dtype (*packed*), and unpacked when they are
used.

Matrices and kernels are packed; biases, norms and buffers are small and stay as they are. Computations get weights in the
student's own dtype, so any model runs as before, with or without autocast, and predicts in that dtype. With `float16`,
the predictions are exactly those of weights that were sent as fp16.

PyTorch's own quantisation does not fit: `torch.ao.quantization` is deprecated and its dynamic kernels run only on CPUs,
torchao is another dependency and does not support LSTMs, and neither can load new weights in place. `nn.utils.parametrize`
would expose packed tensors as parameters, whose dtype many models look up in their forward pass.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Literal, TypeAlias

import torch
from torch import Tensor, nn

from p2pcodistill.core.checkpoint.snapshot import Identity, identity
from p2pcodistill.core.models.copying import in_training_mode, merged_by_eval, set_mode
from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.errors import ConfigError

Precision: TypeAlias = Literal["float32", "float16", "bfloat16", "int8"]

_DTYPES = {"float16": torch.float16, "bfloat16": torch.bfloat16, "int8": torch.int8}
_MIN_ROW_LENGTH = 64
_PACKED = "_p2pcodistill_packed"


class PackedTensor:
    """A weight as `rows * scale`. int8 has one scale per row; the others have a single one, which is 1 unless the weight
    would overflow."""

    def __init__(self, weight: Tensor, dtype: torch.dtype) -> None:
        self._shape, self._dtype = weight.shape, weight.dtype
        rows = weight.detach().reshape(-1, _row_length(weight.shape))
        self._rows = torch.empty_like(rows, dtype=dtype)
        self._scale = rows.new_ones(len(rows) if dtype == torch.int8 else 1, 1, dtype=torch.float32)
        self.copy_(weight.detach())

    @property
    def tensors(self) -> tuple[Tensor, Tensor]:
        """Its memory."""
        return self._rows, self._scale

    @property
    def num_bytes(self) -> int:
        """Memory used."""
        return sum(tensor.nbytes for tensor in self.tensors)

    @property
    def device(self) -> torch.device:
        """The device that holds the weight."""
        return self._rows.device

    def copy_(self, weight: Tensor) -> None:
        """Take the values of a tensor of the same shape on the same device, like `Tensor.copy_`."""
        rows = weight.reshape(self._rows.shape).float()
        if self._rows.dtype == torch.int8:
            scale = rows.abs().amax(1, keepdim=True).div_(127)
            # A row of zeros has the scale 0.
            self._rows.copy_((rows / scale.clamp_min(torch.finfo(torch.float32).tiny)).round_())
        else:
            # Weights beyond fp16's range, moved there by a delta frame or sent in a wider dtype, must not become infinite.
            scale = (rows.abs().amax() / torch.finfo(self._rows.dtype).max).clamp_min_(1).view(1, 1)
            self._rows.copy_(rows / scale)
        self._scale.copy_(scale)

    def unpack(self) -> Tensor:
        """The weight in its own shape and dtype, in new memory."""
        wide = torch.promote_types(self._dtype, torch.float32)
        return self._rows.to(wide).mul_(self._scale).to(self._dtype).view(self._shape)


class _Weight:
    """A class attribute in place of a parameter. An attribute of the instance takes precedence: see `_hold`."""

    def __init__(self, name: str) -> None:
        self._name = name

    def __get__(self, module: nn.Module, owner: type) -> Tensor:
        packed: dict[str, PackedTensor] = module.__dict__[_PACKED]
        return packed[self._name].unpack()


def copy_packed(
    part: ModelPart, precision: Precision, device: torch.device | None
) -> tuple[ModelPart, dict[str, PackedTensor]]:
    """A frozen copy of `part` in eval mode that keeps its weights in `precision`, and those of them that are packed, as
    `pack_weights` returns them. Without a `device`, it stays where `part` is, which may be several.

    Raises ConfigError if a sharded model cannot be kept so."""
    if not part.is_sharded:
        copied = part.copy()
        set_mode(copied.module if device is None else copied.module.to(device), is_training=False)
        return copied, pack_weights(copied, precision)
    if precision == "int8" or (precision != "float32" and part.make_copy is not None):
        raise ConfigError(
            f'codistillation.teacher_precision = "{precision}" cannot be had for this sharded model: use "bfloat16" with '
            "fully_shard alone, and otherwise remove the key, and let make_teacher= choose the dtype"
        )
    copied = part.copy(_DTYPES.get(precision))
    copied.module.eval()
    return copied, {}


def load_packed(
    part: ModelPart, packed: Mapping[str, PackedTensor], tensors: Iterable[tuple[str, Tensor]]
) -> None:
    """Copy these `tensors`, by name, into what `copy_packed` has returned."""
    with torch.no_grad(), in_training_mode(part.module):
        targets = part.state()
        for name, tensor in tensors:
            if name not in targets and name not in packed:
                continue  # it only tells something about the model
            if name not in packed and targets[name].shape != tensor.shape:
                # A buffer that the forward pass has resized: `copy_` needs one of the old shape.
                path, _, buffer_name = name.rpartition(".")
                targets[name] = targets[name].new_empty(tensor.shape)
                setattr(part.module.get_submodule(path), buffer_name, targets[name])
            target = packed[name] if name in packed else targets[name]
            # Tensors are mostly fp16: they are copied to the device as they are and cast there. The next delta frame may
            # change them, unless they are pinned: only then does this not wait for the copy.
            target.copy_(tensor.to(target.device, non_blocking=tensor.is_pinned()))


def pack_weights(part: ModelPart, precision: Precision) -> dict[str, PackedTensor]:
    """Replace the weights of a module that travel with packed ones where that saves memory. Returns these by their names in
    a checkpoint.

    Tied weights stay tied. From now on, the module is for inference only, on its present device.
    """
    if precision == "float32":
        return {}
    names: dict[Identity, list[str]] = {}
    for name, tensor in part.state().items():
        if isinstance(tensor, Tensor):
            names.setdefault(identity(tensor), []).append(name)
    by_place: dict[Identity, PackedTensor] = {}
    plain = {identity(parameter) for parameter in merged_by_eval(part.module)}  # merging needs plain weights
    for module in list(part.module.modules()):
        own: dict[str, PackedTensor] = {}
        for name, parameter in module._parameters.items():
            if parameter is None or (place := identity(parameter)) in plain or place not in names:
                continue
            if _is_smaller(parameter, _DTYPES[precision]):
                if place not in by_place:
                    by_place[place] = PackedTensor(parameter, _DTYPES[precision])
                own[name] = by_place[place]
        if own:
            _stand_in(module, own)
    return {name: packed for place, packed in by_place.items() for name in names.get(place, [])}


def _stand_in(part: nn.Module, packed: dict[str, PackedTensor]) -> None:
    for name in packed:
        del part._parameters[name]
    part.__dict__[_PACKED] = packed
    stand_ins = {name: _Weight(name) for name in packed}
    part.__class__ = type(
        type(part).__name__, (type(part),), {"__module__": type(part).__module__, **stand_ins}
    )
    # A layer's weights are unpacked once per forward pass and released after it. Code that uses a layer's weight without
    # calling the layer (tied embeddings, attention's projections) gets it unpacked at that moment.
    part.register_forward_pre_hook(_hold)
    part.register_forward_hook(_let_go, always_call=True)
    _let_go(part)


def _hold(part: nn.Module, *_arguments: Any) -> None:
    for name, packed in part.__dict__[_PACKED].items():
        part.__dict__[name] = packed.unpack()


def _let_go(part: nn.Module, *_arguments: Any) -> None:
    for name in part.__dict__[_PACKED]:
        part.__dict__.pop(name, None)
    if isinstance(part, nn.RNNBase):  # keeps a list of its weights, and renews it when they have changed
        part._flat_weights = []
        for bias in part._parameters.values():
            if bias is not None and bias.untyped_storage().nbytes() > bias.nbytes:
                # On a GPU, a forward pass moves all weights into one storage, which the biases would keep in memory.
                bias.data = bias.data.clone()


def _is_smaller(parameter: Tensor, dtype: torch.dtype) -> bool:
    if parameter.ndim < 2 or not parameter.is_floating_point() or parameter.numel() == 0:
        return False
    num_scales = parameter.numel() // _row_length(parameter.shape) if dtype == torch.int8 else 1
    return parameter.numel() * dtype.itemsize + 4 * num_scales < parameter.nbytes


def _row_length(shape: torch.Size) -> int:
    """How many numbers share a scale: whole trailing axes until there are 64 numbers or more, but never the first axis."""
    length = 1
    for size in reversed(shape[1:]):
        length *= size
        if length >= _MIN_ROW_LENGTH:
            break
    return length
