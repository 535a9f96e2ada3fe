"""The results of a simulation: summary, table and report, made from what its jobs left in the run folder."""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, TextIO

from rich.console import RenderableType

from p2pcodistill.core.files.atomic import write_whole
from p2pcodistill.core.runfolder import KEPT_MODEL_FILE, SCENARIO_FILE
from p2pcodistill.core.telemetry.log import read_events
from p2pcodistill.core.telemetry.records import Record
from p2pcodistill.core.topology.build import build_topology
from p2pcodistill.core.topology.statistics import hub_of
from p2pcodistill.errors import ConfigError, GroupError, RunFolderError
from p2pcodistill.report.arms import KINDS, ArmResult, headline_arms, with_like_losses, without_dropouts
from p2pcodistill.report.graphs import graph_lines
from p2pcodistill.report.history import SiteHistory
from p2pcodistill.report.main_metric import LOGGED_UNIT
from p2pcodistill.report.metric_order import (
    VAL_LOSS,
    ScriptMetric,
    find_metric,
    order_of,
    other_order_lines,
    rows_of,
    unknown_metric_line,
)
from p2pcodistill.report.model_files import file_lines
from p2pcodistill.report.model_tables import tables_of_arms, write_tables
from p2pcodistill.report.notes import convergence_of_arms
from p2pcodistill.report.ranking_text import no_recommendation_lines, ranking_table
from p2pcodistill.report.recorded import loss_unit_of_task
from p2pcodistill.report.results import REPORT_FILE, RESULT_FILE, tell, write_summary
from p2pcodistill.report.summary import Summary, ranking_of, summarise
from p2pcodistill.report.table import table
from p2pcodistill.report.verdict_text import MAX_LISTED_SITES, sites_in_words
from p2pcodistill.simulation.deploying import Deployment, only_simulated_line, remove_saved_graph, worse_line
from p2pcodistill.simulation.files import NodeFiles, node_files, simulator_events
from p2pcodistill.simulation.finished import total_duration_s
from p2pcodistill.simulation.jobs import Job, make_jobs
from p2pcodistill.simulation.processes.clocks import put_right
from p2pcodistill.simulation.processes.job_run import expected_to_finish, failure
from p2pcodistill.simulation.report.arm_figures import arm_figures
from p2pcodistill.simulation.report.comparison import ArmComparison, compare, markdown
from p2pcodistill.simulation.report.screen import more_seeds_line, screen_of_arms, screen_of_graphs
from p2pcodistill.simulation.report.stalls import stall_lines
from p2pcodistill.simulation.report.synthetic import SyntheticResult, summarise_synthetic, synthetic_table
from p2pcodistill.simulation.report.unequal_lengths import unequal_length_lines
from p2pcodistill.simulation.run_record import describe_changes, read_run_record
from p2pcodistill.simulation.scenario.arms import ArmConfig
from p2pcodistill.simulation.scenario.duplicates import duplicate_notes
from p2pcodistill.simulation.scenario.model import ScenarioConfig
from p2pcodistill.simulation.scenario.synthetic import RESULT_FILE as SYNTHETIC_RESULT_FILE
from p2pcodistill.simulation.scripts.doubts import doubts
from p2pcodistill.simulation.scripts.ways import advice, is_worse
from p2pcodistill.simulation.scripts.written import written_files
from p2pcodistill.simulation.search import describe_choice

if TYPE_CHECKING:
    from p2pcodistill.report.html.edges import EdgeResults
    from p2pcodistill.report.html.plots import Plot


