"""What a site's configuration means for its workers."""

from __future__ import annotations

import dataclasses
import json
from pathlib import Path
from typing import Any

import pytest

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.assembly.config.tasks.language_model import LanguageModelConfig
from p2pcodistill.assembly.plan import SitePlan
from p2pcodistill.core.config.strict import parse_model
from p2pcodistill.core.gossip.handshake import Handshake
from p2pcodistill.core.identity import Identity
from p2pcodistill.errors import ConfigError, HelloMismatchError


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


@pytest.mark.parametrize("is_old", [True, False], ids=["resumed", "newcomer"])
def test_a_run_of_0_3_0_keeps_its_embedding_and_its_split(tmp_path: Path, is_old: bool) -> None:
    stored = Path(__file__).with_name("stored-padded-config.json").read_text()
    table = {key: json.loads(stored)[key] for key in ("name", "task", "training")} | {"run_folder": "run"}
    del table["task"]["max_held_out_bytes"]
    Identity.generate().save(tmp_path / "lab.key")
    if is_old:
        (tmp_path / "run").mkdir()
        (tmp_path / "run" / "config.json").write_text(stored)
    for _ in range(2):
        plan = SitePlan(parse_model(NodeConfig, table, source="lab.toml"), base_folder=tmp_path)
        plan.open_run_folder().close()
        assert not plan.task.keeps_vocab_size
        assert plan.task.max_held_out_bytes == 32_768


@pytest.mark.parametrize(
    ("table", "expected"), [({}, 1.0), ({"weight": "fitted"}, "fitted"), ({"weight": 0.5}, 0.5)]
)
def test_a_run_of_an_earlier_version_keeps_its_fixed_weight(
    table: dict[str, Any], expected: Any, tmp_path: Path
) -> None:
    new = plan_with({}, tmp_path)
    assert new.exchange_spec().codistillation.weight == "auto"
    new.open_run_folder().close()
    file = new.run_folder / "config.json"
    earlier = json.loads((Path(__file__).parents[1] / "report/stored-run/config.json").read_text())
    file.write_text(json.dumps(json.loads(file.read_text()) | {"codistillation": earlier["codistillation"]}))
    for _ in range(2):
        plan = plan_with({}, tmp_path, codistillation=table)
        plan.open_run_folder().close()
        assert plan.exchange_spec().codistillation.weight == expected
        assert ("keeps the fixed" in (plan.warning or "")) == (not table)


def one_of_four(name: str, folder: Path, **table: Any) -> SitePlan:
    Identity.generate().save(folder / f"{name}.key")
    peers = [{"name": other} for other in "abcd" if other != name]
    config = parse_model(NodeConfig, {"name": name, "peers": peers, **table}, source="site.toml")
    return SitePlan(config, base_folder=folder)


@pytest.mark.parametrize(
    ("both", "theirs", "words"),
    [
        ({}, {"topology": "full"}, "'full', than this site's 'ring': use the same one on both sites$"),
        ({"global_model": {}}, {"topology": "star"}, "'star', than this site's 'ring'"),
        ({}, {"topology": "ring", "global_model": {}}, r"topology than this site's 'ring'.*\[global_model\]"),
    ],
)
def test_a_mismatch_of_topologies_names_both_if_the_digest_shows_them(
    both: dict[str, Any], theirs: dict[str, Any], words: str, tmp_path: Path
) -> None:
    plans = one_of_four("a", tmp_path, topology="ring", **both), one_of_four("b", tmp_path, **both, **theirs)
    ours, other = (
        Handshake(
            run="run",
            members="abcd",
            topology_digest=plan.topology_digest,
            model_digest=plan.model_digest,
            advice=plan.mismatch_advice,
        )
        for plan in plans
    )
    with pytest.raises(HelloMismatchError, match=words):
        ours.check("b", dataclasses.replace(other.hello(1), terms=other.terms))


@pytest.mark.parametrize("share", [0.5, "auto"])
def test_a_share_beside_a_global_model_is_refused_unless_the_task_only_suggests_it(
    share: float | str,
) -> None:
    task = {"name": "images", "classes": ["cat", "dog"], "pretrained": "some/model"}
    table = {"name": "a", "task": task, "global_model": {}}
    assert parse_model(NodeConfig, table, source="a.toml").codistillation.averaging_share == 0.5
    with pytest.raises(ConfigError, match=r"averaging_share.*\[global_model\]"):
        parse_model(NodeConfig, table | {"codistillation": {"averaging_share": share}}, source="a.toml")


@pytest.mark.parametrize(
    ("keys", "expected"), [({}, (100, 30, True)), ({"exchange_interval_steps": 70}, (70, 0, False))]
)
def test_the_ranks_of_a_site_that_waits_keep_the_interval_of_its_task(
    keys: dict[str, int], expected: tuple[int, int, bool], tmp_path: Path
) -> None:
    Identity.generate().save(tmp_path / "a.key")
    task = {"name": "images", "classes": ["cat", "dog"], "pretrained": "some/model", "shared": {}}
    table = {"name": "a", "peers": [{"name": "b"}], "task": task, "codistillation": {"wait_s": 9, **keys}}
    plan = SitePlan(parse_model(NodeConfig, table, source="a.toml"), base_folder=tmp_path)
    folder = plan.open_run_folder()
    specs = plan.exchange_spec(), plan.group_spec(folder, link_address="", link_token="")
    folder.close()
    for spec in specs:
        told = spec.model_validate_json(spec.model_dump_json()).codistillation
        assert (told.exchange_interval_steps, told.min_exchanges, told.exchanges_early) == expected
        assert told.fewest_exchanges == 15
