"""With `averaging_share = "auto"`, a site takes full means for 70 % of its run, and then asks its validation."""

from __future__ import annotations

import functools
from collections import Counter
from typing import Any

import pytest
import torch
from helpers.final_mean import try_final_mean
from helpers.variants import in_soak
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.board import MemoryBoard
from p2pcodistill import CodistillationConfig, Codistiller
from p2pcodistill.core.checkpoint.manifest import Version
from p2pcodistill.core.checkpoint.staging import CopyStream
from p2pcodistill.core.codistill.progress import TrainingProgress
from p2pcodistill.core.codistill.saved_state import pack, unpack
from p2pcodistill.core.models.batch import Batch
from p2pcodistill.core.strategies.averaging.arithmetic import AveragingUpdate
from p2pcodistill.core.strategies.averaging.batch_norm import BatchNormRecalibration
from p2pcodistill.core.strategies.averaging.own_snapshots import OwnSnapshots
from p2pcodistill.core.strategies.averaging.rule import Action, decide
from p2pcodistill.core.teachers.schedule import round_robin_teacher
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.training_events import (
    FinalMeanTried,
    TeacherRefused,
    WarningWithdrawn,
    WeightsAdopted,
    WeightsAveraged,
    WeightsKept,
    WorkerWarned,
)
from p2pcodistill.report.terminal.averaging import adoption_in_words

CENTRES = 0.5 * torch.randn(4, 24, generator=torch.Generator().manual_seed(0))


def network(seed: int = 0, width: int = 16) -> nn.Module:
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(24, width), nn.ReLU(), nn.Linear(width, 4))


class Site:
    """It has too few rows to learn well alone. Its clock counts steps, and `validation_steps` for each validation."""

    def __init__(
        self,
        board: MemoryBoard,
        name: str,
        teachers: str,
        *,
        model: nn.Module | None = None,
        shift: int = 0,
        validation_steps: float = 0,
        weight: float | str = 0.0,
        length: int | None = 120,
        share: Any = "auto",
        **options: Any,
    ) -> None:
        generator = torch.Generator().manual_seed(ord(name))
        classes = torch.arange(432) % 4
        self.inputs = CENTRES[classes] + torch.randn(432, 24, generator=generator)
        self.labels = (classes + shift) % 4
        self.model = model or network()
        self.optimizer = torch.optim.SGD(self.model.parameters(), 0.1)
        self.events: list[Event] = []
        self.num_steps = self.num_validations = 0
        self.validated_steps: set[int] = set()
        self.codistiller = Codistiller(
            self.model,
            CodistillationConfig(
                averaging_share=share, burn_in_steps=0, exchange_interval_steps=10, weight=weight
            ),
            exchange=board.exchange(name, teachers, on_event=self.events.append),
            teachers=[dict.fromkeys(teachers, 1.0)],
            clock=lambda: self.num_steps + validation_steps * self.num_validations,
            progress=TrainingProgress(length),
            **{"validate": self.validate} | options,
        )

    @torch.no_grad()
    def validate(self, model: nn.Module | None = None) -> Tensor:
        self.num_validations += 1
        self.validated_steps.add(self.num_steps)
        return functional.cross_entropy((model or self.model)(self.inputs[32:]), self.labels[32:])

    def update(self) -> None:
        inputs, labels = self.inputs[:32], self.labels[:32]
        logits = self.model(inputs)
        self.optimizer.zero_grad()
        (functional.cross_entropy(logits, labels) + self.codistiller.loss(logits, inputs, labels)).backward()
        self.optimizer.step()
        self.num_steps += 1
        self.codistiller.step()

    def told[Kind](self, kind: type[Kind]) -> list[Kind]:
        return [event for event in self.events if isinstance(event, kind)]


def train(num_steps: int, *sites: Site) -> None:
    for _ in range(num_steps):
        for site in sites:
            site.update()


@functools.cache
def alone(name: str) -> Site:
    site = Site(MemoryBoard(), name, "")
    train(120, site)
    return site