def report(
    scenario: ScenarioConfig,
    folder: Path,
    stream: TextIO,
    *,
    out: Path | None = None,
    baseline: str | None = None,
    is_partial: bool = False,
) -> None:
    """Write the summary and report of the run in `folder` into `out`, by default `folder` itself, and print the table.

    `baseline` is the arm that the others are compared with, by default the strongest of those that claims compare with. With
    `is_partial`, jobs may still be unfinished: the report covers what there is, and says what is missing. The Markdown file
    is written last, and only if all jobs have finished.

    Raises GroupError if a site that no fault removed has not finished training, and RunFolderError if there is nothing to
    report yet or the run has another format. Without `is_partial`, an unknown `report.metric` raises ConfigError
    once all is written.
    """
    out = out or folder
    if scenario.synthetic is not None:
        if baseline is not None:
            raise RunFolderError(
                f"{folder} is a run without training, which has no baseline: leave out --baseline"
            )
        return _report_synthetic(scenario, folder, stream, out, is_partial)
    from p2pcodistill.report.html.document import (
        write_report,  # late: matplotlib takes a second, and nodes should not wait for it
    )

    results = read_results(scenario, folder, is_partial=is_partial)
    arms = evaluated(scenario, results, folder)
    missing, trials = unfinished(scenario, results), describe_choice(folder)
    remarks = [*describe_changes(folder), *_describe_burn_ins(scenario), *duplicate_notes(scenario)]
    remarks += [*stall_lines(arms), *(unequal_length_lines(arms) if scenario.has_script else ())]
    asked = scenario.report.metric
    order, unknown = find_metric(asked, arms) if asked else None, []
    if asked and order is None:
        unknown.append(
            unknown_metric_line(
                asked, arms, shlex.join(["p2pcodistill", "simulate", "--resume", str(folder)])
            )
        )
    summary = summarise(
        scenario.name,
        arms,
        num_steps_of(scenario, arms),
        loss_unit=loss_unit_of(scenario),
        compared=headline_arms((arm.kind, arm.name) for arm in scenario.arms),
        has_gap=_has_gap(scenario),
        has_script=scenario.has_script,
        extra_arms=scenario.report.extra_arms,
        graphs=_hubs_of(scenario) if scenario.report.compares_graphs else None,
        order=order,
        is_complete=not missing,
        is_virtual=scenario.mode == "virtual",
    )
    codistilled, ranking = _headline_arm(scenario, summary, arms), ranking_of(summary)
    graphs, advised = summary.get("graphs"), ranking["cheapest"] if ranking else None
    if scenario.has_script:
        warnings = doubts(arms, summary["compared_arms"].get("alone"), written_files(folder))
    else:
        warnings = _warnings_of_ranks(arms)
    best = [] if missing else _recommend(scenario, summary, arms, out)
    other_order = other_order_lines(ranking) if ranking and not (missing or asked) else []
    summary["notes"] = [
        *best,
        *other_order,
        *warnings,
        *unfinished(scenario, [arm for arm in results if arm not in arms]),
        *remarks,
        *trials,
        *summary["notes"],
    ]
    comparison = _compare(scenario, folder, arms, baseline)
    section = None
    if comparison is not None:
        summary["comparison"] = comparison.to_record()
        section = _draw(comparison, scenario, out, baseline)
    if by_arm := tables_of_arms(arms, summary["compared_arms"].get("alone")):
        summary["cross_site"] = {name: models.as_json() for name, models in by_arm.items()}
    means = ", as means over the seeds" if len(scenario.seeds) > 1 else ""
    # Without cross-site tests, the tables of verdicts have the same metrics.
    crossed = (
        by_arm if scenario.cross_site or not (summary.get("against_alone") or "modes" in summary) else {}
    )
    model_tables = {f"Test metrics of the arm {name}{means}": models for name, models in crossed.items()}
    written = write_tables(by_arm, "arm", out)
    write_summary(summary, out)
    write_report(
        out / REPORT_FILE,
        title=scenario.title,
        summary=summary,
        arms=arms,
        plot_folder=out,
        curves=_script_curves(scenario, arms, advised, order) if scenario.has_script else {},
        comparison=section,
        model_tables=model_tables,
        configuration_text=(folder / SCENARIO_FILE).read_text(encoding="utf-8"),
        versions=read_run_record(folder),
        edges=_read_edges(scenario, folder, arms, codistilled),
        topology=None
        if codistilled is None or len(scenario.components_of(codistilled)) > 1
        else scenario.graph_of(codistilled),
    )
    if not missing:
        facts = [
            *([scenario.report.paper] if scenario.report.paper else []),
            *(graph_lines(graphs) if graphs else []),
            *other_order,
            f"seeds {', '.join(map(str, scenario.seeds))}; {summary['num_steps']} steps",
            *warnings,
            *_describe_costs(folder, codistilled, summary),
            *remarks,
            *trials,
        ]
        text = markdown(comparison or table(summary), heading=scenario.title, facts=facts)
        text += f"\n{ranking_table(ranking).markdown()}" if ranking else ""
        write_whole(out / RESULT_FILE, text.encode())
    tables: list[RenderableType] = [
        "\n".join([f"Test metrics of the arm {name}{means}:", *models.brief_lines()])
        for name, models in crossed.items()
        if advised in (name, None) and len(models.sites) <= MAX_LISTED_SITES
    ]
    if graphs:
        shown, told = screen_of_graphs(summary, comparison)
    else:
        shown, told = screen_of_arms(scenario, summary, comparison, is_complete=not missing)
    tables += shown
    first = rows_of(ranking)[0]["arm"] if ranking and order_of(ranking) else None
    saved = _saved_lines(scenario, folder, advised or first) if scenario.has_script else []
    notes = [*missing, *remarks, *told, *best, *other_order, *convergence_of_arms(arms), *saved, *written]
    notes += unknown if is_partial else ()
    tell(tables, notes, out, stream, warnings=warnings, last_line=more_seeds_line(scenario, summary, folder))
    if unknown and not is_partial:
        raise ConfigError(*unknown)


