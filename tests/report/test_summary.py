from __future__ import annotations

import json
import math
from dataclasses import replace

import pytest
from helpers.wording import Naming

from p2pcodistill.assembly.state import SiteState
from p2pcodistill.core.telemetry.state.fetched import Fetched
from p2pcodistill.core.telemetry.training_events import TeacherGated
from p2pcodistill.report.arms import ArmResult
from p2pcodistill.report.history import EvaluationDetail, SiteHistory
from p2pcodistill.report.summary import HEADLINES, all_reduce_bytes, summarise
from p2pcodistill.report.table import headline


def site(*evaluations: tuple[int, float], finished: bool = True, **fields) -> SiteHistory:
    return SiteHistory(
        evaluations=list(evaluations),
        evaluation_details={step: EvaluationDetail(float(step), 0, {}) for step, _ in evaluations},
        num_steps=evaluations[-1][0],
        finished=finished,
        **fields,
    )


def arms_of(codistilled, alone, pooled, seed: int = 0) -> list[ArmResult]:
    return [
        ArmResult("codistilled", "codistilled", seed, dict(codistilled)),
        ArmResult("alone", "alone", seed, dict(alone)),
        ArmResult("pooled", "pooled", seed, {"pooled": pooled}),
    ]


def simple_arms(
    berlin: float = 1.1, tokyo: float = 1.3, pooled: float = 1.0, seed: int = 0
) -> list[ArmResult]:
    """Lone sites end at 1.9 and 2.1: their mean is 2.0."""
    return arms_of(
        {"berlin": site((50, 2.5), (100, berlin)), "tokyo": site((50, 1.9), (100, tokyo))},
        {"berlin": site((50, 3.0), (100, 1.9)), "tokyo": site((50, 3.0), (100, 2.1))},
        site((50, 3.0), (100, pooled)),
        seed,
    )


def test_headlines_by_hand():
    summary = summarise("pair", simple_arms(), 100)
    assert summary["final_val_loss"] == {
        "codistilled": pytest.approx(1.2),
        "alone": pytest.approx(2.0),
        "pooled": 1.0,
    }
    assert summary["gap_closed_ratio"] == pytest.approx(0.8)
    # From a mean of 2.2 at step 50 to one of 1.2 at step 100, where lone sites are at 2.0.
    assert summary["steps_to_baseline_loss_ratio"] == pytest.approx(0.6)
    sites = summary["arms"][0]["sites"]
    assert [sites[name]["steps_to_baseline_loss_ratio"] for name in ("berlin", "tokyo")] == [
        pytest.approx(0.5 + 0.5 * 0.5 / 1.4),
        0.5,
    ]
    assert summary["over_seeds"] is None
    assert summary["notes"] == []


def test_the_summary_of_a_whole_run_is_strict_json_and_complete(make_arms):
    summary = json.loads(json.dumps(summarise("pair", make_arms(), 2000), allow_nan=False))
    assert (summary["scenario"], summary["num_steps"], summary["seeds"]) == ("pair", 2000, [0])
    assert summary["gap_closed_ratio"] == pytest.approx((1.601 - 1.485) / (1.601 - 1.479))
    assert summary["steps_to_baseline_loss_ratio"] < 1
    assert 0 < summary["worst_exchange_stall_ratio"] < 0.02
    assert [(arm["kind"], list(arm["sites"])) for arm in summary["arms"]] == [
        ("codistilled", ["berlin", "tokyo"]),
        ("alone", ["berlin", "tokyo"]),
        ("pooled", ["pooled"]),
    ]
    berlin = summary["arms"][0]["sites"]["berlin"]
    assert berlin["num_steps"] == 2000 and berlin["finished"]
    assert berlin["bytes_sent"] == 40 * 1_612_000
    assert berlin["bytes_vs_all_reduce_ratio"] == pytest.approx(940_000 * 4 * 2000 / berlin["bytes_sent"])
    # All 40 frames were fetched, and 33 of their versions became teachers.
    assert berlin["bytes_vs_fp16_ratio"] == pytest.approx(33 * 2 * 940_000 / (40 * 1_610_000))
    assert summary["bytes_vs_fp16_ratio"] == berlin["bytes_vs_fp16_ratio"]
    assert (berlin["num_frames_published"], berlin["num_keyframes_published"]) == (40, 1)
    assert berlin["num_teacher_swaps"] == 39
    assert (berlin["num_parameters"], berlin["device"], berlin["precision"]) == (940_000, "cpu", "float32")
    assert berlin["mean_staleness_steps"] > 0 and berlin["mean_lag_steps"] > 0
    lone = summary["arms"][1]["sites"]["berlin"]
    assert lone["bytes_vs_all_reduce_ratio"] is None and lone["bytes_vs_fp16_ratio"] is None
    assert lone["mean_staleness_steps"] is None
    assert lone["steps_to_baseline_loss_ratio"] is None


