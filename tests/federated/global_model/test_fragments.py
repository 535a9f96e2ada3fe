"""Models with many fragments, which take turns and travel as series of frames. Here, small models are cut."""

import copy
import zipfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
from federated.global_model import hospitals, labs, language_sites, test_histories
from federated.global_model.consortia import Consortium
from federated.global_model.hospitals import INTERVAL_STEPS, Site
from federated.global_model.test_large import updated, weights_of
from federated.global_model.test_restarts import Members
from helpers.seeds import seeds
from hypothesis import given, settings
from hypothesis import strategies as st

from benchmarks.sites.as_if_large import as_if_large, in_fragments
from p2pcodistill.core.checkpoint import fragments
from p2pcodistill.core.checkpoint.manifest import FramePart
from p2pcodistill.core.checkpoint.offer import ChainFile
from p2pcodistill.core.group.link_messages import FrameReady
from p2pcodistill.core.series import encoding as series
from p2pcodistill.core.telemetry.node_events import FrameFetched, FramePublished, VersionAnnounced
from p2pcodistill.core.telemetry.training_events import TeacherRefused, TeacherSwapped
from p2pcodistill.federated.global_model.contribution_sum import digest_of
from p2pcodistill.federated.global_model.training.weights import FlatWeights
from p2pcodistill.simulation.virtual.node import VirtualNode

TWO = ("a", "b")


@pytest.fixture(autouse=True)
def _in_fragments() -> Iterator[None]:
    with in_fragments(3):
        yield


def llama_8b() -> dict[str, int]:
    block = {"q": 4096**2, "k": 4096 * 1024, "v": 4096 * 1024, "o": 4096**2, "norm": 4096}
    block |= dict.fromkeys(("up", "gate", "down"), 4096 * 14336)
    sizes = {f"layers.{index}.{name}": size for index in range(32) for name, size in block.items()}
    return sizes | dict.fromkeys(("embedding", "head"), 128256 * 4096)


def test_eight_billion_weights_make_small_frames_and_even_shares() -> None:
    with in_fragments(80_000_000):
        sizes = llama_8b()
        cut = fragments.split_into_fragments(sizes)
        assert all(3 * sum(map(sizes.get, names)) < 256e6 or len(names) == 1 for names in cut)
        assert max(fragments.owned_weights(sizes, 8)) / sum(sizes.values()) < 1.05 / 8
        assert len(cut) == 98, "the cut is part of the format"
        assert fragments.split_into_fragments({"b": 50_000_000, "a": 30_000_000}) == [["a", "b"]]


@settings(max_examples=50)
@given(st.lists(st.integers(0, 9), min_size=1, max_size=40), st.integers(1, 9))
def test_every_tensor_has_one_fragment_one_turn_and_one_owner(sizes: list[int], num_ranks: int) -> None:
    named = {f"{index:02}": size for index, size in enumerate(sizes)}
    assert [
        name for names in fragments.split_into_fragments(dict(reversed(named.items()))) for name in names
    ] == [*named]
    turns = fragments.sync_slots_of(fragments.fragment_sizes(named))
    assert turns == sorted(turns) and {*turns} == {*range(turns[-1] + 1)} and turns[-1] < fragments.MAX_TURNS
    owned = fragments.owned_weights(named, num_ranks)
    assert sum(owned) == sum(sizes) and all(owned[0] <= each for each in owned if each)
    assert 0 in fragments.owners_of(fragments.fragment_sizes(named), num_ranks)