def _recommend(scenario: ScenarioConfig, summary: Summary, arms: Sequence[ArmResult], out: Path) -> list[str]:
    """What to run at real sites, with its graph saved in `out`: the recommended graph or mode, or the only arm."""
    remove_saved_graph(out)
    if "modes" in summary and (lines := no_recommendation_lines(summary["modes"])):
        return lines
    by_name = {arm.name: arm for arm in scenario.arms}

    def deployment_lines(arm: ArmConfig) -> list[str]:
        if arm.kind != "codistilled":
            return [only_simulated_line(arm)]
        return (
            [worse_line(arm.name)] if _is_worse(summary, arm.name) else Deployment(scenario, arm, out).lines()
        )

    if "graphs" in summary:
        name = summary["graphs"]["cheapest"]
        return [] if name is None else deployment_lines(by_name[name])
    candidates = [arm for arm in scenario.arms if arm.has_graph or scenario.is_lockstep(arm)]
    if len(candidates) == 1 and not scenario.report.extra_arms:
        (arm,) = candidates
        has_choice = scenario.has_script or (arm.kind == "codistilled" and len(scenario.sites_of(arm)) > 2)
        return [*advice(scenario, summary, arms), *(deployment_lines(arm) if has_choice else ())]
    best = by_name.get(summary.get("best_way") or "")
    if best is None or best.kind != "codistilled" or _is_worse(summary, best.name):
        return advice(scenario, summary, arms)
    deployment = Deployment(scenario, best, out)
    flags = deployment.graph_flags
    return [*advice(scenario, summary, arms, flags), *(deployment.graph_lines() if flags else ())]


def _is_worse(summary: Summary, name: str) -> bool:
    """Whether this arm has lost against the baseline. Without a ranking, it is the arm of the headline."""
    if (ranking := ranking_of(summary)) is not None:
        return is_worse(ranking, name)
    together, alone = (summary["final_val_loss"][kind] for kind in ("codistilled", "alone"))
    return None not in (together, alone) and together > alone


def _hubs_of(scenario: ScenarioConfig) -> dict[str, str | None]:
    return {arm.name: hub_of(scenario.graph_of(arm)) for arm in scenario.arms if arm.has_graph}


def _warnings_of_ranks(arms: Sequence[ArmResult]) -> list[str]:
    sites_of: dict[str, dict[str, None]] = {}
    for arm in arms:
        for site, history in arm.sites.items():
            for why in history.state.warnings:
                sites_of.setdefault(why, {})[site] = None
    return [f"Warning for {sites_in_words([*sites])}: {why}." for why, sites in sites_of.items()]


