"""The checks of several ranks of `make gpu-check` pass on two CPU ranks."""

import json
import os
import sys
from pathlib import Path
from unittest import mock

import pytest
from helpers.ports import free_ports
from helpers.ranks import fork_ranks, run_ranks

from benchmarks.gpu_check import __main__ as gpu_check

UNDER_TORCHRUN = "stops_on_ranks"


def has_passed(printed: str) -> bool:
    return {json.loads(line)["passed"] for line in printed.splitlines() if line.startswith("{")} == {
        True,
        None,
    }


def test_a_check_passes_under_torchrun(capfd: pytest.CaptureFixture[str]) -> None:
    assert gpu_check.main([UNDER_TORCHRUN]) == 0 and has_passed(capfd.readouterr().out)


@pytest.mark.in_ci("teachers_on_ranks", "global_model_on_ranks")
@pytest.mark.parametrize("name", [name for name in gpu_check.RANK_CHECKS if name != UNDER_TORCHRUN])
def test_a_check_passes_with_the_optimizers_that_cuda_chooses(
    name: str, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    run_ranks(__file__, tmp_path, name, str(free_ports(1)[0]))
    assert has_passed(capfd.readouterr().out)


def rank_main(rank: int, _folder: Path) -> None:
    name, port = sys.argv[2:]
    os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE="2", LOCAL_WORLD_SIZE="2")
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=port, TORCHELASTIC_RUN_ID="test")
    optimizers = sys.modules["torch.optim.optimizer"]
    with mock.patch.object(optimizers, "_get_foreach_kernels_supported_devices", lambda: ["cpu"]):
        assert gpu_check.main([name]) == 0


if __name__ == "__main__":
    fork_ranks(rank_main)
