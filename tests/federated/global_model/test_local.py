"""A global model whose members keep some tensors at home, in virtual time and with late frames."""

from __future__ import annotations

import copy
import dataclasses
import os
from pathlib import Path
from typing import Any

import pytest
import torch
from federated.global_model import hospitals
from federated.global_model.hospitals import Site
from federated.privacy.clinics import PLAN
from safetensors.torch import load_file
from torch import nn
from torch.nn import functional

from benchmarks.board import MemoryBoard
from p2pcodistill.assembly.config import FormerMembers, NodeConfig
from p2pcodistill.assembly.joining import make_codistiller
from p2pcodistill.codistiller import Codistiller
from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.core.config.strict import parse_model
from p2pcodistill.core.telemetry.training_events import TeacherRefused, WorkerWarned
from p2pcodistill.errors import ConfigError
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.federated.global_model.events import GlobalModelFinished, GlobalModelJoined
from p2pcodistill.federated.global_model.joining import roster_of
from p2pcodistill.federated.privacy.guard import GuardedGlobalModel

SITES = {"a": Site(classes=range(8)), "b": Site(classes=range(5), num_rows=60)}


def with_heads(monkeypatch: pytest.MonkeyPatch, patterns: list[str]) -> None:
    """Each of the hospitals gets a head for its classes alone."""

    class Student(hospitals.Student):
        def __init__(self, index: int, site: Site, join: Any) -> None:
            def with_head(model: nn.Sequential, optimizer: Any, class_counts: Any, **options: Any) -> Any:
                model[3] = nn.Linear(96, len(site.classes))
                self.optimizer = optimizer = torch.optim.Adam(model.parameters(), lr=site.learning_rate)
                counts = class_counts[: len(site.classes)]
                return join(model, optimizer=optimizer, class_counts=counts, local=patterns, **options)

            super().__init__(index, site, with_head)

    monkeypatch.setattr(hospitals, "Student", Student)


@pytest.mark.parametrize(
    "table", [{}, {"outer_optimizer": "nesterov"}, {"outer_optimizer": "nesterov", "density": 0.1}]
)
def test_members_with_unlike_heads_end_with_one_body(table: dict, monkeypatch: pytest.MonkeyPatch) -> None:
    with_heads(monkeypatch, ["3.*"])
    sites = {name: dataclasses.replace(site, has_norm=True) for name, site in SITES.items()}
    run = hospitals.train(names="ab", sites=sites, late_steps=4, step_time_s={"a": 0.1, "b": 0.13}, **table)
    (ours,), (theirs,) = (run.of(GlobalModelFinished, name) for name in "ab")
    assert (ours.digest, ours.confirmed) == (theirs.digest, ["b"])
    first, second = (run.students[name].model[:3].state_dict() for name in "ab")
    assert all(torch.equal(first[key], second[key]) for key in first)
    for name, student in run.students.items():
        inputs_NF, labels_N = student.validation
        assert (student.model.eval()(inputs_NF).argmax(1) == labels_N).float().mean() > 0.85
        assert student.codistiller.logit_shift is None and not run.of(WorkerWarned, name)
        assert dataclasses.astuple(run.of(GlobalModelJoined, name)[0])[2] is False, "it tells no class counts"


def test_without_the_pattern_the_refusal_proposes_it(monkeypatch: pytest.MonkeyPatch) -> None:
    with_heads(monkeypatch, [])
    run = hospitals.train(names="ab", sites=SITES)
    assert 'local=["3.*"]' in run.of(TeacherRefused, "a")[0].why


