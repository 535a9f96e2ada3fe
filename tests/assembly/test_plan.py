"""What a site's configuration means for its workers."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.assembly.plan import SitePlan
from p2pcodistill.core.config.strict import parse_model
from p2pcodistill.core.identity import Identity
from p2pcodistill.errors import ConfigError
from p2pcodistill.training.config import LanguageModelConfig


def test_the_teachers_of_a_group_follow_the_schedule(tmp_path: Path) -> None:
    Identity.generate().save(tmp_path / "a.key")
    table = {"name": "a", "topology": "one-peer-exponential", "peers": [{"name": "b"}, {"name": "c"}]}
    plan = SitePlan(parse_model(NodeConfig, table, source="a.toml"), base_folder=tmp_path)
    folder = plan.open_run_folder()
    spec = plan.group_spec(folder, link_address="", link_token="")
    folder.close()
    assert spec.teachers == ({"c": 1.0}, {"b": 1.0}) and spec.num_students == 2


def plan_with(peer_task: dict[str, Any], folder: Path, **tables: Any) -> SitePlan:
    if not (folder / "a.key").exists():
        Identity.generate().save(folder / "a.key")
    peers = [{"name": "b", "task": peer_task}, {"name": "c"}]
    return SitePlan(
        parse_model(NodeConfig, {"name": "a", "topology": "full", "peers": peers, **tables}, source="a.toml"),
        base_folder=folder,
    )


def test_a_peer_with_another_model_shares_the_rest_of_the_task(tmp_path: Path) -> None:
    plan = plan_with({"hidden_size": 512}, tmp_path, task={"num_layers": 1, "vocabulary": "v.json"})
    assert plan.teacher_tasks.keys() == {"b"}
    task = plan.teacher_tasks["b"]
    assert isinstance(task, LanguageModelConfig)
    assert (task.hidden_size, task.num_layers, task.vocabulary) == (512, 1, tmp_path / "v.json")


@pytest.mark.parametrize(
    ("peer_task", "tables", "why"),
    [
        ({"hiden_size": 512}, {}, "did you mean 'hidden_size'"),
        ({"data": ["text"]}, {}, "data says nothing about its model"),
        ({"name": "clicks"}, {}, "name says nothing about its model"),
        ({"hidden_size": 512}, {"group": {"script": "train.py"}}, "give join teacher_models="),
        ({"hidden_sizes": [5]}, {"task": {"name": "clicks", "shared": {}}}, "models may differ anyway"),
        ({}, {"task": {"name": "custom", "task": "rings:Rings"}}, "only the built-in tasks"),
    ],
)
def test_what_a_peers_task_cannot_say_is_told(
    peer_task: dict[str, Any], tables: dict[str, Any], why: str, tmp_path: Path
) -> None:
    with pytest.raises(ConfigError, match=f"the task of the peer 'b'.*{why}"):
        plan_with(peer_task, tmp_path, **tables)