@pytest.mark.in_ci("late")
@pytest.mark.parametrize(
    ("site", "table"),
    [(Site(), {"late_steps": 2}), (Site(dtype=torch.bfloat16, has_norm=True), {"max_share": 0.4})],
    ids=["late", "capped"],
)
def test_all_members_end_with_one_good_model(site: Site, table: dict[str, Any]) -> None:
    with as_if_large(1, piece=500):
        run = hospitals.train(sites=dict.fromkeys(hospitals.NAMES, site), **table)
    assert not run.differ()
    assert hospitals.accuracy(run.students["a"].model.float()) > 0.65, "a lone site has 0.25"
    told = [
        event.step for kind in (FramePublished, FrameFetched, VersionAnnounced) for event in run.of(kind, "a")
    ]
    told += [event.teacher_step for event in run.of(TeacherSwapped, "a")]
    assert hospitals.NUM_STEPS <= max(told) < hospitals.NUM_STEPS + 5, "people are told steps of training"


def test_turns_cost_no_loss_with_a_budget_and_a_kill() -> None:
    faults = [
        {"kind": "kill", "sites": ("b",), "at_step": 32},
        {"kind": "restart", "sites": ("b",), "at_s": 4.0},
    ]
    options: dict[str, Any] = {"names": TWO, "num_tokens": 200 * labs.BATCH_ROWS, "faults": faults}
    run = labs.train(**options, late_steps=1)
    with in_fragments(10**6):
        whole = labs.train(**options, late_steps=1)
    assert len(run.launches["b"]) == 2 and not run.differ()
    assert len(run.of(FramePublished, "a")) > 4 * len(whole.of(FramePublished, "a"))
    assert run.loss() < 1.2 * whole.loss()


@pytest.mark.soak
@pytest.mark.parametrize("seed", seeds(50, in_ci=[0]))
def test_after_any_history_all_hold_one_good_model(seed: int) -> None:
    test_histories.test_after_any_history_all_hold_one_good_model(seed)


