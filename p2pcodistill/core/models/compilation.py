"""Switches compiled code off and on, without importing the compiler, which takes seconds."""

from __future__ import annotations

import contextlib
import sys

import torch


def compiler_stance(name: str) -> contextlib.AbstractContextManager[object]:
    """`torch.compiler.set_stance`. A process that has not imported Dynamo has compiled nothing."""
    if "torch._dynamo" not in sys.modules:
        return contextlib.nullcontext()
    stance: contextlib.AbstractContextManager[object] = torch.compiler.set_stance(name)
    return stance
