"""The checks of `make gpu-check` that look for waits, with the branches that only a GPU takes."""

from dataclasses import replace

import pytest
import torch

from benchmarks.gpu_check import global_model, values
from benchmarks.gpu_check.__main__ import CHECKS
from benchmarks.gpu_check.student import TINY


@pytest.mark.parametrize(
    "name",
    ["global_model", "losses"],
)
def test_a_check_passes(name, gpu, monkeypatch):
    def find_waits(run):
        gpu.waits.clear()
        run()
        return [
            wait for wait in gpu.waits if "is synchronised" not in wait
        ]  # which PyTorch does not warn of either

    for module in (global_model, values):
        monkeypatch.setattr(module, "find_waits", find_waits)
    check, _ = CHECKS[name]
    findings = list(check(replace(TINY, device=torch.device("cuda", 0))))
    assert findings and not [finding for finding in findings if finding.passed is False]
