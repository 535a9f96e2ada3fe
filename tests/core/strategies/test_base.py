"""Strategies of one's own: when they are called, what is saved of them, and the example of FedProx."""

from __future__ import annotations

import json
import os
import runpy
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from core.codistill.scripted import EACH_STEP, ScriptedExchange, descend, linear, reference_of
from helpers.final_mean import try_final_mean
from helpers.ranks import fork_ranks, run_ranks
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from p2pcodistill import CodistillationConfig, Codistiller, Strategy
from p2pcodistill.core.strategies.base import Batch
from p2pcodistill.core.topology.build import build_topology
from p2pcodistill.errors import ConfigError
from p2pcodistill.simulation.copies import Copies

EXAMPLE = Path(__file__).parents[3] / "examples" / "fedprox.py"
FedProx = runpy.run_path(str(EXAMPLE))["FedProx"]
NO_DISTILLATION = EACH_STEP.model_copy(update={"weight": 0.0})
INPUTS = torch.randn(8, 3, generator=torch.Generator().manual_seed(0))


def joined(
    model: nn.Module, exchange: ScriptedExchange | None, *strategies: Any, run: str = ""
) -> Codistiller:
    teachers = [{"tokyo": 1.0}]
    return Codistiller(
        model, NO_DISTILLATION, exchange=exchange, teachers=teachers, strategies=strategies, run=run
    )


class Counting(Strategy):
    """Adds its number of updates to the loss, publishes every other step, and needs two calls to finish."""

    def __init__(self) -> None:
        self.num_updates = 0
        self.calls: list[tuple[Any, ...]] = []

    def loss(self, batch: Batch, step: int) -> Tensor:
        return batch.logits.new_tensor(self.num_updates)

    def after_update(self, step: int) -> None:
        self.num_updates += 1

    def before_publish(self, step: int) -> bool:
        return step % 2 == 0

    def after_load(self, teacher: str, step: int) -> None:
        self.calls.append(("load", teacher))

    def restart(self, step: int, *, teacher: str | None) -> None:
        self.calls.append(("restart", step, teacher))

    def finish(self, evaluate: Callable[[], float], step: int) -> bool | None:
        self.calls.append(("finish", evaluate(), step))
        return True if len(self.calls) > 1 else None

    def state_dict(self) -> dict[str, Any]:
        return {"num_updates": self.num_updates}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self.num_updates = state["num_updates"]


def test_a_strategy_adds_to_the_loss_hears_of_teachers_and_may_skip_an_exchange(
    exchange: ScriptedExchange,
) -> None:
    model, counting = linear(0), Counting()
    codistiller = joined(model, exchange, counting)
    exchange.ready = reference_of(linear(1), 7)
    exchange.offer(7)
    for _ in range(5):
        codistiller.step()
    assert codistiller.loss(model(INPUTS), INPUTS) == 5
    with torch.no_grad():
        assert codistiller.loss(model(INPUTS), INPUTS) == 0
    assert [snapshot.step for snapshot in exchange.published] == [2, 4]
    assert counting.calls == [("load", "tokyo")]


def test_a_strategy_finishes_once_also_without_a_node() -> None:
    counting = Counting()
    codistiller = joined(linear(0), None, counting)
    codistiller.step()
    assert [try_final_mean(codistiller, lambda: 0.5) for _ in range(3)] == [None, True, False]
    assert counting.calls == [("finish", 0.5, 1)] * 2


@pytest.mark.parametrize(
    ("run", "is_tied", "expected"), [("first", True, 3), ("second", False, 3), ("second", True, 0)]
)
def test_a_strategy_resumes_unless_its_state_belongs_to_another_run(
    run: str, is_tied: bool, expected: int
) -> None:
    codistiller = joined(linear(0), ScriptedExchange(), Counting(), run="first")
    for _ in range(3):
        codistiller.step()
    counting = Counting()
    counting.is_tied_to_run = is_tied
    joined(linear(0), ScriptedExchange(), counting, run=run).load_state_dict(codistiller.state_dict())
    assert counting.num_updates == expected and counting.calls == [("restart", 3, None)]


