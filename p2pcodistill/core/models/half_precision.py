"""Stores those matrices of a teacher in half precision that autocast would downcast anyway.

They stay in the dtype in which they were received, usually float16, so nothing is lost: autocast produces the same values
from them as from float32 copies. Any other use of the model, such as initialising the student or a validation without
autocast, gets it upcast (*widened*) to exactly the weights that it would have had.

All eligible matrices begin in half precision, so that they never take their full size during a step. The first batch
shows which of them can stay so. A later pass may take another code path through the model; if it fails, all are upcast
permanently.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any, TypeAlias

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.overrides import TorchFunctionMode
from torch.utils import _pytree as pytree

from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.core.models.compilation import eagerly
from p2pcodistill.core.models.copying import merged_by_eval
from p2pcodistill.core.models.part import ModelPart

Autocast: TypeAlias = torch.dtype | None

_CASTING = {
    *(functional.linear, functional.conv1d, functional.conv2d, functional.conv3d),
    *(functional.conv_transpose1d, functional.conv_transpose2d, functional.conv_transpose3d),
    *(torch.matmul, torch.mm, torch.addmm, torch.bmm, torch.baddbmm, Tensor.matmul, Tensor.__matmul__),
    functional.multi_head_attention_forward,  # which passes its matrices to `linear`
}
"""Autocast lowers all arguments of these, on any device."""
_OF_LAYOUT = {"shape", "ndim", "device", "is_cuda", "is_cpu", "requires_grad", "size", "dim", "numel"}
_NEVER_CAST = (nn.Embedding, nn.EmbeddingBag, nn.RNNBase)


def autocast_of(device: torch.device) -> Autocast:
    """The dtype in which autocast computes there at present; None if it is off."""
    is_on = torch.amp.is_autocast_available(device.type) and torch.is_autocast_enabled(device.type)
    return torch.get_autocast_dtype(device.type) if is_on else None


def should_use_half_precision(config: CodistillationConfig, *, averages: bool) -> bool:
    """Whether the teachers of such a site are halved. To be averaged or to write text, they have to be wide."""
    return config.teacher_precision == "float32" and not averages and not config.written_text_weight


def autocast_matrices(part: ModelPart) -> dict[str, Tensor]:
    """Those of its matrices that autocast may cast, as far as their modules show; tied ones under each name."""
    if part.is_sharded:
        return {}
    never = {
        id(each)
        for module in part.module.modules()
        if isinstance(module, _NEVER_CAST)
        for each in module.parameters()
    }
    return {
        name: each
        for name, each in part.tensors().items()
        if type(each) is nn.Parameter
        and (each.dtype, each.layout) == (torch.float32, torch.strided)
        and each.ndim > 1
        and each.untyped_storage().nbytes() == each.nbytes  # so no other tensor is a part of its memory
        and id(each) not in never
    }


def saved_bytes(matrices: Iterable[Tensor]) -> int:
    """What it saves to halve these `matrices`. Tied ones count once."""
    return 2 * sum({id(each): each.numel() for each in matrices}.values())


class HalfPrecisionWeights:
    """The half-precision matrices of a teacher's `part`, which has not been loaded yet. Without a part, there are none."""

    def __init__(self, part: ModelPart | None = None) -> None:
        # Merging adapters computes with the weights, outside of any pass.
        self._matrices = {} if part is None or merged_by_eval(part.module) else autocast_matrices(part)
        self._dtypes: dict[str, torch.dtype] = {}  # in which they have last travelled
        self.is_wide = True
        self.narrow()

    def saved_bytes(self, *, but: Collection[str] = ()) -> int:
        """By all of them, `but` for those with these names."""
        return saved_bytes(each for name, each in self._matrices.items() if name not in but)

    def narrow(self) -> None:
        """Let them rest."""
        if self.is_wide:
            for name, each in self._matrices.items():
                _convert([each], self._dtypes.get(name, torch.float16))
        self.is_wide = False

    def widen(self) -> None:
        """Give them the student's dtype, until `narrow`."""
        if not self.is_wide:
            _convert(self._matrices.values(), torch.float32)
        self.is_wide = True

    def keep_only(self, names: Collection[str]) -> None:
        """Widen all others for good. A tied matrix needs all its names."""
        others = {id(each): each for name, each in self._matrices.items() if name not in names}
        _convert(others.values(), torch.float32)
        self._matrices = {name: each for name, each in self._matrices.items() if id(each) not in others}

    def fitting(self, tensors: Mapping[str, Tensor]) -> dict[str, torch.dtype]:
        """Those that can stay halved for these `tensors` of a checkpoint, with the dtypes that they then need."""
        dtypes = {id(each): tensors[name].dtype for name, each in self._matrices.items() if name in tensors}
        needed = {name: dtypes.get(id(each), torch.float16) for name, each in self._matrices.items()}
        return {name: dtype for name, dtype in needed.items() if dtype.itemsize == 2}

    def admit(self, tensors: Mapping[str, Tensor]) -> None:
        """Call this before these `tensors` of a checkpoint are loaded. All but the `fitting` are widened for good."""
        self._dtypes = self.fitting(tensors)
        self.keep_only(self._dtypes)
        for name, each in self._matrices.items():
            if not self.is_wide and each.dtype != self._dtypes[name]:
                _convert([each], self._dtypes[name])

    def run[T](self, run: Callable[[], T]) -> T:
        """What a pass of the model returns. If it only works with wide matrices, they stay so."""
        if self.is_wide or not self._matrices:
            return run()
        try:
            return run()
        except torch.OutOfMemoryError:
            raise
        except Exception:  # kernels refuse a dtype in many ways; any other fault shows again
            self.widen()
        result = run()
        self.keep_only(())
        return result

    def try_out(self, run: Callable[[], Tensor], go_on: Callable[[], None]) -> tuple[Tensor | None, set[str]]:
        """The logits of a pass of the model, and the names of those matrices that can stay halved for it, and for
        the pass with which the model would `go_on`.

        Compiled code cannot be watched, so this runs without the compiler. If that fails, as for attention that then needs
        too much memory, there are neither."""
        if self._matrices:
            with contextlib.suppress(Exception):
                return eagerly(lambda: self._try_out(run, go_on))
        return None, set()

    def _try_out(self, run: Callable[[], Tensor], go_on: Callable[[], None]) -> tuple[Tensor, set[str]]:
        self.narrow()
        with _AsIfWide(self._matrices.values()) as uses:
            logits = run()
            if uses.cast:
                go_on()
        halved = uses.cast - uses.other
        if not halved:
            return logits, set()
        # Some layers take another way if nobody watches, such as attention with a fused kernel.
        _convert([each for each in self._matrices.values() if id(each) not in halved], torch.float32)
        is_same = torch.equal(_numbers(run()), _numbers(logits))
        return logits, {name for name, each in self._matrices.items() if is_same and id(each) in halved}


