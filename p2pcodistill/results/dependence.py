"""Finds out whether a script's `test` scores the weights that it is given, and not a moving average or a checkpoint.

The proof is that random weights get the same figures. That costs further calls, so it needs a suspicion: the function has
only run other weights, or two models have exactly the same figures.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterator

import torch
from torch import nn
from torch.nn.modules.module import register_module_forward_pre_hook

from p2pcodistill.core.distributed.shards import to_local
from p2pcodistill.core.models.copying import in_training_mode
from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.results.changes import checksum_of, is_plain


@contextlib.contextmanager
def watching(part: ModelPart) -> Iterator[set[bool]]:
    """Yields a set, which gets True if a layer runs with the present weights of `part`, and False if one runs with others.

    It stays empty if the model is sharded, or if anything is compiled, since a hook would have that compiled again."""
    found, seen = set[bool](), set[int]()
    dynamo = sys.modules.get("torch._dynamo.utils")
    if part.is_sharded or (dynamo is not None and dynamo.counters["stats"]["unique_graphs"]):
        yield found
        return
    weights = {id(each): each for each in part.module.parameters() if is_plain(each)}
    dtypes = {key: each.dtype for key, each in weights.items() if each.requires_grad}
    checksums = {checksum_of(weights[key]) for key in dtypes}

    def note(module: nn.Module, _: object) -> None:
        if torch.compiler.is_compiling() or id(module) in seen:
            return
        seen.add(id(module))
        with contextlib.suppress(RuntimeError):  # within `vmap`, no number can be read
            for each in module.parameters(recurse=False):
                # Biases tell nothing, as some never move. Nor do frozen weights, into which adapters may be merged.
                if is_plain(each) and each.ndim > 1 and (id(each) in dtypes or id(each) not in weights):
                    is_cast = dtypes.get(id(each), each.dtype) != each.dtype
                    found.add(is_cast or checksum_of(each) in checksums)

    with register_module_forward_pre_hook(note):
        yield found


def scramble(part: ModelPart) -> None:
    """Give `part` random weights of the size that it has."""
    with in_training_mode(part.module):
        for tensor in part.tensors().values():
            if isinstance(tensor, nn.Parameter) and is_plain(tensor) and tensor.itemsize > 1:
                local = to_local(tensor).data
                if local.is_floating_point() or local.is_complex():
                    generator = torch.Generator(local.device).manual_seed(local.numel())
                    local.normal_(0, float(local.abs().mean().nan_to_num()) or 1.0, generator=generator)
