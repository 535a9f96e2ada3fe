"""The figures of a run, as `summary.json` holds them.

Three kinds of arms are compared: `codistilled` sites, the same sites each `alone`, and one site with all data `pooled`. They
have the same steps, batch and model, but not the same compute: a codistilled site also runs its teachers' forward pass.
Losses are final held-out losses. A figure that cannot be determined honestly (an arm is missing, a site did not finish, a
loss is not finite) is None, and `notes` says why.

If there are several arms of one kind, only one is compared (see `headline_arms`): arms that exchange different things are
never averaged. Lone and codistilled arms are compared over the sites that both have, and under the seeds that all compared
arms have finished.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import asdict, replace
from typing import Any, TypeAlias

from p2pcodistill.core.telemetry.state.ending import ending_of
from p2pcodistill.core.telemetry.state.fetched import fp16_ratio
from p2pcodistill.report.against_alone import against_alone
from p2pcodistill.report.arms import KINDS, ArmResult, Kind, headline_arms, without_repeated_seeds
from p2pcodistill.report.graphs import compare_graphs
from p2pcodistill.report.history import SiteHistory
from p2pcodistill.report.main_metric import main_metric_of
from p2pcodistill.report.metric_order import ScriptMetric
from p2pcodistill.report.modes import compare_modes
from p2pcodistill.report.notes import notes
from p2pcodistill.report.peers import PeerHistory
from p2pcodistill.report.reaching import Point, mean_curve, steps_ratio

Summary: TypeAlias = dict[str, Any]

HEADLINES = (
    "gap_closed_ratio",
    "steps_to_baseline_loss_ratio",
    "seconds_ratio_vs_alone",
    "worst_exchange_stall_ratio",
    "bytes_vs_all_reduce_ratio",
    "bytes_vs_fp16_ratio",
)
_MEANS_OVER_SEEDS = ("steps_to_baseline_loss_ratio", "seconds_ratio_vs_alone")


def all_reduce_bytes(num_sites: int, num_parameters: int, num_steps: int) -> int:
    """Bytes that each of `num_sites` sites would have sent to all-reduce fp32 gradients at every step.

    A ring all-reduce sends 2 (n - 1) / n of the gradient per site; that is the least that any algorithm can do.
    """
    return 2 * (num_sites - 1) * num_parameters * 4 * num_steps // num_sites


def summarise(
    scenario_name: str,
    arms: Sequence[ArmResult],
    num_steps: int,
    *,
    loss_unit: str = "nats/byte",
    compared: Mapping[Kind, str] | None = None,
    is_compared: bool = True,
    has_gap: bool = True,
    has_script: bool = False,
    extra_arms: Collection[str] = (),
    graphs: Mapping[str, str | None] | None = None,
    order: ScriptMetric | None = None,
    is_complete: bool = True,
    is_virtual: bool = False,
) -> Summary:
    """What `summary.json` holds: JSON without NaN.

    `num_steps` are the steps of the run, and `loss_unit` is the unit of its losses. `compared` names the arm of each kind
    for the headline; by default, these are the `headline_arms` of `arms`, which lack some while a run goes on. `is_compared`
    is False for a single site's own run, which has no other arms. `has_gap` is False for a run that is not meant to have
    arms of all `KINDS`, so that none is reported as missing, or if its pooled arm has other data than its codistilled sites.
    With `has_script`, each site may have its own validation data, and is compared with itself in `ways`. `against_alone`
    has the same entries without those of the `extra_arms`, and `best_way` names the recommended arm.

    The arms in `graphs`, each with its hub, are ranked under that key, and otherwise a script's arms under `modes`, as are
    those of several kinds. The metric `order` orders the table of that ranking. If the
    run `is_complete`, the winner of the ranking becomes the compared arm of its kind. If it `is_virtual`, nothing that
    was measured on this machine enters that choice.

    Taken for each seed, then as the mean over seeds; None if it is None for one of them:

    - `gap_closed_ratio`: (alone - codistilled) / (alone - pooled), of final held-out losses, means over sites. None if
      pooling gains nothing over being alone. Over all seeds, it is the ratio for the mean losses: in a mean of ratios, a
      seed with a small gap would weigh too much.
    - `steps_to_baseline_loss_ratio`: the steps that codistilled sites take to the best loss of lone ones, divided by those
      that these took, with the mean curve of each arm (see `reaching`); None if they never get there. For a site: the same
      with its own curve.
    - `seconds_ratio_vs_alone`: mean training seconds of codistilled sites / of lone sites, including teachers' forward
      passes, evaluations and whatever else ran on the machine; None if a site did not finish.

    Taken over all seeds at once:

    - `worst_exchange_stall_ratio`: the largest share of training time that a codistilled site spent in exchange.
    - `bytes_vs_all_reduce_ratio`: bytes that all-reducing fp32 gradients between the sites would have sent, divided by the
      bytes that were sent, envelopes and control messages included.
    - `bytes_vs_fp16_ratio`: the raw fp16 size of the checkpoints that students learnt from, each version once per student,
      divided by the bytes of all frames that they fetched, including keyframes and what was sent again. For a site: of what
      it learnt from itself.
    - `final_val_loss`, `final_accuracy`, `data_passes`: per kind of arm, the mean over sites and seeds. The last two are
      None for tasks that do not report them.
    - `main_metric`: the task's own, such as `accuracy`, `f1` or `rmse`; None if it only has a loss. `final_metric`: that
      metric, like `final_accuracy`.

    In detail:

    - `has_global_model`: whether the compared arm of the kind `codistilled` trains one.
    - `is_exact`: whether a compared arm is an exact fit.
    - `has_steps`: whether the compared codistilled and lone sites train by steps, and not by sums alone. If not, their
      steps and their time are not compared.
    - `compared_arms`: per kind, the name of the arm that these figures are of.
    - `by_seed`: the same figures for each seed. `over_seeds`: mean and half the range of each figure over the seeds; None
      with one seed.
    - `arms`: per arm, seed and site, everything that the figures were computed from.
    """
    chosen = headline_arms((arm.kind, arm.name) for arm in arms) if compared is None else dict(compared)
    metric = main_metric_of(name for arm in arms for of in arm.sites.values() for name in of.final_metrics)
    distinct, baseline = without_repeated_seeds(arms), chosen.get("alone")
    ways = against_alone(distinct, baseline) if has_script else []
    if has_script and len({arm.kind for arm in arms} - {"alone"}) > 1:
        graphs = None  # these arms differ in more than their graphs
    ranking = None
    if graphs:
        ranking = compare_graphs(
            distinct,
            graphs,
            baseline,
            metric=metric,
            order=order,
            ways=ways,
            is_complete=is_complete,
            is_virtual=is_virtual,
        )
    elif has_script and is_compared:
        ranking = compare_modes(
            distinct,
            baseline,
            ways,
            metric=metric,
            order=order,
            is_complete=is_complete,
            is_virtual=is_virtual,
        )
    winner = ranking and (ranking["cheapest"] or ranking["best"])
    chosen |= {arm.kind: arm.name for arm in arms if arm.name == winner and arm.kind == "codistilled"}
    first = _compared(arms, chosen)
    has_gap = is_compared and has_gap and len({arm.name for arm in arms if arm.kind == "pooled"}) <= 1
    summary: Summary = {
        "scenario": scenario_name,
        "num_steps": num_steps,
        "seeds": sorted({arm.seed for arm in arms}),
        "loss_unit": loss_unit,
        "is_compared": is_compared,
        "is_virtual": is_virtual,
        "has_gap": has_gap,
        "has_global_model": any(arm.has_global_model for arm in first),
        "is_exact": any(history.state.is_exact for arm in first for history in arm.sites.values()),
        "has_steps": all(h.has_steps for arm in first if arm.kind != "pooled" for h in arm.sites.values()),
        "compared_arms": {kind: name for kind, name in chosen.items() if kind in KINDS},
    }
    summary |= _compare(first, has_gap=has_gap)
    summary["main_metric"] = metric
    summary["final_metric"] = _final_means(first, lambda history: history.final_metrics.get(metric or ""))
    if has_script:
        summary["ways"] = ways
        summary["against_alone"] = [entry for entry in ways if entry["arm"] not in extra_arms]
        summary["best_way"] = ranking and ranking["cheapest"]
    if ranking:
        summary["graphs" if graphs else "modes"] = ranking
    summary["arms"] = [_arm_summary(arm, first, is_paired=has_script) for arm in arms]
    summary["notes"] = notes(summary, arms)
    return summary


def ranking_of(summary: Summary) -> dict[str, Any] | None:
    """The ranking of the run's graphs or training modes, if it has one."""
    return summary.get("graphs") or summary.get("modes")


