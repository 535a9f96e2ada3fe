"""The run folder of a single site, as `p2pcodistill node` leaves it: how it is read and reported."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path
from typing import Any, TextIO

from p2pcodistill.assembly.features import each_feature
from p2pcodistill.assembly.plan import RunDescription
from p2pcodistill.assembly.script import unread_by_scripts
from p2pcodistill.core.config.strict import parse_model
from p2pcodistill.core.files.private import make_folder
from p2pcodistill.core.runfolder import CONFIG_FILE, EVENTS_FILE, PREDICTIONS_FILE
from p2pcodistill.errors import ConfigError, RunFolderError
from p2pcodistill.report.arms import ArmResult
from p2pcodistill.report.federation import overview_lines, read_overview
from p2pcodistill.report.history import SiteHistory
from p2pcodistill.report.model_files import model_lines
from p2pcodistill.report.model_tables import write_tables
from p2pcodistill.report.notes import convergence_of_arms, step_in_words
from p2pcodistill.report.outgoing import OUTGOING_FILE, Outgoing
from p2pcodistill.report.part import parts_of
from p2pcodistill.report.recorded import (
    HeldOut,
    RecordedRun,
    loss_unit_of_task,
    read_examples,
    settings_of,
)
from p2pcodistill.report.results import REPORT_FILE, tell, write_summary
from p2pcodistill.report.site_baseline import baseline_lines, compare_with_baseline, lone_arm
from p2pcodistill.report.site_result import site_warnings
from p2pcodistill.report.summary import summarise
from p2pcodistill.report.table import table
from p2pcodistill.report.teaching import ONLY_TAUGHT


class NoResultError(RunFolderError):
    """A site's run has nothing yet that a report could show."""


def is_site_run(folder: Path) -> bool:
    """Whether a node has run in `folder`."""
    return (folder / CONFIG_FILE).exists()


def read_site_run(folder: Path, name: str) -> RecordedRun:
    """What a node and its group have left in `folder`, as a run with one arm that is named after the site.

    Raises RunFolderError if another version has written the folder, and NoResultError.
    """
    path = folder / CONFIG_FILE
    text = path.read_text(encoding="utf-8")
    try:
        described = parse_model(RunDescription, json.loads(text), source=str(path))
    except (ValueError, ConfigError) as error:
        raise RunFolderError(
            f"this p2pcodistill cannot read {folder}, which another version has written, or which is damaged: {error}"
        ) from None
    history = SiteHistory.read(folder / EVENTS_FILE)
    if described.name in history.state.testing_members and not history.state.tested:
        raise NoResultError(f"no model has been tested in {folder} yet: `p2pcodistill status` says why")
    has_news = history.state.step or history.evaluations or history.state.tested or history.state.only_teaches
    if described.group.script and not has_news:
        raise NoResultError(
            f"the training script has told of no step in {folder} yet: have it call codistiller.step() after each update"
        )
    if history.state.is_exact and not history.evaluations and not history.state.has_finished:
        raise NoResultError(
            f"the regression in {folder} has no result yet: `p2pcodistill status` says what it waits for"
        )
    if not (
        history.evaluations or described.group.script or history.state.is_exact or history.state.only_teaches
    ):
        raise NoResultError(
            f"nothing in {folder} has been evaluated yet: wait for step "
            f"{described.training.evaluation_interval_steps}, the first evaluation (training.evaluation_interval_steps)"
        )
    is_exact = described.task.name == "table" and history.state.num_steps is None  # its steps are sums
    num_steps = history.num_steps if described.group.script or is_exact else described.training.num_steps
    if history.state.budget is not None:
        num_steps = history.num_steps
    elif described.training.num_passes or (history.state.counts_steps and not history.finished):
        num_steps = history.state.num_steps or num_steps
    told = f"{described.name}: not finished, at step {step_in_words(history.num_steps, num_steps)}"
    if history.state.is_exact:
        told = f"{described.name}: not finished"
    kind = "codistilled" if len(described.members) > 1 else "alone"
    shown = described.model_dump(mode="json")
    if described.group.script:
        shown = _as_a_script_reads(shown, history.state.script_digest)
        text = json.dumps(shown, indent=2, ensure_ascii=False)
    settings = settings_of(
        {key: value for key, value in shown.items() if key not in ("name", "run", "members")}
    )
    return RecordedRun(
        name=name,
        folder=folder,
        results=[
            ArmResult(
                described.name,
                kind,
                described.training.seed,
                {described.name: history},
                history.reached_end,
                num_members=len(described.members),
            )
        ],
        unfinished=[] if history.reached_end else [told],
        num_steps=num_steps,
        loss_unit="as logged" if described.group.script else loss_unit_of_task(described.task),
        task=Path(described.group.script).name if described.group.script else described.task.full_name,
        clock="wall clock",
        held_out=HeldOut(
            None,
            *read_examples([folder / PREDICTIONS_FILE]),
            None
            if described.group.script
            else json.dumps([described.task.model_dump(mode="json", include={"data", "held_out"})]),
        ),
        settings=settings,
        configuration_text=text,
        examples="examples" if described.group.script else described.task.examples_name,
    )


