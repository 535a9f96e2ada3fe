"""Sites move towards each other's weights: without losing their own steps, and only where a mean makes sense."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping
from typing import Any

import pytest
import torch
from core.codistill.scripted import ScriptedExchange, reference_of
from helpers.final_mean import try_final_mean
from torch import Tensor, nn

from benchmarks.board import MemoryBoard
from p2pcodistill.assembly.joining import Join
from p2pcodistill.codistiller import Codistiller
from p2pcodistill.core.checkpoint.codec.reference import Reference
from p2pcodistill.core.checkpoint.initial_weights import InitFingerprint
from p2pcodistill.core.checkpoint.manifest import Version
from p2pcodistill.core.checkpoint.snapshot import START, Snapshot
from p2pcodistill.core.checkpoint.staging import CopyStream
from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.core.losses.criterion import Criterion
from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.core.strategies.averaging.arithmetic import AveragingUpdate, ReferenceWeights, floats_of
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.training_events import (
    Evaluated,
    FinalMeanAwaited,
    FinalMeanTried,
    WeightsAveraged,
    WeightsKept,
)
from p2pcodistill.core.topology.build import build_topology
from p2pcodistill.errors import SchemaMismatchError
from p2pcodistill.simulation.copies import Copies
from p2pcodistill.simulation.link_shape import LinkShape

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


def last(snapshots: list[Snapshot]) -> Tensor:
    """What a site with the same start tells of it when its training has ended."""
    start = InitFingerprint(snapshots[0])
    start.adopt(started(snapshots))
    return start.mark(snapshots[0], is_last=True).tensors[START]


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


@pytest.mark.parametrize(
    ("first", "why"), [(None, "does not average"), (torch.ones(8), "started from other weights")]
)
def test_weights_from_another_start_are_left_alone_and_that_is_said_once(
    exchange: ScriptedExchange, first: Tensor | None, why: str
) -> None:
    model = classifier(0)
    codistiller = joined(model, exchange)
    run(codistiller, model)
    before = model.weight.detach().clone()
    other = ModelPart.of(classifier(9))
    for step, start in ((5, first), (6, torch.randn(8)), (7, started(exchange.published) + 1)):
        exchange.ready = marked(other.module, step, start)
        exchange.offer(step)
        run(codistiller, model)
    assert torch.equal(model.weight, before)
    [kept] = events_of(exchange, WeightsKept)
    assert isinstance(kept, WeightsKept) and why in kept.why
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
    resumed = Codistiller(model, config, exchange=exchange, teachers=[{"tokyo": 1.0}])
    resumed.load_state_dict(codistiller.state_dict())
    before = model.weight.detach().clone()
    exchange.ready = marked(classifier(0), 5, started(exchange.published))
    exchange.offer(5)
    run(resumed, model, 8)
    assert resumed.teacher_versions == {"tokyo": (0, 5)}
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
    start = InitFingerprint(ModelPart.of(classifier(0)).read()).describe()
    exchange.ready = marked(classifier(1), 9, start)
    exchange.offer(9)
    steps = [codistiller.start_from_teacher(last_step=99) for _ in range(3)]
    assert 9 in steps
    begun = model.weight.detach().clone()
    run(codistiller, model, 8)
    assert torch.equal(model.weight, begun) and not events_of(exchange, WeightsAveraged)


def test_buffers_stay_in_their_range() -> None:
    state = {"share": torch.tensor(0.9)}
    move = AveragingUpdate(
        {"share": torch.tensor(0.1)}, ReferenceWeights({"share": torch.tensor(0.9)}), 0.5, {"share"}
    ).on_host(state, CopyStream())
    state["share"].fill_(0.2)
    move.add_to(state)
    assert float(state["share"]) == pytest.approx(0.15)


def test_tied_weights_move_once() -> None:
    def tied(value: float) -> ModelPart:
        model = nn.Sequential(nn.Linear(2, 2, bias=False), nn.Linear(2, 2, bias=False))
        model[1].weight = model[0].weight
        nn.init.constant_(model[0].weight, value)  # type: ignore[arg-type]
        return ModelPart.of(model)

    student = tied(0.0)
    AveragingUpdate(floats_of(tied(1.0)), ReferenceWeights(), 0.5).add_to(floats_of(student))
    assert student.module[0].weight.unique().tolist() == [0.5]  # type: ignore[index, union-attr, operator]


def test_ranks_take_over_the_start_of_rank_0() -> None:
    rank_0, other = (InitFingerprint(ModelPart.of(classifier(seed)).read()) for seed in (0, 1))
    said: list[Tensor] = []
    rank_0.take_over(lambda numbers: said.append(numbers.clone()))
    assert not other.is_same(rank_0.describe())
    other.take_over(lambda numbers: numbers.copy_(said[0]))  # type: ignore[arg-type, return-value]
    assert other.is_same(rank_0.describe())


def test_a_peer_cannot_tell_more_of_its_start_than_there_is(exchange: ScriptedExchange) -> None:
    with pytest.raises(SchemaMismatchError, match="the start"):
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
        assert try_final_mean(codistiller, lambda: 1.0) is None, "the teacher has yet to finish"
        exchange.ready = marked(peer, 3, last(exchange.published))
        exchange.offer(3)
        losses = iter([1.0, 0.5 if is_better else 1.5])
        results = [try_final_mean(codistiller, lambda losses=losses: next(losses)) for _ in range(2)]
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
    assert try_final_mean(codistiller, lambda: 1.0) is None
    exchange.finished, exchange.announced = frozenset({"tokyo"}), {"tokyo": Version(0, 1)}
    assert try_final_mean(codistiller, lambda: 1.0) is None, "its last checkpoint is on its way"
    exchange.ready = marked(classifier(1), 1, started(exchange.published))
    exchange.offer(1)
    assert codistiller.num_steps > 1
    assert [try_final_mean(codistiller, lambda: 1.0) for _ in range(2)] == [None, False]
    assert events_of(exchange, FinalMeanAwaited) == [FinalMeanAwaited(["tokyo"], 60.0)]


def test_a_site_without_teachers_ends_with_its_own_weights(exchange: ScriptedExchange) -> None:
    config = CodistillationConfig(averaging_share=0.5)
    codistiller = Codistiller(nn.Linear(3, 4), config, exchange=exchange, teachers=[{}])
    codistiller.step()
    codistiller.publish()
    assert not codistiller.may_take_final_mean and try_final_mean(codistiller, lambda: 1.0) is False


# --- turns and statistics ------------------------------------------------------------------------------------------


def test_teachers_take_turns_if_versions_come_faster_than_means_are_tried() -> None:
    board, events, names = MemoryBoard(), list[Event](), ["b", "c", "d"]
    model = classifier(0)
    exchange = board.exchange("a", names, on_event=events.append)
    codistiller = Codistiller(model, EACH_STEP, exchange=exchange, teachers=[dict.fromkeys(names, 1.0)])
    others = [
        Codistiller(classifier(0), EACH_STEP, exchange=board.exchange(n, []), teachers=[]) for n in names
    ]
    for _ in range(60):
        for other in others:
            other.step()
        run(codistiller, model, 1, num_rows=16)  # a trial takes four of these
    counts = Counter(event.teacher for event in events if isinstance(event, WeightsAveraged))
    assert min(counts[name] for name in names) >= max(counts.values()) - 1 > 0


def normed(offset: float) -> nn.Module:
    """The same weights, and the statistics of a scanner with this offset."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.BatchNorm1d(3, momentum=0.0), nn.Linear(3, 4))
    model[0].running_mean.fill_(offset)  # type: ignore[operator, union-attr]
    return model