def _compared(arms: Sequence[ArmResult], names: Mapping[Kind, str]) -> list[ArmResult]:
    """The arms of these names, over the sites and seeds that can be compared."""
    compared = [arm for arm in arms if arm.name == names.get(arm.kind)]
    finished = [{arm.seed for arm in compared if arm.kind == kind and arm.is_finished} for kind in KINDS]
    finished = [seeds for seeds in finished if seeds]
    if complete := set.intersection(*finished) if finished else set():
        compared = [arm for arm in compared if arm.seed in complete]
    sites = {kind: {s for arm in compared if arm.kind == kind for s in arm.sites} for kind in KINDS}
    common = sites["codistilled"] & sites["alone"]
    return [arm if arm.kind == "pooled" or not common else _of_sites(arm, common) for arm in compared]


def _of_sites(arm: ArmResult, names: Collection[str]) -> ArmResult:
    sites = {name: history for name, history in arm.sites.items() if name in names}
    return replace(arm, sites=sites, num_members=arm.num_sites)


def _compare(arms: Sequence[ArmResult], *, has_gap: bool) -> dict[str, Any]:
    by_seed = [
        {"seed": seed} | _headlines([arm for arm in arms if arm.seed == seed])
        for seed in sorted({arm.seed for arm in arms})
    ]
    figures = _headlines(arms)
    figures |= {name: mean_of_all([seed[name] for seed in by_seed]) for name in _MEANS_OVER_SEEDS}
    if not has_gap:
        for each in (figures, *by_seed):
            each["gap_closed_ratio"] = None
    if any(seed["gap_closed_ratio"] is None for seed in by_seed):
        figures["gap_closed_ratio"] = None
    figures["by_seed"] = by_seed
    figures["over_seeds"] = (
        {name: _with_half_range(figures[name], [seed[name] for seed in by_seed]) for name in HEADLINES}
        if len(by_seed) > 1
        else None
    )
    return figures