def test_sites_with_seeds_of_their_own_agree_on_a_start_and_gain() -> None:
    board = MemoryBoard()
    line = {"a": "b", "b": "ac", "c": "b"}
    sites = {name: Site(board, name, others, model=network(ord(name))) for name, others in line.items()}
    train(120, *sites.values())
    assert sum(bool(site.told(WeightsAdopted)) for site in sites.values()) == 2
    for name, site in sites.items():
        assert site.validate() < 0.9 * alone(name).validate()
        shares = [event.share or 0 for event in site.told(WeightsAveraged)]
        assert max(shares) == pytest.approx(1 / (1 + len(line[name])))


@pytest.mark.parametrize("seed", [0, 1, *in_soak(2, 3)])
def test_ruined_weights_leave_no_trace(seed: int) -> None:
    board = MemoryBoard()
    site, ruined = Site(board, "a", "b"), Site(board, "b", "", model=network(seed))
    train(4, ruined)
    for weight in ruined.model.parameters():
        nn.init.normal_(weight, std=30.0)
    for _ in range(120):
        ruined.codistiller.step()
        site.update()
    assert site.told(WeightsKept)
    torch.testing.assert_close(site.model.state_dict(), alone("a").model.state_dict(), rtol=0, atol=0)


def test_another_architecture_only_teaches_and_teachers_take_turns() -> None:
    board = MemoryBoard()
    site = Site(board, "a", "bc", weight=0.3, teacher_models={"b": network(width=8)})
    train(45, site, Site(board, "b", "", model=network(width=8)), Site(board, "c", "a"))
    assert [each.why for each in site.told(WeightsKept) if each.teacher == "b"] == [
        "it has another architecture"
    ]
    assert (
        site.codistiller.teacher_weights.keys() == {"b", "c"} and site.codistiller.num_running_teachers == 1
    )
    turns = Counter(name for step in range(100) for name in round_robin_teacher({"b": 0.75, "c": 0.25}, step))
    assert turns.total() == 100 and turns["c"] == pytest.approx(25, abs=2)


def test_a_slow_site_keeps_what_a_finished_one_has_taught() -> None:
    board = MemoryBoard()
    slow, fast = Site(board, "a", "b"), Site(board, "b", "a")
    for _ in range(40):
        train(1, fast, fast, fast, slow)
    fast.codistiller.publish()
    train(100, slow)
    assert 80 < slow.told(WeightsAveraged)[-1].step <= 121


def test_a_late_checkpoint_is_judged_with_the_sites_own_of_that_time_and_undoes_no_step() -> None:
    seen: list[Tensor] = []

    def validate(model: Any) -> float:
        seen.append(model[0].weight.clone())
        return 1 / len(seen)

    board = MemoryBoard()
    site, other = Site(board, "a", "b", validate=validate, length=14), Site(board, "b", "")
    twin = Site(MemoryBoard(), "a", "")
    train(10, site, twin)
    own = site.model[0].weight.detach().clone()
    train(3, site, twin)
    train(10, other)
    while not site.told(WeightsAveraged):
        assert site.num_steps < 19
        train(1, site, twin)
    move = (other.model[0].weight - own) / 2
    torch.testing.assert_close(seen[-2:], [own, own + move], rtol=0, atol=3e-4)
    torch.testing.assert_close(site.model[0].weight, twin.model[0].weight + move, rtol=0, atol=3e-4)


def test_it_needs_no_burn_in_unless_the_file_asks_for_one() -> None:
    assert CodistillationConfig(averaging_share="auto").burn_in_steps == 0
    assert CodistillationConfig(averaging_share="auto", burn_in_steps=7).burn_in_steps == 7
    assert CodistillationConfig(averaging_share=0.5).burn_in_steps == CodistillationConfig().burn_in_steps


