"""Teachers that travel as series of frames, at sites with one rank and in virtual time. Here, small models are cut."""

from __future__ import annotations

import io
import zipfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from helpers.echo import EchoExchange
from helpers.patience import GENEROUS_S
from helpers.wording import Naming
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from torch import Tensor, nn

from benchmarks.sites.as_if_large import in_fragments
from p2pcodistill.codistiller import Codistiller
from p2pcodistill.core.checkpoint.codec import threads
from p2pcodistill.core.checkpoint.codec.encoder import FrameEncoder
from p2pcodistill.core.checkpoint.fragments import max_unfragmented_bytes, split_teacher
from p2pcodistill.core.checkpoint.manifest import FramePart, Version
from p2pcodistill.core.checkpoint.offer import ChainFile, CheckpointOffer
from p2pcodistill.core.checkpoint.snapshot import Snapshot, schema_of
from p2pcodistill.core.config.codistillation import CodistillationConfig, FramesConfig
from p2pcodistill.core.distributed.rpc import RankRpc
from p2pcodistill.core.group.link_messages import ChainBroken, FrameReady
from p2pcodistill.core.group.receiving import FrameReceiver
from p2pcodistill.core.series.records import CHECKSUMS
from p2pcodistill.core.series.teachers import (
    SeriesReader,
    TeacherDecoder,
    TeacherFragments,
    TeacherLayout,
)
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.node_events import FrameFetched, FramePublished, FrameRelayed, Refused
from p2pcodistill.core.telemetry.training_events import (
    ProgressTold,
    SnapshotSkipped,
    StartTaken,
    TeacherRefused,
    TeacherSwapped,
    WeightsAveraged,
)
from p2pcodistill.core.topology.build import build_topology
from p2pcodistill.errors import ChecksumError, MalformedError, OversizedError, SchemaMismatchError
from p2pcodistill.simulation.copies import Copies
from p2pcodistill.simulation.link_shape import LinkShape
from p2pcodistill.simulation.scenario.faults import FaultConfig
from p2pcodistill.simulation.virtual.node import VirtualNode
from p2pcodistill.simulation.virtual.surroundings import VirtualSettings

WIDTH, INTERVAL_STEPS, NUM_FRAGMENTS, STEP_S = 48, 4, 3, 0.25
EXACT = FramesConfig(delta="lossless")
STORED = Path(__file__).with_name("stored-teacher-series.zip")


@pytest.fixture(autouse=True)
def _in_fragments() -> Iterator[None]:
    with in_fragments(4000):
        yield


def make_model(width: int = WIDTH, num_layers: int = NUM_FRAGMENTS + 1) -> nn.Module:
    torch.manual_seed(0)
    model = nn.Sequential(*(nn.Linear(width, width, bias=False) for _ in range(num_layers)))
    model[-1].weight = model[0].weight
    return model


def weights_of(model: nn.Module) -> Tensor:
    return nn.utils.parameters_to_vector(model.parameters()).detach().clone()


class Walker:
    """Its weights take a random walk. It notes what it has published, and each teacher that it has had."""

    def __init__(self, name: str, join: Any, run: Run) -> None:
        self._name, self._run = name, run
        self.model = make_model(*run.shapes.get(name, ()))
        self.codistiller = join(self.model)
        if run.trusts_stored:
            self.codistiller.context.link.attempt.trust(run.nodes)
        self._generator = torch.Generator().manual_seed(ord(name) + 1000 * len(run.launches))
        run.launches.append(name)
        self._launch = run.launches.count(name)

    @torch.no_grad()
    def update(self) -> bool:
        codistiller, run = self.codistiller, self._run
        if self._name in run.starting and codistiller.start_from_teacher(last_step=1000) is None:
            return True
        run.starting.discard(self._name)
        if run.averages:
            inputs = torch.ones(2, WIDTH)
            with torch.enable_grad():
                codistiller.loss(self.model(inputs), inputs)
        for weight in self.model.parameters():
            weight += run.step_size * torch.randn(weight.shape, generator=self._generator)
        weights = weights_of(self.model)
        run.weights[self._name, Version(self._launch, codistiller.num_steps + 1)] = weights
        is_ruined = (self._name, codistiller.num_steps + 1) == run.ruined
        if is_ruined:
            self.model[2].weight[0, 0] = torch.inf
        codistiller.step()
        if is_ruined:
            nn.utils.vector_to_parameters(weights.clone(), self.model.parameters())
        for teacher, version in codistiller.teacher_versions.items():
            run.taught[self._name, teacher, version] = weights_of(codistiller.teacher_models[teacher])
        return True