def _saved_lines(scenario: ScenarioConfig, folder: Path, best_way: str | None) -> list[str]:
    """Where one site's model is, if possible of the `best_way`."""
    jobs = sorted(make_jobs(scenario), key=lambda job: job.arm.name != best_way)
    places = [place for job in jobs for place in node_files(job, folder)]
    for place in places:
        if (file := place.run_folder / KEPT_MODEL_FILE).exists():
            return file_lines(f"Site {place.site}'s model is in", file, place.run_folder)
    return [f"What the script has saved at site {places[0].site} is below {places[0].run_folder}"]


def _headline_arm(scenario: ScenarioConfig, summary: Summary, arms: Sequence[ArmResult]) -> ArmConfig | None:
    """The codistilled arm that plots of a single arm show: that of the headline, if it is among `arms`."""
    names, compared = {arm.name for arm in arms}, summary["compared_arms"].get("codistilled")
    codistilled = [arm for arm in scenario.arms if arm.kind == "codistilled"]
    return min(codistilled, key=lambda arm: (arm.name not in names, arm.name != compared), default=None)


def _compare(
    scenario: ScenarioConfig, folder: Path, arms: Sequence[ArmResult], baseline: str | None
) -> ArmComparison | None:
    """All arms, side by side; None if neither the scenario nor the user asks for that."""
    wanted = scenario.report
    if not (scenario.claims or wanted.curves or wanted.metrics or wanted.bars or baseline is not None):
        return None
    arms = without_dropouts(arms) if scenario.has_script else arms
    figures = arm_figures(arms, {(job.arm.name, job.seed): folder / job.run for job in make_jobs(scenario)})
    if baseline is not None and baseline not in figures:
        raise RunFolderError(
            f"{folder} has no arm {baseline!r} to compare with: choose one of {', '.join(figures)}"
        )
    if baseline is None and wanted.compares_graphs:
        lone = next((arm.name for arm in scenario.arms if arm.kind == "alone"), None)
        baseline = lone if lone in figures else None
    num_seeds = len(scenario.seeds)
    return compare(figures, scenario.claims, baseline=baseline, num_seeds=num_seeds, measures=wanted.bars)


def _draw(
    comparison: ArmComparison, scenario: ScenarioConfig, out: Path, baseline: str | None
) -> dict[str, Any]:
    """Save the plots of the comparison in `out`, and return its section of the report."""
    from p2pcodistill.simulation.report.comparison_figures import CURVE_AXES
    from p2pcodistill.simulation.report.comparison_html import comparison_section, draw_comparison

    wanted = scenario.report
    curves = wanted.curves or (() if baseline is None else CURVE_AXES)
    plots = draw_comparison(
        comparison,
        () if scenario.has_script else curves,  # a script's report has them all in any case
        metrics=wanted.metrics,
        loss_unit=loss_unit_of(scenario),
        hubs=_hubs_of(scenario),
        is_virtual=scenario.mode == "virtual",
    )
    return comparison_section(comparison, plots, out, paper=wanted.paper)


def _script_curves(
    scenario: ScenarioConfig, arms: Sequence[ArmResult], winner: str | None, metric: ScriptMetric | None
) -> dict[str, Plot]:
    """The mean of any `metric` and of the validation loss of each arm, over steps, time and bytes; the former also over
    rounds."""
    from p2pcodistill.simulation.report.comparison_figures import CURVE_AXES
    from p2pcodistill.simulation.report.comparison_html import draw_curves

    draw = partial(
        draw_curves,
        loss_unit=LOGGED_UNIT,
        hubs=_hubs_of(scenario),
        is_virtual=scenario.mode == "virtual",
        winner=winner,
    )
    figures = arm_figures(without_dropouts(arms), {})
    losses = {name: arm.without_startup() for name, arm in figures.items()}
    if metric is None or metric == ScriptMetric(VAL_LOSS, is_test=False):
        return draw(losses, [*CURVE_AXES, "rounds"] if metric else CURVE_AXES)
    scores = {
        name: arm.of_metric(metric.name, is_test=metric.is_test).without_startup()
        for name, arm in figures.items()
    }
    return draw(scores, ["rounds", *CURVE_AXES], metric=metric) | draw(losses, CURVE_AXES)