def test_candidates_are_judged_with_statistics_of_their_own_and_leave_none() -> None:
    are_fresh: list[bool] = []
    num_rows: list[int] = []

    def normed() -> nn.Module:
        torch.manual_seed(0)
        return nn.Sequential(nn.Linear(24, 16), nn.BatchNorm1d(16, momentum=1e-9), nn.Linear(16, 4))

    def validate(model: Any) -> Tensor:
        are_fresh.append(torch.allclose(model[1].running_mean, model[0](site.inputs[:32]).mean(0), atol=1e-5))
        num_rows.append(32 * (int(model[1].num_batches_tracked) - site.codistiller.num_steps))
        return site.validate(model)

    board = MemoryBoard()
    site = Site(board, "a", "b", model=normed(), validate=validate, length=14)
    train(60, site, Site(board, "b", "a", model=normed()))
    norm = site.model[1]
    assert sum(are_fresh) >= 4 and norm.training
    assert max(num_rows) == 128, "the noise of one small batch can let a worse mean pass"
    assert (norm.momentum, norm.num_batches_tracked, norm.running_mean.abs().max() > 1e-5) == (
        1e-9,
        60,
        False,
    )


def test_a_validation_that_raises_on_a_neighbours_weights_refuses_them() -> None:
    def validate(model: Any) -> Tensor:
        if model[0].weight.abs().max() > 3:
            raise RuntimeError("all elements of input should be between 0 and 1")
        return site.validate(model)

    board = MemoryBoard()
    site, ruined = Site(board, "a", "b", validate=validate), Site(board, "b", "")
    train(4, ruined)
    nn.init.normal_(ruined.model[0].weight, std=300.0)
    for _ in range(30):
        ruined.codistiller.step()
        site.update()
    assert site.told(WeightsKept) and not site.told(WeightsAveraged)


@pytest.mark.parametrize(("excess", "adopts"), [(0.3, False), (0.15, True)])
def test_a_site_keeps_a_trained_model_from_a_worse_one_but_not_the_lead_of_one_update(
    excess: float, adopts: bool
) -> None:
    board, trained = MemoryBoard(), network()
    trained.load_state_dict(alone("a").model.state_dict())
    ahead = Site(board, "b", "", model=network(1))
    train(120, ahead)
    own = trained[0].weight.detach().clone()
    site = Site(
        board,
        "a",
        "b",
        model=trained,
        validate=lambda model: 1 + excess * ((model[0].weight - own).norm() > 1),
    )
    train(10, site)
    assert site.codistiller.teacher_versions and bool(site.told(WeightsAdopted)) == adopts


def test_a_costly_adoption_is_told_with_its_losses() -> None:
    cheap, costly = (adoption_in_words(WeightsAdopted(7, "b", 1, 7, 2.2, own)) for own in (2.1, 0.09))
    assert "seed" not in cheap and "0.090 to 2.200" in costly and "seed" in costly


@pytest.mark.parametrize(
    ("progress", "neighbour", "action"),
    [
        (0.69, "has_same_start", Action.AVERAGE),
        (0.1, "has_same_start is_far_ahead", Action.AVERAGE),
        (0.7, "has_same_start", Action.AVERAGE_IF_BETTER),
        (0.4, "has_same_start is_far_behind", Action.AVERAGE_IF_BETTER),
        (0.1, "has_same_start may_have_diverged", Action.AVERAGE_IF_BETTER),
        (0.0, "has_first_start", Action.ADOPT),
        (0.0, "is_far_ahead", Action.ADOPT),
        (0.5, "has_first_start", Action.ADOPT_IF_BETTER),
        (0.5, "has_first_start is_far_behind", Action.KEEP),
        (0.0, "", Action.KEEP),
    ],
)
def test_the_rule(progress: float, neighbour: str, action: Action) -> None:
    facts = ["has_same_start", "has_first_start", "is_far_behind", "is_far_ahead", "may_have_diverged"]
    assert decide(progress, **{fact: fact in neighbour.split() for fact in facts}) is action


