"""A member that is launched again goes on with its chain of frames, and sends a keyframe only where it has to."""

import math
import random
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from federated.global_model.consortia import Consortium, back_up
from helpers.seeds import seeds

from benchmarks.sites.as_if_large import in_fragments
from p2pcodistill.core.checkpoint.manifest import FramePart
from p2pcodistill.core.group.link_messages import FrameReady
from p2pcodistill.core.node.signer import Signer
from p2pcodistill.core.series import encoding as series
from p2pcodistill.core.telemetry.node_events import ContributionSought, FramePublished, Refused
from p2pcodistill.core.telemetry.training_events import TeacherRefused, TeacherSwapped
from p2pcodistill.errors import ChecksumError
from p2pcodistill.federated.global_model import series as contribution_series
from p2pcodistill.simulation.virtual.node import VirtualNode

THREE = {"a": 400, "b": 200, "c": 300}


@pytest.fixture(autouse=True, params=[10**6, 3], ids=["whole", "fragments"])
def max_weights(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[int]:
    monkeypatch.setattr(contribution_series, "MAX_CHAIN_SIZE_RATIO", math.inf)  # the model has five weights
    with in_fragments(request.param):
        yield request.param


def first_kinds(consortium: Consortium, site: str) -> list[str]:
    """The kind of the first frame of each launch."""
    kinds: dict[int, str] = {}
    for event in consortium.of(FramePublished, site):
        kinds.setdefault(event.incarnation, event.kind)
    return [*kinds.values()]


def refusals(consortium: Consortium) -> list[str]:
    return [event.why for _, event in consortium.events if isinstance(event, Refused | TeacherRefused)]


def kill_before(consortium: Consortium, site: str, is_fatal: Callable[[FrameReady], bool]) -> None:
    """Kill `site` once its ranks have encoded a fatal frame, which its node then never gets."""
    node, lost = consortium.nodes[site], []

    def take(ready: Any, data: bytes) -> None:
        if lost or (isinstance(ready, FrameReady) and is_fatal(ready)):
            lost.append(ready)
        else:
            VirtualNode.take(node, ready, data)

    with pytest.MonkeyPatch.context() as dying:
        dying.setattr(node, "take", take)
        consortium.copies.network.clock.run(consortium.copies.now_s + 60, is_over=lambda: bool(lost))
        consortium.wait(0.1)
        node.kill()
    assert lost


@pytest.mark.in_ci("fragments-0")
@pytest.mark.parametrize("seed", seeds(40, in_ci=[0]))
def test_after_random_kills_with_late_frames_no_launch_has_begun_a_new_chain(seed: int) -> None:
    draw = random.Random(seed)
    topology, outer = draw.choice(["full", "star"]), draw.choice(["none", "nesterov"])
    consortium = Consortium(
        THREE, topology, late_s=draw.uniform(0.3, 1.5), outer_optimizer=outer, wait_s=60.0
    )
    consortium.start("abc")
    consortium.wait(8.0)
    for _ in range(4):
        consortium.wait(draw.uniform(0, 5))
        site, others = draw.choice("abc"), draw.sample("abc", draw.choice([0, 0, 2]))
        if draw.random() < 0.5 and consortium.nodes[site].ranks.num_steps < 60:
            fates = iter([False] * draw.randrange(3) + [True])
            kill_before(consortium, site, lambda _ready, fates=fates: next(fates))
        consortium.kill(site + "".join(others))
        consortium.wait(draw.uniform(0, 4))
        consortium.start("abc")
    consortium.run("abc")
    assert consortium.agreed("abc").loss < 1.3
    assert not refusals(consortium)
    kinds = [kind for site in "abc" for kind in first_kinds(consortium, site)[1:]]
    assert len(kinds) >= 3 and {*kinds} == {"delta"}


@pytest.mark.parametrize("max_weights", [3], indirect=True)
@pytest.mark.parametrize("is_in_copy", [False, True], ids=["delta", "copy"])
def test_a_launch_goes_on_from_fragments_that_lack_their_record_unless_they_begin_a_chain(
    is_in_copy: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(series, "MAX_SERIES_CHAIN_FRAMES", 16 if is_in_copy else 2048)
    consortium = Consortium(THREE, "star")
    consortium.start("abc")
    consortium.wait(6.0)
    for _ in range(2):
        kill_before(
            consortium,
            "b",
            lambda ready: FramePart.RECORD in ready.codec and ("copies" in ready.codec) == is_in_copy,
        )
        store = consortium.nodes["b"].store
        assert store.chain("b")[-1].version < store.held("b") == consortium.nodes["a"].store.held("b")
        consortium.start("b")
        consortium.wait(1.0)
    assert consortium.run("").agreed("abc").loss < 1.2 and not refusals(consortium)
    assert first_kinds(consortium, "b")[1:] == ["keyframe" if is_in_copy else "delta"] * 2


@pytest.mark.in_ci("whole")
def test_however_often_a_site_is_launched_its_chain_stays_short_enough_for_a_newcomer(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("p2pcodistill.core.series.unfragmented.MAX_PASSED_ON_DELTAS", 3)
    monkeypatch.setattr(series, "MAX_SERIES_CHAIN_FRAMES", 6)
    consortium, lengths = Consortium({"a": 400, "b": 200}), []
    for _ in range(12):
        consortium.kill("a")
        consortium.start("a")
        consortium.wait(1.0)
        lengths.append(len(consortium.nodes["a"].store.chain("a")))
    assert 3 < max(lengths) <= 6 and 2 <= first_kinds(consortium, "a").count("keyframe") <= 6
    assert consortium.run("b").agreed("ab").loss < 1.2


@pytest.mark.in_ci("fragments")
def test_a_site_that_has_fetched_its_lost_frames_begins_a_new_chain() -> None:
    consortium = Consortium(THREE)
    consortium.start("abc")
    consortium.wait(10.0)
    consortium.wipe("b")
    assert consortium.run("b").agreed("abc").loss < 1.2
    assert consortium.of(ContributionSought, "b") and first_kinds(consortium, "b")[-1] == "keyframe"


@pytest.mark.each_value_once
@pytest.mark.parametrize("is_hub_new", [False, True], ids=["neighbour", "behind-a-new-hub"])
@pytest.mark.parametrize("is_relaunched", [False, True], ids=["bypassed", "same-versions"])
def test_members_that_hold_what_a_restored_site_has_lost_come_to_hold_its_new_frames(
    is_hub_new: bool, is_relaunched: bool
) -> None:
    """The restored site is launched twice before it reaches anybody, so its frames are newer than those that it has lost."""
    consortium = Consortium(THREE, "star", wait_s=2.0)
    consortium.start("abc")
    consortium.wait(4.0)
    restore = back_up(consortium, "b")
    if is_relaunched:
        consortium.kill("b")
        consortium.start("b")
    consortium.wait(5.0)
    restore()
    consortium.kill("ac")
    consortium.label_offsets["b"] = 0.5
    for duration_s in (9.0, 1.0):
        consortium.kill("b")
        consortium.start("b")
        consortium.wait(duration_s)
    assert first_kinds(consortium, "b")[-1] == "delta"
    if is_hub_new:
        consortium.wipe("a")
    for site in "ac":
        consortium.start(site)
        consortium.wait(3.0)
    own = consortium.nodes["b"].store.chain("b")
    assert (own[0].version.incarnation == 3) != is_hub_new, "only a neighbour can ask for a keyframe"
    verdict = [each for each in consortium.of(TeacherSwapped | TeacherRefused, "c") if each.teacher == "b"][
        -1
    ]
    # Whether c accepts a contribution that replaces the one on which it has trained is another matter.
    assert verdict.incarnation == 3 and getattr(verdict, "reason", "") != ChecksumError.reason
    reasons = {each.reason for site in "ac" for each in consortium.of(TeacherRefused, site)}
    assert (ChecksumError.reason in reasons) == is_relaunched


def test_a_restored_site_that_has_finished_alone_still_passes_on_its_frames() -> None:
    consortium = Consortium({"a": 400, "b": 200}, wait_s=2.0)
    consortium.start("ab")
    consortium.wait(4.0)
    restore = back_up(consortium, "b")
    consortium.wait(5.0)
    restore()
    consortium.kill("a")
    consortium.start("b")
    consortium.wait(9.0)
    consortium.kill("b")
    consortium.run("b").start("a")
    consortium.wait(3.0)
    assert consortium.nodes["a"].store.held("b") == consortium.nodes["b"].store.held("b")


def test_a_node_that_turns_the_delta_down_gets_the_same_version_as_a_keyframe(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """As the nodes of earlier releases do."""
    monkeypatch.setattr(Signer, "_earlier_base", lambda *_: None)
    consortium = Consortium({"a": 400, "b": 200}).run("ab")
    digest = consortium.agreed("ab").finished.digest
    assert consortium.run("ab").agreed("ab").finished.digest == digest
    assert first_kinds(consortium, "a") == ["keyframe"] * 2