def _describe_burn_ins(scenario: ScenarioConfig) -> list[str]:
    """One line for each codistilled arm whose training ended during burn-in."""
    if scenario.has_script:  # only its sites know their steps, and tell this themselves
        return []
    codistilled = [(arm.name, scenario.of_arm(arm)) for arm in scenario.arms if arm.kind == "codistilled"]
    return [
        f"{name} never learnt from a teacher, because its codistillation.burn_in_steps last for the whole training."
        for name, of_arm in codistilled
        if of_arm.global_model is None
        and of_arm.codistillation.burn_in_of(of_arm.training.num_steps) >= of_arm.training.num_steps
    ]


def _describe_costs(folder: Path, codistilled: ArmConfig | None, summary: Summary) -> list[str]:
    """Traffic of the arm `codistilled`, and the duration of all jobs, one line each, as far as they are known."""
    told = []
    if codistilled is not None and (ratio := summary["bytes_vs_all_reduce_ratio"]) is not None:
        told.append(
            f"all-reducing fp32 gradients would have sent {ratio:,.0f} times as much as {codistilled.name}"
        )
    if (minutes := total_duration_s(folder) / 60) >= 1:
        told.append(
            f"the jobs took {minutes:,.0f} minutes in all, some of them side by side, not counting any search"
        )
    return told


def _has_gap(scenario: ScenarioConfig) -> bool:
    """Whether there are lone sites with data of their own, and a pooled arm with that of all, so that the first codistilled
    arm could close the gap between them."""
    codistilled, alone, pooled = (
        next((arm for arm in scenario.arms if arm.kind == kind), None) for kind in KINDS
    )
    if codistilled is None or alone is None or pooled is None:
        return False
    has_own = all((arm.sharing or scenario.data.sharing) == "disjoint" for arm in (alone, codistilled))
    return has_own and scenario.pool_of(pooled) == scenario.sites_of(codistilled)


def _report_synthetic(
    scenario: ScenarioConfig, folder: Path, stream: TextIO, out: Path, is_partial: bool
) -> None:
    from p2pcodistill.simulation.report.synthetic_html import write_synthetic_report

    jobs = make_jobs(scenario)
    paths = [folder / job.run / SYNTHETIC_RESULT_FILE for job in jobs]
    missing = [
        f"{job.arm.name}, seed {job.seed}: not finished"
        for job, path in zip(jobs, paths, strict=True)
        if not path.exists()
    ]
    if is_partial and len(missing) == len(paths):
        raise RunFolderError(f"nothing in {folder} has finished yet: wait for the first seed")
    results = [
        SyntheticResult.from_json(path.read_text(encoding="utf-8"))
        for path in paths
        if path.exists() or not is_partial
    ]
    summary = summarise_synthetic(scenario.name, results)
    write_summary(summary, out)
    write_synthetic_report(
        out / REPORT_FILE,
        title=f"{scenario.title} ({'; '.join(missing)})" if missing else scenario.title,
        summary=summary,
        result=results[0],
        topology=build_topology(scenario.topology, scenario.site_names),
        configuration_text=(folder / SCENARIO_FILE).read_text(encoding="utf-8"),
        versions=read_run_record(folder),
    )
    changes = describe_changes(folder)
    if not missing:
        seeds = ", ".join(map(str, scenario.seeds))
        text = markdown(synthetic_table(summary), heading=scenario.title, facts=[f"seeds {seeds}", *changes])
        write_whole(out / RESULT_FILE, text.encode())
    tell([synthetic_table(summary)], [*missing, *changes], out, stream)


def num_steps_of(scenario: ScenarioConfig, arms: Sequence[ArmResult]) -> int:
    """The steps of the run; with a script, the most that any site has made."""
    if scenario.has_script:
        return max(history.num_steps for arm in arms for history in arm.sites.values())
    return scenario.training.num_steps


