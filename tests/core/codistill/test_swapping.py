"""Teachers are swapped in, and resumed, by all ranks at the same step.

Run as a script, this file is one rank of the test with two (see `rank_main`).
"""

from __future__ import annotations

import json
import os
from concurrent.futures import Future
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from core.codistill.scripted import EACH_STEP, ScriptedExchange, descend, joined, linear, reference_of
from helpers.ranks import fork_ranks, run_ranks
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from p2pcodistill.codistiller import Codistiller
from p2pcodistill.core.checkpoint.codec.reference import Reference
from p2pcodistill.core.checkpoint.offer import CheckpointOffer
from p2pcodistill.core.codistill.saved_state import unpack
from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.core.telemetry.training_events import (
    StartTaken,
    TeacherRefused,
    TeacherSwapped,
)
from p2pcodistill.errors import NonFiniteError

# --- swapping ------------------------------------------------------------------------------------------------


def test_a_teacher_is_swapped_in_once_it_is_decoded(exchange: ScriptedExchange) -> None:
    codistiller = joined(linear(0), exchange)
    offer = exchange.offer(10)
    for _ in range(5):
        codistiller.step()
    [(prepared, future)] = exchange.prepared
    assert prepared == offer
    assert codistiller.teacher_versions == {} and exchange.events == []
    future.set_result(reference_of(linear(1), 10))
    codistiller.step()
    assert codistiller.teacher_versions == {"tokyo": (0, 10)}, "a single rank need not wait for a vote"
    assert exchange.events == [TeacherSwapped(6, "tokyo", 0, 10)]
    for _ in range(3):
        codistiller.step()
    assert len(exchange.prepared) == 1, "the same offer is not taken up again"


def test_a_teacher_can_be_kept_in_fewer_bytes(exchange: ScriptedExchange) -> None:
    model, peer, inputs = linear(0), linear(1), torch.randn(5, 3)
    exchange.ready = reference_of(peer, 10)
    exchange.offer(10)
    losses = []
    for precision in ("float32", "float16", "int8"):
        config = EACH_STEP.model_copy(update={"teacher_precision": precision})
        codistiller = joined(model, exchange, config)
        for _ in range(3):
            codistiller.step()
        losses.append(codistiller.loss(model(inputs), inputs).item())
    assert losses[1] == losses[0], "what travels as fp16 is exact in fp16"
    assert losses[2] == pytest.approx(losses[0], rel=0.05) and losses[2] != losses[0]


def test_only_newer_offers_are_taken_up_and_a_new_incarnation_is_newer(exchange: ScriptedExchange) -> None:
    codistiller = joined(linear(0), exchange)
    exchange.ready = reference_of(linear(1), 10)
    versions = []
    for incarnation, step in [(0, 10), (0, 9), (0, 11), (1, 2)]:
        exchange.offer(step, incarnation=incarnation)
        for _ in range(3):
            codistiller.step()
        versions.append(codistiller.teacher_versions["tokyo"])
    assert versions == [(0, 10), (0, 10), (0, 11), (1, 2)]
    assert len(exchange.prepared) == 3


def test_a_refused_checkpoint_is_reported_once_and_the_old_teacher_stays(exchange: ScriptedExchange) -> None:
    codistiller = joined(linear(0), exchange)
    exchange.ready = reference_of(linear(1), 1)
    exchange.offer(1)
    for _ in range(4):
        codistiller.step()
    exchange.ready = None
    faults: list[tuple[Exception | Reference, str]] = [
        (NonFiniteError("the tensor 'weight' holds NaN"), "non-finite"),
        (reference_of(nn.Linear(3, 5), 3), "wrong-schema"),
        (PermissionError("no"), "unreadable"),
        (ZeroDivisionError("a defect of the decoder"), "unreadable"),
    ]
    exchange.events.clear()
    for step, (fault, _) in enumerate(faults, start=2):
        exchange.offer(step)
        codistiller.step()
        codistiller.step()
        future = exchange.prepared[-1][1]
        if isinstance(fault, Exception):
            future.set_exception(fault)
        else:
            future.set_result(fault)
        for _ in range(4):
            codistiller.step()
    refusals = [event for event in exchange.events if isinstance(event, TeacherRefused)]
    assert [(event.teacher_step, event.reason) for event in refusals] == [
        (step, reason) for step, (_, reason) in enumerate(faults, start=2)
    ]
    assert len(exchange.events) == len(faults) == len(exchange.prepared) - 1
    assert codistiller.teacher_versions == {"tokyo": (0, 1)}
    exchange.ready = reference_of(linear(1), 9)
    exchange.offer(9)
    for _ in range(3):
        codistiller.step()
    assert codistiller.teacher_versions == {"tokyo": (0, 9)}, "the next good one is taken"


