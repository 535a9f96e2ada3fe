"""Publishing: what is announced, how those who ask are answered, and when a keyframe is requested."""

from __future__ import annotations

from typing import Any

import pytest

from p2pcodistill.core.checkpoint.manifest import Version
from p2pcodistill.core.gossip.codec import send
from p2pcodistill.core.gossip.events import Action, RaiseIncarnation, RequestKeyframe
from p2pcodistill.core.gossip.messages import Announce, CatchUp, NoPath
from p2pcodistill.core.gossip.publishing import MAX_ANSWERS, MAX_FRAMES_PER_REQUEST, FrameAnnouncer
from p2pcodistill.errors import MalformedError


def announce(frame: Any, num_more: int | None = None, *, to: str = "lima") -> Action:
    return send(to, Announce(frame.signed.body, frame.signed.signature, num_more))


def publishing(*frames: Any, ready: tuple[str, ...] = ("lima",), incarnation: int = 1) -> FrameAnnouncer:
    """berlin, which teaches lima and tokyo, and holds these frames."""
    signed = [frame.signed for frame in frames]
    published = FrameAnnouncer(
        "berlin", "run", ("lima", "tokyo"), signed, incarnation=incarnation, sign=lambda _: bytes(64)
    )
    for peer in ready:
        published.open(peer, 0, 0.0)
    return published


def answer(published: FrameAnnouncer, held: int | None, *, student: str = "lima") -> list[Action]:
    return published.answer(student, CatchUp(None if held is None else Version(1, held)))


def test_only_the_newest_own_frame_is_announced(sites: Any) -> None:
    published = publishing(ready=())
    assert published.open("lima", 0, 0.0) == []

    newer, older = sites.frame("berlin", 50), sites.frame("berlin", 40)
    assert published.publish(newer.signed) == [announce(newer)]
    assert published.publish(older.signed) == []

    assert published.open("tokyo", 1, 0.0) == [announce(newer, to="tokyo")]


def test_a_keyframe_of_the_newest_version_is_taken_and_the_delta_frame_still_announced(sites: Any) -> None:
    _, first, second = sites.chain("berlin", 2)
    keyframe, late = sites.frame("berlin", 2, num_chunks=9), sites.frame("berlin", 1)
    published = publishing(first, second)

    for frame in (keyframe, keyframe, late):
        assert published.publish(frame.signed) == []

    assert published.kept == [first.signed, second.signed, keyframe.signed]
    assert published.open("tokyo", 1, 0.0) == [announce(second, to="tokyo")]


def test_what_is_kept_is_what_a_keyframe_would_not_beat(sites: Any) -> None:
    chain = sites.chain("berlin", 12)
    published = publishing(chain[0])
    for frame in chain[1:]:
        published.publish(frame.signed)

    # Eight delta frames of 17 384 bytes cost more than the keyframe of 132 072, seven do not.
    assert published.kept == [frame.signed for frame in chain[-7:]]


def test_a_path_is_announced_with_what_follows_counted(sites: Any) -> None:
    chain = sites.chain("berlin", 4)
    published = publishing(*chain)

    assert answer(published, 2) == [announce(chain[3], 1), announce(chain[4], 0)]
    assert answer(published, 4) == answer(published, 9) == [send("lima", NoPath("berlin"))]
    assert published.forgo_keyframe() == [], "nobody is waiting"


def test_where_a_keyframe_would_be_cheaper_it_is_requested_once_and_the_student_waits(sites: Any) -> None:
    published = publishing(*sites.chain("berlin", 3), ready=("lima", "tokyo"))

    assert answer(published, None) == [RequestKeyframe()]
    assert answer(published, None) == answer(published, None, student="tokyo") == []

    keyframe = sites.frame("berlin", 3, num_chunks=9)
    assert published.publish(keyframe.signed) == [announce(keyframe, 0), announce(keyframe, 0, to="tokyo")]
    assert published.forgo_keyframe() == [], "nobody is waiting"


def test_without_that_keyframe_the_answer_is_whatever_path_there_is(sites: Any) -> None:
    chain = sites.chain("berlin", 2)
    published = publishing(*chain)
    answer(published, None)

    assert published.forgo_keyframe() == [announce(frame, 2 - index) for index, frame in enumerate(chain)]