def _as_a_script_reads(described: dict[str, Any], digest: str | None) -> dict[str, Any]:
    """Without the keys that only built-in tasks read, and with the `digest` of the script."""
    unread = unread_by_scripts(settings_of(described), is_private=described["privacy"])
    training = {key: value for key, value in described["training"].items() if f"training.{key}" not in unread}
    shown = {key: value for key, value in described.items() if key != "task"} | {"training": training}
    return shown | ({"script_digest": digest} if digest else {})


def report_outgoing(outgoing: Outgoing, out: Path, stream: TextIO) -> None:
    """Write the record of what has left a site into `out`, and print its summary."""
    if outgoing.items:
        make_folder(out)
        outgoing.write(out / OUTGOING_FILE)
        print(*outgoing.lines(out / OUTGOING_FILE), sep="\n", end="\n\n", file=stream)


def report_site(run: RecordedRun, out: Path, stream: TextIO) -> None:
    """Write the summary and report of a site's run into `out`, and print its table."""
    from p2pcodistill.report.html.document import write_report  # late: drawing takes a second to import

    summary = summarise(run.name, run.results, run.num_steps, loss_unit=run.loss_unit, is_compared=False)
    (history,) = run.results[0].sites.values()
    overview = replace(read_overview(run.folder, history.state), examples=run.examples)
    found = (part.regression(run.folder, history.state) for part in parts_of(each_feature()))
    regression = next(filter(None, found)) if history.state.is_exact else None
    outgoing = Outgoing.read(run.folder / EVENTS_FILE, run.examples)
    gain = compare_with_baseline(run.folder, history)
    files = [*model_lines(run.folder, history.state, gain)]
    if gain is not None:
        summary["baseline"] = gain | {"advice": files[:1]}
    lone = [lone_arm(run.folder, history.state.site)] if gain and not gain["why"] else []
    write_summary(summary | {"federation": overview.as_json()}, out)
    write_report(
        out / REPORT_FILE,
        title=run.name,
        summary=summary,
        arms=[*run.results, *lone],
        configuration_text=run.configuration_text,
        configuration_name="The site's configuration, in full",
        versions={},
        overview=overview,
        regression=regression,
        outgoing=outgoing,
    )
    if overview.lacking:
        print(overview.lacking, end="\n\n", file=stream)
    for line in () if regression is None else regression.lines():
        print(line, file=stream)
    models = overview.model_table
    if len(overview.members) > 1 or overview.outcome or models:
        print(*overview_lines(overview), sep="\n", end="\n\n", file=stream)
    report_outgoing(outgoing, out, stream)
    trains = not (overview.only_teaches or overview.site in overview.testing_members)
    tell(
        [table(summary)] if regression is None and trains else [],
        [
            *[f"{overview.site} {ONLY_TAUGHT}"] * overview.only_teaches,
            *run.unfinished,
            *convergence_of_arms(run.results, is_simulated=False),
            *(baseline_lines(gain) if gain else ()),
            *files,
            *write_tables({overview.run: models} if models else {}, "run", out),
        ],
        out,
        stream,
        warnings=site_warnings(history.state),
    )