def test_a_file_that_a_newer_one_replaced_is_no_refusal(exchange: ScriptedExchange) -> None:
    codistiller = joined(linear(0), exchange)
    exchange.offer(1)
    codistiller.step()
    codistiller.step()
    exchange.prepared[0][1].set_exception(FileNotFoundError("gone"))
    exchange.ready = reference_of(linear(1), 2)
    exchange.offer(2)
    for _ in range(4):
        codistiller.step()
    assert codistiller.teacher_versions == {"tokyo": (0, 2)}
    assert [event.name for event in exchange.events] == ["teacher-swapped", "loss-use-changed"]


def test_offers_of_strangers_are_passed_over(exchange: ScriptedExchange) -> None:
    codistiller = joined(linear(0), exchange)
    exchange.offers["mallory"] = CheckpointOffer("mallory", 0, 1, "/frames", ())
    for _ in range(3):
        codistiller.step()
    assert exchange.prepared == []


def test_a_single_rank_stops_at_the_next_step_boundary(exchange: ScriptedExchange) -> None:
    codistiller = joined(linear(0), exchange, CodistillationConfig(agreement_interval_steps=3))
    seen = []
    for step in range(6):
        exchange.stop_requested = step > 1
        codistiller.step()
        seen.append(codistiller.stop_requested)
    assert seen == [False, False, True, True, True, True]


# --- resume --------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("precision", ["float32", "int8"])
def test_a_newcomer_starts_where_its_teacher_is(exchange: ScriptedExchange, precision: str) -> None:
    def make(seed: int) -> nn.Module:
        torch.manual_seed(seed)
        return nn.Sequential(nn.Linear(3, 128), nn.BatchNorm1d(128), nn.Linear(128, 4))

    teacher, student = make(1), make(2)
    config = EACH_STEP.model_copy(update={"teacher_precision": precision, "exchange_interval_steps": 7})
    codistiller = joined(student, exchange, config)
    assert codistiller.start_from_teacher(last_step=99) is None, "nothing has come yet"
    exchange.ready = reference_of(teacher, 14)
    exchange.offer(14, incarnation=3)
    steps = [codistiller.start_from_teacher(last_step=99) for _ in range(2)]
    assert steps == [None, 14] and codistiller.num_steps == 14
    assert exchange.events[-1] == StartTaken("tokyo", 3, 14)
    for ours, theirs in zip(student.state_dict().values(), teacher.state_dict().values(), strict=True):
        torch.testing.assert_close(ours, theirs, atol=0.01 if precision == "int8" else 0.001, rtol=0.01)
    codistiller.step()
    assert not exchange.published, "it counts on from there"
    assert joined(make(3), None).start_from_teacher(last_step=99) is None

    late = joined(make(3), exchange, config)
    steps = [late.start_from_teacher(last_step=9) for _ in range(2)]
    assert steps == [None, 9], "its training is shorter"


def stateful(model: nn.Module, inputs: Any, state: Tensor | None) -> tuple[Tensor, Tensor]:
    total = inputs if state is None else state + inputs
    return model(total), total


def test_a_resumed_student_has_its_teachers_before_its_first_step(exchange: ScriptedExchange) -> None:
    model, inputs = linear(0), torch.randn(5, 3)

    def student(exchange: ScriptedExchange) -> Codistiller:
        return Codistiller(model, EACH_STEP, exchange=exchange, teachers=[{"tokyo": 1.0}], forward=stateful)

    codistiller = student(exchange)
    exchange.ready = reference_of(linear(1), 10)
    exchange.offer(10)
    for _ in range(4):
        codistiller.loss(model(inputs), inputs)
        codistiller.step()
    saved = codistiller.state_dict()
    expected = codistiller.loss(model(inputs), inputs)

    resumed = student(ScriptedExchange(offers=exchange.offers, ready=exchange.ready))
    resumed.load_state_dict(saved)
    assert resumed.num_steps == 4
    assert resumed.exchange_s >= codistiller.exchange_s
    assert resumed.teacher_versions == {"tokyo": (0, 10)}
    assert torch.equal(resumed.loss(model(inputs), inputs), expected)


def test_in_another_run_the_teachers_versions_start_again(exchange: ScriptedExchange) -> None:
    def student(run: str) -> Codistiller:
        return Codistiller(linear(0), EACH_STEP, exchange=exchange, teachers=[{"tokyo": 1.0}], run=run)

    exchange.ready = reference_of(linear(1), 90_000)
    exchange.offer(90_000, incarnation=1)
    first = student("first")
    for _ in range(4):
        first.step()
    saved = first.state_dict()
    assert unpack(saved)["teachers"] and unpack(saved)["ages"]
    exchange.offers.clear()
    for run, is_same in (("first", True), ("second", False)):
        resumed = student(run)
        resumed.load_state_dict(saved)
        assert resumed.num_steps == 4
        assert bool(unpack(resumed.state_dict())["ages"]) is is_same
    del saved["run"]  # as an older release saved it
    resumed = student("first")
    resumed.load_state_dict(saved)
    assert unpack(resumed.state_dict())["ages"]


