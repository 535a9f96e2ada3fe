"""Members that differ in size, labels, speed and luck end with the same model. They run in virtual time."""

import pytest
import torch
from federated.global_model.hospitals import (
    INTERVAL_STEPS,
    NAMES,
    NUM_CLASSES,
    NUM_STEPS,
    Run,
    Site,
    Student,
    accuracy,
    prepare,
    train,
)
from helpers.variants import in_soak

from p2pcodistill.core.checkpoint.codec.reference import Reference
from p2pcodistill.core.telemetry.node_events import FramePublished
from p2pcodistill.core.telemetry.training_events import TeacherRefused, TeacherSwapped
from p2pcodistill.errors import (
    ConfigError,
    MalformedError,
    OtherColumnsError,
    RefusedError,
    SchemaMismatchError,
)
from p2pcodistill.federated.global_model.arrivals import ContributionReceiver
from p2pcodistill.federated.global_model.contribution import Contribution
from p2pcodistill.federated.global_model.events import (
    ContributionLeftOut,
    GlobalModelFinished,
    MembersAwaited,
    MembersGivenUp,
)
from p2pcodistill.federated.global_model.guards.admission import REPAIR_WAIT_S
from p2pcodistill.federated.global_model.guards.harm import without_absent_classes
from p2pcodistill.federated.global_model.training.frozen_teacher import TRIAL_UPDATE

ALL = range(NUM_CLASSES)
SIX = tuple("abcdef")


def ending(run: Run, site: str = "a") -> GlobalModelFinished:
    return run.of(GlobalModelFinished, site)[-1]


def score(run: Run, site: str = "a") -> float:
    return accuracy(run.students[site].model)


@pytest.fixture(scope="module")
def usual() -> Run:
    return train()


@pytest.mark.in_ci("ring")
@pytest.mark.parametrize("topology", ["full", "ring", "star"])
def test_all_end_with_the_same_bits_and_confirm_it(topology: str) -> None:
    run = train(
        topology, names=SIX, step_time_s={name: 0.1 + 0.013 * index for index, name in enumerate(SIX)}
    )
    assert run.differ() == []
    for name in SIX:
        assert ending(run, name).steps == dict.fromkeys(SIX, NUM_STEPS)
        assert ending(run, name).confirmed == [other for other in SIX if other != name]
        assert ending(run, name).harmful == {}


def test_importance_and_label_shift_beat_fedavg_on_skewed_labels(usual: Run) -> None:
    fedavg = train(uses_importance=False, corrects_label_shift=False, max_lead_intervals=0)
    assert score(usual) > score(fedavg) + 0.08


def test_a_cut_link_of_a_ring_is_gone_around() -> None:
    run = train("ring", faults=[{"kind": "partition", "sites": ("a",), "from_sites": ("b",), "at_step": 15}])
    assert run.differ() == []
    assert ending(run).unfinished == []


def test_a_partition_that_outlasts_the_wait_heals() -> None:
    faults = [
        {"kind": "partition", "sites": ("a",), "at_step": 15},
        {"kind": "heal", "sites": ("a",), "at_s": 35.0},
    ]
    run = train("ring", faults=faults)
    assert run.of(MembersGivenUp, "a")[0].members == ["b", "c", "d"]
    assert run.differ() == []


def test_a_slow_site_holds_the_others_back_and_costs_little(usual: Run) -> None:
    run = train(step_time_s={"a": 0.1, "b": 0.1, "c": 0.1, "d": 0.3})
    of_d = [event for event in run.of(TeacherSwapped, "a") if event.teacher == "d"]
    assert max(event.step - event.teacher_step for event in of_d) <= 2 * INTERVAL_STEPS
    assert run.differ() == []
    assert score(run) > score(usual) - 0.06


def test_with_a_wait_of_zero_nobody_waits() -> None:
    run = train(wait_s=0.0, step_time_s={"a": 0.1, "b": 0.1, "c": 0.1, "d": 1.0})
    finished_s = next(time_s for time_s, name, event in run.events if name == "a" and event is ending(run))
    assert finished_s < 0.1 * NUM_STEPS + 1
    assert "d" in ending(run).unfinished


@pytest.mark.parametrize("topology", [*in_soak("full", "ring"), "star"])
def test_a_killed_site_neither_loses_nor_repeats_what_it_has_published(topology: str, usual: Run) -> None:
    faults = [
        {"kind": "kill", "sites": ("a",), "at_step": 35},
        {"kind": "restart", "sites": ("a",), "at_s": 12.0},
    ]
    run = train(topology, faults=faults)
    assert [student.num_updates for name, student in run.launched if name == "a"] == [35, 30]
    assert ending(run, "c").steps == dict.fromkeys(NAMES, NUM_STEPS)
    assert run.differ() == []
    assert score(run) > score(usual) - 0.05