@pytest.mark.parametrize(("validate", "judge"), [(True, "validation"), (False, "gate")])
def test_means_are_only_judged_after_70_percent_of_the_run(validate: bool, judge: str) -> None:
    board = MemoryBoard()
    site = Site(board, "a", "b", **{} if validate else {"validate": None})
    other = Site(board, "b", "a")
    for each in (site, other):  # without noise, each mean would lower the loss
        each.inputs[:32] = each.inputs[32:64]
    train(120, site, other)
    early = [each for each in site.told(WeightsAveraged) if each.step < 84]
    assert [(each.chosen_by, each.share) for each in early] == [("rule", 0.5)] * 8
    late = [
        each for each in site.events if isinstance(each, WeightsAveraged | WeightsKept) and each.step >= 84
    ]
    assert len(late) >= 2
    for each in late:
        assert isinstance(each, WeightsKept) or (each.chosen_by == judge and each.loss < each.student_loss)


def test_a_slow_validation_is_asked_rarely_and_no_mean_is_taken_without_it() -> None:
    board = MemoryBoard()
    site, other = Site(board, "a", "b", validation_steps=8, length=10), Site(board, "b", "a")
    train(160, site, other)
    judged = [*site.told(WeightsAveraged), *site.told(WeightsKept)]
    assert 1 <= len(judged) <= 4 and all(
        each.chosen_by == "validation" for each in site.told(WeightsAveraged)
    )


def test_a_latecomer_with_its_own_seed_catches_up_and_does_not_drag_the_other_down() -> None:
    board = MemoryBoard()
    early = Site(board, "a", "b", length=200)
    train(120, early)
    before = early.validate()
    late = Site(board, "b", "a", model=network(1), length=200)
    train(15, early, late)
    assert len(late.told(WeightsAdopted)) == 1 and not early.told(WeightsAdopted)
    assert early.validate() < before and late.validate() < 1.2 * before


def test_the_mean_with_a_neighbour_that_is_far_behind_is_judged() -> None:
    board = MemoryBoard()
    early = Site(board, "a", "b", length=400)
    train(120, early)
    train(35, early, Site(board, "b", "", length=400))
    assert early.told(WeightsAveraged) or early.told(WeightsKept)
    assert all(each.chosen_by == "validation" for each in early.told(WeightsAveraged))


@pytest.mark.parametrize("validate", [True, False])
def test_a_fine_tuning_that_has_diverged_stays_out_although_its_weights_are_of_the_usual_size(
    validate: bool,
) -> None:
    board, models = MemoryBoard(), [network(), network()]
    for model in models:
        model.load_state_dict(alone("a").model.state_dict())
    site = Site(board, "a", "b", model=models[0], **{} if validate else {"validate": None})
    diverged = Site(board, "b", "", model=models[1])
    site.optimizer.param_groups[0]["lr"] = diverged.optimizer.param_groups[0]["lr"] = 0.01
    train(1, site, diverged)
    with torch.no_grad():
        models[1][2].bias[0] += 0.8 * torch.cat([each.flatten() for each in models[1].parameters()]).norm()
    train(40, site, diverged)
    assert site.told(WeightsKept) and not site.told(WeightsAveraged)


def test_a_checkpoint_that_is_many_exchanges_late_counts_and_two_snapshots_do() -> None:
    origins, state = OwnSnapshots(["b"], CopyStream()), {"weight": torch.zeros(1)}
    for step in range(10, 100, 10):
        state["weight"].fill_(step)
        origins.remember(step, state, 10)
        origins.note_announced({"b": Version(0, step)}, step)
        assert len(origins._snapshots) <= 2
    origin = origins.find("b", Version(0, 30), 90, 10, like_step=30)
    AveragingUpdate({"weight": torch.tensor([34.0])}, origin, 0.5).add_to(state)
    assert float(state["weight"]) == pytest.approx(92.0)


@pytest.mark.parametrize("best", [0.0, 0.5, 1.0], ids=["own", "mean", "neighbour's"])
def test_finish_keeps_the_best_of_three(best: float) -> None:
    board = MemoryBoard()
    site, other = Site(board, "a", "b", length=9), Site(board, "b", "", length=9)
    train(9, site, other)
    other.codistiller.publish()
    wanted = site.model[0].weight.detach().lerp(other.model[0].weight.detach(), best)
    while (
        site.codistiller.ending.combine(
            lambda: float((site.model[0].weight.detach() - wanted).norm()), site.num_steps
        )
        is None
    ):
        pass
    torch.testing.assert_close(site.model[0].weight, wanted, rtol=0, atol=5e-4)


