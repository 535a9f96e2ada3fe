"""One site of the benchmark `weak_links`: that of `photos`, with two wide layers after its convolutions.

python -m benchmarks.learning.wide_photo_site FOLDER/SITE.json ADDRESS    # a client of Flower
"""

from __future__ import annotations

import sys
import time
from pathlib import Path
from typing import Any

import torch
from torch import nn

import p2pcodistill
from benchmarks.learning import photo_site

_NUM_FEATURES = 64 * 4 * 4


class WideSite(photo_site.PhotoSite):
    """Its passes and its optimizer take `step_ms` together, as on a device of its own. Exchanges come on top."""

    def __init__(self, result: Path) -> None:
        super().__init__(result, self._widen_and_join)
        self._due_s = self._end_s = self._overrun_s = 0.0

    def _widen_and_join(self, model: nn.Sequential, **options: Any) -> p2pcodistill.Codistiller:
        width = self.settings["width"]
        del model[-3:]
        model.append(nn.Flatten())
        for num_in in (_NUM_FEATURES, width):
            model.extend([nn.Linear(num_in, width, bias=False), nn.BatchNorm1d(width), nn.ReLU()])
        model.append(nn.Linear(width, 10)).to(memory_format=torch.contiguous_format)  # type: ignore[call-overload]
        self._optimizer = torch.optim.SGD(
            model.parameters(), momentum=0.9, weight_decay=2e-3, nesterov=True, fused=True
        )
        self._optimizer.register_step_post_hook(self._stretch)
        return p2pcodistill.join(model, **options)

    def _stretch(self, *_: object) -> None:
        rest_s = self._due_s - time.monotonic()
        self._overrun_s += max(0.0, -rest_s)
        time.sleep(max(0.0, rest_s))

    def update(self) -> bool:
        """Make one update."""
        self._due_s = time.monotonic() + self.settings["step_ms"] / 1000
        goes_on = super().update()
        self._end_s = time.monotonic()
        return goes_on

    def test(self, **more: float) -> None:
        """Also write the time of all steps, and by how much the processor was too slow for `step_ms`."""
        num_weights = sum(map(torch.numel, self.model.parameters()))
        training_s = self._end_s - (self._start_s or 0.0)
        super().test(training_s=training_s, overrun_s=self._overrun_s, num_weights=num_weights, **more)


def worker() -> None:
    """Train under a node."""
    photo_site.worker(WideSite)


if __name__ == "__main__":
    photo_site.flower_client(Path(sys.argv[1]), sys.argv[2], WideSite)