def _headlines(arms: Sequence[ArmResult]) -> dict[str, Any]:
    losses = _final_means(arms, lambda history: history.final_val_loss)
    seconds = _final_means(arms, lambda history: history.duration_s or None if history.has_steps else None)
    codistilled = [
        (arm, history) for arm in arms if arm.kind == "codistilled" for history in arm.sites.values()
    ]
    histories = _histories(arms, "codistilled")
    stalls = [stall for history in histories if (stall := history.exchange_stall_ratio) is not None]
    all_reduced = [_all_reduce_bytes_of(arm, history) for arm, history in codistilled]
    sent = sum(history.num_bytes_sent for history in histories)
    return {
        "gap_closed_ratio": _gap_closed(losses),
        "steps_to_baseline_loss_ratio": _steps_ratio(histories, _baseline_curve(arms)),
        "seconds_ratio_vs_alone": _ratio(seconds["codistilled"], seconds["alone"]),
        "worst_exchange_stall_ratio": max(stalls, default=None),
        "bytes_vs_all_reduce_ratio": _ratio(_sum(all_reduced), sent),
        "bytes_vs_fp16_ratio": fp16_ratio(
            next((size for arm, _ in codistilled if (size := _num_fp16_bytes(arm))), None),
            [fetched for history in histories for fetched in history.state.fetched.values()],
        ),
        "final_val_loss": losses,
        "final_accuracy": _final_means(arms, lambda history: history.final_metrics.get("accuracy")),
        "data_passes": _final_means(arms, lambda history: history.final_metrics.get("data_passes")),
    }


def _num_fp16_bytes(arm: ArmResult) -> int | None:
    """The size of a checkpoint. All sites train the same architecture, but some may not have published one."""
    return next(
        (history.state.num_fp16_bytes for history in arm.sites.values() if history.state.num_fp16_bytes), None
    )


def _gap_closed(losses: Mapping[Kind, float | None]) -> float | None:
    alone, pooled, codistilled = losses["alone"], losses["pooled"], losses["codistilled"]
    if alone is None or pooled is None or codistilled is None or alone <= pooled:
        return None
    return (alone - codistilled) / (alone - pooled)


def _histories(arms: Iterable[ArmResult], kind: Kind) -> list[SiteHistory]:
    return [history for arm in arms if arm.kind == kind for history in arm.sites.values()]


def _final_means(
    arms: Sequence[ArmResult], of: Callable[[SiteHistory], float | None]
) -> dict[Kind, float | None]:
    """For each kind, the mean of a figure `of` its sites, if all have one and have reached their end."""
    return {
        kind: mean_of_all([_finite(of(h)) if h.reached_end else None for h in _histories(arms, kind)])
        for kind in KINDS
    }


def _baseline_curve(arms: Iterable[ArmResult]) -> list[Point]:
    """The mean curve of the lone sites; empty if one of them did not finish, or made no steps."""
    histories = _histories(arms, "alone")
    return mean_curve(histories) if all(h.reached_end and h.has_steps for h in histories) else []