@pytest.mark.parametrize("is_better", [True, False])
def test_finish_also_tries_the_last_weights_of_a_neighbour_with_another_start(is_better: bool) -> None:
    board = MemoryBoard()
    site, other = Site(board, "a", "b"), Site(board, "b", "", model=network(1))
    train(9, site, other)
    other.codistiller.publish()
    wanted, tried = (other if is_better else site).model[0].weight.detach().clone(), []

    def distance() -> float:
        tried.append(float((site.model[0].weight.detach() - wanted).norm()))
        return tried[-1]

    while site.codistiller.ending.combine(distance, site.num_steps) is None:
        pass
    torch.testing.assert_close(site.model[0].weight, wanted, rtol=0, atol=5e-4)
    assert len(tried) == 2, "their mean is no model"
    assert (
        site.codistiller.context.link.start.is_same(site.codistiller.context.teachers.teachers["b"].start)
        == is_better
    )


@pytest.mark.parametrize(("num_steps", "is_told"), [(14, True), (60, False)])
def test_a_site_that_stops_soon_after_a_copy_has_set_it_back_is_told(num_steps: int, is_told: bool) -> None:
    board = MemoryBoard()
    sites = [
        Site(board, name, other, model=network(ord(name)), shift=ord(name), length=12000)
        for name, other in ("ab", "ba")
    ]
    train(num_steps, *sites)
    [site] = [each for each in sites if each.told(WeightsAdopted)]
    site.codistiller.ending.combine(lambda: 1.0, num_steps)
    assert any("same seed" in each.why for each in site.told(WorkerWarned)) == is_told


def test_the_rounding_of_a_first_keyframe_is_not_taken_for_divergence() -> None:
    board = MemoryBoard()
    site, other = Site(board, "a", "b"), Site(board, "b", "")
    site.optimizer.param_groups[0]["lr"] = other.optimizer.param_groups[0]["lr"] = 1e-5  # as in a warm-up
    with torch.no_grad():
        other.model[0].weight.copy_(other.model[0].weight.half())
    train(15, site, other)
    assert [each.chosen_by for each in site.told(WeightsAveraged)] == ["rule"]


@pytest.mark.parametrize("is_score", [True, False])
def test_an_f1_that_noise_beats_at_first_is_checked_again_before_it_chooses(is_score: bool) -> None:
    def validate(model: nn.Module) -> float:
        loss = float(site.validate(model))
        f1 = 0.2 if loss > 50 else 0.0 if site.num_steps < 40 else 1 / (1 + loss)
        return f1 if is_score else 1 - f1

    board = MemoryBoard()
    other = Site(board, "b", "a", model=network(1))
    train(60, other)  # its start is adopted, for which the validation is asked early
    site = Site(board, "a", "b", validate=validate, validation_steps=2 if is_score else 0.1)
    train(120, site, other)
    assert site.codistiller.context.validator.has_score == is_score
    assert any(each.chosen_by == "validation" for each in site.told(WeightsAveraged)) != is_score
    warning = site.told(WorkerWarned)[-1].why
    assert "higher is better" in warning
    assert site.told(WarningWithdrawn) == [WarningWithdrawn(warning)] * (not is_score)


STORED_STATES = {
    "0.6.0": {
        "settled": {"b": [0, 10]},
        "moved": {"b": 12},
        "heard": {"b": []},
        "shares": {"b": [0, 0.5, True]},
    },
    "0.7.0": {
        "settled": {"b": [0, 10]},
        "heard": {"b": []},
        "trained": ["0.bias", "0.weight", "2.bias", "2.weight"],
    },
}


@pytest.mark.parametrize("saved", STORED_STATES.values(), ids=STORED_STATES)
def test_a_stored_state_is_resumed_and_its_versions_do_not_count_again(saved: dict[str, Any]) -> None:
    board = MemoryBoard()
    site, other = Site(board, "a", "b"), Site(board, "b", "")
    train(15, site, other)
    resumed = Site(board, "a", "b", model=site.model)
    resumed.codistiller.load_state_dict(
        pack(unpack(site.codistiller.state_dict()) | {"averaging": saved}, 0, [])
    )
    train(4, resumed, other)
    assert not resumed.told(WeightsAveraged)
    train(6, resumed, other)
    assert [each.teacher_step for each in resumed.told(WeightsAveraged)] == [20]


