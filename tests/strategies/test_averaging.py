"""Sites move towards each other's weights: without losing their own steps, and only where a mean makes sense."""

from __future__ import annotations

from collections.abc import Mapping

import pytest
import torch
from codistill.scripted import ScriptedExchange, reference_of
from torch import Tensor, nn

from p2pcodistill.checkpoint.codec.reference import Reference
from p2pcodistill.checkpoint.initial_weights import Start
from p2pcodistill.checkpoint.manifest import Version
from p2pcodistill.checkpoint.snapshot import START, Snapshot
from p2pcodistill.codistill.codistiller import Codistiller
from p2pcodistill.config.site import CodistillationConfig
from p2pcodistill.errors import SchemaMismatchError
from p2pcodistill.simulation.copies import Copies
from p2pcodistill.simulation.processes.shaping import LinkShape
from p2pcodistill.strategies.averaging_moves import WeightAveraging
from p2pcodistill.teachers.criterion import Criterion
from p2pcodistill.teachers.part import ModelPart
from p2pcodistill.telemetry.event import Event
from p2pcodistill.telemetry.training_events import (
    FinalMeanAwaited,
    FinalMeanTried,
    WeightsAveraged,
    WeightsKept,
)
from p2pcodistill.topology.build import build_topology
from p2pcodistill.trainer.loop import Join

NUM_STEPS, INTERVAL_STEPS = 400, 50
ONLY_WEIGHTS = CodistillationConfig(
    burn_in_steps=0, exchange_interval_steps=INTERVAL_STEPS, weight=0.0, averaging_share=0.5
)
INPUTS = torch.randn(64, 16, generator=torch.Generator().manual_seed(3))


class Drifting:
    """A student whose weights go their own way, at a constant speed. So it shows if any of its steps are undone."""

    def __init__(self, name: str, join: Join) -> None:
        torch.manual_seed(0)
        self.model = nn.Linear(16, 32)
        self.start = self.model.weight.detach().clone()
        self.step = 1e-3 * torch.randn(32, 16, generator=torch.Generator().manual_seed(ord(name)))
        self.codistiller = join(self.model)
        self.num_running: list[int] = []

    def update(self) -> bool:
        self.num_running.append(self.codistiller.num_running_teachers)
        self.codistiller.loss(self.model(INPUTS), INPUTS)
        with torch.no_grad():
            self.model.weight += self.step
        self.codistiller.step()
        return self.codistiller.num_steps < NUM_STEPS


def drift(
    latency_ms: float, step_time_s: float | Mapping[str, float] = 0.1, spec: str = "pair", members: str = "ab"
) -> dict[str, Drifting]:
    topology = build_topology(spec, list(members))
    shape = LinkShape(latency_ms=latency_ms)
    pairs = {(a, b): (shape, shape) for a in members for b in members if a < b}
    copies = Copies(topology, Drifting, codistillation=ONLY_WEIGHTS, step_time_s=step_time_s, shapes=pairs)
    copies.run()
    students = copies.students
    assert all(isinstance(student, Drifting) for student in students.values())
    return students  # type: ignore[return-value]


def changes(students: Mapping[str, Drifting]) -> Tensor:
    return torch.stack([student.model.weight.detach() - student.start for student in students.values()])


@pytest.mark.parametrize("latency_ms", [0, 500, 2500])
def test_late_copies_undo_no_steps(latency_ms: float) -> None:
    students = drift(latency_ms)
    own = torch.stack([student.step * NUM_STEPS for student in students.values()])
    reached = changes(students)
    assert (reached.mean(0) - own.mean(0)).norm() < 0.03 * own.mean(0).norm(), (
        "all that both have learnt is there"
    )
    apart = (reached[0] - reached[1]).norm() / (own[0] - own[1]).norm()
    assert apart < (0.3 if latency_ms < 2500 else 0.7)


def test_a_site_that_is_half_as_fast_takes_part() -> None:
    students = drift(100, {"a": 0.1, "b": 0.2})
    own = torch.stack([student.step * NUM_STEPS for student in students.values()])
    reached = changes(students)
    for mine, theirs in ((0, 1), (1, 0)):
        share = float((reached[mine] * own[theirs]).sum() / own[theirs].square().sum())
        assert 0.1 < share < 0.8, "each has learnt from the other, the faster one until it was through"
        kept = float((reached[mine] * own[mine]).sum() / own[mine].square().sum())
        assert kept > 0.4