def test_a_site_that_is_stopped_publishes_its_last_steps() -> None:
    faults = [
        {"kind": "leave", "sites": ("b",), "at_step": 25},
        {"kind": "restart", "sites": ("b",), "at_s": 10.0},
    ]
    run = train(faults=faults)
    assert sum(student.num_updates for name, student in run.launched if name == "b") == NUM_STEPS
    assert run.differ() == []


def test_a_dead_site_is_waited_for_once_and_keeps_its_part() -> None:
    run = train("ring", faults=[{"kind": "kill", "sites": ("d",), "at_step": 25}])
    assert [(event.members, event.reason) for event in run.of(MembersGivenUp, "a")] == [(["d"], "pace")]
    assert run.of(MembersAwaited, "a")[0].members == ["d"]
    assert (ending(run).steps["d"], ending(run).unfinished) == (20, ["d"])
    assert run.differ(["a", "b", "c"]) == []


@pytest.mark.in_ci("star")
@pytest.mark.parametrize("topology", ["full", *in_soak("ring"), "star"])
def test_a_site_that_starts_half_way_ends_with_the_others(topology: str) -> None:
    run = train(topology, faults=[{"kind": "join", "sites": ("d",), "at_s": 33.0}])
    assert [event.reason for event in run.of(MembersGivenUp, "a")] == ["start"]
    assert ending(run).steps == dict.fromkeys(NAMES, NUM_STEPS)
    assert run.differ() == []


def test_a_second_launch_takes_in_a_site_that_trained_after_all_others() -> None:
    run = train("ring", faults=[{"kind": "join", "sites": ("d",), "at_s": 60.0}])
    network = run.copies.network
    network.sites["a"].kill()
    network.sites["a"].start()
    network.clock.run(run.copies.now_s + 60)
    first, second = run.of(GlobalModelFinished, "a")
    assert (first.unfinished, second.unfinished) == (["d"], [])
    assert run.students["a"].num_updates == 0
    assert run.differ(["a", "d"]) == []
    assert second.differing == ["b", "c"]


def test_distillation_keeps_a_late_site_from_erasing_the_others() -> None:
    late = {"d": Site(learning_rate=0.03)}
    faults = [{"kind": "join", "sites": ("d",), "at_s": 60.0}]
    runs = [train(sites=late, faults=faults, distillation_weight=weight) for weight in (1.0, 0.0)]
    assert score(runs[0], "d") > score(runs[1], "d") + 0.02


def test_no_teacher_runs_while_all_train_together_but_on_trial() -> None:
    def check(student: Student) -> None:
        is_trial = student.num_updates + 1 == TRIAL_UPDATE
        assert student.codistiller.num_running_teachers == int(is_trial)

    times_s = {"a": 0.1, "b": 0.15, "c": 0.1, "d": 0.3}
    run = train(sites=dict.fromkeys(NAMES, Site(before_step=check)), step_time_s=times_s)
    assert run.students["d"].num_updates == NUM_STEPS


def test_a_newcomer_catches_up_with_a_long_chain_through_others() -> None:
    long = {name: Site(num_steps=140) for name in NAMES} | {"d": Site(num_steps=4)}
    faults = [{"kind": "join", "sites": ("d",), "at_s": 88.0}]
    run = train("ring", sites=long, faults=faults, interval_steps=2, step_time_s=0.5, wait_s=20.0)
    assert len(run.of(FramePublished, "b")) > 70
    assert run.differ() == []


def test_sites_with_unequal_numbers_of_steps_finish_together() -> None:
    sites = {"a": Site(num_rows=1000, num_steps=200), "b": Site(num_rows=250, num_steps=50)}
    run = train(names=("a", "b"), sites=sites)
    last_of_b = next(event for event in run.of(TeacherSwapped, "a") if event.teacher_step >= 50)
    assert last_of_b.step >= 150
    assert run.differ() == []


def test_running_statistics_stay_at_home_until_their_mean_goes_into_the_global_model() -> None:
    kept: dict[float, torch.Tensor] = {}

    def keep(student: Student) -> None:
        kept[len(student.labels_N)] = student.model[1].running_mean.clone()

    run = train(sites=dict.fromkeys(NAMES, Site(has_norm=True, before_step=keep)))
    mean = sum(size * statistics for size, statistics in kept.items()) / sum(kept)
    assert run.differ() == []
    assert not torch.allclose(kept[100], kept[400], atol=0.5)
    assert torch.allclose(run.students["a"].model[1].running_mean, mean, atol=0.1)


def test_weights_in_half_precision_learn_almost_as_well(usual: Run) -> None:
    run = train(
        sites=dict.fromkeys(NAMES, Site(dtype=torch.bfloat16)),
        step_time_s={"a": 0.1, "b": 0.11, "c": 0.12, "d": 0.13},
    )
    assert run.differ() == []
    assert accuracy(run.students["a"].model.float()) > score(usual) - 0.08


def blow_up(student: Student) -> None:
    if student.num_updates == 25:
        student.model[0].weight.data.fill_(torch.nan)