@pytest.mark.parametrize(("num_sites", "expected"), [(1, 0), (2, 4_000), (4, 6_000)])
def test_all_reduce_bytes(num_sites, expected):
    assert all_reduce_bytes(num_sites, num_parameters=100, num_steps=10) == expected


@pytest.mark.parametrize("missing", ["codistilled", "alone", "pooled"])
def test_a_missing_arm_leaves_the_gap_untold(missing):
    summary = summarise("pair", [arm for arm in simple_arms() if arm.kind != missing], 100)
    assert summary["gap_closed_ratio"] is None
    assert f"There is no {missing} arm." in summary["notes"]
    assert "cannot be determined" in headline(summary)


@pytest.mark.parametrize("num_arms", [2, 3], ids=["no pooled arm", "a pooled arm with other data"])
def test_a_run_that_was_not_to_have_a_gap_does_not_miss_it(num_arms):
    summary = summarise("claim", simple_arms()[:num_arms], 100, has_gap=False)
    assert (summary["notes"], summary["gap_closed_ratio"]) == ([], None)
    assert headline(summary).startswith("The final validation loss")
    assert "gap" not in headline(summary)


def test_steps_are_a_share_of_those_that_lone_sites_take_to_their_best_loss():
    arms = simple_arms()
    for name in arms[1].sites:
        arms[1].sites[name] = site((200, 2.0), (400, 2.9))  # from step 200 on, they overfit
    assert summarise("pair", arms, 100)["steps_to_baseline_loss_ratio"] == pytest.approx(60 / 200)
    assert headline(summarise("pair", arms, 100)) == Naming("best loss", "30%", "steps")


def test_who_diverges_later_has_not_reached_the_lone_sites_loss():
    arms = simple_arms()
    arms[0].sites["berlin"] = site((50, 1.0), (100, math.nan))
    summary = summarise("pair", arms, 100)
    assert summary["steps_to_baseline_loss_ratio"] is None
    assert summary["arms"][0]["sites"]["berlin"]["steps_to_baseline_loss_ratio"] is None
    assert Naming("berlin (codistilled)", "never reached") in summary["notes"]


def test_while_a_run_goes_on_only_what_has_finished_is_compared():
    first, second = simple_arms(seed=0), simple_arms(seed=1)
    second[1] = replace(second[1], sites={"berlin": site((50, 1.0), finished=False)}, is_finished=False)
    longer = ArmResult("longer", "alone", 0, {"berlin": site((100, 0.1)), "tokyo": site((100, 0.1))})
    compared = {"codistilled": "codistilled", "alone": "alone", "pooled": "pooled"}
    summary = summarise("pair", [longer, *first, *second], 100, compared=compared)
    alone = summarise("pair", first, 100)
    for name in ("gap_closed_ratio", "steps_to_baseline_loss_ratio", "final_val_loss"):
        assert summary[name] == alone[name]
    assert "seeds" not in headline(summary)
    unfinished = [longer, *(replace(arm, is_finished=False) for arm in second)]
    for arm in unfinished[1:]:
        for history in arm.sites.values():
            history.finished = False
    summary = summarise("pair", unfinished, 200, compared=compared)
    assert summary["gap_closed_ratio"] is None and not [n for n in summary["notes"] if "never" in n]


def test_a_site_that_did_not_finish_leaves_the_gap_untold():
    arms = simple_arms()
    arms[1].sites["tokyo"] = site((50, 1.5), finished=False)
    summary = summarise("pair", arms, 100)
    assert summary["gap_closed_ratio"] is None
    assert summary["steps_to_baseline_loss_ratio"] is None
    assert Naming("tokyo (alone)", "not finish", "50 of 100") in summary["notes"]
    assert summary["arms"][1]["sites"]["tokyo"]["final_val_loss"] == 1.5


def test_an_evaluation_at_the_last_step_counts_as_finished():
    arms = simple_arms()
    arms[1].sites["tokyo"] = site((100, 2.1), finished=False, state=SiteState(num_steps=100))
    assert summarise("pair", arms, 100)["gap_closed_ratio"] == pytest.approx(0.8)