def loss_unit_of(scenario: ScenarioConfig) -> str:
    """The unit of held-out losses."""
    if scenario.has_script:
        return LOGGED_UNIT
    return loss_unit_of_task(scenario.task, has_pieces=scenario.data.vocabulary_size is not None)


def _read_edges(
    scenario: ScenarioConfig, folder: Path, arms: Sequence[ArmResult], shown: ArmConfig | None
) -> EdgeResults | None:
    """What the sites of the arm `shown` exchanged under its first seed in `arms`; None if it has none there."""
    from p2pcodistill.report.html.edges import EdgeResults

    first = next(((arm.name, arm.seed) for arm in arms if shown and arm.name == shown.name), None)
    jobs = [job for job in make_jobs(scenario) if (job.arm.name, job.seed) == first]
    if not jobs:
        return None
    return EdgeResults.of(
        {place.site: records for job in jobs for place, records in _read_records(job, folder)}
    )


def read_results(scenario: ScenarioConfig, folder: Path, *, is_partial: bool = False) -> list[ArmResult]:
    """The result of each arm under each seed, in the scenario's order, from the event logs.

    Raises GroupError if a site that no fault removed has not finished training; with `is_partial`, its arm is marked as
    unfinished instead.
    """
    arms: dict[str, ArmResult] = {}
    for job in make_jobs(scenario):
        num_members = len(job.sites) if job.is_pair else None
        arm = arms.setdefault(
            job.run, ArmResult(job.arm.name, job.arm.kind, job.seed, {}, num_members=num_members)
        )
        expected = expected_to_finish(job, scenario)
        for place, records in _read_records(job, folder):
            history = SiteHistory.of(records)
            arm.sites[place.site] = history
            if not history.finished and place.site in expected:
                if not is_partial:
                    raise GroupError(failure(job, place, "ended before its training had finished"))
                arms[job.run] = replace(arms[job.run], is_finished=False)
    return with_like_losses([*arms.values()])


def unfinished(scenario: ScenarioConfig, results: Sequence[ArmResult]) -> list[str]:
    """One line for each arm and seed that has not finished."""
    num_steps = {arm.name: scenario.of_arm(arm).training.num_steps for arm in scenario.arms}
    told = []
    for arm in results:
        if arm.is_finished:
            continue
        steps = min(history.num_steps for history in arm.sites.values())
        if any(history.evaluations for history in arm.sites.values()):
            state = f"not finished, at step {steps}"
            if not scenario.has_script:
                state += f" of {num_steps[arm.name]}"
        else:
            state = (
                "not evaluated yet"
                if any(h.num_group_starts or h.num_steps for h in arm.sites.values())
                else "not started"
            )
        told.append(f"{arm.name}, seed {arm.seed}: {state}")
    return told


def evaluated(scenario: ScenarioConfig, results: Sequence[ArmResult], folder: Path) -> list[ArmResult]:
    """Those of `results` that have been evaluated at least once. Raises RunFolderError if there are none."""
    arms = [arm for arm in results if any(history.evaluations for history in arm.sites.values())]
    if not arms and scenario.has_script:
        raise RunFolderError(f"no script in {folder} has called codistiller.log(val_loss=...) yet")
    if not arms:
        raise RunFolderError(
            f"nothing in {folder} has been evaluated yet: wait for step "
            f"{scenario.training.evaluation_interval_steps}, the first evaluation (training.evaluation_interval_steps)"
        )
    return arms


def _read_records(job: Job, folder: Path) -> Iterator[tuple[NodeFiles, list[Record]]]:
    """For each site of the job: its own events, then those that the simulator logged about it and its links."""
    simulator = list(read_events(simulator_events(job, folder)))
    for place in node_files(job, folder):
        of_site = [record for record in simulator if record.get("site") == place.site]
        of_links = [record for record in simulator if place.site in record.get("sites", ())]
        yield place, [*put_right(read_events(place.events), of_site), *of_site, *of_links]