def test_a_keyframe_is_requested_again_when_it_does_not_come(sites: Any) -> None:
    chain = sites.chain("berlin", 20)
    published = publishing(*chain[10:13])
    assert answer(published, None) == [RequestKeyframe()]

    later = chain[13 : 13 + 2 * MAX_FRAMES_PER_REQUEST]
    assert [RequestKeyframe() in published.publish(frame.signed) for frame in later] == [False, True] * 2


def test_before_anything_is_published_nothing_is_requested_and_who_stays_waits(sites: Any) -> None:
    published, frame = publishing(ready=("lima", "tokyo")), sites.frame("berlin", 1)

    assert answer(published, None) == answer(published, None, student="tokyo") == []
    published.close("tokyo")

    assert published.publish(frame.signed) == [announce(frame), announce(frame, 0)]


def test_without_a_keyframe_the_raw_size_is_what_one_would_cost(sites: Any) -> None:
    frames = [sites.frame("berlin", step, base=step - 1, num_fp16_bytes=40_000) for step in (5, 6, 7)]
    published = publishing(*frames)

    assert answer(published, 6) == [announce(frames[-1], 0)]
    assert answer(published, 5) == [RequestKeyframe()]


def test_nothing_is_said_under_an_incarnation_that_the_student_has_left_behind(sites: Any) -> None:
    old, new = (sites.frame("berlin", 50, incarnation=incarnation) for incarnation in (2, 4))
    published = publishing(old, ready=(), incarnation=4)
    assert published.open("tokyo", 2, 0.0) == [announce(old, to="tokyo")]
    assert published.open("lima", 3, 0.0) == []
    assert published.answer("lima", CatchUp(Version(1, 9))) == [RequestKeyframe()]

    assert published.publish(new.signed) == [announce(new), announce(new, to="tokyo"), announce(new, 0)]


@pytest.mark.parametrize("told", ["nobody", "a student", "who waited"])
def test_a_past_life_is_what_was_neither_remembered_nor_told(sites: Any, told: str) -> None:
    published = publishing(sites.frame("berlin", 50, incarnation=2), ready=(), incarnation=2)
    assert published.open("oslo", 2, 0.0) == []
    published.incarnation = 4
    if told == "a student":
        published.open("lima", 2, 0.0)
    elif told == "who waited":
        published.follow("oslo", 3, 0.0)
        published.answer("oslo", CatchUp(None))
        published.unfollow("oslo")
    published.publish(sites.frame("berlin", 50, incarnation=4).signed)

    assert published.open("rome", 4, 0.0) == ([RaiseIncarnation(5)] if told == "nobody" else [])


def test_who_could_not_apply_a_chain_gets_a_new_keyframe_and_nothing_else(sites: Any) -> None:
    published = publishing(*sites.chain("berlin", 1, num_chunks=1))
    assert len(answer(published, None)) == 2  # cheap enough for anyone else

    request = CatchUp(None, afresh=True)
    assert published.answer("lima", request) == [RequestKeyframe()]

    keyframe = sites.frame("berlin", 1, num_chunks=9)
    assert published.publish(keyframe.signed) == published.answer("lima", request) == [announce(keyframe, 0)]


def test_a_student_that_asks_again_and_again_is_refused_until_there_is_news(sites: Any) -> None:
    chain = sites.chain("berlin", 3)
    published = publishing(*chain[:3], ready=("lima", "tokyo"))
    for _ in range(MAX_ANSWERS):
        answer(published, None)
    with pytest.raises(MalformedError, match="keeps asking to catch up"):
        answer(published, 1)
    assert answer(published, 1, student="tokyo") == [announce(chain[2], 0, to="tokyo")]
    assert len(published.forgo_keyframe()) == 3, "whoever is waiting is answered all the same"
    published.publish(chain[3].signed)
    assert answer(published, 2) == [announce(chain[3], 0)]


def test_no_path_includes_a_frame_that_was_lost(sites: Any) -> None:
    chain = sites.chain("berlin", 3)
    published = publishing(*chain)
    published.lose(chain[2].frame_id)
    assert answer(published, 1) == [RequestKeyframe()]
    assert answer(published, 2) == [announce(chain[3], 0)]
