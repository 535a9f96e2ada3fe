"""Registers a gradient hook on an intermediate tensor through its autograd node, when the Python tensor itself is not
available."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from typing import Any, cast

import torch
from torch import Tensor


def watch_gradient(node: Any, output: int, hook: Callable[[Tensor | None], None]) -> Callable[[], None]:
    """`register_hook` of the tensor that was this `output` of the `node`. Returns the function that removes the hook.

    Unlike a hook of the node, it also runs if `autograd.grad` asks for that tensor's gradient and goes no further."""
    if (leaf := getattr(node, "variable", None)) is not None:
        return cast("Callable[[], None]", leaf.register_hook(hook).remove)
    # The node takes the hooks of any tensor, for the output that has that tensor's number.
    stand_in = torch.empty(output + 1, device="cpu", requires_grad=True).unbind()[-1]
    hooks: dict[int, Any] = OrderedDict({0: hook})
    stand_in._backward_hooks = hooks
    node._register_hook_dict(stand_in)
    return hooks.clear
