"""Members of another kind, bad steps and bad checkpoints are refused in one line, and change nothing."""

from typing import Any

import numpy as np
import pytest
from federated.global_model.audit import audited
from federated.global_model.consortia import SparseConsortium
from helpers.wording import Naming

from p2pcodistill.core.checkpoint.log import FETCHED, LogCoverage
from p2pcodistill.core.telemetry.node_events import SumFetched
from p2pcodistill.core.telemetry.training_events import TeacherRefused, WorkerWarned
from p2pcodistill.federated.global_model.sparse import checkpoint, entries, steps
from p2pcodistill.federated.global_model.sparse.coding import MAX_WHOLE, SparseUpdate, encode_body
from p2pcodistill.federated.global_model.sparse.entries import LogFrameContent, ModelSignature

SIZE_OF_B = 200


def body(place: int = 0, size: int = 1, bias: int = 0) -> bytes:
    return encode_body(
        [SparseUpdate(2, np.int32([bias])), SparseUpdate(size, np.int32([1]), np.int64([place]))]
    )


def spoil(monkeypatch: pytest.MonkeyPatch, serial: int, *, lacks_part: bool = False, **changes: Any) -> None:
    """Change the entry of b with this `serial`."""
    write_entry = steps.write_entry

    def write(step: int, parent: Any, metadata: Any, *rest: Any) -> Any:
        if (metadata.weight, metadata.serial) != (SIZE_OF_B, serial):
            return write_entry(step, parent, metadata, *rest)
        content = dict(zip(("buffers", "outline", "bodies"), rest, strict=True)) | changes
        entry, frames = write_entry(step, parent, metadata, *content.values())
        assert len(frames) == 1 + lacks_part
        entry.frames = entry.frames[-1:]
        return entry, frames[-1:]

    monkeypatch.setattr(entries, "MAX_SHARED_BYTES", 1)
    monkeypatch.setattr(steps, "write_entry", write)


@pytest.mark.parametrize(
    ("changes", "why"),
    [
        ({"bodies": {0: body(place=4)}}, "beyond the end"),
        ({"bodies": {0: body(bias=MAX_WHOLE)}}, "overflow"),
        ({"bodies": {0: b"\xc1"}}, "cannot be read"),
        ({"bodies": {0: body(), 1: body()}, "lacks_part": True}, "lacks a part"),
        ({"buffers": {"mean": b"\xff" * 16}}, "not finite"),
        ({"buffers": {"mean": b"1"}}, "another size"),
        ({"outline": ModelSignature([("weight\n", "no type", (-1,))], b"")}, "architecture"),
    ],
    ids=["place", "overflow", "bytes", "part", "nan", "size", "outline"],
)
def test_a_bad_step_is_refused_with_those_that_follow(
    changes: dict[str, Any], why: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    spoil(monkeypatch, 3, **changes)
    consortium = SparseConsortium("ab")
    consortium.start("ab")
    consortium.wait(3.7)
    (said,) = {event.why for event in consortium.of(TeacherRefused, "a")}

    assert why in said and "\n" not in said
    assert (
        dict(consortium.launched)["a"].codistiller.exchanging.syncer.coordinator.member.others["b"].serial
        == 2
    )


def test_nobody_waits_long_for_a_member_with_a_bad_step(monkeypatch: pytest.MonkeyPatch) -> None:
    with audited() as passed, monkeypatch.context() as patch:
        spoil(patch, 3, bodies={0: body(place=4)})
        consortium = SparseConsortium(wait_s=600.0)
        consortium.start("abc")
        consortium.wait(65.0)

    assert {*passed} >= {*"ac"}
    assert consortium.outcomes["a"].said == Naming("beyond the end")
    assert consortium.outcomes["a"].finished.confirmed == ["c"]


def test_dense_and_sparse_members_refuse_each_other() -> None:
    consortium = SparseConsortium("ab")
    consortium.configure("b", density=None)
    consortium.start("ab")
    consortium.wait(1.5)

    assert consortium.of(TeacherRefused, "a")[0].why == Naming("dense", "global_model.density")
    assert consortium.of(TeacherRefused, "b")[0].why == Naming("sparse", "global_model.density")


def served(monkeypatch: pytest.MonkeyPatch, position: int, change: Any) -> SparseConsortium:
    """b comes late, and a has a checkpoint whose frame at this `position` has had this `change`."""
    contents = checkpoint._contents

    def changed(*arguments: Any) -> list[bytes]:
        frames = [*contents(*arguments)]
        frames[position] = change(frames[position])
        return frames

    monkeypatch.setattr(checkpoint, "_contents", changed)
    consortium = SparseConsortium("ab")
    consortium.start("a")
    consortium.wait(12.0)
    consortium.start("b")
    consortium.wait(2.0)
    monkeypatch.undo()
    return consortium


@pytest.mark.parametrize(
    ("position", "change"),
    [
        (1, lambda _: entries.sealed(LogFrameContent(b"", {}, []))),
        (2, lambda data: LogCoverage(epoch=LogCoverage.decode(data).epoch, steps={"a": 999}).encode()),
    ],
    ids=["fragment", "index"],
)
def test_a_bad_checkpoint_makes_room_for_another(
    position: int, change: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    consortium = served(monkeypatch, position, change)

    assert consortium.of(SumFetched, "b") and not consortium.num_updates("b")
    assert "cannot be used" in consortium.of(WorkerWarned, "b")[0].why
    assert not consortium.nodes["b"].store.chain(FETCHED)


def test_a_wrong_sum_shows_at_the_end(monkeypatch: pytest.MonkeyPatch) -> None:
    consortium = served(monkeypatch, 1, lambda _: entries.sealed(LogFrameContent(b"", {}, [(0, body())])))
    outcome = consortium.run("ab").run("ab").outcomes["b"]

    assert outcome.finished.differing == ["a"] and not outcome.is_well


def test_a_huge_step_that_came_before_any_other_makes_no_model(monkeypatch: pytest.MonkeyPatch) -> None:
    spoil(monkeypatch, 1, bodies={0: body(size=100 << 24)})
    consortium = SparseConsortium("ab", num_tokens=2)
    consortium.sizes["a"] = 10 * SIZE_OF_B

    assert consortium.run("ab").outcomes["a"].said == Naming("no global model", "too large")