def test_running_statistics_stay_at_home_also_in_the_trial(exchange: ScriptedExchange) -> None:
    model, peer = normed(0.0), normed(30.0)
    codistiller = joined(model, exchange)
    model[0].running_var.fill_(1.1)  # type: ignore[index, operator, union-attr]
    run(codistiller, model)
    exchange.ready = marked(peer, 9, started(exchange.published))
    exchange.offer(9)
    run(codistiller, model, 5)
    assert len(events_of(exchange, WeightsAveraged)) == 1
    state = model.state_dict()
    assert not state["0.running_mean"].any() and state["0.running_var"].tolist() == pytest.approx([1.1] * 3)


# --- the end -------------------------------------------------------------------------------------------------------


def pair_on_a_board(
    make: Callable[[str], nn.Module] = lambda _name: classifier(0), **keys: Any
) -> tuple[dict[str, nn.Module], dict[str, Codistiller], dict[str, list[Event]]]:
    board, config = MemoryBoard(), EACH_STEP.model_copy(update=keys)
    models, events = {name: make(name) for name in "ab"}, {name: list[Event]() for name in "ab"}
    codistillers = {
        name: Codistiller(
            models[name],
            config,
            exchange=board.exchange(name, [other], on_event=events[name].append),
            teachers=[{other: 1.0}],
        )
        for name, other in ("ab", "ba")
    }
    return models, codistillers, events


