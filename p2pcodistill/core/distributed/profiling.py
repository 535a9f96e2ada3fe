"""Names the phases of an exchange in PyTorch's profiler."""

from __future__ import annotations

import contextlib

from torch.autograd import profiler


def phase(name: str) -> contextlib.AbstractContextManager[object]:
    """`record_function` while a profiler runs. Without one, it would still take as long as a small model's arithmetic."""
    return profiler.record_function(name) if profiler._is_profiler_enabled else contextlib.nullcontext()