class Run:
    def __init__(
        self,
        names: str = "ab",
        frames: FramesConfig = EXACT,
        table: dict[str, Any] | None = None,
        **options: Any,
    ) -> None:
        self.shapes: dict[str, tuple[int, ...]] = {}
        self.starting: set[str] = set()
        self.trusts_stored = False  # as a student does that resumes, although its teacher is down
        self.step_size = 0.01
        self.averages = "averaging_share" in (table or {})
        self.ruined: tuple[str, int] | None = None
        self.launches: list[str] = []
        self.weights: dict[tuple[str, Version], Tensor] = {}
        self.taught: dict[tuple[str, str, Version], Tensor] = {}
        self.events: list[tuple[str, Event]] = []
        self.copies = Copies(
            build_topology(options.pop("topology", "full"), [*names]),
            lambda name, join: Walker(name, join, self),
            codistillation=CodistillationConfig(
                burn_in_steps=0, exchange_interval_steps=INTERVAL_STEPS, **table or {}
            ),
            frames=frames,
            step_time_s=STEP_S,
            on_event=lambda _time_s, name, event: self.events.append((name, event)),
            **options,
        )
        self.nodes = self.copies.network.sites

    def go(self, duration_s: float, starting: str = "") -> Run:
        for name in starting:
            self.nodes[name].start()
        self.copies.network.clock.run(self.copies.now_s + duration_s)
        return self

    def of(self, kind: type[Event], site: str) -> list[Any]:
        return [event for name, event in self.events if name == site and isinstance(event, kind)]

    def versions(self, student: str, teacher: str, tolerance: float = 0.0) -> list[Version]:
        """Those that have taught, each of which must have had the weights of that very step."""
        versions = [version for *pair, version in self.taught if pair == [student, teacher]]
        for version in versions:
            sent = self.weights[teacher, version]
            assert (self.taught[student, teacher, version] - sent.half()).norm() <= tolerance * sent.norm()
        return versions


def test_every_checkpoint_teaches_and_new_chains_cost_their_students_nothing() -> None:
    run, read = Run(), []
    store = run.nodes["b"].store
    read_chunk = store.read_chunk

    def note_read(frame_id: str, *rest: Any, **options: Any) -> Any:
        read.extend(each.signed for each in store.frames("b") if each.signed.frame_id == frame_id)
        return read_chunk(frame_id, *rest, **options)

    store.read_chunk = note_read
    run.go(8.0, "ab")
    assert run.versions("a", "b") == [(1, step) for step in range(4, 32, 4)]
    chain = run.nodes["a"].store.chain("b")
    assert [each.part for each in chain[:4]] == [FramePart.FRAGMENT] * NUM_FRAGMENTS + [FramePart.RECORD]
    assert chain[0].signed.manifest.copied and read and not any(each.manifest.copied for each in read)
    assert {event.step for event in run.of(FramePublished, "b")} <= {*range(4, 36, 4)}
    ends = [event for event in run.of(FramePublished, "b") if not event.is_fragment]
    assert all(1 < event.num_fp16_bytes / (2 * NUM_FRAGMENTS * WIDTH**2) < 1.01 for event in ends) and ends
    assert run.copies.students["a"].codistiller.teacher_staleness_steps["b"] <= INTERVAL_STEPS