class Member:
    """Berlin or Tokyo, which do not wait for each other."""

    def __init__(self, name: str, board: MemoryBoard, folder: Path | None = None, **table: Any) -> None:
        self.model, self.events = hospitals.make_model(has_norm=True), []
        self.optimizer = torch.optim.Adam(self.model.parameters(), lr=0.01)
        self.codistiller = make_codistiller(
            self.model,
            CodistillationConfig(exchange_interval_steps=2, local=("1.*", "3.*")),
            exchange=board.exchange(name, ["berlin", "tokyo"], on_event=self.events.append),
            teachers=[{"tokyo" if name == "berlin" else "berlin": 1.0}],
            site=name,
            global_model=GlobalModelConfig(wait_s=0.0, **table),
            checkpoint_folder=folder,
            optimizer=self.optimizer,
            weight=10,
        )

    def local(self) -> dict[str, torch.Tensor]:
        return {key: each.clone() for key, each in self.model.state_dict().items() if key[0] != "0"}

    def has(self, tensors: dict[str, torch.Tensor]) -> bool:
        return all(torch.equal(self.model.state_dict()[key], each) for key, each in tensors.items())

    def train(self, num_steps: int) -> None:
        self.codistiller.wait()
        for step in range(num_steps):
            inputs_BF, labels_B = hospitals.draw(range(8), 16, step)
            logits_BK = self.model(inputs_BF)
            own = self.local()
            loss = functional.cross_entropy(logits_BK, labels_B) + self.codistiller.loss(logits_BK, inputs_BF)
            assert self.has(own), "the teacher measures statistics of its own"
            self.optimizer.zero_grad()
            loss.backward()
            self.optimizer.step()
            own = self.local()
            self.codistiller.step()
            assert self.has(own)

    @property
    def warnings(self) -> list[str]:
        return [event.why for event in self.events if isinstance(event, WorkerWarned)]


def test_a_job_that_may_not_write_to_its_nodes_checkpoints_uses_its_own_folder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (nodes := tmp_path / "node").mkdir()
    access = os.access  # root may write anywhere
    monkeypatch.setattr(os, "access", lambda path, mode: access(path, mode) and path != nodes)
    monkeypatch.setenv("P2PCODISTILL_RUN_FOLDER", str(tmp_path / "job"))
    berlin = Member("berlin", MemoryBoard(), nodes)
    berlin.train(4)
    berlin.codistiller.finish()
    assert any("under one account" in warning for warning in berlin.warnings)
    assert any((tmp_path / "job/checkpoints").iterdir()) and not any(nodes.iterdir())


def test_no_frame_or_checkpoint_has_local_tensors_and_nothing_writes_them(tmp_path: Path) -> None:
    board = MemoryBoard()
    berlin = Member("berlin", board)
    berlin.train(20)
    berlin.codistiller.finish()
    tokyo = Member("tokyo", board, tmp_path)
    tokyo.train(7)
    assert tokyo.codistiller.last_distillation_loss > 0, "the global model of the early member teaches"
    own = tokyo.local()
    with tokyo.codistiller.global_weights():
        assert tokyo.has(own)
    tokyo.codistiller.finish()
    assert tokyo.has(own)
    tokyo.model[3].bias.data += 1
    tokyo.codistiller.close()
    assert not [why for why in tokyo.warnings if "after `finish`" in why]

    saved = {key for path in tmp_path.rglob("*.safetensors") for key in load_file(path)}
    sent = {key for frame in board.newest.values() for key in frame.tensors if "p2pcodistill" not in key}
    assert saved == sent == {"0.weight", "0.bias"}


@pytest.mark.parametrize("has_checkpoint", [False, True])
def test_a_restart_is_told_if_it_may_have_lost_them(has_checkpoint: bool) -> None:
    board = MemoryBoard()
    before = Member("berlin", board)
    before.train(5)
    saved = copy.deepcopy((before.model.state_dict(), before.codistiller.state_dict()))
    again = Member("berlin", board)
    if has_checkpoint:
        again.model.load_state_dict(saved[0])
        again.codistiller.load_state_dict(saved[1])
    again.codistiller.wait()
    assert again.has(before.local()) == has_checkpoint
    assert any("local tensors" in why for why in again.warnings) != has_checkpoint


def test_privacy_and_sums_of_a_built_in_task_do_not_go_with_them() -> None:
    site = {"name": "a", "codistillation": {"local": ["3.*"]}, "global_model": {}, "task": {"name": "images"}}
    assert parse_model(NodeConfig, site, source="a.toml").codistillation.local == ("3.*",)
    with pytest.raises(ConfigError, match=r"remove \[sums\] or codistillation.local"):
        parse_model(NodeConfig, site | {"sums": {}, "peers": [{"name": "b"}, {"name": "c"}]}, source="a.toml")
    with pytest.raises(ConfigError, match="does not cover local tensors"):
        Codistiller(
            hospitals.make_model(),
            CodistillationConfig(local=("3.*",)),
            exchange=MemoryBoard().exchange("a", ["a"]),
            teachers=[{}],
            collaboration=GuardedGlobalModel(
                GlobalModelConfig(), roster_of("a", [], FormerMembers()), PLAN, lambda: 0
            ),
        )