def test_a_student_resumes_without_the_teachers_that_the_store_has_lost(exchange: ScriptedExchange) -> None:
    codistiller = joined(linear(0), exchange)
    lost = {"tokyo": {"version": [0, 10], "state": None}}
    codistiller.load_state_dict(codistiller.state_dict() | {"num_steps": 5, "teachers": lost})
    assert codistiller.teacher_versions == {}
    assert codistiller.loss(torch.zeros(2, 4), torch.zeros(2, 3)).item() == 0


def test_closing_closes_the_exchange(exchange: ScriptedExchange) -> None:
    codistiller = joined(linear(0), exchange)
    codistiller.close()
    assert exchange.num_closed == 1


# --- two ranks -----------------------------------------------------------------------------------------------

NUM_STEPS = 24


class SlowRankExchange(ScriptedExchange):
    """Every rank decodes at its own pace: the number of steps until its k-th candidate is ready depends on both."""

    def __init__(self, rank: int, references: list[Reference]) -> None:
        super().__init__()
        self.rank, self.references, self.num_steps = rank, references, 0
        self.pending: list[tuple[int, CheckpointOffer, Future[Reference]]] = []

    def prepare(self, offer: CheckpointOffer) -> Future[Reference]:
        future = super().prepare(offer)
        delay = (1 + 2 * self.rank) if len(self.prepared) % 2 else (4 - 2 * self.rank)
        self.pending.append((self.num_steps + delay, offer, future))
        return future

    def advance(self) -> None:
        self.num_steps += 1
        self.offer(min(self.num_steps // 3, len(self.references) - 1))
        self.stop_requested = self.rank == 0 and self.num_steps >= NUM_STEPS - 3
        for due, offer, future in self.pending:
            if due == self.num_steps:
                if offer.step == 3 and self.rank == 1:  # refused on one rank, so refused on all
                    future.set_exception(NonFiniteError("injected"))
                else:
                    future.set_result(self.references[offer.step])


def rank_main(rank: int, folder: Path) -> None:
    torch.set_num_threads(1)
    dist.init_process_group("gloo", init_method=f"file://{folder}/rendezvous", rank=rank, world_size=2)
    references = [reference_of(linear(100 + step), step) for step in range(8)]
    exchange = SlowRankExchange(rank, references)
    student = DistributedDataParallel(linear(0))
    codistiller = Codistiller(student, EACH_STEP, exchange=exchange, teachers=[{"tokyo": 1.0}])
    torch.manual_seed(rank)
    versions = []
    while not codistiller.stop_requested:
        inputs = torch.randn(4, 3)
        logits = student(inputs)
        loss = logits.square().mean() + codistiller.loss(logits, inputs)
        loss.backward()
        descend(student, 0.1)
        exchange.advance()
        codistiller.step()
        versions.append(codistiller.teacher_versions.get("tokyo"))
    restarted = SlowRankExchange(rank, references)
    if rank == 0:
        restarted.offer(7)
    restarted.ready = references[7]
    resumed = Codistiller(student, EACH_STEP, exchange=restarted, teachers=[{"tokyo": 1.0}])
    resumed.load_state_dict(codistiller.state_dict())
    result = {
        "versions": versions,
        "weights": student.module.weight.tolist(),
        "refused": [(e.teacher_step, e.reason) for e in exchange.events if isinstance(e, TeacherRefused)],
        "resumed": resumed.teacher_versions["tokyo"],
        "num_published": len(exchange.published),
    }
    (folder / f"rank-{rank}.json").write_text(json.dumps(result))
    dist.destroy_process_group()
    # Destroyed while everything still exists: DDP, which is the last to hold the group, would join threads that may be
    # waiting for the interpreter.
    os._exit(0)


def test_two_ranks_swap_at_the_same_steps_and_stay_equal(tmp_path: Path) -> None:
    run_ranks(__file__, tmp_path)
    results = [json.loads((tmp_path / f"rank-{rank}.json").read_text()) for rank in range(2)]
    assert results[0]["versions"] == results[1]["versions"]
    assert results[0]["weights"] == results[1]["weights"]
    assert results[0]["resumed"] == results[1]["resumed"] == [0, 7]
    swapped = {step for _, step in filter(None, results[0]["versions"])}
    assert len(swapped) >= 3
    assert results[0]["refused"] == [[3, "refused"]] and 3 not in swapped, "one rank's refusal binds both"
    assert [result["num_published"] for result in results] == [len(results[0]["versions"]), 0]


if __name__ == "__main__":
    fork_ranks(rank_main)