def test_a_loss_that_is_not_finite_is_told_and_never_reaches_the_json():
    arms = simple_arms(berlin=math.nan)
    summary = summarise("pair", arms, 100)
    json.dumps(summary, allow_nan=False)
    assert summary["gap_closed_ratio"] is None
    assert any("berlin (codistilled) diverged" in note for note in summary["notes"])


@pytest.mark.parametrize("pooled", [2.0, 2.5])
def test_without_a_gap_there_is_no_ratio(pooled):
    summary = summarise("pair", simple_arms(pooled=pooled), 100)
    assert summary["gap_closed_ratio"] is None
    assert Naming("no gap") in summary["notes"]
    assert "no gap to close" in headline(summary)


def test_sites_that_never_reach_the_lone_loss_in_the_mean_have_no_share_of_steps():
    summary = summarise("pair", simple_arms(berlin=2.4, tokyo=1.8), 100)
    assert summary["steps_to_baseline_loss_ratio"] is None
    assert summary["arms"][0]["sites"]["tokyo"]["steps_to_baseline_loss_ratio"] == 0.5
    assert any("berlin (codistilled) never reached" in note for note in summary["notes"])
    assert headline(summary) == Naming("best loss", "not reached")


def test_a_codistilled_arm_that_is_worse_is_called_worse():
    summary = summarise("pair", simple_arms(berlin=3.0, tokyo=3.0), 100)
    assert summary["gap_closed_ratio"] == pytest.approx(-1.0)
    assert "worse than the local-only baseline" in headline(summary)


def test_several_seeds_give_mean_and_half_the_range():
    arms = simple_arms(seed=0) + simple_arms(berlin=1.3, tokyo=1.5, seed=1)
    summary = summarise("pair", arms, 100)
    assert summary["seeds"] == [0, 1]
    assert [seed["gap_closed_ratio"] for seed in summary["by_seed"]] == [
        pytest.approx(0.8),
        pytest.approx(0.6),
    ]
    assert summary["gap_closed_ratio"] == pytest.approx(0.7)
    assert summary["over_seeds"]["gap_closed_ratio"] == {
        "mean": pytest.approx(0.7),
        "half_range": pytest.approx(0.1),
    }
    assert "which is 70 ± 10% of that" in headline(summary)
    assert "mean of 2 seeds" in headline(summary)


def test_small_gains_have_enough_digits_to_show_their_share():
    summary = summarise("pair", simple_arms(berlin=1.9994, tokyo=1.9994, pooled=1.9986), 100)
    assert "by 0.00140. Codistillation lowers it by 0.00060, which is 43% of that." in headline(summary)


@pytest.mark.parametrize(
    ("kind", "is_compared"), [("codistilled", False), ("alone", False), ("pooled", True)]
)
def test_steps_are_only_compared_between_sites_that_made_some(kind, is_compared):
    arms = simple_arms()
    for history in next(arm for arm in arms if arm.kind == kind).sites.values():
        history.num_steps, history.evaluations = 0, [(0, history.final_val_loss)]
    summary = summarise("pair", arms, 100)
    assert summary["has_steps"] == is_compared == (summary["steps_to_baseline_loss_ratio"] is not None)
    assert "not reached" not in headline(summary)


def test_a_seed_with_a_small_gap_counts_for_little():
    # Gaps of 1.0 and 0.1, of which 0.8 and 0.02 are closed: the mean of their ratios would be 0.5.
    arms = simple_arms(seed=0) + simple_arms(berlin=1.97, tokyo=1.99, pooled=1.9, seed=1)
    summary = summarise("pair", arms, 100)
    assert summary["gap_closed_ratio"] == pytest.approx(0.82 / 1.1)
    assert summary["gap_closed_ratio"] == summary["over_seeds"]["gap_closed_ratio"]["mean"]
    assert "loss by 0.550. Codistillation lowers it by 0.410, which is 75 ± 30% of that." in headline(summary)
    assert headline(summary) == Naming("mean of 2 seeds", "±", "range")


def test_lone_sites_are_compared_with_the_same_ones_that_codistil():
    arms = simple_arms()
    arms[0].sites["lima"] = site((50, 0.5), (100, 0.5))  # there is no lone site to compare it with
    assert summarise("pair", arms, 100)["gap_closed_ratio"] == pytest.approx(0.8)