def _steps_ratio(histories: Sequence[SiteHistory], baseline: Sequence[Point]) -> float | None:
    has_steps = all(history.has_steps for history in histories)
    return steps_ratio(mean_curve(histories, is_joint=True), baseline) if baseline and has_steps else None


def _all_reduce_bytes_of(arm: ArmResult, history: SiteHistory) -> int | None:
    if history.num_trained is None or arm.num_sites < 2 or not history.num_steps:
        return None
    return all_reduce_bytes(arm.num_sites, history.num_trained, history.num_steps)


def _arm_summary(arm: ArmResult, compared: Sequence[ArmResult], *, is_paired: bool) -> dict[str, Any]:
    others = [of for of in compared if of.seed == arm.seed and arm.kind == "codistilled"]
    baselines = dict.fromkeys(arm.sites, _baseline_curve(others))
    if is_paired:
        baselines = {site: _baseline_curve(_of_sites(of, [site]) for of in others) for site in arm.sites}
        baselines = {
            site: curve if len(curve) > 1 else [] for site, curve in baselines.items()
        }  # a single loss is no curve
    return {
        "name": arm.name,
        "kind": arm.kind,
        "seed": arm.seed,
        "sites": {
            site: {
                "final_val_loss": _finite(history.final_val_loss),
                "num_steps": history.num_steps,
                "finished": history.reached_end,
                "shortfalls": list(ending_of(history.state).shortfalls),
                "steps_to_baseline_loss_ratio": _steps_ratio([history], baselines[site]),
                "bytes_sent": history.num_bytes_sent,
                "bytes_received": history.state.num_bytes_received,
                "bytes_vs_all_reduce_ratio": _ratio(
                    _all_reduce_bytes_of(arm, history), history.num_bytes_sent
                ),
                "bytes_vs_fp16_ratio": fp16_ratio(_num_fp16_bytes(arm), history.state.fetched.values()),
                "num_frames_published": history.state.num_published,
                "num_keyframes_published": history.num_keyframes_published,
                "num_teacher_swaps": history.num_teacher_swaps,
                "mean_staleness_steps": history.mean_staleness_steps,
                "mean_lag_steps": history.mean_lag_steps,
                "exchange_stall_ratio": history.exchange_stall_ratio,
                "time_spent_s": history.state.times.seconds or None,
                "time_shares": history.state.time_shares or None,
                "num_refusals": history.state.refusals.by_reason.total(),
                "num_refusals_by_reason": dict(history.state.refusals.by_reason),
                "bytes_relayed_by_origin": dict(history.num_bytes_relayed),
                "relay_by_teacher": dict(history.relays),
                "peers": {name: _peer_summary(peer) for name, peer in history.peers.items()},
                "mean_weight_by_teacher": {
                    name: teacher.mean_weight(history.num_steps)
                    for name, teacher in history.state.learning.teachers.items()
                    if teacher.weights
                },
                "num_gatings_by_teacher": dict(history.num_gatings),
                "num_expiries_by_teacher": dict(history.num_expiries),
                "num_faults": len(history.faults),
                "num_held_out": history.state.scores.num_rows,
                "is_evaluated": bool(history.evaluations),
                "num_node_starts": history.num_node_starts,
                "num_group_starts": history.num_group_starts,
                "steps_per_s": history.steps_per_s,
                "duration_s": history.duration_s,
                "data_passes": _finite(history.final_metrics.get("data_passes")),
                "metrics": {name: _finite(value) for name, value in history.final_metrics.items()},
                "num_parameters": history.num_parameters,
                "precision": history.precision,
                "device": history.device,
            }
            for site, history in arm.sites.items()
        },
    }


def _peer_summary(peer: PeerHistory) -> dict[str, Any]:
    return {key: value for key, value in asdict(peer).items() if key != "_num_earlier_losses"}


# --- arithmetic that passes None on --------------------------------------------------------------------------------


def _finite(value: float | None) -> float | None:
    return value if value is not None and math.isfinite(value) else None


def _sum(values: Sequence[float | None]) -> float | None:
    known = [value for value in values if value is not None]
    return sum(known) if known and len(known) == len(values) else None


def mean_of_all(values: Sequence[float | None]) -> float | None:
    """None unless there are `values`, and all are known."""
    total = _sum(values)
    return None if total is None else total / len(values)


def _ratio(numerator: float | None, denominator: float | None) -> float | None:
    return numerator / denominator if numerator is not None and denominator else None


def _with_half_range(figure: float | None, values: Sequence[float | None]) -> dict[str, float] | None:
    known = [value for value in values if value is not None]
    if figure is None or len(known) < len(values):
        return None
    return {"mean": figure, "half_range": (max(known) - min(known)) / 2}