def test_candidates_cost_a_compiled_part_no_graphs() -> None:
    graphs: list[object] = []

    def backend(graph: Any, _: Any) -> Any:
        graphs.append(graph)
        return graph.forward

    def compiled() -> nn.Module:
        model = nn.Sequential(network(), nn.BatchNorm1d(4))
        return nn.Sequential(torch.compile(model, backend=backend, fullgraph=True))

    torch.compiler.reset()
    site = Site(MemoryBoard(), "a", "b", model=compiled())
    site.update()
    statistics = BatchNormRecalibration(site.codistiller.context)
    for step in range(0, 40, 10):
        statistics.note_batch(Batch(torch.zeros(8, 4), site.inputs[:8], None, None), step)
    num_graphs = len(graphs)
    with torch.no_grad(), statistics.measured():
        assert site.model[0]._orig_mod[1].num_batches_tracked == 5
    assert len(graphs) == num_graphs


def test_the_refusal_of_another_architecture_says_how_it_can_teach() -> None:
    board = MemoryBoard()
    site, other = Site(board, "a", "b"), Site(board, "b", "a", model=network(width=8))
    train(25, site, other)
    assert 'teacher_models={"b": ' in site.told(TeacherRefused)[0].why


def test_results_of_an_earlier_run_are_averaged_at_once() -> None:
    """They are much further from each other than this run has moved them, which is no sign of divergence."""

    def distance(model: Any, other: Any) -> Tensor:
        return (model[0].weight - other[0].weight).norm()

    board = MemoryBoard()
    earlier = [Site(board, name, other, length=19) for name, other in ("ab", "ba")]
    train(19, *earlier)
    board, models = MemoryBoard(), [network(), network()]
    for model, site in zip(models, earlier, strict=True):
        model.load_state_dict(site.model.state_dict())
    site = Site(board, "a", "b", model=models[0], validate=lambda each: distance(each, models[1]))
    other = Site(board, "b", "", model=models[1])
    site.optimizer.param_groups[0]["lr"] = other.optimizer.param_groups[0]["lr"] = 0.001
    train(45, site, other)
    assert [each.chosen_by for each in site.told(WeightsAveraged)] == ["validation"] * 3 + ["rule"]
    assert not site.told(WeightsAdopted) and not site.told(WeightsKept)


@pytest.mark.parametrize("share", ["auto", 0.5])
@pytest.mark.parametrize(("their_share", "why"), [(0.0, "b does not average"), (0.5, "b started from other")])
def test_the_reason_for_no_final_mean_is_the_one_that_is_known(
    share: Any, their_share: float, why: str
) -> None:
    board = MemoryBoard()
    site = Site(board, "a", "b", share=share, length=9)
    other = Site(board, "b", "", model=network(bool(their_share)), share=their_share, length=9)
    train(9, site, other)
    other.codistiller.publish()
    while site.codistiller.ending.combine(lambda: float(site.validate()), site.num_steps) is None:
        pass
    assert [each.why[: len(why)] for each in site.told(FinalMeanTried)] == [why]


def test_a_site_that_has_ruined_its_own_weights_ends_with_those_of_the_neighbour_that_it_suspects() -> None:
    board = MemoryBoard()
    site, other = Site(board, "a", "b"), Site(board, "b", "")
    train(100, site, other)
    site.model[0].bias.data.fill_(-1e4)  # no unit is active, with or without a mean
    site.model[2].bias.data.zero_()
    train(20, other, site)
    trials = site.codistiller._strategies[1]._averaging
    trials.refused.add("b"), trials.suspected.add("b")
    assert try_final_mean(site.codistiller, lambda: float(site.validate()))
    assert site.told(WeightsAdopted)[-1].teacher == "b" and site.validate() < 0.8
