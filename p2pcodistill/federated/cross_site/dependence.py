"""Finds out whether a script's `test` scores the weights that it is given, and not a moving average or a checkpoint.

The proof is that random weights get the same figures. That costs further calls, so it needs a suspicion: the function has
only run other weights, or two models have exactly the same figures.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterable, Iterator

import torch
from torch import Tensor, nn
from torch.nn.modules.module import register_module_forward_pre_hook

from p2pcodistill.core.distributed.shards import to_local
from p2pcodistill.core.teachers.copying import in_training_mode
from p2pcodistill.core.teachers.part import ModelPart
from p2pcodistill.federated.results.changes import checksum_of, is_plain


@contextlib.contextmanager
def watching(part: ModelPart) -> Iterator[set[bool]]:
    """Yields a set, which gets True if a layer runs with the present weights of `part`, and False if one runs with others.

    It stays empty if the model is sharded, or if anything is compiled, since a hook would have that compiled again."""
    found, seen = set[bool](), set[int]()
    dynamo = sys.modules.get("torch._dynamo.utils")
    if part.is_sharded or (dynamo is not None and dynamo.counters["stats"]["unique_graphs"]):
        yield found
        return
    own = _marks(each for each in part.module.parameters() if each.requires_grad)

    def note(module: nn.Module, _: object) -> None:
        if not torch.compiler.is_compiling() and id(module) not in seen:
            seen.add(id(module))
            with contextlib.suppress(RuntimeError):  # within `vmap`, no number can be read
                found.update(mark in own for mark in _marks(module.parameters(recurse=False)))
            if True in found:
                handle.remove()

    with register_module_forward_pre_hook(note) as handle:
        yield found


def _marks(weights: Iterable[Tensor]) -> set[tuple[int, int]]:
    """Biases are left out, as some never move."""
    return {(each.numel(), checksum_of(each)) for each in weights if is_plain(each) and each.ndim > 1}


def scramble(part: ModelPart) -> None:
    """Give `part` random weights of the size that it has."""
    with in_training_mode(part.module):
        for tensor in part.tensors().values():
            if isinstance(tensor, nn.Parameter) and is_plain(tensor) and tensor.itemsize > 1:
                local = to_local(tensor).data
                if local.is_floating_point() or local.is_complex():
                    generator = torch.Generator(local.device).manual_seed(local.numel())
                    local.normal_(0, float(local.abs().mean().nan_to_num()) or 1.0, generator=generator)