def test_four_sites_in_a_ring_stay_together() -> None:
    students = drift(200, spec="ring", members="abcd")
    own = torch.stack([student.step * NUM_STEPS for student in students.values()])
    reached = changes(students)
    assert (reached.mean(0) - own.mean(0)).norm() < 0.05 * own.mean(0).norm()
    assert reached.std(0).norm() < 0.5 * own.std(0).norm()


def test_without_distillation_teachers_run_only_to_judge_a_mean() -> None:
    running = drift(0)["a"].num_running
    assert 0 < sum(running) <= 2 * NUM_STEPS / INTERVAL_STEPS


# --- one student -------------------------------------------------------------------------------------------------


def marked(model: nn.Module, step: int, start: Tensor | None) -> Reference:
    reference = reference_of(model, step)
    if start is not None:
        reference.tensors[START], reference.dtypes[START] = start, start.dtype
    return reference


def started(snapshots: list[Snapshot]) -> Tensor:
    return snapshots[0].tensors[START]


def classifier(seed: int) -> nn.Module:
    torch.manual_seed(seed)
    return nn.Linear(3, 4)


def run(codistiller: Codistiller, model: nn.Module, num_steps: int = 3, num_rows: int = 64) -> None:
    inputs = torch.randn(num_rows, 3, generator=torch.Generator().manual_seed(5))
    for _ in range(num_steps):
        codistiller.loss(model(inputs), inputs, model(inputs).argmax(-1))
        codistiller.step()


def events_of(exchange: ScriptedExchange, kind: type[Event]) -> list[Event]:
    return [event for event in exchange.events if isinstance(event, kind)]


EACH_STEP = CodistillationConfig(burn_in_steps=0, exchange_interval_steps=1, averaging_share=0.5)


def joined(model: nn.Module, exchange: ScriptedExchange) -> Codistiller:
    return Codistiller(model, EACH_STEP, exchange=exchange, teachers=[{"tokyo": 1.0}])


def test_weights_from_another_start_are_left_alone_and_that_is_said_once(exchange: ScriptedExchange) -> None:
    model = classifier(0)
    codistiller = joined(model, exchange)
    run(codistiller, model)
    before = model.weight.detach().clone()
    other = ModelPart.of(classifier(9))
    for step, start in ((5, None), (6, torch.randn(8)), (7, started(exchange.published) + 1)):
        exchange.ready = marked(other.module, step, start)
        exchange.offer(step)
        run(codistiller, model)
    assert torch.equal(model.weight, before)
    [kept] = events_of(exchange, WeightsKept)
    assert isinstance(kept, WeightsKept) and "started from other weights" in kept.why
    assert codistiller.teacher_versions == {"tokyo": (0, 7)}, "it still teaches by its predictions"


def test_a_ruined_neighbour_does_not_ruin_the_student(exchange: ScriptedExchange) -> None:
    model = classifier(0)
    codistiller = joined(model, exchange)
    run(codistiller, model)
    before = model.weight.detach().clone()
    ruined = classifier(0)
    with torch.no_grad():
        ruined.weight.mul_(-300)
    exchange.ready = marked(ruined, 9, started(exchange.published))
    exchange.offer(9)
    run(codistiller, model, 8)
    assert torch.equal(model.weight, before)
    [kept] = events_of(exchange, WeightsKept)
    assert isinstance(kept, WeightsKept) and "the loss of their mean" in kept.why


def labelled(num_rows: int, step: int) -> tuple[Tensor, Tensor]:
    inputs = torch.randn(num_rows, 3, generator=torch.Generator().manual_seed(step))
    return inputs, (inputs[:, 0] > 0).long()


