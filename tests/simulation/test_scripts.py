"""Scenarios with a user's script, without starting it: flags, files, GPUs, verdicts and warnings."""

from __future__ import annotations

import csv
import io
import json
import math
import os
import re
import shlex
import tomllib
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from helpers.wording import Naming

import p2pcodistill
from p2pcodistill.assembly import this_site
from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.assembly.mirror.guard import p2pcodistill_programs as programs
from p2pcodistill.assembly.plan import SitePlan
from p2pcodistill.cli.commands import _parser, main
from p2pcodistill.cli.node import _node_config
from p2pcodistill.core.config.strict import load_toml, parse_model
from p2pcodistill.core.group.job.key import JobKey
from p2pcodistill.core.identity import Identity
from p2pcodistill.core.runfolder import RunPaths
from p2pcodistill.core.telemetry.log import EventLog
from p2pcodistill.core.telemetry.node_events import GroupExited, GroupJoined, NodeStarted
from p2pcodistill.core.telemetry.records import to_record
from p2pcodistill.core.telemetry.training_events import Evaluated, TeacherSwapped, TeachersWeighed, TimeSpent
from p2pcodistill.errors import ConfigError, GroupError
from p2pcodistill.federated.global_model.events import BudgetSpent, GlobalModelFinished, GlobalModelJoined
from p2pcodistill.own_model.events import StartFingerprinted
from p2pcodistill.report.against_alone import against_alone
from p2pcodistill.report.arms import ArmResult
from p2pcodistill.report.history import SiteHistory
from p2pcodistill.report.modes import compare_modes, mode_lines
from p2pcodistill.report.script_result import pass_on_late_warning, require_result
from p2pcodistill.report.significance import verdict
from p2pcodistill.report.table import table as sites_table
from p2pcodistill.report.verdict_text import verdict_lines
from p2pcodistill.results.events import OWN, ModelTested
from p2pcodistill.simulation.files import NodeFiles, node_files, write_node_files
from p2pcodistill.simulation.jobs import Job, make_jobs
from p2pcodistill.simulation.loopback import loopback
from p2pcodistill.simulation.outcome import report
from p2pcodistill.simulation.report.screen import more_seeds_line
from p2pcodistill.simulation.scenario.loading import load_scenario
from p2pcodistill.simulation.scenario.model import ScenarioConfig
from p2pcodistill.simulation.scripts.doubts import doubts
from p2pcodistill.simulation.scripts.first_steps import FirstSteps
from p2pcodistill.simulation.scripts.gpus import Gpus, only_gpus, visible_gpus
from p2pcodistill.simulation.scripts.job import ScriptJob, originals_of
from p2pcodistill.simulation.scripts.ways import advice

RUN = Path("runs/latest")


