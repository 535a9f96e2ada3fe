"""Compiles the functions that pass over all logits, where that pays. Each of their operations would otherwise take a pass.

A function qualifies if it treats each position by itself, needs no autograd, and has the positions on the first axis of
all tensors that have one. Their number may then change without another compilation. Its graphs are apart from the
script's, and never become CUDA graphs.
"""

from __future__ import annotations

import functools
import types
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from torch.utils import _pytree as pytree

from p2pcodistill.core.diagnostics import warn
from p2pcodistill.core.distributed.devices import is_capturing
from p2pcodistill.core.models.recurrent_dropout import without_reseeding_cudnn
from p2pcodistill.core.models.trial_runs import in_one_line

_MIN_NUMBERS = {"cuda": 1 << 25}
"""By the type of the device. With fewer logits, compiling takes seconds to save a fraction of a millisecond a step."""
_OPTIONS = {
    "triton.cudagraphs": False,
    "compile_threads": 1,  # a pool of workers takes longer to start than these few kernels to compile
    "online_softmax": False,  # it pays for the pass that it saves with a second `exp`
}
_uncompiled: set[Callable[..., Any]] = set()
"""The functions that the compiler has failed on."""


def pays(logits: object) -> bool:
    """Whether functions of these logits should be compiled."""
    if type(logits) is not Tensor or is_capturing():
        return False
    least = _MIN_NUMBERS.get(logits.device.type)
    # The compiler does not run under a mode that wants to see each operator, such as a counter of FLOPs.
    return least is not None and logits.numel() >= least and not torch._C._len_torch_dispatch_stack()


def can_fuse(function: Callable[..., Any], logits: object) -> bool:
    """Whether `fused` will try to compile."""
    return function not in _uncompiled and pays(logits)


def fused[T](function: Callable[..., T], logits_PC: Tensor, *others: Any) -> T | None:
    """What the compiled `function` returns for these arguments. None if it has not run, because that does not pay, the
    logits need a gradient, the script has switched the compiler off, or there is none that works."""
    if not can_fuse(function, logits_PC) or (logits_PC.requires_grad and torch.is_grad_enabled()):
        return None
    try:
        # Each of these settings would otherwise take graphs of its own.
        with (
            torch.inference_mode(False),
            torch.no_grad(),
            torch.autocast(logits_PC.device.type, enabled=False),
            without_reseeding_cudnn(),  # the compiler restores the generators
        ):
            compiled = _compiled(function)
            if not _compiled(_is_on)(logits_PC.new_empty(0, device="cpu", dtype=torch.bool)):
                return None
            result: T = compiled(*pytree.tree_map_only(Tensor, _of_any_length, (logits_PC, *others)))
    except torch.OutOfMemoryError:
        raise
    except Exception as error:  # if the arguments are at fault, the function raises without the compiler, too
        _uncompiled.add(function)
        warn(
            f"the teachers' loss runs uncompiled, and so takes several times as long ({in_one_line(error)}): see that "
            "torch.compile works here, which needs Triton and a C compiler",
            topic="uncompiled",
        )
        return None
    return result


def _of_any_length(tensor: Tensor) -> Tensor:
    tensor = tensor.detach()  # the mark stays with the object, which may be the script's
    if tensor.ndim:
        torch._dynamo.maybe_mark_dynamic(tensor, 0)
    return tensor


def _is_on(_: Tensor) -> bool:
    return torch.compiler.is_compiling()


@functools.cache
def _compiled(function: Callable[..., Any]) -> Callable[..., Any]:
    """Dynamo keeps its graphs with the code. With a copy, a script that compiles a call of `loss` has others."""
    own = types.FunctionType(function.__code__.replace(), function.__globals__)
    if function is _is_on:
        return torch.compile(own, backend="eager")
    return torch.compile(own, fullgraph=True, options=dict(_OPTIONS))