@pytest.mark.parametrize(
    "criterion", [None, nn.functional.cross_entropy], ids=["default", "as of built-in tasks"]
)
def test_weights_that_know_nothing_are_refused_even_with_two_classes(
    exchange: ScriptedExchange, criterion: Criterion | None
) -> None:
    torch.manual_seed(0)
    model = nn.Linear(3, 2)
    codistiller = Codistiller(
        model, EACH_STEP, exchange=exchange, teachers=[{"tokyo": 1.0}], criterion=criterion
    )
    with torch.no_grad():
        model.weight.copy_(torch.tensor([[-9.0, 0.0, 0.0], [9.0, 0.0, 0.0]]))
    codistiller.step()
    torch.manual_seed(0)
    lost = nn.Linear(3, 2)
    with torch.no_grad():
        lost.weight.copy_(torch.tensor([[1.0, 9.0, 0.0], [0.0, -9.0, 5.0]]))
    exchange.ready = marked(lost, 9, started(exchange.published))
    exchange.offer(9)
    before = model.weight.detach().clone()
    for step in range(12):
        inputs, labels = labelled(64, step)
        codistiller.loss(model(inputs), inputs, labels)
        codistiller.step()
    assert torch.equal(model.weight, before)
    assert len(events_of(exchange, WeightsKept)) == 1


def test_a_version_that_was_announced_long_ago_does_not_count_after_a_restart(
    exchange: ScriptedExchange,
) -> None:
    model = classifier(0)
    config = EACH_STEP.model_copy(update={"exchange_interval_steps": 4})
    codistiller = Codistiller(model, config, exchange=exchange, teachers=[{"tokyo": 1.0}])
    run(codistiller, model, 4)
    exchange.announced = {"tokyo": Version(0, 5)}
    run(codistiller, model, 40)
    for student in (codistiller, Codistiller(model, config, exchange=exchange, teachers=[{"tokyo": 1.0}])):
        if student is not codistiller:
            student.load_state_dict(codistiller.state_dict())
        before = model.weight.detach().clone()
        exchange.ready = marked(classifier(0), 5, started(exchange.published))
        exchange.offer(5)
        run(student, model, 8)
        assert student.teacher_versions == {"tokyo": (0, 5)}
        assert torch.equal(model.weight, before)


def test_a_loop_without_the_loss_term_is_told_why_nothing_is_averaged(exchange: ScriptedExchange) -> None:
    model = classifier(0)
    codistiller = joined(model, exchange)
    codistiller.step()
    exchange.ready = marked(classifier(1), 9, started(exchange.published))
    exchange.offer(9)
    for _ in range(40):
        codistiller.step()
    [kept] = events_of(exchange, WeightsKept)
    assert isinstance(kept, WeightsKept) and "call codistiller.loss in each update" in kept.why


def test_a_student_that_begins_with_its_teachers_weights_does_not_average_with_them(
    exchange: ScriptedExchange,
) -> None:
    model = classifier(0)
    codistiller = joined(model, exchange)
    start = Start(ModelPart.of(classifier(0)).read()).describe()
    exchange.ready = marked(classifier(1), 9, start)
    exchange.offer(9)
    steps = [codistiller.start_from_teacher(last_step=99) for _ in range(3)]
    assert 9 in steps
    begun = model.weight.detach().clone()
    run(codistiller, model, 8)
    assert torch.equal(model.weight, begun) and not events_of(exchange, WeightsAveraged)


def test_variances_stay_positive() -> None:
    def measuring(num_batches: int) -> nn.Module:
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8))
        for _ in range(num_batches):
            model(0.05 * torch.randn(32, 4))
        return model

    student, ahead = measuring(10), ModelPart.of(measuring(60))
    part = ModelPart.of(student)
    averaging = WeightAveraging(part, Start(part.read()), [{"b": 1.0}], share=0.5, interval_steps=10)
    averaging.remember(10)
    averaging.hear({"b": Version(0, 60)}, 12)
    move = averaging.find_move("b", Version(0, 60), ahead.state(), 14)
    assert move is not None
    for _ in range(40):
        student(0.05 * torch.randn(32, 4))
    averaging.carry_out("b", move, 54)
    assert (student[1].running_var > 0).all()  # type: ignore[operator, index]


def test_tied_weights_move_once() -> None:
    def tied(value: float) -> nn.Module:
        model = nn.Sequential(nn.Linear(2, 2, bias=False), nn.Linear(2, 2, bias=False))
        model[1].weight = model[0].weight
        nn.init.constant_(model[0].weight, value)  # type: ignore[arg-type]
        return model

    student = ModelPart.of(tied(0.0))
    averaging = WeightAveraging(student, Start(student.read()), [{"b": 1.0}], share=0.5, interval_steps=10)
    averaging.hear({"b": Version(0, 1)}, 1)
    move = averaging.find_move("b", Version(0, 1), ModelPart.of(tied(1.0)).state(), 1)
    assert move is not None
    averaging.carry_out("b", move, 1)
    assert student.module[0].weight.unique().tolist() == [0.5]  # type: ignore[index, union-attr, operator]