@pytest.mark.parametrize("is_in_copy", [False, True], ids=["delta", "copy"])
def test_a_member_that_dies_between_two_fragments_leaves_its_last_version(
    is_in_copy: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(series, "MAX_SERIES_CHAIN_FRAMES", 16)
    consortium, take, last = Consortium({"a": 400, "b": 200, "c": 300}), VirtualNode.take, []

    def take_until_death(node: VirtualNode, ready: Any, data: bytes) -> None:
        if node is not consortium.nodes["b"] or not isinstance(ready, FrameReady):
            take(node, ready, data)
        elif not last:
            words = ready.codec.split()
            if ready.step > 150 and FramePart.FRAGMENT in words and (ready.base_step is None) == is_in_copy:
                last.append(ready.step)
            take(node, ready, data)

    with monkeypatch.context() as dying:
        dying.setattr(VirtualNode, "take", take_until_death)
        consortium.start("ab")
        consortium.copies.network.clock.run(100.0, is_over=lambda: bool(last))
        consortium.wait(0.5)
        consortium.kill("b")
    store = consortium.nodes["a"].store
    assert store.chain("b")[-1].version.step < store.held("b").step == last[0]
    finished = consortium.run("c").run("ac").agreed("ac").finished  # c has only heard of b from a
    assert finished.unfinished == ["b"] and 0 < finished.steps["b"] < finished.steps["a"]
    assert consortium.run("abc").agreed("abc").loss < 1.2


def test_a_run_that_was_stored_in_whole_frames_goes_on() -> None:
    consortium = Consortium({"a": 400, "b": 200})
    with in_fragments(10**6):
        consortium.start("ab")
        consortium.wait(14.0)
        consortium.kill("ab")
    assert consortium.nodes["a"].store.chain("b")[-1].part is FramePart.WHOLE and consortium.checkpoints
    assert consortium.run("ab").agreed("ab").loss < 1.1
    assert consortium.nodes["a"].store.chain("b")[-1].part is FramePart.RECORD
    assert consortium.num_updates("a") < 90, "it has not begun again"


@pytest.mark.parametrize("max_weights", [10**6, 3], ids=["whole", "fragments"])
def test_no_keyframe_travels_to_a_member_that_has_the_chain(
    max_weights: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("p2pcodistill.core.series.unfragmented.MAX_PASSED_ON_DELTAS", 3)
    monkeypatch.setattr(series, "MAX_SERIES_CHAIN_FRAMES", 24)
    with in_fragments(max_weights):
        run = hospitals.prepare("star", names=("a", "b", "c"))
        fetched = []
        for name, node in run.copies.network.sites.items():

            def read_chunk(
                frame_id: str, *rest: Any, store: Any = node.store, name: str = name, **options: Any
            ) -> Any:
                frames = (each for origin in store.origins for each in store.frames(origin))
                fetched.extend(each.signed for each in frames if each.signed.frame_id == frame_id)
                return type(store).read_chunk(store, frame_id, *rest, **options)

            monkeypatch.setattr(node.store, "read_chunk", read_chunk)
        run.copies.run()
    chain = run.copies.network.sites["c"].store.chain("b")
    assert not run.differ() and chain[0].signed.manifest.copied and not chain[0].is_local
    assert len(fetched) > 20 and not [signed for signed in fetched if signed.manifest.copied]


@pytest.mark.parametrize("is_stopped", [False, True])
def test_a_checkpoint_between_two_turns_holds_all_that_has_not_left(is_stopped: bool) -> None:
    members = Members()
    student = updated(members.launch("a"), 2 * INTERVAL_STEPS)  # the last turn has just been exchanged
    if is_stopped:
        members.orders["stop_requested"] = True
        student.codistiller.exchanging.poll()
        members.orders.clear()
    resumed = members.resume("a", copy.deepcopy(student.codistiller.state_dict()))
    resumed.codistiller.wait()
    start = weights_of(Members().launch("c"))
    assert (weights_of(resumed) - weights_of(student)).norm() < 0.05 * (weights_of(student) - start).norm()


def test_a_checkpoint_between_two_turns_counts_once_however_often_it_is_loaded() -> None:
    members = Members()
    members.train("b")
    saved = copy.deepcopy(updated(members.launch("a"), 2 * INTERVAL_STEPS).codistiller.state_dict())
    ends = []
    for _ in range(2):
        student = members.resume("a", copy.deepcopy(saved))
        student.codistiller.wait()
        ends.append(weights_of(student))
    start = weights_of(members.launch("c"))
    assert (ends[0] - ends[1]).norm() < 0.02 * (ends[0] - start).norm()


def test_a_stored_chain_of_series_still_decodes() -> None:
    """Version 0.3.0 wrote it for the member b, with 12 steps. The comment of the archive is the digest of its amounts."""
    members = Members()
    with zipfile.ZipFile(Path(__file__).with_name("stored-series.zip")) as archive:
        members.board.chains["b"] = {
            ChainFile(1, int(name), ""): archive.read(name) for name in archive.namelist()
        }
    student = members.train("a", Site(num_steps=0))
    assert student.codistiller.global_model.steps["b"] == 12
    known = student.codistiller.exchanging.syncer.coordinator.member.known
    assert digest_of([known.counted["b"].amounts.flat_N]) == archive.comment.decode()


def test_another_model_is_refused_with_the_tensor_that_differs() -> None:
    members = Members()
    members.train("b", Site(has_norm=True))
    updated(members.launch("a"), 1)
    (refused,) = [event for event in members.events if isinstance(event, TeacherRefused)]
    assert refused.teacher == "b" and "'1.bias'" in refused.why


def test_importance_is_read_in_every_third_interval_even_if_turns_share_an_exchange() -> None:
    with (
        in_fragments(100),
        mock.patch.object(language_sites, "INTERVAL_STEPS", 1),
        mock.patch.object(
            FlatWeights, "read_exponents", autospec=True, side_effect=FlatWeights.read_exponents
        ) as read,
    ):
        berlin, _ = language_sites.trained_together(
            language_sites.Script(1), language_sites.Script(2), num_steps=3
        )
        assert read.call_count == 2
        berlin.update()
        assert read.call_count == 3