def test_of_several_pooled_arms_none_is_compared():
    arms = simple_arms()
    arms.append(ArmResult("pooled-4", "pooled", 0, {"pooled": site((100, 0.5))}))
    summary = summarise("pair", arms, 100)
    assert summary["gap_closed_ratio"] is None and "gap" not in headline(summary)


def test_an_arm_of_more_steps_has_not_finished_after_those_of_the_others():
    arms = simple_arms()
    arms[1].sites["tokyo"] = site((100, 2.1), finished=False, state=SiteState(num_steps=300))
    summary = summarise("pair", arms, 100)
    assert not summary["arms"][1]["sites"]["tokyo"]["finished"]
    assert Naming("tokyo (alone)", "not finish", "100 of 300") in summary["notes"]


def test_a_seed_without_a_gap_leaves_the_mean_untold():
    summary = summarise("pair", simple_arms(seed=0) + simple_arms(pooled=2.5, seed=1), 100)
    assert summary["gap_closed_ratio"] is None
    [note] = summary["notes"]
    assert note == Naming("Pooling", "gained nothing", "seed 1")
    assert headline(summary) == Naming("gained nothing", "seed 1", "no gap")


def timed_arms(codistilled_s: float, alone_s: float, seed: int = 0) -> list[ArmResult]:
    arms = simple_arms(seed=seed)
    for arm, duration_s in zip(arms, (codistilled_s, alone_s, 1.0), strict=True):
        for index, history in enumerate(arm.sites.values()):
            history.duration_s = duration_s + index
    return arms


def test_what_codistillation_costs_in_seconds():
    summary = summarise("pair", timed_arms(14.5, 9.5), 100)
    assert summary["seconds_ratio_vs_alone"] == pytest.approx(15 / 10)
    assert "Training took 1.50 times as long as alone." in headline(summary)
    two_seeds = summarise("pair", timed_arms(14.5, 9.5) + timed_arms(24.5, 9.5, seed=1), 100)
    assert two_seeds["seconds_ratio_vs_alone"] == pytest.approx(2.0)
    assert "took 2.00 ± 0.50 times" in headline(two_seeds)


@pytest.mark.parametrize("fault", ["no seconds", "not finished", "no arm"])
def test_seconds_that_are_missing_are_not_compared(fault):
    arms = timed_arms(14.5, 9.5)
    if fault == "no seconds":
        arms[1].sites["tokyo"].duration_s = 0.0
    elif fault == "not finished":
        arms[0].sites["tokyo"].finished, arms[0].sites["tokyo"].evaluations = False, [(50, 1.9)]
    else:
        del arms[1]
    summary = summarise("pair", arms, 100)
    assert summary["seconds_ratio_vs_alone"] is None
    assert "Training took" not in headline(summary)


def test_the_baseline_is_that_of_the_same_seed():
    easy = simple_arms(seed=1)
    easy[1] = ArmResult("alone", "alone", 1, {"berlin": site((100, 2.6)), "tokyo": site((100, 2.6))})
    sites = [
        arm["sites"]
        for arm in summarise("pair", simple_arms() + easy, 100)["arms"]
        if arm["kind"] == "codistilled"
    ]
    assert sites[0]["berlin"]["steps_to_baseline_loss_ratio"] == pytest.approx(0.5 + 0.5 * 0.5 / 1.4)
    assert sites[1]["berlin"]["steps_to_baseline_loss_ratio"] == 0.5


def test_a_seed_that_lacks_an_arm_is_told_and_not_compared():
    arms = simple_arms(seed=0) + simple_arms(berlin=0.5, seed=1)[:2]
    summary = summarise("pair", arms, 100)
    assert summary["gap_closed_ratio"] == pytest.approx(0.8) and summary["over_seeds"] is None
    assert "There is no pooled arm, seed 1." in summary["notes"]


