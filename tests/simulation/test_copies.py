"""All copies in one process: they learn from data and from each other, and the same arguments give the same events."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn

from p2pcodistill.assembly.joining import Join
from p2pcodistill.core.checkpoint.manifest import MIN_CHUNK_BYTES
from p2pcodistill.core.config.codistillation import CodistillationConfig, FramesConfig
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.records import to_record
from p2pcodistill.core.topology.build import build_topology
from p2pcodistill.core.topology.graph import LinkAttributes, Topology
from p2pcodistill.errors import GroupError
from p2pcodistill.simulation import copies as copies_module
from p2pcodistill.simulation.copies import Copies
from p2pcodistill.simulation.link_shape import LinkShape
from p2pcodistill.simulation.scenario.faults import FaultConfig
from p2pcodistill.simulation.virtual.surroundings import VirtualSettings

NUM_STEPS = 120
CODISTILLATION = CodistillationConfig(burn_in_steps=20, exchange_interval_steps=20, weight=1.0)
TRUTH = torch.randn(12, 3, generator=torch.Generator().manual_seed(1))


@pytest.fixture(autouse=True)
def one_thread() -> Iterator[None]:
    num_threads = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(num_threads)


class Student:
    """A small classifier. Its batches come from its own random states of torch and NumPy."""

    def __init__(self, name: str, join: Join, folder: Path | None = None, *, num_hidden: int = 24) -> None:
        self.name = name
        self.model = nn.Sequential(
            nn.Linear(12, num_hidden), nn.Dropout(0.1), nn.Tanh(), nn.Linear(num_hidden, 3)
        )
        self.optimizer = torch.optim.Adam(self.model.parameters(), lr=2e-2)
        self.codistiller = join(self.model)
        self.losses: list[float] = []
        self.num_taught = 0
        self._saved = None if folder is None else folder / f"{name}.pt"
        if self._saved is not None and self._saved.exists():
            saved = torch.load(self._saved, weights_only=True)
            self.model.load_state_dict(saved["model"])
            self.codistiller.load_state_dict(saved["codistiller"])

    def update(self) -> bool:
        inputs = torch.randn(32, 12) + np.random.uniform(-0.01, 0.01)
        targets = (inputs @ TRUTH).argmax(dim=1)
        logits = self.model(inputs)
        loss = nn.functional.cross_entropy(logits, targets)
        distillation = self.codistiller.loss(logits, inputs, targets)
        self.optimizer.zero_grad()
        (loss + distillation).backward()
        self.optimizer.step()
        self.codistiller.step()
        self.losses.append(loss.item())
        self.num_taught += self.codistiller.last_distillation_loss is not None
        num_steps = self.codistiller.num_steps
        if num_steps % 20 == 0:
            self.codistiller.log(loss=loss)
        if self._saved is not None and num_steps % 20 == 0:
            torch.save(
                {"model": self.model.state_dict(), "codistiller": self.codistiller.state_dict()}, self._saved
            )
        return num_steps < NUM_STEPS and not self.codistiller.stop_requested


class Told:
    """All events of the copies."""

    def __init__(self) -> None:
        self.records: list[dict[str, Any]] = []

    def __call__(self, time_s: float, site: str, event: Event) -> None:
        self.records.append({"site": site} | to_record(event, time_unix_s=time_s))

    def of(self, name: str, **fields: Any) -> list[dict[str, Any]]:
        return [r for r in self.records if r["event"] == name and all(r[k] == v for k, v in fields.items())]

    @property
    def digest(self) -> str:
        return hashlib.sha256("\n".join(map(json.dumps, self.records)).encode()).hexdigest()


def make_copies(
    told: Told,
    *,
    shape: LinkShape | None = None,
    faults: Sequence[FaultConfig] = (),
    seed: int = 0,
    names: Sequence[str] = ("a", "b", "c"),
    topology: str = "ring",
    folder: Path | None = None,
    frames: FramesConfig | None = None,
    num_hidden: int = 24,
) -> Copies:
    graph = build_topology(topology, names)
    return Copies(
        graph,
        lambda name, join: Student(name, join, folder, num_hidden=num_hidden),
        codistillation=CODISTILLATION,
        frames=frames,
        step_time_s=0.1,
        settings=VirtualSettings(seed=seed, chunk_bytes=MIN_CHUNK_BYTES),
        shapes={("a", "b"): (shape, shape)} if shape else None,
        faults=faults,
        on_event=told,
    )


def test_copies_learn_from_data_and_from_each_other() -> None:
    told = Told()
    copies = make_copies(told)
    copies.run()
    assert copies.now_s == pytest.approx(NUM_STEPS * 0.1)
    for name, student in copies.students.items():
        assert isinstance(student, Student)
        assert sum(student.losses[-20:]) < 0.5 * sum(student.losses[:20])
        assert student.num_taught > 60
        teachers = {"a", "b", "c"} - {name}
        assert student.codistiller.teacher_versions.keys() == teachers
        assert {r["teacher"] for r in told.of("teacher-swapped", site=name)} == teachers
    assert told.of("refused") == told.of("teacher-refused") == []
    assert told.of("link-measured") == [], "there is no telling what perfect links can carry"
    measured, ended = told.of("step-measured", site="a"), told.of("training-ended", site="a", finished=True)
    assert len(measured) == 6 and len(ended) == 1
    assert {round(r["steps_per_s"], 6) for r in measured[1:]} == {10.0}, "in virtual time"


def test_links_are_shaped_as_the_topology_says() -> None:
    edges = [("a", "b", 1.0), ("b", "a", 1.0)]
    thin = Topology(
        ("a", "b"), edges, source="file", links={("a", "b"): LinkAttributes(bandwidth_mbit=0.002)}
    )
    num_swaps = []
    for shapes in (None, {}):
        told = Told()
        Copies(thin, Student, codistillation=CODISTILLATION, shapes=shapes, on_event=told).run()
        num_swaps.append(len(told.of("teacher-swapped", site="b")))
    assert 1 <= num_swaps[0] < num_swaps[1] == 5


def test_the_same_seed_gives_the_same_events_and_weights() -> None:
    runs = []
    for seed in (0, 0, 1):
        told = Told()
        copies = make_copies(
            told, shape=LinkShape(bandwidth_mbit=0.01, jitter_ms=20, loss_ratio=0.1), seed=seed
        )
        torch.rand(seed + 3)  # earlier random numbers must not matter
        copies.run(until_s=0.55 if seed else 7.0)
        runs.append((told.digest, [student.losses for student in copies.students.values()]))
    assert runs[0] == runs[1]
    assert all(
        len(other) == 5 and other != one[:5] for one, other in zip(runs[0][1], runs[2][1], strict=True)
    )


def test_a_run_leaves_torchs_random_state_as_it_was() -> None:
    torch.manual_seed(5)
    expected = torch.rand(3)
    torch.manual_seed(5)
    make_copies(Told()).run(until_s=0.5)
    assert torch.equal(torch.rand(3), expected)


def test_each_student_on_a_gpu_has_its_own_random_state_there(monkeypatch: pytest.MonkeyPatch) -> None:
    state = torch.zeros(1, dtype=torch.int64)  # stands for the generator of a GPU, which need not exist
    monkeypatch.setattr(copies_module, "_device_of", lambda model: torch.device("cuda", 0))
    monkeypatch.setattr(torch.cuda, "get_rng_state", lambda device: state.clone())
    monkeypatch.setattr(torch.cuda, "set_rng_state", lambda new, device: state.copy_(new))
    drawn: dict[str, list[int]] = {"a": [], "b": []}

    class Drawing(Student):
        def update(self) -> bool:
            state.add_(1)
            drawn[self.name].append(int(state))
            return super().update()

    Copies(build_topology("pair", ["a", "b"]), Drawing, codistillation=CODISTILLATION).run(until_s=3.05)
    assert drawn["a"] == drawn["b"] == list(range(1, 31))


def test_until_others_teach_it_a_copy_trains_as_it_does_alone() -> None:
    losses = []
    for names in (("a", "b", "c"), ("a",)):
        copies = make_copies(Told(), names=names)
        copies.run(until_s=2.05)
        losses.append(copies.students["a"].losses)
    assert losses[0] == losses[1] and len(losses[0]) == CODISTILLATION.burn_in_steps


def test_a_thin_link_makes_teachers_stale() -> None:
    told = Told()
    thin_link = LinkShape(bandwidth_mbit=0.002)
    copies = make_copies(told, topology="line", shape=thin_link, frames=FramesConfig(delta="off"))
    copies.run()
    # A keyframe of 800 bytes and a manifest take several seconds at 250 bytes per second, and an interval is 2 s.
    thin = told.of("teacher-swapped", site="b", teacher="a")
    perfect = told.of("teacher-swapped", site="b", teacher="c")
    assert len(perfect) == 5 and 1 <= len(thin) < 4
    assert all(r["step"] - r["teacher_step"] <= 11 for r in perfect)
    assert all(r["step"] - r["teacher_step"] >= 30 for r in thin)


def test_a_thin_link_makes_no_teacher_stale_where_another_site_has_its_frames() -> None:
    told = Told()
    thin_link = LinkShape(bandwidth_mbit=2.0)
    # A triangle, and frames of several chunks: students do not share frames with a single one.
    copies = make_copies(told, shape=thin_link, frames=FramesConfig(delta="off"), num_hidden=5000)
    copies.run()
    by_the_thin_way = told.of("teacher-swapped", site="b", teacher="a")
    assert len(by_the_thin_way) >= 4
    network = copies.network
    by_c, by_a = (network.sites["b"].links[peer].wire_from(peer).num_bytes_sent for peer in ("c", "a"))
    assert by_c > 1.5 * by_a


def test_a_site_that_goes_down_goes_on_from_what_it_saved(tmp_path: Path) -> None:
    told = Told()
    faults = (
        FaultConfig(kind="kill", sites=("b",), at_step=50),
        FaultConfig(kind="restart", sites=("b",), at_step=80),
        FaultConfig(kind="leave", sites=("c",), at_step=90),
    )
    copies = make_copies(told, faults=faults, folder=tmp_path)
    copies.run()
    student = copies.students["b"]
    assert student.codistiller.num_steps == NUM_STEPS and len(student.losses) == NUM_STEPS - 40
    assert [r["incarnation"] for r in told.of("node-started", site="b")] == [0, 1]
    assert {r["incarnation"] for r in told.of("teacher-swapped", site="a", teacher="b")} == {1, 2}
    left = copies.students["c"]
    assert 90 <= left.codistiller.num_steps <= 90 + 2 * CODISTILLATION.agreement_interval_steps
    assert [r["reason"] for r in told.of("node-stopped", site="c")] == ["stopped"]


def test_a_site_that_is_to_come_back_while_it_leaves_does_so_afterwards(tmp_path: Path) -> None:
    told = Told()
    faults = [FaultConfig(kind=kind, sites=("b",), at_step=50) for kind in ("leave", "restart")]
    copies = make_copies(told, names=("a", "b"), topology="pair", faults=faults, folder=tmp_path)
    copies.run()
    assert copies.students["b"].codistiller.num_steps == NUM_STEPS
    assert [r["reason"] for r in told.of("node-stopped", site="b")] == ["stopped", "finished"]
    assert len(told.of("node-started", site="b")) == 2


def test_when_nobody_is_left_to_reach_its_step_a_fault_never_happens() -> None:
    everybody = ("a", "b", "c")
    faults = [
        FaultConfig(kind="kill", sites=everybody, at_step=50),
        FaultConfig(kind="restart", sites=everybody, at_step=60),
    ]
    with pytest.raises(GroupError, match="'restart' of a, b, c"):
        make_copies(Told(), faults=faults).run()


def test_sites_that_wait_for_each_other_for_ever_are_named() -> None:
    class Waiting:
        def __init__(self, _name: str, join: Join) -> None:
            self.model = nn.Linear(1, 1)
            join(self.model)

        def update(self) -> bool:
            return True

    with pytest.raises(GroupError, match="berlin, tokyo will never finish"):
        Copies(build_topology("pair", ["berlin", "tokyo"]), Waiting, step_time_s=60.0).run()


def test_a_corrupt_site_sends_valid_frames_with_no_sense_in_them() -> None:
    told = Told()
    faults = (FaultConfig(kind="corrupt", sites=("b",), at_step=0),)
    copies = make_copies(told, names=("a", "b"), topology="pair", faults=faults)
    copies.run()
    assert told.of("teacher-swapped", site="a") and told.of("teacher-refused") == []
    gated = told.of("teacher-gated", site="a", teacher="b")
    assert gated and gated[0]["loss"] > gated[0]["student_loss"]
    assert told.of("teacher-gated", site="b") == []


def test_a_corrupt_site_that_starts_again_is_honest(tmp_path: Path) -> None:
    told = Told()
    faults = (
        FaultConfig(kind="corrupt", sites=("b",), at_step=0),
        FaultConfig(kind="kill", sites=("b",), at_step=50),
        FaultConfig(kind="restart", sites=("b",), at_step=60),
    )
    copies = make_copies(told, names=("a", "b"), topology="pair", faults=faults, folder=tmp_path)
    copies.run()
    assert told.of("teacher-gated", site="a", teacher="b")
    assert told.of("teacher-readmitted", site="a", teacher="b")


def test_slow_sites_take_longer() -> None:
    told = Told()
    faults = (FaultConfig(kind="slow-down", sites=("b",), at_s=0.0, factor=3.0),)
    copies = make_copies(told, names=("a", "b"), topology="pair", faults=faults)
    copies.run()
    assert copies.now_s == pytest.approx(3 * NUM_STEPS * 0.1, rel=0.02)
    # The fast one finished long ago, and the slow one learns from its last checkpoint.
    assert told.of("teacher-swapped", site="b")[-1]["teacher_step"] >= 100