def test_ranks_take_over_the_start_of_rank_0() -> None:
    lead, other = (Start(ModelPart.of(classifier(seed)).read()) for seed in (0, 1))
    said: list[Tensor] = []
    lead.take_over(lambda numbers: said.append(numbers.clone()))
    assert not other.is_same(lead.describe())
    other.take_over(lambda numbers: numbers.copy_(said[0]))  # type: ignore[arg-type, return-value]
    assert other.is_same(lead.describe())


def test_a_peer_cannot_tell_more_of_its_start_than_there_is(exchange: ScriptedExchange) -> None:
    with pytest.raises(SchemaMismatchError, match="not one that tells the start"):
        marked(classifier(0), 5, torch.zeros(9)).schema  # noqa: B018


def test_a_resumed_student_does_not_count_a_version_twice(exchange: ScriptedExchange) -> None:
    model = classifier(0)
    codistiller = joined(model, exchange)
    run(codistiller, model)
    nearby = classifier(0)
    with torch.no_grad():
        nearby.weight.mul_(1.1)
    exchange.ready = marked(nearby, 9, started(exchange.published))
    exchange.offer(9)
    run(codistiller, model)
    assert len(events_of(exchange, WeightsAveraged)) == 1
    state = codistiller.state_dict()
    resumed = joined(model, exchange)
    resumed.load_state_dict(state)
    run(resumed, model)
    assert resumed.teacher_versions == {"tokyo": (0, 9)}
    assert len(events_of(exchange, WeightsAveraged)) == 1


def test_the_last_mean_is_kept_only_if_it_is_better(exchange: ScriptedExchange) -> None:
    for is_better in (True, False):
        exchange.events.clear()
        exchange.published.clear()
        exchange.offers.clear()
        model, peer = classifier(0), classifier(1)
        codistiller = joined(model, exchange)
        run(codistiller, model)
        own = model.weight.detach().clone()
        assert codistiller.try_final_mean(lambda: 1.0) is None, "the teacher has yet to finish"
        exchange.ready = marked(peer, 3, started(exchange.published))
        exchange.offer(3)
        losses = iter([1.0, 0.5 if is_better else 1.5])
        results = [codistiller.try_final_mean(lambda losses=losses: next(losses)) for _ in range(2)]
        assert results == [None, is_better]
        expected = (own + peer.weight) / 2 if is_better else own
        assert torch.allclose(model.weight, expected, atol=1e-3)
        [tried] = events_of(exchange, FinalMeanTried)
        assert (
            isinstance(tried, FinalMeanTried) and tried.is_kept is is_better and tried.teachers == ["tokyo"]
        )


def test_a_site_says_whom_it_waits_for_and_does_not_wait_for_one_that_has_finished(
    exchange: ScriptedExchange,
) -> None:
    model = classifier(0)
    codistiller = joined(model, exchange)
    run(codistiller, model)
    assert codistiller.try_final_mean(lambda: 1.0) is None
    exchange.finished, exchange.announced = frozenset({"tokyo"}), {"tokyo": Version(0, 1)}
    assert codistiller.try_final_mean(lambda: 1.0) is None, "its last checkpoint is on its way"
    exchange.ready = marked(classifier(1), 1, started(exchange.published))
    exchange.offer(1)
    assert codistiller.num_steps > 1
    assert [codistiller.try_final_mean(lambda: 1.0) for _ in range(2)] == [None, False]
    assert events_of(exchange, FinalMeanAwaited) == [FinalMeanAwaited(["tokyo"], 60.0)]


def test_a_site_without_teachers_ends_with_its_own_weights(exchange: ScriptedExchange) -> None:
    config = CodistillationConfig(averaging_share=0.5)
    codistiller = Codistiller(nn.Linear(3, 4), config, exchange=exchange, teachers=[{}])
    codistiller.step()
    codistiller.publish()
    assert not codistiller.may_take_final_mean and codistiller.try_final_mean(lambda: 1.0) is False