def test_what_travelled_is_compared_with_fp16():
    arms = simple_arms()
    berlin, tokyo = arms[0].sites.values()
    assert summarise("pair", arms, 100)["bytes_vs_fp16_ratio"] is None
    berlin.state.num_fp16_bytes = tokyo.state.num_fp16_bytes = 100
    berlin.state.fetched["tokyo"] = Fetched(20, num_learnt_versions=2)
    summary = summarise("pair", arms, 100)
    assert summary["bytes_vs_fp16_ratio"] == pytest.approx(10)
    sites = summary["arms"][0]["sites"]
    assert sites["berlin"]["bytes_vs_fp16_ratio"] == pytest.approx(10)
    assert sites["tokyo"]["bytes_vs_fp16_ratio"] is None, "it has fetched nothing"
    tokyo.state.fetched["berlin"] = Fetched(80, num_learnt_versions=2)
    assert summarise("pair", arms, 100)["bytes_vs_fp16_ratio"] == pytest.approx(4)
    assert "Checkpoints were 4.0 times smaller" in headline(summarise("pair", arms, 100))
    tokyo.state.fetched["berlin"].num_bytes = 780
    assert "Checkpoints were 100% larger than plain 16-bit weights." in headline(summarise("pair", arms, 100))


def test_arms_of_one_kind_are_not_averaged_and_the_first_is_compared():
    other = replace(simple_arms(berlin=1.5, tokyo=1.5)[0], name="ternary")
    twin = replace(simple_arms()[1], name="twin", sites={"berlin": site((100, 9.0))})
    arms = [*simple_arms(), other, twin]
    summary, plain = summarise("pair", arms, 100), summarise("pair", simple_arms(), 100)
    assert {name: summary[name] for name in HEADLINES} == {name: plain[name] for name in HEADLINES}
    assert summary["final_val_loss"] == plain["final_val_loss"]
    assert summary["by_seed"] == plain["by_seed"]
    assert [arm["name"] for arm in summary["arms"]] == ["codistilled", "alone", "pooled", "ternary", "twin"]


def test_how_often_a_site_has_read_its_data_is_told():
    arms = simple_arms()
    arms[0].sites["berlin"].evaluation_details[100] = EvaluationDetail(1.0, 0, {"data_passes": 0.25})
    sites = summarise("pair", arms, 100)["arms"][0]["sites"]
    assert [sites[name]["data_passes"] for name in ("berlin", "tokyo")] == [0.25, None]


def test_rows_that_were_left_out_or_padded_are_noted():
    arms = simple_arms()
    metrics = {"num_skipped_rows": 12.0, "num_padded_rows": 3.0}
    arms[0].sites["berlin"].evaluation_details[100] = EvaluationDetail(1.0, 0, metrics)
    assert summarise("pair", arms, 100)["notes"] == [
        Naming("berlin (codistilled)", "left out 12"),
        Naming("berlin (codistilled)", "missing columns", "3 row(s)"),
    ]


def test_refusals_are_noted():
    arms = simple_arms()
    arms[0].sites["berlin"].state.refusals.note("tokyo", "malformed", "malformed: tokyo sent x", 3)
    assert summarise("pair", arms, 100)["notes"] == [
        "berlin (codistilled) refused 3, the last: malformed: tokyo sent x."
    ]


def test_a_peer_that_did_not_answer_is_not_noted_once_it_has_connected() -> None:
    arms = simple_arms()
    refusals = arms[0].sites["berlin"].state.refusals
    refusals.note("tokyo", "unanswered", "unanswered: is tokyo running?")
    [note] = summarise("pair", arms, 100)["notes"]
    assert "is tokyo running?" in note and "refused" not in note
    refusals.note_connected("tokyo", is_last=True)
    assert summarise("pair", arms, 100)["notes"] == []
    refusals.note("tokyo", "malformed", "malformed: tokyo sent x")
    refusals.note("lima", "unanswered", "unanswered: is lima running?")
    late, refused = summarise("pair", arms, 100)["notes"]
    assert "lima" in late and "refused" not in late
    assert "refused 1, the last: malformed" in refused and "unanswered" not in refused


def test_teachers_that_were_kept_from_teaching_are_noted_and_counted():
    arms = simple_arms()
    arms[0].sites["berlin"].num_gatings["tokyo"] = 2
    gated = arms[0].sites["berlin"].last_gatings["tokyo"] = TeacherGated(
        70, "tokyo", 1, 50, 9.0, 1.0, "it is worse"
    )
    arms[0].sites["berlin"].num_expiries["oslo"] = 3
    summary = summarise("pair", arms, 100)
    berlin = summary["arms"][0]["sites"]["berlin"]
    assert (berlin["num_gatings_by_teacher"], berlin["num_expiries_by_teacher"]) == (
        {"tokyo": 2},
        {"oslo": 3},
    )
    assert Naming("berlin (codistilled)", "gated", "tokyo", gated.why) in summary["notes"]
    assert any("did not learn from 3 version(s) of oslo" in note for note in summary["notes"])