@pytest.fixture(autouse=True)
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The working folder, with a script. Simulations end once they have written their run folder."""
    folder = tmp_path / "project"
    folder.mkdir()
    (folder / "train.py").touch()
    monkeypatch.chdir(folder)
    monkeypatch.setattr("p2pcodistill.simulation.processes.run._Simulation.go_on", lambda _: 0)
    return folder


def prepared(*arguments: str) -> ScenarioConfig:
    assert main(["simulate", "train.py", *arguments]) == 0
    return load_scenario(RUN / "scenario.toml")


def files_of(job: Job, scenario: ScenarioConfig) -> list[NodeFiles]:
    return write_node_files(job, scenario, RUN, addresses=[loopback(5600 + n) for n in range(len(job.sites))])


def events(*losses: float, weights: str = "w", batch: str = "b", step: int = 0, **others: Any) -> list[Any]:
    evaluations = [Evaluated(100 * n, loss, 0.0, {"dice": 1 / loss}) for n, loss in enumerate(losses, 1)]
    return [
        GroupJoined(),
        StartFingerprinted(step, weights, batch, **others),
        *evaluations,
        GroupExited(0, None),
    ]


def write_events(place: NodeFiles, logged: list[Any]) -> None:
    place.run_folder.mkdir(parents=True)
    log = EventLog(place.events)
    for event in logged:
        log.write(event)
    log.close()


def test_a_site_has_the_same_arguments_together_and_alone() -> None:
    sites = ["--site", "berlin", "--site", "tokyo --rows '5 0'"]
    scenario = prepared(
        *sites, "--seeds", "7", "--ranks", "2", "--", "--data", "{name}{number}-{seed}", "{x}${seed}{{name}}"
    )
    together, *_, alone = make_jobs(scenario)
    for job in (together, alone):
        group = tomllib.loads(files_of(job, scenario)[-1].node_file.read_text())["group"]
        assert group["script_arguments"] == ["--data", "tokyo1-7", "{x}${seed}{{name}}", "--rows", "5 0"]
        assert (group["num_ranks"], group["max_restarts"]) == (2, 0)


def test_flags_choose_the_sites_and_their_links() -> None:
    scenario = prepared("--topology", "ring:4", "--bandwidth-mbit", "2", "--latency-ms", "50")
    assert len(scenario.sites) == 4
    assert [(link.bandwidth_mbit, link.latency_ms) for link in scenario.links] == [(2, 50)]


def test_a_search_tries_a_scripts_arguments_in_every_arm() -> None:
    grid = '[{key="--lr", values=[0.1, 0.2]}, {key="global_model.outer_optimizer", values=["nesterov"]}]'
    prepared("--global-model", "--set", f"search.grid={grid}")
    trials = load_scenario(RUN / "search/scenario.toml").arms
    assert [arm.script_arguments for arm in trials] == [("--lr=0.1",), ("--lr=0.2",)] * 2
    assert [arm.global_model for arm in trials[1:3]] == [{"outer_optimizer": "nesterov"}, None]


@pytest.mark.parametrize(
    ("arguments", "named"),
    [
        ("other.py", "no such script"),
        ("python train.py", "in place of 'python'"),
        ("train.ipynb", "a Python file"),
        ("train.py --sites 1", "--sites 2"),
        ("train.py --site a --site 'b", "--site"),
        ("train.py --data rows.csv", "after --"),
        ("train.py --set training.num_steps=5", "[training]"),
        ('train.py --set arms=[{name="a",kind="pooled"}]', "pooled"),
        ('train.py --set search.grid=[{key="training.learning_rate",values=[1]}]', "arguments"),
        ("train.py --average --global-model", "leave one out"),
        ("train.py --average --outer-optimizer nesterov", "--outer-optimizer"),
        ("pair --ranks 3", "group.num_ranks"),
        ("--resume latest --sites 3", "--sites"),
    ],
)
def test_what_would_have_no_effect_is_refused(
    arguments: str, named: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["simulate", *arguments.split()]) == 2
    assert named in capsys.readouterr().err
    assert not Path("runs").exists()


def test_an_unknown_flag_may_be_meant_for_the_script(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit, match="2"):
        main(["simulate", "train.py", "--epochs", "3"])
    assert "after --" in capsys.readouterr().err


def test_a_script_learns_its_site_from_a_real_node(monkeypatch: pytest.MonkeyPatch) -> None:
    assert p2pcodistill.site() == this_site.Site("alone", 0, 1, 0, Path())
    scenario = prepared("--sites", "3", "--seeds", "7")
    place = files_of(make_jobs(scenario)[0], scenario)[2]
    plan = SitePlan(
        parse_model(NodeConfig, load_toml(place.node_file), source=""), base_folder=place.node_file.parent
    )
    spec = plan.group_spec(RunPaths(place.run_folder), link_address="ipc://link", link_token="")
    Path("group.json").write_text(spec.model_dump_json())
    monkeypatch.setenv("P2PCODISTILL_GROUP", "group.json")
    assert p2pcodistill.site() == this_site.Site("2", 2, 3, 7, Path())


def test_a_job_never_guesses_its_number(monkeypatch: pytest.MonkeyPatch) -> None:
    JobKey.of(Identity.generate(), run="trial", site="lima").save(Path("key"))
    monkeypatch.setenv("P2PCODISTILL_NODE", loopback(5610))
    monkeypatch.setenv("P2PCODISTILL_JOB_KEY", "key")
    monkeypatch.setenv(this_site.NUM_SITES_VARIABLE, "2")
    for next_number in ("one", "2", "1"):
        with pytest.raises(ConfigError, match=this_site.NUMBER_VARIABLE):
            p2pcodistill.site()
        monkeypatch.setenv(this_site.NUMBER_VARIABLE, next_number)
    assert p2pcodistill.site() == this_site.Site("lima", 1, 2, 0, Path())


def test_scripts_start_together_and_lone_ones_get_their_share_of_the_budget(project: Path) -> None:
    scenario = prepared("--set", "global_model={outer_optimizer='nesterov', num_tokens=1000}")
    jobs = make_jobs(scenario)
    files_of(jobs[0], scenario)
    together, _, alone = (
        ScriptJob(
            job, scenario, RUN, gpus={}, originals=originals_of(scenario, project), run_root=project / "runs"
        )
        for job in jobs
    )
    told = [
        this_site.Simulation.model_validate_json(job.environment("1", {})[this_site.SIMULATION_VARIABLE])
        for job in (together, alone)
    ]
    assert [each.budget(None) for each in told] == [None, 500]
    for site in "01":
        assert not told[0].start_file.exists()
        together.note(site, to_record(GroupJoined()))
        together.start_if_ready()
    assert told[0].start_file.exists()


def test_sites_only_share_gpus_if_there_are_too_few() -> None:
    together, *_, first, second = make_jobs(prepared("--ranks", "2"))
    gpus = Gpus("abcdefg")
    assert gpus.take(together) == {"0": "a,b", "1": "c,d"}
    assert gpus.take(first) == {"0": "e,f"}
    assert gpus.take(second) is None
    gpus.release(together)
    assert gpus.take(second) == {"1": "a,b"}
    assert Gpus("abc").take(together) == {"0": "a,b", "1": "c,a"}
    with pytest.raises(ConfigError, match="--ranks"):
        Gpus("a").take(together)


@pytest.mark.parametrize(
    ("variable", "listed", "names"),
    [
        ("CUDA", "0,-1,1", ["0"]),
        ("CUDA", "NoDevFiles", []),
        ("HIP", "2,3", ["2", "3"]),
        ("ROCR", "2,3", ["0", "1"]),
    ],
)
def test_gpus_are_dealt_as_pytorch_sees_them(
    variable: str, listed: str, names: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    import torch

    monkeypatch.setattr(os, "environ", {f"{variable}_VISIBLE_DEVICES": listed})
    monkeypatch.setattr(torch.version, "hip", None if variable == "CUDA" else "7.0")
    monkeypatch.setattr(torch.cuda, "device_count", lambda: len(torch.cuda._parse_visible_devices()))
    assert visible_gpus() == names
    for name in names:
        os.environ.update(only_gpus(name))
        assert torch.cuda._parse_visible_devices() == [int(name)]


@pytest.mark.parametrize(
    ("logged", "named"),
    [([], "join"), (events()[:1], "no step"), (events(), r"log\(val_loss=")],
)
def test_a_script_without_a_result_is_told_what_to_add(logged: list[Any], named: str) -> None:
    job = make_jobs(prepared())[-1]
    (place,) = node_files(job, RUN)
    write_events(place, logged)
    with pytest.raises(GroupError, match=named):
        require_result("the script", place.run_folder)


@pytest.mark.parametrize(
    ("losses", "expected"),
    [
        ([(0.9, 1.0)], "better"),
        ([(-0.9, -1.0)], "worse"),
        ([(2.801, 2.810)], "probably better"),
        ([(0.3164, 0.3221)], "probably better"),
        ([(1.0001, 1.0)], "tie"),
        ([(0.0, 0.0)] * 2, "tie"),
        ([(0.9, 1.0), (1.05, 1.0), (0.9, 1.0)], "tie"),
        ([(0.9, 1.0), (1.79, 2.0), (2.71, 3.0)], "better"),
        ([(math.nan, 1.0), (0.5, 1.0)], "diverged"),
        ([(1.0, math.nan)], "unknown"),
        ([], "unknown"),
        ([(0.234, 0.494), (0.244, 0.473), (0.246, 0.270)], "tie"),
        ([(2.0, 1.0), (1.0, 1.0), (1.2, 1.0)], "tie"),
        ([(1.02, 1.0), (1.0, 1.0), (1.002, 1.0)], "tie"),
    ],
)
def test_verdicts_go_by_paired_seeds(losses: list[tuple[float, float]], expected: str) -> None:
    assert verdict(losses) == expected


def test_one_sites_gain_does_not_hide_anothers_harm() -> None:
    scenario = prepared("--sites", "3", "--average")
    losses = {"averaged": (1.0, 0.5, 1.0), "alone": (4.0, 0.4, 1.0)}
    for job in make_jobs(scenario):
        for place in node_files(job, RUN):
            write_events(place, events(losses[job.arm.name][int(place.site)], batch=place.site))
    report(scenario, RUN, stream := io.StringIO())
    lines = [" ".join(line.split()) for line in stream.getvalue().splitlines()]
    (first,) = (line for line in lines if "ended worse" in line)
    assert first == "Against the local-only baseline, site 1 ended worse; site 0 ended better; site 2 tied."
    assert "1 worse 0.5000 (0.4000) 2.000 (2.500)" in lines
    assert "Warning" not in stream.getvalue()
    assert "local-only sites' best" not in " ".join(lines)
    assert first in (RUN / "report.html").read_text()


@pytest.mark.parametrize(
    ("other", "alone", "seeds", "named"),
    [
        (events(1, 1), events(2, 2), [0], "same batches"),
        (None, events(2, 2, weights="other"), [0], "other weights"),
        (None, events(2, 2), [0, 1], "different seeds"),
        (None, events(0.5, 2), [0], "overfits"),
    ],
)
def test_an_unfair_comparison_gets_a_warning(other: Any, alone: Any, seeds: list[int], named: str) -> None:
    logs = {"codistilled": {"a": events(1, 1), "b": other or events(1, 1, batch="c")}, "alone": {"a": alone}}
    arms = [
        ArmResult(
            kind, kind, seed, {site: SiteHistory.of(map(to_record, log)) for site, log in sites.items()}
        )
        for kind, sites in logs.items()
        for seed in seeds
    ]
    (warning,) = doubts(arms, "alone", {})
    assert named in warning


def script_job(project: Path, *arguments: str) -> ScriptJob:
    """That of the last lone site."""
    scenario = prepared(*arguments)
    originals = originals_of(scenario, project)
    return ScriptJob(
        make_jobs(scenario)[-1], scenario, RUN, gpus={}, originals=originals, run_root=RUN.parent
    )


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [((), [1000, 1000, 2000, 1000, 1000]), (("--outer-optimizer", "orthogonal"), [1000, 500, 500])],
)
def test_all_arms_get_equally_much_of_a_scripts_own_budget(
    project: Path, arguments: Any, expected: Any
) -> None:
    scenario, budgets = prepared(*arguments), []
    originals = originals_of(scenario, project)
    for job in make_jobs(scenario):
        scripts = ScriptJob(job, scenario, RUN, gpus={}, originals=originals, run_root=RUN.parent)
        told = scripts.environment("1", {})[this_site.SIMULATION_VARIABLE]
        budgets.append(this_site.Simulation.model_validate_json(told).budget(1000))
    assert budgets == expected


def test_a_script_that_resumes_an_old_run_is_stopped_at_its_first_step(project: Path) -> None:
    job = script_job(project)
    job.note("1", to_record(StartFingerprinted(50, None, None)))
    with pytest.raises(GroupError, match="step 50"):
        job.check()


def test_a_module_gets_its_arguments_as_typed() -> None:
    assert main(["simulate", "-m", "train", "--sites", "3", "--", "out=s3://a/", "--fast"]) == 0
    group = load_scenario(RUN / "scenario.toml").group
    assert (group.module, group.script, group.script_arguments) == ("train", None, ("out=s3://a/", "--fast"))


def test_the_first_steps_show_unlike_runs_and_like_sites() -> None:
    together, *_, alone = make_jobs(prepared())
    first_steps = FirstSteps()

    def told(job: Job, site: str, batch: str, **others: Any) -> str:
        return "".join(first_steps.doubts(job, site, to_record(StartFingerprinted(0, "w", batch, **others))))

    assert "no seed" in told(together, "0", "a", is_seeded=False)
    assert "same batches" in told(together, "1", "a")
    assert told(alone, "0", "a") == ""
    assert "other batches" in told(alone, "1", "b")


def taught(*weights: float, last_version: int = 10) -> list[Any]:
    """A site whose one teacher arrives, and gets each of `weights` at once."""
    logged: list[Any] = [NodeStarted("a", "run", "", 0, ["b"], 1, teachers=["b"])]
    for weight in weights:
        logged += [swapped(10), TeachersWeighed(10, {"b": weight}, "validation"), swapped(last_version)]
    return logged


def swapped(step: int) -> TeacherSwapped:
    return TeacherSwapped(step=step, teacher="b", incarnation=0, teacher_step=step)


@pytest.mark.parametrize(
    ("together", "alone", "expected", "named"),
    [
        (events(1), events(2, weights="other"), "unknown", "other weights"),
        (events(1), events(2, batch="other"), "unknown", "other batches"),
        (events(1, inputs="a"), events(2, inputs="b"), "unknown", "other batches"),
        (events(1, held_out="a"), events(2, held_out="b"), "unknown", "other examples"),
        (events(2), events(2, 1), "unknown", "200 in the baseline"),
        (events(1), events(2, 2), "better", "better"),
        (events(3, 2, 4, 2), events(3, 2, 1.5, 1, 1.2, 1), "worse", "worse"),  # both restore their best epoch
        (events(3, 2, 2.1, 2.2, 2.1, 1), events(3, 2, 4, 2), "better", "better"),  # a final mean has helped
        (events(3, 2.5, 2), events(3, 2, 1.5, 1, 1.2, 1), "unknown", "600 in the baseline"),
        (taught() + events(1), events(1), "unknown", "nothing was learnt"),
        (taught(0) + events(1), events(1), "tie", "tied"),
        (taught(0) + events(1), events(2), "unknown", "chance"),
        (taught(1, last_version=90) + events(2), events(1), "worse", "worse"),
        ([GlobalModelJoined(["b"], 1.0, False), *events(1)], events(2), "unknown", "finish()"),
    ],
)
def test_a_verdict_compares_like_with_like(together: Any, alone: Any, expected: str, named: str) -> None:
    logs = {"codistilled": together, "alone": alone}
    arms = [
        ArmResult(kind, kind, 0, {"a": SiteHistory.of(map(to_record, log))}) for kind, log in logs.items()
    ]
    (entry,) = against_alone(arms, "alone")
    (line,) = verdict_lines([entry])
    assert entry["verdict"] == expected and named in line
    assert ("cannot tell" in line) == (expected == "unknown")


@pytest.mark.parametrize(("losses", "expected"), [((3, 2, 2.5, 2), "worse"), ((4, 3, 2.5, 2), "unknown")])
def test_a_global_model_gets_a_verdict_after_early_stopping(losses: tuple[float, ...], expected: str) -> None:
    *trained, exited = events(*losses)
    ended = GlobalModelFinished(400, "d", {"a": 400, "b": 90}, {"a": 1.0, "b": 1.0}, [], {}, {}, ["b"], [])
    together = [*trained, GlobalModelJoined(["b"], 1.0, False), ended, Evaluated(400, 1.9, 0.0), exited]
    logs = {"codistilled": together, "alone": events(3, 2, 1.5, 1, 1.2, 1)}
    arms = [
        ArmResult(kind, kind, 0, {"a": SiteHistory.of(map(to_record, log))}) for kind, log in logs.items()
    ]
    assert arms[0].has_global_model and against_alone(arms, "alone")[0]["verdict"] == expected


def spent(busy_s: float, waiting_s: float = 0.0) -> TimeSpent:
    return TimeSpent(100, busy_s / 2, busy_s / 2, 0.0, 0.0, waiting_s)


def compared(**ways: tuple[tuple[float, ...], TimeSpent | None]) -> tuple[list[Any], list[ArmResult]]:
    """The entries and arms for these losses of each site and times, against a loss of 1 in 10 seconds alone."""
    num_sites = len(next(iter(ways.values()))[0])
    arms = [
        ArmResult(
            name,
            "alone" if name == "alone" else "codistilled",
            0,
            {
                str(site): SiteHistory.of(map(to_record, [*filter(None, [time]), *events(loss)]))
                for site, loss in enumerate(losses)
            },
        )
        for name, (losses, time) in (ways | {"alone": ((1.0,) * num_sites, spent(10))}).items()
    ]
    return against_alone(arms, "alone"), arms


def recommended(entries: list[Any], arms: list[ArmResult]) -> str | None:
    ranking = compare_modes(arms, "alone", entries)
    return ranking and ranking["cheapest"]


def test_the_best_way_harms_the_fewest_sites() -> None:
    def best(**losses: tuple[float, float]) -> str | None:
        return recommended(*compared(**{name: (of_sites, None) for name, of_sites in losses.items()}))

    assert best(a=(1.003, 0.6), b=(1.0, 0.9)) == "a", "so slight a harm may be chance"
    assert best(mild=(0.9, 1), good=(0.8, 0.9), harsh=(0.1, 1.1)) == "good"
    assert best(a=(1.051, 0.6), b=(1.049, 0.94)) == "a", "both bring a site equally close to harm"
    assert best(idle=(1, 1), harmful=(1, 2)) is None
    assert best(idle=(1, 0.99), harsh=(0.1, 1.1)) == "harsh", "doing nothing harms nobody"
    assert best(mild=(0.9, 0.9), unstable=(0.1, math.nan)) == "mild"


@pytest.mark.parametrize(
    ("dear", "cheap", "cheap_time", "expected"),
    [
        ((0.5, 0.5), (0.51, 0.51), spent(11, waiting_s=100), "cheap"),
        ((0.5, 0.5), (0.51, 0.51), None, "dear"),
        ((0.5, 0.5), (0.51, 0.6), spent(11), "dear"),
        ((0.5, 1.0), (0.46, 1.06), spent(11), "dear"),  # it harms a site
        ((0.94, 1.0), (0.97, 1.0), spent(11), "dear"),  # its gain may be chance
    ],
)
def test_of_ways_that_are_too_close_the_cheaper_is_the_best(
    dear: Any, cheap: Any, cheap_time: TimeSpent | None, expected: str
) -> None:
    assert recommended(*compared(dear=(dear, spent(16)), cheap=(cheap, cheap_time))) == expected


@pytest.mark.parametrize(("time", "expected"), [(spent(13, waiting_s=50), 1.3), (None, None)])
def test_a_nodes_verdict_gives_the_time_with_and_without_waiting(
    time: TimeSpent | None, expected: float | None
) -> None:
    (entry,), _ = compared(together=((0.5,), time))
    assert entry["time_ratio"] == expected
    told = [line for line in verdict_lines([entry], "node") if "times as long" in line]
    assert ["6.30 times as long as the baseline, and 1.30 without" in line for line in told] == [True] * bool(
        expected
    )


def reported(
    codistilled: float,
    averaged: float,
    teaching: list[Any],
    *arguments: str,
    global_model: float = 1.0,
    left_out: str | None = None,
    is_seeded: bool = True,
    tests: bool = False,
) -> str:
    """The output for these losses, against 1 alone."""
    scenario = prepared(*arguments)
    scenario = scenario.model_copy(
        update={"arms": tuple(arm for arm in scenario.arms if arm.name != left_out)}
    )
    losses = {
        "codistilled": codistilled,
        "averaged": averaged,
        "global-orthogonal": global_model,
        "alone": 1.0,
    }
    times_s = {"codistilled": 13, "averaged": 16, "global-orthogonal": 10.5, "alone": 10}
    for job in make_jobs(scenario):
        for place in node_files(job, RUN):
            logged = [spent(times_s[job.arm.name]), *([] if job.arm.kind == "alone" else teaching)]
            loss, weights = losses[job.arm.name], f"w{job.seed * is_seeded}"
            *trained, exited = events(loss, weights=weights, batch=place.site)
            tested = [ModelTested(OWN, "", "d", 50, {"auc": 1 - loss / 4})] if tests else []
            write_events(place, [*logged, *trained, *tested, exited])
            (place.run_folder / "kept-model.safetensors").touch()
    report(scenario, RUN, stream := io.StringIO())
    return stream.getvalue()


def test_the_cheapest_of_close_ways_is_named_with_its_time_and_its_flags() -> None:
    output = reported(0.9, 0.5, taught(1, last_version=90), "--real-nodes", global_model=0.51)
    assert output == Naming("recommended mode is global-orthogonal", "ties with averaged", "less time")
    assert "node --global-model --outer-optimizer orthogonal --wait 600\n" in output
    assert "site's file" not in output and "global-orthogonal-seed0/0/kept-model" in output
    assert "global-orthogonal +49.0% +49.0% (0) 0.5100 1.961 1.05 tie" in " ".join(output.split())
    assert json.loads((RUN / "summary.json").read_text())["best_way"] == "global-orthogonal"


def test_in_virtual_time_the_screen_says_which_time_is_measured_and_that_decides_nothing() -> None:
    output = " ".join(reported(0.9, 0.5, taught(1, last_version=90), global_model=0.51).split())
    assert "recommended mode is averaged" in output, "although it has taken the most processor time"
    assert "Rel. time is measured on this machine" in output


@pytest.mark.parametrize(
    ("simulated_s", "expected"), [(30.0, "takes less simulated time"), (40.0, "sends less")]
)
def test_in_virtual_time_simulated_time_and_then_bytes_break_a_tie(
    simulated_s: float, expected: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    entries, arms = compared(dear=((0.5,), spent(11)), cheap=((0.51,), spent(99)))
    for name, by_loss in {"whole_duration_s": {0.51: simulated_s}, "num_bytes_sent": {0.51: 10}}.items():
        monkeypatch.setattr(
            SiteHistory, name, property(lambda run, of=by_loss: of.get(run.final_val_loss, 40))
        )
    ranking = compare_modes(arms, "alone", entries, is_virtual=True)
    assert ranking is not None and mode_lines(ranking)[0] == Naming("recommended mode is cheap", expected)


def test_the_table_of_sites_claims_no_common_length_and_no_means() -> None:
    reported(0.9, 0.5, taught(1, last_version=90), "--seeds", *"012")
    summary = json.loads((RUN / "summary.json").read_text())
    for arm in summary["arms"]:
        for site, num_steps in zip(arm["sites"].values(), (300, 48), strict=True):
            site |= {"num_steps": num_steps, "num_teacher_swaps": 1, "time_shares": {"training": 0.5}}
    shown = sites_table(summary, follows_story=True)
    assert shown.title.endswith(": 48 to 300 steps") and "±" not in shown.caption
    assert '"time lost" is measured on this machine' in shown.caption


def test_the_best_way_is_also_named_if_an_arm_is_left_out() -> None:
    output = reported(0.9, 0.5, taught(1, last_version=90), left_out="global-orthogonal")
    assert "arm global-orthogonal is left out" in output and "node --average --wait 600" in output


def test_a_budget_that_the_global_model_has_pooled_is_named_for_the_sites_files() -> None:
    output = reported(0.9, 0.9, [*taught(1, last_version=90), BudgetSpent(1.0, 2000, 1000)], global_model=0.5)
    assert "write under [global_model]: num_tokens = 2000\n" in output


@pytest.mark.parametrize(
    "settings",
    [
        "",
        "codistillation.wait_s=90",
        "codistillation.wait_s=0",
        "codistillation.exchange_interval_steps=7",
        "codistillation.min_exchanges=12",
    ],
)
def test_a_node_that_follows_the_advice_trains_as_the_best_arm_did(settings: str) -> None:
    arguments = ["--set", settings] if settings else []
    output = reported(0.9, 0.9, taught(1, last_version=90), *arguments, global_model=0.5)
    flags = output.partition("p2pcodistill node ")[2].partition("\n")[0].split()
    for table, keys in re.findall(r"under \[(\w+)\]: ([^;\n]*)", output):
        flags += [f"--set={table}.{key}" for key in keys.split(", ")]
    node = _node_config(_parser().parse_args(["node", "--name", "0", *flags]))[0]
    scenario = load_scenario(RUN / "scenario.toml")
    arm = scenario.of_arm(scenario.arms[2])
    assert arm.global_model.outer_optimizer == "orthogonal"
    assert node.global_model.model_dump() == arm.global_model.model_dump()
    assert node.codistillation.model_dump() == arm.codistillation.model_dump()


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ("", {"codistilled": None, "averaged": None, "global-orthogonal": "orthogonal"}),
        (
            "--set codistillation.teacher_precision=bfloat16",
            {"codistilled": None, "global-orthogonal": "orthogonal"},
        ),
        ("--set codistillation.averaging_share=0.5", {"codistilled": None}),
        ("--average", {"averaged": None}),
        ("--global-model", {"global-model": "none"}),
        ("--outer-optimizer nesterov", {"global-model": "nesterov"}),
        ("--outer-optimizer orthogonal --set global_model.num_tokens=9", {"global-model": "orthogonal"}),
    ],
)
def test_all_ways_are_tried_unless_one_is_chosen(arguments: str, expected: dict[str, str | None]) -> None:
    scenario = prepared(*arguments.split())
    tables = {arm.name: scenario.of_arm(arm).global_model for arm in scenario.arms[:-1]}
    assert {name: table and table.outer_optimizer for name, table in tables.items()} == expected
    assert scenario.report.extra_arms == (*expected,)[1:]


@pytest.mark.parametrize(
    ("losses", "seeds", "named"),
    [
        ((1, 0.982), "0", "no training mode was clearly better"),
        ((1.2, 1.2), "0", "no training mode was better"),
        ((0.5, 0.495), "0", "recommended mode is averaged"),
        ((1, 0.982), "012", "The recommended mode is averaged"),
    ],
)
def test_a_lead_that_may_be_chance_makes_no_best_way(
    losses: tuple[float, float], seeds: str, named: str
) -> None:
    output = reported(*losses, taught(1, last_version=90), "--seeds", *seeds)
    assert named in output and ("At real sites" in output) == ("recommended" in named)
    assert ("Provisional" in output) == ("add seeds" in output) == (seeds == "0")


def test_a_mode_that_leads_by_chance_is_not_recommended() -> None:
    arms = [
        replace(arm, seed=seed)
        for seed, loss in enumerate((0.95, 1.02, 0.97))
        for arm in compared(averaged=((loss, loss), None))[1]
    ]
    ranking = compare_modes(arms, "alone", against_alone(arms, "alone"))
    assert ranking is not None and ranking["cheapest"] is None
    assert mode_lines(ranking) == [Naming("No training mode was clearly better", "averaged leads", "chance")]
    line = more_seeds_line(prepared("--seeds", *"012"), {"modes": ranking}, RUN)
    assert line is not None and line.endswith("--seeds 0 1 2 3 4 5")


def test_the_last_line_of_a_provisional_ranking_is_the_command_that_adds_seeds() -> None:
    last = reported(0.9, 0.5, taught(1, last_version=90), "--seeds", "1").splitlines()[-1]
    assert main(shlex.split(last.partition(": p2pcodistill ")[2])) == 0
    assert load_scenario(RUN / "scenario.toml").seeds == (1, 0, 2)


def test_seeds_that_a_script_ignores_count_as_one() -> None:
    output = reported(0.51, 0.5, taught(1, last_version=90), "--seeds", *"012", is_seeded=False)
    assert output == Naming("Provisional", "1 seed", "averaged") and output == Naming("count as one")
    assert "add seeds" not in output


def test_the_report_shows_the_winner_with_its_test_metrics_and_saves_each_plot() -> None:
    output = " ".join(reported(0.9, 0.5, taught(1, last_version=90), tests=True).split())
    assert output == Naming("test", "AUC", "averaged +50.0%", "0.8750", "alone", "0.7500")
    summary, page = json.loads((RUN / "summary.json").read_text()), (RUN / "report.html").read_text()
    assert (summary["compared_arms"]["codistilled"], summary["final_val_loss"]["codistilled"]) == (
        "averaged",
        0.5,
    )
    assert "test AUC of averaged; baseline 0.7500" in page and "0.8750 (0.7500)" in page
    saved = {file.stem for file in RUN.glob("*.svg")}
    assert len(saved) == page.count("<svg") and saved <= {file.stem for file in RUN.glob("*.csv")}
    rows = csv.DictReader((RUN / "loss-by-site.csv").read_text().splitlines())
    assert {row["series"]: row["y"] for row in rows} == {
        "0, alone": "1.0",
        "1, alone": "1.0",
        "0, averaged": "0.5",
        "1, averaged": "0.5",
    }


def test_the_last_screen_does_not_grow_with_the_sites() -> None:
    output = reported(1.1, 0.9, taught(1, last_version=90), "--sites", "40", "--topology", "ring")
    assert len(output.splitlines()) < 24 and "38" not in output
    assert output == Naming("codistilled", "40 sites", "ended worse")


@pytest.mark.parametrize("verdict", ["worse", "better"])
def test_a_site_that_loses_with_a_global_model_hears_on_which_rows(verdict: str) -> None:
    summary: Any = {"ways": [{"arm": "global-model", "site": "0", "verdict": verdict}]}
    told = " ".join(advice(prepared("--global-model"), summary, []))
    assert ("its own validation examples" in told) == (verdict == "worse")


def test_the_result_of_four_sites_in_three_ways_is_brief() -> None:
    output = reported(1.1, 0.9, taught(1, last_version=90), "--sites", "4")
    assert sum(math.ceil(len(line) / 80) or 1 for line in output.splitlines()) < 28
    assert "sites 0, 1, 2 and 3 ended worse" in output and "taught" not in output
    assert "Who learnt from whom" in (RUN / "report.html").read_text()


def test_the_keys_that_no_flag_sets_are_named_for_the_sites_files() -> None:
    output = reported(0.9, 0.5, taught(1, last_version=90), "--set", "codistillation.burn_in_steps=5")
    assert "write under [codistillation]: burn_in_steps = 5\n" in output


def test_the_best_way_is_named_and_programs_get_one_verdict_for_each_site() -> None:
    output = reported(0.9, 0.5, taught(1, last_version=90))
    for told in (
        "recommended mode is averaged",
        "node --average --wait 600",
        "runs/latest/averaged-seed0/0/kept-model.safetensors",
        "p2pcodistill.load_weights(model, 'runs/latest/averaged-seed0/0')",
    ):
        assert told in output
    assert "steps to match alone</th>" not in (RUN / "report.html").read_text(), "one loss is no curve"
    summary = json.loads((RUN / "summary.json").read_text())
    assert [entry["arm"] for entry in summary["against_alone"]] == ["codistilled"] * 2
    assert (len(summary["ways"]), summary["best_way"]) == (6, "averaged")


@pytest.mark.parametrize(
    ("mark", "line", "verdict"),
    [
        (programs.CONFINED_FILE, "rm: cannot remove 'data/a': Permission denied", "unknown"),
        (programs.CONFINED_FILE, "PermissionError: [Errno 13] Permission denied: 'data/a'", "unknown"),
        (programs.CONFINED_FILE, "OSError: [Errno 18] Invalid cross-device link: 'a/x' -> 'b/x'", "unknown"),
        (programs.UNCONFINED_FILE, "dmesg: Permission denied", "better"),
    ],
)
def test_a_program_that_was_refused_withholds_the_verdict(mark: str, line: str, verdict: str) -> None:
    scenario = prepared()
    for job in make_jobs(scenario):
        for place in node_files(job, RUN):
            teachers = [] if job.arm.kind == "alone" else taught(1, last_version=90)
            write_events(place, teachers + events(0.5 if teachers else 1, batch=place.site))
            (place.run_folder / "group.log").write_text(f"epoch 1\n{line}\n")
            (place.run_folder / mark).touch()
            pass_on_late_warning(place.run_folder)
    report(scenario, RUN, stream := io.StringIO())
    assert programs.TRUST_VARIABLE in stream.getvalue()
    assert {way["verdict"] for way in json.loads((RUN / "summary.json").read_text())["ways"]} == {verdict}


@pytest.mark.parametrize(("arguments", "wait_s"), [((), 600), (("--set", "codistillation.wait_s=0"), 0)])
def test_sites_wait_in_all_ways_unless_told_otherwise(arguments: tuple[str, ...], wait_s: int) -> None:
    scenario = prepared(*arguments)
    assert [scenario.of_arm(arm).codistillation.wait_s for arm in scenario.arms] == [wait_s, wait_s, 0, 0]
    assert scenario.of_arm(scenario.arms[2]).global_model.wait_s == wait_s
