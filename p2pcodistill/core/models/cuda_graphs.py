"""Keeps this library's forward passes from overwriting outputs that the script has got from CUDA graphs, as with
`mode="reduce-overhead"`.

All such graphs of a device share one memory pool. Unless a backward pass is pending, the next call of any of them
invalidates all earlier outputs, although the script may still want to log its logits.
"""

from __future__ import annotations

import contextlib
import sys

import torch

from p2pcodistill.core.models.compilation import only_ours_compiled


def preserving_graph_outputs(device: torch.device) -> contextlib.AbstractContextManager[object]:
    """A context in which the script's compiled code runs eagerly if it might end the life of outputs on `device`."""
    trees = sys.modules.get("torch._inductor.cudagraph_trees")
    if trees is None or device.type != "cuda" or torch.compiler.is_compiling():
        return contextlib.nullcontext()
    try:
        manager = trees.get_manager(device.index, create_if_none_exists=False)
    except AssertionError:  # of older versions, in a thread that has no graphs
        manager = None
    if manager is None or manager.running_forwards_with_pending_backwards:
        return contextlib.nullcontext()
    return only_ours_compiled()