def test_fragments_are_decoded_as_they_come_and_only_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """Also with the new chains, for whose copies the student has to keep the last version."""
    apply, prepare = TeacherDecoder.apply, FrameReceiver.prepare
    applied: list[tuple[int, Version]] = []
    left_to_prepare = []

    def note_frame(follower: TeacherDecoder, version: Version, frame: bytes) -> None:
        applied.append((id(follower), version))
        apply(follower, version, frame)

    def note_offer(receiver: FrameReceiver, offer: CheckpointOffer) -> Any:
        num_before, prepared = len(applied), prepare(receiver, offer)
        left_to_prepare.append(len(applied) - num_before)
        return prepared

    monkeypatch.setattr(TeacherDecoder, "apply", note_frame)
    monkeypatch.setattr(FrameReceiver, "prepare", note_offer)
    run = Run().go(8.0, "ab")
    assert run.versions("a", "b") == [(1, step) for step in range(4, 32, 4)]
    assert run.nodes["a"].store.chain("b")[0].signed.manifest.copied
    assert set(left_to_prepare) == {1}, "the record"
    assert len(set(applied)) == len(applied)


@pytest.mark.parametrize("victim", ["delta", "copy"])
def test_a_teacher_that_dies_between_two_fragments_leaves_its_last_version(
    victim: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    run, take, last = Run("abc"), VirtualNode.take, []

    def take_until_death(node: VirtualNode, ready: Any, data: bytes) -> None:
        if node is not run.nodes["b"] or not isinstance(ready, FrameReady):
            take(node, ready, data)
        elif not last:
            if (
                ready.step > 80
                and FramePart.FRAGMENT in ready.codec
                and ("copies" in ready.codec) == (victim == "copy")
            ):
                last.append(ready.step)
            take(node, ready, data)

    with monkeypatch.context() as dying:
        dying.setattr(VirtualNode, "take", take_until_death)
        run.go(6.0, "ab").nodes["b"].kill()
    store = run.nodes["a"].store
    assert store.chain("b")[-1].version.step < store.held("b").step == last[0]
    whole_version = run.versions("a", "b")[-1]
    assert run.copies.students["a"].codistiller.teacher_versions["b"] == whole_version
    run.nodes["a"].kill()
    run.taught.clear()
    run.trusts_stored = True
    run.go(3.0, "ac")
    assert run.versions("a", "b") == run.versions("c", "b") == [whole_version]
    run.go(4.0, "b")
    assert run.versions("a", "b")[-1].incarnation == run.versions("c", "b")[-1].incarnation == 2
    assert not run.of(TeacherRefused, "a") + run.of(TeacherRefused, "c")


@pytest.mark.parametrize("delta", ["lossless", "off"])
def test_a_student_is_taught_over_a_link_on_which_a_checkpoint_takes_longer_than_its_chain_lasts(
    delta: str,
) -> None:
    link = LinkShape(bandwidth_mbit=0.02)
    run = Run(frames=FramesConfig(delta=delta), shapes={("a", "b"): (link, link)}).go(45.0, "ab")
    versions = run.versions("a", "b")
    assert 3 <= len(versions) < 10 and versions[-1].step > 60
    assert len(run.nodes["b"].store.frames("b")) < 30


def test_a_series_that_nobody_can_finish_gives_way_to_the_later_chain_of_a_fellow_student() -> None:
    link = LinkShape(bandwidth_mbit=0.02)
    run = Run("abc", shapes={("a", "b"): (link, link)}).go(0.1, "abc")
    run.copies.network.apply(FaultConfig(kind="partition", sites=("a",), from_sites=("c",), at_s=0.0))
    run.go(5.5).nodes["b"].kill()
    assert run.nodes["a"].store.held("b") and not run.versions("a", "b")
    run.copies.network.apply(FaultConfig(kind="heal", sites=("a",), at_s=0.0))
    assert run.go(6.0).versions("a", "b")[-1] == run.versions("c", "b")[-1] == (1, 20)


def test_a_late_student_starts_from_a_teacher_that_it_only_reaches_through_a_relay() -> None:
    """b learns nothing from d, and has begun to pass d's frames on for c when a needs the beginning of their chain."""
    pairs = [("a", "b"), ("b", "c"), ("b", "d")]
    run = Run("abcd", FramesConfig(), topology="ring", settings=VirtualSettings(pairs=pairs))
    run.go(14.0, "bcd")
    run.starting.add("a")
    run.nodes["c"].kill()
    run.go(15.0, "a")
    assert run.of(FrameRelayed, "b") and run.versions("a", "d", 0.15)[-1].step > 100
    (taken,) = run.of(StartTaken, "a")
    assert 50 < taken.teacher_step < 70


def test_a_site_without_room_to_pass_a_teacher_on_says_so_at_the_first_checkpoint() -> None:
    """b is the only way from d to a, and has a small model."""
    pairs = [("a", "b"), ("b", "c"), ("b", "d")]
    run = Run("abcd", topology="ring", settings=VirtualSettings(pairs=pairs))
    run.shapes |= dict.fromkeys("bc", (4,))
    run.nodes["b"].store._max_bytes = 70_000  # enough for the checkpoints of a
    run.go(11.0, "abd")
    run.go(8.0)
    told = [event.why for event in run.of(Refused, "b") if event.reason == OversizedError.reason]
    assert told and all(why == Naming("of d", "max_frame_bytes") for why in told)
    assert not [event for event in run.of(FrameRelayed, "b") if event.origin == "d"]


@pytest.mark.parametrize(
    ("frames", "table", "scale", "is_cut"),
    [
        (EXACT, {}, 1.0, False),
        (FramesConfig(keyframe="fp32"), {}, 1.0, True),
        (FramesConfig(keyframe="fp32", delta="off"), {}, 1.0, True),
        (FramesConfig(), {}, 1e-4, True),
        (FramesConfig(), {"averaging_share": 0.5, "weight": 0.0}, 1.0, False),
        (FramesConfig(), {"averaging_share": 0.5, "weight": 0.0}, 1e-3, True),
    ],
    ids=["fp16", "fp32", "keyframes", "hardly-moves", "averaged", "averaged-hardly-moves"],
)
def test_a_teacher_just_below_the_cut_is_only_cut_if_it_travels_in_float32(
    frames: FramesConfig, table: dict[str, Any], scale: float, is_cut: bool
) -> None:
    with in_fragments(NUM_FRAGMENTS * WIDTH**2):
        run = Run(frames=frames, table=table)
        run.step_size *= scale
        run.go(3.2, "ab")
        assert max(event.num_bytes for event in run.of(FramePublished, "b")) <= max_unfragmented_bytes()
    assert (run.nodes["a"].store.chain("b")[-1].part is FramePart.RECORD) == is_cut
    assert [event.teacher_step for event in run.of(TeacherSwapped, "a")][:2] == [4, 8]
    assert run.averages or run.versions("a", "b", 0.15)


def test_launches_of_such_a_teacher_may_alternate_between_whole_frames_and_series() -> None:
    with in_fragments(NUM_FRAGMENTS * WIDTH**2):
        run = Run(frames=FramesConfig()).go(0.0, "a")
        for incarnation, (run.step_size, part) in enumerate(
            [(0.01, FramePart.WHOLE), (1e-6, FramePart.RECORD), (0.01, FramePart.WHOLE)], 1
        ):
            run.go(2.5, "b").nodes["b"].kill()
            assert run.nodes["a"].store.chain("b")[-1].part is part
            assert run.versions("a", "b", 0.15)[-1].incarnation == incarnation


@given(st.lists(st.tuples(st.integers(1, 3000), st.sampled_from([1, 2, 4, 8, 16])), min_size=1, max_size=9))
@settings(max_examples=100, suppress_health_check=[HealthCheck.function_scoped_fixture])
def test_in_no_precision_has_a_fragment_of_several_tensors_more_than_the_bound(
    tensors: list[tuple[int, int]],
) -> None:
    sizes, itemsizes = ({str(index): each[part] for index, each in enumerate(tensors)} for part in (0, 1))
    for names in split_teacher(sizes, itemsizes):
        assert (
            len(names) == 1
            or sum(sizes[name] * itemsizes[name] for name in names) <= max_unfragmented_bytes()
        )


def test_a_run_that_was_stored_in_whole_frames_goes_on() -> None:
    run = Run()
    with in_fragments(10**6):
        run.go(2.5, "ab")
    for node in run.nodes.values():
        node.kill()
    run.taught.clear()
    run.trusts_stored = True
    run.go(1.0, "a")
    assert run.versions("a", "b") == [(1, 8)] and run.nodes["a"].store.chain("b")[-1].part is FramePart.WHOLE
    run.go(3.0, "b")
    assert (
        run.versions("a", "b")[-1].incarnation == 2
        and run.nodes["a"].store.chain("b")[-1].part is FramePart.RECORD
    )


def test_weights_that_are_not_finite_cost_one_exchange_and_no_frame() -> None:
    run = Run(frames=FramesConfig())
    run.ruined = "b", 8
    run.go(3.7, "ab")
    assert [(event.step, event.reason) for event in run.of(SnapshotSkipped, "b")] == [(8, "non-finite")]
    assert run.versions("a", "b", 0.15) == [(1, 4), (1, 12)]
    assert [event.step for event in run.of(FrameFetched, "a") if event.kind == "keyframe"] == [4]


def test_fragments_share_the_budget_of_a_delta_frame() -> None:
    run = Run(frames=FramesConfig(delta_budget_bytes=2000)).go(3.2, "ab")
    assert 1500 < sum(event.num_bytes for event in run.of(FramePublished, "b") if event.step == 12) < 3000


@pytest.mark.parametrize("share", [0.5, "auto"])
def test_weights_are_averaged_with_those_of_a_teacher_in_fragments(share: float | str) -> None:
    run = Run(table={"averaging_share": share, "weight": 0.0}).go(4.0, "ab")
    assert [event.teacher_step for event in run.of(WeightsAveraged, "a")][:2] == [4, 8]


def test_a_teacher_in_fragments_tells_its_progress() -> None:
    run = Run(table={"wait_s": 60.0}).go(4.0, "ab")
    assert run.nodes["a"].store.chain("b")[-1].part is FramePart.RECORD
    assert [round(120 * event.progress) for event in run.of(ProgressTold, "a")][:3] == [4, 8, 12]


@pytest.mark.parametrize("shape", [(WIDTH + 1,), (WIDTH, 5), (WIDTH, 3), (4,)])
def test_another_model_is_refused_on_both_sides(shape: tuple[int, ...]) -> None:
    run = Run()
    run.shapes["b"] = shape
    run.go(2.0, "ab")
    for site in "ab":
        assert {event.reason for event in run.of(TeacherRefused, site)} == {SchemaMismatchError.reason}
        assert not run.of(TeacherSwapped, site)


def frames_of(folder: Path, num_steps: int, frames: FramesConfig = EXACT) -> dict[int, bytes]:
    model, exchange = make_model(), EchoExchange(folder, frames=frames)
    codistiller = Codistiller(
        model,
        CodistillationConfig(burn_in_steps=0, exchange_interval_steps=1),
        exchange=exchange,
        teachers=[],
    )
    for _ in range(num_steps):
        with torch.no_grad():
            model[1].weight += 0.01
            model[2].weight *= 1.01
        codistiller.step()
        exchange.wait_for(codistiller.num_steps)
    codistiller.close()
    return {file.step: (folder / file.file_name).read_bytes() for file in exchange.chain}


def follow(frames: dict[int, bytes]) -> dict[str, Tensor]:
    teachers = TeacherFragments({"b": TeacherLayout(schema_of(make_model()))}, RankRpc())
    follower = TeacherDecoder(teachers, "b", max_bytes=1 << 30)
    for step, frame in frames.items():
        follower.apply(Version(1, step), frame)
    return follower.reference.tensors


class Student:
    """The decoding thread of a student of b, whose first three versions have the steps 8 to 11, 16 to 19, and 24 to 27."""

    def __init__(self, folder: Path) -> None:
        self.folder, self.frames, self.sent = folder, frames_of(folder, 3, FramesConfig()), list[Any]()
        for step, frame in self.frames.items():
            (folder / f"{step}.frame").write_bytes(frame)
        self.receiver = FrameReceiver(folder, 1 << 30, self.sent.append)
        self.receiver.teacher_fragments = TeacherFragments(
            {"b": TeacherLayout(schema_of(make_model()))}, RankRpc()
        )

    def offer(self, last_step: int) -> CheckpointOffer:
        files = tuple(ChainFile(1, step, f"{step}.frame") for step in self.frames if step <= last_step)
        return CheckpointOffer("b", 1, last_step // 8, str(self.folder), files)

    def prepare(self, last_step: int) -> dict[str, Tensor]:
        return self.receiver.prepare(self.offer(last_step)).result(GENEROUS_S).tensors

    def arrive(self, last_step: int) -> None:
        self.receiver.decode_ahead(self.offer(last_step), Version(1, last_step // 8 - 1))
        self.receiver.read(self.offer(last_step), (), print).result(GENEROUS_S)  # waits for the thread

    def has_version(self, tensors: dict[str, Tensor], last_step: int) -> bool:
        expected = follow({step: frame for step, frame in self.frames.items() if step <= last_step})
        return all(torch.equal(tensors[name], tensor) for name, tensor in expected.items())


@pytest.fixture
def student(tmp_path: Path) -> Iterator[Student]:
    made = Student(tmp_path)
    yield made
    made.receiver.close()


def test_fragments_move_the_last_reference_in_place_but_only_once_it_is_released(student: Student) -> None:
    tensors = student.prepare(11)
    student.arrive(18)
    assert student.has_version(tensors, 11)
    student.receiver.release("b")
    student.arrive(18)
    assert student.has_version(tensors, 19) and not student.has_version(tensors, 11)
    student.arrive(26)
    assert student.has_version(tensors, 19), "an offer that has yet to be prepared is not passed"
    assert student.has_version(student.prepare(19), 19)


def test_the_last_version_can_be_had_again_after_a_series_has_broken_off(student: Student) -> None:
    student.prepare(11)
    student.receiver.release("b")
    student.arrive(17)
    assert student.has_version(student.prepare(11), 11) and not student.sent


def test_a_series_that_has_broken_off_leaves_the_whole_frames_of_a_later_launch_alone(
    student: Student,
) -> None:
    student.prepare(11)
    student.receiver.release("b")
    student.arrive(17)
    with (student.folder / "whole.frame").open("wb") as file:
        FrameEncoder(EXACT).encode(Snapshot(1, {"weight": torch.ones(4)}, {}), file)
    offer = CheckpointOffer("b", 2, 1, str(student.folder), (ChainFile(2, 1, "whole.frame"),))
    student.receiver.prepare(offer).result(GENEROUS_S)
    student.receiver.release("b")
    student.receiver.read(offer, (), print).result(GENEROUS_S)
    follower = student.receiver.follower_of("b")
    assert follower is not None and follower.version == offer.version, "the next delta frame builds on it"


def test_a_damaged_fragment_is_only_reported_with_the_offer_that_has_it(student: Student) -> None:
    student.prepare(11)
    student.receiver.release("b")
    (student.folder / "17.frame").write_bytes(student.frames[17][:-1])
    student.arrive(17)
    assert not student.sent
    with pytest.raises(MalformedError):
        student.prepare(19)
    assert student.sent == [ChainBroken("b", 1, 19)]


def test_the_threads_of_a_fragment_follow_the_whole_share_of_its_rank(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    in_order, numbers = threads.CodecThreads.in_order, []

    def note(self: threads.CodecThreads, jobs: Any) -> Any:
        jobs = [*jobs]
        if any(size == WIDTH**2 for size, _ in jobs):
            numbers.append(self._num_threads)
        return in_order(self, jobs)

    monkeypatch.setattr(threads, "ELEMENTS_PER_THREAD", WIDTH**2)
    monkeypatch.setattr(threads, "usable_cores", lambda _: 8)
    monkeypatch.setattr(threads.CodecThreads, "in_order", note)
    frames = frames_of(tmp_path, 2)
    num_encoding = len(numbers)
    follow(frames)
    assert 0 < num_encoding < len(numbers) and set(numbers) == {NUM_FRAGMENTS}


def test_a_mixture_of_two_versions_is_refused(tmp_path: Path) -> None:
    frames = frames_of(tmp_path, 2)
    assert [*frames] == [8, 9, 10, 11, 16, 17, 18, 19] and len(follow(frames)) == NUM_FRAGMENTS
    with pytest.raises(ChecksumError):
        follow({step: frame for step, frame in frames.items() if step != 17})
    with pytest.raises(MalformedError):
        follow({step: frame for step, frame in frames.items() if step != 19})


@pytest.mark.parametrize(
    ("sizes", "refusal"), [((20 << 20,), OversizedError), ((1, 1, 1), MalformedError)], ids=["large", "many"]
)
def test_a_record_with_more_in_it_is_refused_by_its_header(
    sizes: tuple[int, ...], refusal: type[Exception]
) -> None:
    tensors = {
        name: torch.zeros(size, dtype=torch.uint8)
        for name, size in zip((CHECKSUMS, "x", "y"), sizes, strict=False)
    }
    FrameEncoder(FramesConfig()).encode(Snapshot(3, tensors, {}, frozenset(tensors)), frame := io.BytesIO())
    with pytest.raises(refusal):
        follow({3: frame.getvalue()})


def test_a_node_that_comes_back_gets_the_last_checkpoint_as_a_new_chain(tmp_path: Path) -> None:
    model, exchange = make_model(), EchoExchange(tmp_path, frames=EXACT)
    config = CodistillationConfig(burn_in_steps=0, exchange_interval_steps=1)
    codistiller = Codistiller(model, config, exchange=exchange, teachers=[])
    for step in (1, 2):
        model[1].weight.data += 0.01
        codistiller.step()
        exchange.wait_for(step)
    exchange.sender.begin_again(exchange.chain.clear)
    codistiller.close()
    tensors = follow({file.step: (tmp_path / file.file_name).read_bytes() for file in exchange.chain})
    assert len(exchange.chain) == NUM_FRAGMENTS + 1 and torch.equal(
        tensors["1.weight"], model[1].weight.half()
    )


def test_a_stored_chain_still_decodes() -> None:
    """Version 0.3.0 wrote it with `frames_of`. The comment of the archive is the checksum of its last record."""
    reader = SeriesReader(max_bytes=1 << 20)
    with zipfile.ZipFile(STORED) as archive:
        frames = {int(name): archive.read(name) for name in archive.namelist()}
    for frame in frames.values():
        reader.apply(frame)
    stored, followed = reader.reference(), follow(frames)
    assert stored.checksum == int(archive.comment) and stored.schema == schema_of(make_model())
    assert all(torch.equal(stored.tensors[name], tensor) for name, tensor in followed.items())
