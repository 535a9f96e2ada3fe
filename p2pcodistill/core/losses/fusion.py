"""Fuses functions of the full logits with `torch.compile`, where that is faster. Each of their operations would otherwise
read all logits once.

A function qualifies if it treats each position by itself, needs no autograd, and has the positions on the first axis of
all tensors that have one. Their number may then change without another compilation. Its compiled graphs are separate from
the script's, and never become CUDA graphs.
"""

from __future__ import annotations

import contextlib
import functools
import math
import types
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import Tensor
from torch.utils import _pytree as pytree

from p2pcodistill.core.diagnostics import warn
from p2pcodistill.core.distributed.devices import is_capturing
from p2pcodistill.core.models.compilation import without_cuda_graphs
from p2pcodistill.core.models.recurrent_dropout import without_reseeding_cudnn
from p2pcodistill.core.models.trial_runs import in_one_line

_MIN_NUMBERS = {"cuda": 1 << 25}
"""By the type of the device. With fewer logits, compiling takes seconds to save a fraction of a millisecond a step."""
_OPTIONS = {
    "triton.cudagraphs": False,
    "triton.autotune_pointwise": False,  # tuning saves what a kernel changes, in pinned memory that is never freed
    "compile_threads": 1,  # a pool of workers takes longer to start than these few kernels to compile
    "online_softmax": False,  # it pays for the pass that it saves with a second `exp`
}
_uncompiled: set[Callable[..., Any]] = set()
"""The functions that the compiler has failed on."""


def can_fuse(function: Callable[..., Any], logits: object) -> bool:
    """Whether `fused` will try to compile: that pays, the compiler is not switched off, and it has not failed."""
    if type(logits) is not Tensor or logits.numel() < _MIN_NUMBERS.get(logits.device.type, math.inf):
        return False
    # The compiler does not run under a mode that wants to see each operator, such as a counter of FLOPs.
    if is_capturing() or torch._C._len_torch_dispatch_stack() or _uncompiled & {function, _is_on}:
        return False
    return bool(_run(_is_on, logits.device, torch.empty((), device="cpu", dtype=torch.bool)))


def fused[T](function: Callable[..., T], logits_PC: Tensor, *others: Any) -> T | None:
    """What the compiled `function` returns for these arguments; None if it has not run, also because the logits need a
    gradient."""
    if (logits_PC.requires_grad and torch.is_grad_enabled()) or not can_fuse(function, logits_PC):
        return None
    return _run(function, logits_PC.device, logits_PC, *others)


def _run[T](function: Callable[..., T], device: torch.device, *arguments: Any) -> T | None:
    try:
        with (
            _without_the_scripts_modes(device),
            without_reseeding_cudnn(),
        ):  # the compiler sets the generators
            compiled = _compiled(function)
            result: T = compiled(*pytree.tree_map_only(Tensor, _of_any_length, arguments))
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


@contextlib.contextmanager
def _without_the_scripts_modes(device: torch.device) -> Iterator[None]:
    """Each of them would take graphs of its own."""
    with contextlib.ExitStack() as stack:
        while torch._C._len_torch_function_stack():  # such as a default device
            stack.enter_context(torch.overrides._pop_mode_temporarily())
        with torch.inference_mode(False), torch.no_grad(), torch.autocast(device.type, enabled=False):
            yield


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
        return without_cuda_graphs(torch.compile(own, backend="eager"))
    return without_cuda_graphs(torch.compile(own, fullgraph=True, options=dict(_OPTIONS)))