@pytest.mark.parametrize(
    "site", [Site(ALL, learning_rate=3.0), Site(ALL, before_step=blow_up)], ids=["huge", "nan"]
)
def test_a_member_that_diverges_does_not_ruin_the_model(site: Site) -> None:
    times_s = {"a": 0.1, "b": 0.1, "c": 0.1, "d": 0.09}
    run = train(sites=dict.fromkeys(NAMES, Site(ALL)) | {"d": site}, step_time_s=times_s)
    assert run.of(ContributionLeftOut, "d")[0].member == "d"
    assert run.differ() == []
    assert score(run) > 0.9


def test_an_interval_that_the_other_member_discarded_long_ago_excuses_no_divergence() -> None:
    def jump_at(step: int) -> Site:
        def jump(student: Student) -> None:
            if student.num_updates == step:
                student.model[0].weight.data.add_(30.0)

        return Site(ALL, before_step=jump)

    run = train(names=NAMES[:2], sites={"a": jump_at(45), "b": jump_at(15)})
    assert [*ending(run, "b").steps] == ["a", "b"]
    assert score(run) > 0.9


def test_honest_members_with_other_classes_are_not_named_without_the_correction(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    @torch.no_grad()
    def evaluate(student: Student) -> float:
        inputs_NF, labels_N = student.validation
        shift_K = without_absent_classes(student.labels_N.bincount(minlength=len(ALL)).tolist())
        return float(torch.nn.functional.cross_entropy(student.model.eval()(inputs_NF) + shift_K, labels_N))

    monkeypatch.setattr(Student, "evaluate", evaluate)
    run = train(corrects_label_shift=False)
    assert [ending(run, name).harmful for name in NAMES] == [{}] * 4


def raise_the_rate(student: Student) -> None:
    student.optimizer.param_groups[0]["lr"] = 1e-5 if student.num_updates < 20 else 0.05


def test_a_jump_of_the_learning_rate_at_all_members_costs_only_one_interval() -> None:
    run = train(sites=dict.fromkeys(NAMES, Site(ALL, before_step=raise_the_rate)))
    for name in NAMES:
        assert [event.step for event in run.of(ContributionLeftOut, name) if event.member == name][:1] == [30]
    assert run.differ() == []
    assert score(run) > 0.9


def test_inverted_labels_are_named_and_revoking_takes_them_out() -> None:
    sites = dict.fromkeys(NAMES, Site(ALL, num_rows=200)) | {
        "d": Site(ALL, num_rows=300, relabel=lambda labels: 7 - labels)
    }
    run = train(sites=sites)
    assert [[*ending(run, name).harmful] for name in "abc"] == [["d"]] * 3
    with_it = score(run)
    run.copies.revoke("d")
    run.copies.run()
    assert (ending(run).left_out, [*ending(run).steps]) == ({"d": "it is revoked"}, ["a", "b", "c"])
    assert run.differ(["a", "b", "c"]) == []
    assert score(run) > with_it + 0.03


def test_a_member_with_another_start_is_refused_with_the_cause() -> None:
    run = train(sites={"d": Site(seed=1)}, wait_s=600.0)
    assert run.copies.now_s < 60, "it is not waited for"
    assert "torch.manual_seed" in ending(run).refused["d"]
    assert run.of(MembersAwaited, "a")[0] == MembersAwaited(0, ["d"], "refused", REPAIR_WAIT_S)
    assert run.differ() == ["d"]


@pytest.mark.parametrize(
    ("refusal", "waits_s"),
    [
        (SchemaMismatchError, REPAIR_WAIT_S),
        (MalformedError, 3 * REPAIR_WAIT_S),
        (OtherColumnsError, 3 * REPAIR_WAIT_S),
    ],
)
def test_a_member_is_awaited_briefly_if_its_model_does_not_fit_and_fully_if_its_frames_are_corrupted(
    refusal: type[RefusedError], waits_s: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    read = ContributionReceiver._read

    def refuse_b(arrivals: ContributionReceiver, name: str, reference: Reference) -> Contribution:
        if name == "b":
            raise refusal("it is refused")
        return read(arrivals, name, reference)

    monkeypatch.setattr(ContributionReceiver, "_read", refuse_b)
    run = prepare(names=("a", "b"), wait_s=3 * REPAIR_WAIT_S)
    run.copies.run(until_s=waits_s - 1)
    assert run.students["a"].num_updates == 0
    assert run.of(TeacherRefused, "a")[0].reason == refusal.reason
    run.copies.network.clock.run(waits_s + 2)
    assert run.students["a"].num_updates > 0


def test_a_site_that_resumes_from_other_weights_is_told_so() -> None:
    site = Site()
    site.before_step = lambda _student: setattr(site, "seed", 1)
    faults = [
        {"kind": "kill", "sites": ("a",), "at_step": 35},
        {"kind": "restart", "sites": ("a",), "at_s": 12.0},
    ]
    with pytest.raises(ConfigError, match="other initial weights"):
        train(sites={"a": site}, faults=faults)