def _convert(matrices: Iterable[Tensor], dtype: torch.dtype) -> None:
    with torch.inference_mode(False):  # the next version has to overwrite them
        for each in matrices:
            each.data = each.data.to(dtype)


def _numbers(logits: Any) -> Any:
    """Those that stand for `HeadLogits`, too."""
    return getattr(logits, "hidden", logits)


class _AsIfWide(TorchFunctionMode):
    """Notes how these halved matrices are used. Unless autocast casts one, a copy in float32 takes its place."""

    def __init__(self, matrices: Collection[Tensor]) -> None:
        super().__init__()
        self._ids = {*map(id, matrices)}
        self.cast: set[int] = set()
        self.other: set[int] = set()

    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        name = getattr(function, "__name__", "")
        name = getattr(function.__self__, "__name__", "") if name == "__get__" else name

        def stand_in(tensor: Tensor) -> Tensor:
            if id(tensor) not in self._ids:
                return tensor
            is_cast = function in _CASTING and autocast_of(tensor.device) is not None
            (self.cast if is_cast else self.other).add(id(tensor))
            return tensor if is_cast else tensor.float()

        if name not in _OF_LAYOUT and any(
            id(each) in self._ids for each in pytree.tree_leaves((args, kwargs))
        ):
            args, kwargs = pytree.tree_map_only(Tensor, stand_in, (args, kwargs))
        return function(*args, **(kwargs or {}))