def final_mean(codistiller: Codistiller, evaluate: Callable[[], float] = lambda: 1.0) -> bool | None:
    """The result, if there is one once all that has arrived is loaded."""
    results = (try_final_mean(codistiller, evaluate) for _ in range(4))
    return next((result for result in results if result is not None), None)


def test_a_short_run_waits_for_the_last_weights_of_a_long_one_which_does_not_wait_for_it() -> None:
    models, sites, events = pair_on_a_board(exchange_interval_steps=5)
    for _ in range(5):
        sites["a"].step()
    sites["a"].publish()
    for _ in range(6):
        run(sites["b"], models["b"], 5)
        assert final_mean(sites["a"]) is None, "it has more steps, and yet is not through"
    sites["b"].publish()
    sites["b"].publish()
    assert final_mean(sites["a"]) is False and final_mean(sites["b"]) is False
    assert events["a"][-1] == FinalMeanTried(5, ["b"], 1.0, 1.0, False)
    assert events["b"][-1] == FinalMeanTried(30, ["a"], 1.0, 1.0, False)
    assert sites["a"].teacher_versions == {"b": (0, 31)}


def test_a_loop_that_tells_its_last_step_publishes_it_once() -> None:
    _, sites, _ = pair_on_a_board()
    for site in sites.values():
        site.step(is_last=True)
        site.publish()
    assert final_mean(sites["a"]) is False and sites["a"].teacher_versions == {"b": (0, 1)}


def test_weights_that_were_refused_are_not_waited_for(exchange: ScriptedExchange) -> None:
    codistiller = joined(classifier(0), exchange)
    exchange.ready = reference_of(nn.Linear(3, 5), 1)
    exchange.offer(1)
    codistiller.step()
    assert final_mean(codistiller) is False
    assert exchange.events[-1] == FinalMeanTried(
        1, [], None, None, False, "tokyo sent weights that were refused"
    )


@pytest.mark.parametrize("best_offset", [0.0, 1.0], ids=["unlike sites", "like sites"])
def test_the_last_mean_has_the_statistics_that_suit_it_and_its_loss_is_logged(best_offset: float) -> None:
    models, sites, events = pair_on_a_board(
        lambda name: normed(2.0 * (name == "b")), exchange_interval_steps=9
    )
    own = models["a"].state_dict()
    for name, site in sites.items():
        models[name].state_dict()["1.bias"].fill_(2.0 * (name == "b"))
        sum(weight.sum() for weight in models[name].parameters()).backward()
        site.step()
        for key in ("0.running_mean", "1.bias"):
            models[name].state_dict()[key].add_(1e-3)  # as training would
        site.step()
    for site in sites.values():
        site.publish()

    def held_out() -> float:
        return float(5 * (own["1.bias"][0] - 1).abs() + (own["0.running_mean"][0] - best_offset).abs())

    assert final_mean(sites["a"], held_out) is True
    assert held_out() < 0.02 and events["a"][-1] == Evaluated(2, held_out(), 0.0, {}, is_logged=False)


@pytest.mark.parametrize(
    ("does_harm", "num_later_steps", "is_undone"), [(True, 0, True), (False, 0, False), (True, 20, False)]
)
def test_a_harmful_mean_of_the_last_steps_is_undone(
    exchange: ScriptedExchange, does_harm: bool, num_later_steps: int, is_undone: bool
) -> None:
    model, nearby = classifier(0), classifier(0)
    codistiller = joined(model, exchange)
    run(codistiller, model, 40)
    before = model.weight.detach().clone()
    with torch.no_grad():
        nearby.weight.mul_(1.1)
    exchange.ready = marked(nearby, 9, last(exchange.published))
    exchange.offer(9)
    run(codistiller, model, 3 + num_later_steps)
    moved = model.weight.detach().clone()
    assert not torch.allclose(moved, before)
    best = before if does_harm else moved
    assert final_mean(codistiller, lambda: float((model.weight.detach() - best).norm())) is is_undone
    torch.testing.assert_close(model.weight.detach(), before if is_undone else moved)