@pytest.mark.parametrize(
    ("strategies", "told"),
    [
        (Counting(), "takes a list"),
        ([Counting], "takes instances"),
        ([Counting(), Counting()], "'Counting' is taken"),
        *(
            ([type(key, (Strategy,), {})()], f"{key!r} is taken")
            for key in joined(linear(0), None).state_dict()
        ),
    ],
)
def test_what_cannot_be_a_strategy_is_refused(strategies: Any, told: str) -> None:
    with pytest.raises(ConfigError, match=told):
        Codistiller(linear(0), EACH_STEP, exchange=None, teachers=[], strategies=strategies)


# --- examples/fedprox.py -----------------------------------------------------------------------------------------


def test_the_example_is_short_and_trains_alone() -> None:
    assert len(EXAMPLE.read_text().splitlines()) <= 60
    assert runpy.run_path(str(EXAMPLE), run_name="__main__")["loss"] < 0.5


def test_fedprox_is_the_formula_and_leaves_out_a_gated_teacher(exchange: ScriptedExchange) -> None:
    model, teacher = linear(0), linear(1)
    codistiller = joined(model, exchange, FedProx(mu=0.2))
    exchange.ready = reference_of(teacher, 1)
    exchange.offer(1)
    for _ in range(3):
        codistiller.step()
    codistiller.loss(model(INPUTS), INPUTS).backward()
    torch.testing.assert_close(model.weight.grad, 0.2 * (model.weight - teacher.weight), atol=2e-3, rtol=0)
    codistiller.load_state_dict(codistiller.state_dict() | {"gate": {"tokyo": {"rest_rounds": 8}}})
    assert codistiller.loss(model(INPUTS), INPUTS) == 0


def test_fedprox_keeps_copies_with_other_labels_together() -> None:
    def distance(mu: float) -> float:
        models = {name: linear(0) for name in "ab"}

        class Student:
            def __init__(self, name: str, join: Callable[..., Codistiller]) -> None:
                self.model, self.labels = models[name], torch.full((8,), "ab".index(name))
                self.codistiller = join(self.model, strategies=[FedProx(mu)])

            def update(self) -> bool:
                logits = self.model(INPUTS)
                loss = nn.functional.cross_entropy(logits, self.labels)
                (loss + self.codistiller.loss(logits, INPUTS)).backward()
                descend(self.model, 0.2)
                self.codistiller.step()
                return self.codistiller.num_steps < 60

        config = CodistillationConfig(burn_in_steps=0, exchange_interval_steps=5, weight=0.0)
        Copies(build_topology("pair", ["a", "b"]), Student, codistillation=config).run()
        return float((models["a"].bias - models["b"].bias).detach().norm())

    assert distance(mu=1.0) < 0.3 * distance(mu=0.0)


def rank_main(rank: int, folder: Path) -> None:
    torch.set_num_threads(1)
    dist.init_process_group("gloo", init_method=f"file://{folder}/rendezvous", rank=rank, world_size=2)
    exchange = ScriptedExchange(ready=reference_of(linear(1), 1))
    exchange.offer(1)
    student = DistributedDataParallel(linear(0))
    codistiller = joined(student, exchange, FedProx(mu=2.0))
    torch.manual_seed(rank)
    for _ in range(20):
        inputs = torch.randn(4, 3)
        logits = student(inputs)
        (0.01 * logits.square().mean() + codistiller.loss(logits, inputs)).backward()
        descend(student, 0.1)
        codistiller.step()
    (folder / f"rank-{rank}.json").write_text(json.dumps(student.module.weight.tolist()))
    dist.destroy_process_group()
    os._exit(0)  # DDP would join threads that may be waiting for the interpreter


def test_two_ranks_with_fedprox_stay_equal_and_approach_their_teacher(tmp_path: Path) -> None:
    run_ranks(__file__, tmp_path)
    first, second = (json.loads((tmp_path / f"rank-{rank}.json").read_text()) for rank in range(2))
    assert first == second
    teacher = linear(1).weight
    assert (torch.tensor(first) - teacher).norm() < 0.1 * (linear(0).weight - teacher).norm()


if __name__ == "__main__":
    fork_ranks(rank_main)
