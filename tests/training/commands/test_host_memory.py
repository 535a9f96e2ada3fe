"""`--check` refuses a run that does not fit the host's memory."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import psutil
import pytest

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.core.config.strict import parse_model
from p2pcodistill.core.group import host_memory
from p2pcodistill.core.group.host_memory import require_memory
from p2pcodistill.errors import ConfigError
from p2pcodistill.training.commands.memory import ModelSize, needed_bytes


def needed(*, num_others: int = 1, is_on_cpu: bool = False, **tables: Any) -> int:
    config = parse_model(NodeConfig, {"name": "berlin", **tables}, source="berlin.toml")
    return needed_bytes(config, ModelSize(1, 4, 100), num_others=num_others, is_on_cpu=is_on_cpu)


def test_the_need_is_what_the_manual_says() -> None:
    assert [needed(global_model={}, num_others=number) for number in (1, 2)] == [19, 23]
    assert needed(global_model={}, group={"num_ranks": 4}) == 19
    assert needed(global_model={"outer_optimizer": "nesterov"}) == 19 + 4
    assert needed(global_model={}, group={"num_ranks": 2}, is_on_cpu=True) == 19 + 2 * (100 + 16)
    assert needed(num_others=0, is_on_cpu=True, training={"optimizer": "sgd"}) == 100 + 8


@pytest.mark.parametrize(
    ("own", "files"),
    [
        ("0::/job/step\n", {"job/step/memory.max": "max\n", "job/memory.max": "2000000000\n"}),
        ("3:cpu:/x\n2:memory:/job\n", {"memory/job/memory.limit_in_bytes": "2000000000\n"}),
    ],
)
def test_the_limit_of_a_container_counts(
    own: str, files: dict[str, str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(psutil, "virtual_memory", lambda: SimpleNamespace(total=8 * 10**9))
    monkeypatch.setattr(host_memory, "_CGROUPS", tmp_path)
    monkeypatch.setattr(host_memory, "_OWN_CGROUPS", tmp_path / "own")
    require_memory(3 * 10**9, 1)
    for name, text in (files | {"own": own}).items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    require_memory(10**9, 1)
    with pytest.raises(ConfigError, match=r"3 GB .* 2 GB"):
        require_memory(3 * 10**9, 1)


@pytest.mark.parametrize(
    "own",
    [
        b"0::/caf\xe9\n",
        b"\nodd\n0::/\n",
        b"0::/a\x0cb\n",
        b"2:memory:/unlimited\n0::/\n",
        b"2:cpu,memory:/job\n",
    ],
)
def test_odd_control_groups_hide_no_limit_and_make_none_up(
    own: bytes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(psutil, "virtual_memory", lambda: SimpleNamespace(total=8 * 10**9))
    monkeypatch.setattr(host_memory, "_CGROUPS", tmp_path)
    monkeypatch.setattr(host_memory, "_OWN_CGROUPS", tmp_path / "own")
    (tmp_path / "own").write_bytes(own)
    (tmp_path / "memory.max").write_text("2000000000\n")
    for group, limit in {"job": "2000000000\n", "unlimited": "-1\n"}.items():
        (tmp_path / "memory" / group).mkdir(parents=True)
        (tmp_path / "memory" / group / "memory.limit_in_bytes").write_text(limit)
    with pytest.raises(ConfigError, match="there are 2 GB here"):
        require_memory(3 * 10**9, 1)


def test_what_a_site_never_holds_on_the_host_is_not_counted() -> None:
    assert needed() == needed(frames={"device": "model"}, is_on_cpu=True) - (100 + 16) == 8
    assert needed(frames={"device": "model"}) == 2
    task = {"name": "text-classification", "pretrained": "a/b", "classes": ["x", "y"], "data": ["t.csv"]}
    assert needed(global_model={}, sums={}, task=task, training={"num_steps": 0}, is_on_cpu=True) == 100 + 4
