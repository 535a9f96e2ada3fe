"""The command `simulate`: runs a scenario or a training script on this machine."""

from __future__ import annotations

import argparse
import contextlib
import json
import math
import re
import shlex
import sys
from pathlib import Path
from typing import Any

from p2pcodistill.cli.parsing import (
    Commands,
    add_set,
    add_ways,
    global_model_flag,
    positive,
    require_file_first,
    with_way,
)
from p2pcodistill.errors import ConfigError
from p2pcodistill.simulation.scripts.named_arms import (
    DEFAULT_GLOBAL_MODEL,
    NAMES,
    PLAIN_GLOBAL_MODEL,
    named_arm,
)

_EPILOG = """\
examples:
  p2pcodistill simulate train.py --sites 3 -- --data part{number}.csv
  p2pcodistill simulate train.py --sites 64 --topology ring star --average
  p2pcodistill simulate train.py --arms alone averaged fedavg synchronous
  p2pcodistill simulate train.py --step-time 0.5 --bandwidth-mbit 20
  p2pcodistill simulate -m lab.train --real-nodes --outer-optimizer orthogonal
  p2pcodistill simulate nodes/paper.toml --script train.py
  p2pcodistill simulate pair --data corpus/
  p2pcodistill simulate --resume latest

A script runs in three training modes (codistillation, averaging, and a global
model with the outer optimizer orthogonal), and as a local-only baseline at
each site. A flag for one mode leaves out the others, and --arms chooses freely,
also the baselines FedAvg, D-PSGD and synchronous SGD. In the script's
arguments, {name}, {number}, {num_sites}, {seed} and {folder} are replaced with
each site's values.

With a site's file, as node takes it, all sites run the script with its
settings, and are named after its members. Flags take precedence.

Scripts run in virtual time: steps and links follow a simulated clock, so
results do not depend on this machine's speed. Only the columns "rel. time" and
"time lost" are measured here, and decide nothing. Sites with several ranks run
on real nodes.

Several graphs are compared in one training mode, by default codistillation,
against one baseline. The graph pair divides an even number of sites into
separate pairs.

--resume continues a stopped simulation, and keeps the runs that had finished.
If you add it to a corrected command, only the arms that have changed run
again.
"""
_FOR_SCRIPTS = {
    "arguments": "group.script_arguments",
    "arms": "[[arms]]",
    "site": "[[sites]]",
    "ranks": "group.num_ranks",
    "cross_site": "cross_site",
    "bandwidth_mbit": "[[links]]",
    "latency_ms": "[[links]]",
}
"""The options that only a script takes, and what a scenario has in their place."""
_FOR_BOTH = (
    "set",
    "data",
    "topology",
    "sites",
    "global_model",
    "outer_optimizer",
    "average",
    "step_time",
    "real_nodes",
)
_NUM_COMPARED_SITES = 4
"""The fewest sites on which a ring, a star and a full graph differ."""


def add_simulate(commands: Commands) -> None:
    """Add this command to those of the command line."""
    simulate = commands.add_parser(
        "simulate",
        usage="%(prog)s [FILE] [--script SCRIPT | -m MODULE] [options] [-- ARGUMENT ...]",
        help="run several sites on this machine and compare them with baselines",
        description="Run your training script or a scenario at several sites on this machine, compare the "
        "result with local-only training, and write a report.",
        epilog=_EPILOG,
    )
    file = simulate.add_argument(
        "file",
        metavar="FILE",
        help="your script (.py), a site's file or a scenario (.toml), or a scenario's name, such as pair",
    )
    arguments = simulate.add_argument(
        "arguments", metavar="ARGUMENT", nargs="+", help="after --: arguments that are passed to the script"
    )
    # A site's file and a script take up the other two, and options may follow them before the script's arguments do.
    later = simulate.add_argument("later_arguments", nargs="+", help=argparse.SUPPRESS)
    # With nargs "?" and "*", argparse would not let options stand between them.
    file.required = arguments.required = later.required = False
    simulate.add_argument(
        "--topology",
        metavar="GRAPH",
        nargs="+",
        action="extend",
        help="the communication graph, such as ring or a graph file; several are compared (default for a script: full)",
    )
    simulate.add_argument(
        "--sites",
        metavar="N",
        type=positive,
        help=f"the number of sites (default for a script: 2, or {_NUM_COMPARED_SITES} with several graphs)",
    )
    add_ways(simulate, "let the sites also average their weights")
    simulate.add_argument(
        "--seeds", metavar="SEED", nargs="+", type=int, help="run every arm once with each seed"
    )
    simulate.add_argument(
        "--metric",
        metavar="NAME",
        help="order the table by this metric of your script's test= or log(), and plot it (default: the validation loss)",
    )
    simulate.add_argument(
        "--resume",
        metavar="RUN",
        type=Path,
        help="resume a simulation, given its run folder, or 'latest' for the newest one; with FILE, correct it first",
    )
    simulate.add_argument(
        "--data",
        metavar="PATH",
        nargs="+",
        action="extend",
        type=Path,
        help="files or folders of text to use instead of the scenario's data",
    )
    simulate.add_argument(
        "--runs",
        metavar="FOLDER",
        type=Path,
        default=Path("runs"),
        help="folder in which run folders are created (default: runs)",
    )
    simulate.add_argument(
        "--step-time",
        metavar="[SITE=]SECONDS",
        nargs="+",
        action="extend",
        type=_step_time,
        help="simulated duration of a training step, for all sites or for one, such as 0.5 lima=2 (default: 0.1)",
    )
    simulate.add_argument(
        "--real-nodes",
        action="store_true",
        help="rehearse a deployment: run a script under real nodes with keys and sockets, instead of in virtual time",
    )
    simulate.add_argument(
        "--namespaces",
        action="store_true",
        help="run real nodes, each with its own network namespace and address (Linux, as root)",
    )
    add_set(simulate)
    script = simulate.add_argument_group("for a script")
    program = script.add_mutually_exclusive_group()
    program.add_argument("--script", help="your script, if FILE is a site's file")
    program.add_argument("-m", "--module", help="a module in place of a script, as for python -m")
    script.add_argument(
        "--arms",
        metavar="ARM",
        nargs="+",
        action="extend",
        choices=NAMES,
        help=f"run only these arms: any of {', '.join(NAMES)}; gossip-averaging is D-PSGD",
    )
    script.add_argument(
        "--site",
        metavar="'NAME ARGUMENTS'",
        action="append",
        help="a site with its own arguments for the script, such as 'berlin --epochs 5'; repeat it for each site",
    )
    script.add_argument(
        "--ranks",
        metavar="N",
        type=positive,
        help="training processes per site, as for DDP; more than one implies --real-nodes (default: 1)",
    )
    script.add_argument(
        "--cross-site",
        action="store_true",
        default=None,
        help="evaluate every site's model on every site's test data, and also the mean of averaged models",
    )
    script.add_argument(
        "--bandwidth-mbit",
        metavar="RATE",
        type=float,
        help="bandwidth of each link, in Mbit/s per direction (default: unlimited)",
    )
    script.add_argument(
        "--latency-ms",
        metavar="DELAY",
        type=float,
        help="one-way latency of each link, in milliseconds (default: 0)",
    )
    simulate.set_defaults(call=_simulate, if_unknown=" (put a script's own arguments after --)")


def _simulate(options: argparse.Namespace) -> int:
    from p2pcodistill.simulation.processes.run import resume, simulate
    from p2pcodistill.simulation.scenario.file import load_scenario_table
    from p2pcodistill.simulation.scenario.loading import find_scenario

    options.arguments = [*(options.arguments or ()), *(options.later_arguments or ())] or None
    _take_file_from_graphs(options)
    require_file_first(options.file, options.data, options.topology)
    of_metric = (
        [] if options.metric is None else [f"report.metric={json.dumps(options.metric, ensure_ascii=False)}"]
    )
    if options.resume is not None and options.namespaces:
        raise ConfigError("--resume keeps the network with which the run was started: leave out --namespaces")
    if options.resume is not None and not _given(options, "file", "script", "module"):
        for name in (*_FOR_BOTH, *_FOR_SCRIPTS):
            if getattr(options, name):
                raise ConfigError(
                    f"--resume continues the scenario in the run folder: leave out {_flag(name)}, or to correct the run, "
                    "add --resume to its whole command"
                )
        return resume(
            options.resume,
            run_root=options.runs,
            stream=sys.stdout,
            seeds=options.seeds or (),
            overrides=of_metric,
        )
    site_file = _take_site_file(options)
    if site_file is None and options.file is None and not _given(options, "script", "module"):
        raise ConfigError("simulate needs a scenario: pass FILE, or --resume RUN to continue one")
    overrides = [f"seeds={options.seeds}"] if options.seeds else []
    overrides += _step_time_overrides(options)
    path = Path(options.file or "")
    table = None
    if site_file is not None or _given(options, "script", "module"):
        table = _scenario_of_script(options, _settings(site_file, options))
        # As if the scenario were in the working folder.
        path = Path((site_file or _program_of(table["group"])).name)
    elif path.suffix in (".ipynb", ".sh") or any(each.endswith(".py") for each in options.arguments or ()):
        raise ConfigError(
            f"simulate starts a Python file itself: name that in place of {path.name!r}, as in simulate train.py --ranks 2"
        )
    else:
        for name in _given(options, *_FOR_SCRIPTS):
            raise ConfigError(f"{_flag(name)} is for a script (.py): in a scenario, set {_FOR_SCRIPTS[name]}")
        if _given(options, "sites", "global_model", "outer_optimizer", "average"):
            path = find_scenario(path)
            table = _with_flags(load_scenario_table(path), options)
    return simulate(
        path,
        table=table,
        corrects=options.resume,
        graphs=[*map(_located, options.topology or ())],
        data=options.data or (),
        overrides=[*overrides, *of_metric, *options.set],
        run_root=options.runs,
        stream=sys.stdout,
        real_nodes=options.real_nodes,
        in_namespaces=options.namespaces,
    )


def _step_time(text: str) -> tuple[str, float]:
    """Parse `SECONDS` or `SITE=SECONDS`. The site is empty for all sites."""
    site, _, number = text.rpartition("=")
    with contextlib.suppress(ValueError):
        if 0 < float(number) < math.inf:
            return site, float(number)
    raise argparse.ArgumentTypeError(f"{text!r} is not a positive number of seconds, such as 0.5 or lima=2")


def _step_time_overrides(options: argparse.Namespace) -> list[str]:
    """The keys of `[virtual]` that `--step-time` stands for, as assignments of `--set`."""
    if not options.step_time:
        return []
    if options.real_nodes or options.namespaces or options.cross_site or (options.ranks or 1) > 1:
        raise ConfigError(
            "--step-time is for virtual time, and --real-nodes, --namespaces, --cross-site and several --ranks run real "
            "nodes: leave one out"
        )
    times_s = dict(options.step_time)
    if len(times_s) < len(options.step_time):
        raise ConfigError(
            "--step-time takes one time for all sites, and one for each site that differs, such as 0.5 2=1.5 for site 2"
        )
    overrides = [f"virtual.step_time_s={times_s.pop('')}"] if "" in times_s else []
    if times_s:
        entries = ", ".join(f"{json.dumps(site)} = {time_s}" for site, time_s in times_s.items())
        overrides.append(f"virtual.site_step_times_s={{{entries}}}")
    return overrides


def _take_file_from_graphs(options: argparse.Namespace) -> None:
    """If FILE follows `--topology`, argparse takes it for a further graph, and a script's first argument for the FILE."""
    *graphs, last = options.topology or [""]
    if not graphs or _given(options, "script", "module"):
        return
    if options.file is not None:
        if not last.endswith((".py", ".toml")):
            return
        if last not in options.words[: options.words.index(options.file) + 1]:
            raise ConfigError(f"{last} is no graph: if it is an argument of {options.file}, put it after --")
        options.arguments = [options.file, *(options.arguments or ())]
    options.topology, options.file = graphs, last


def _take_site_file(options: argparse.Namespace) -> Path | None:
    """Sort the positional words into a site's file, which is returned, the `script`, and its `arguments`. Any other FILE
    stays. A site's file may precede the script or follow it, but what follows `--` is always the script's."""
    from p2pcodistill.simulation.scenario.site_file import is_site_file

    words = [*filter(None, [options.file]), *(options.arguments or ())]
    num_passed = len(options.words) - options.words.index("--") - 1 if "--" in options.words else 0
    own = words[: max(0, len(words) - num_passed)][:2]
    has_flag = bool(_given(options, "script", "module"))
    file = next((word for word in own if word.lower().endswith(".toml")), None)
    if file is not None:
        words.remove(file)
        own.remove(file)
    if options.script is not None and own:
        raise ConfigError(
            f"beside --script, FILE is a site's file (.toml): leave out {own[0]}, or put it after -- if it is the script's"
        )
    if not has_flag:
        if words and words[0].endswith(".py") and (own or file is None):
            options.script = words.pop(0)
        elif file is None or file != options.file or not is_site_file(Path(file)):
            return None
    options.file, options.arguments = None, words or None
    return None if file is None else Path(file)


def _settings(site_file: Path | None, options: argparse.Namespace) -> dict[str, Any]:
    """The program to run, and those settings of the site's file that no flag replaces, as keys of a scenario."""
    from p2pcodistill.simulation.scenario.site_file import read_site_settings

    program = _given(options, "script", "module")
    if site_file is None:
        return {"group": program}
    settings, notes = read_site_settings(site_file, program, options.set)
    sys.stderr.writelines(f"p2pcodistill: {note}\n" for note in notes)
    settings["report"] = {"site_file": str(site_file.absolute())}
    if options.topology:
        settings.pop("topology", None)
    if options.average or global_model_flag(options):
        keys = settings.get("codistillation", {})
        keys.pop("averaging_share", None)
        if options.average:
            settings.pop("global_model", None)
        elif wait_s := keys.pop("wait_s", None):  # a global model has that key in its own table
            settings["global_model"] = {"wait_s": wait_s} | settings.get("global_model", {})
    is_counted = options.sites not in (None, len(settings.get("sites", ())))
    if (
        is_counted
        or options.site
        or any(each.partition("=")[0].strip() == "num_sites" for each in options.set)
    ):
        settings.pop("sites", None)
    return settings


def _program_of(group: dict[str, Any]) -> Path:
    return Path(group.get("script") or f"{group['module']}.py")


def _located(graph: str) -> str:
    """`graph` with its files in the working folder. Those that are not there may be beside the scenario's file."""
    from p2pcodistill.core.topology.build import map_files

    return map_files(graph, lambda file: str(Path(file).absolute()) if Path(file).exists() else file)


def _with_flags(table: dict[str, Any], options: argparse.Namespace) -> dict[str, Any]:
    """The table of a scenario file with the way and the sites of these options. These replace sites that only have names."""
    table = with_way(table, options)
    if options.sites is None:
        return table
    listed = table.get("sites")
    if isinstance(listed, list) and all(
        isinstance(site, dict) and site.keys() == {"name"} for site in listed
    ):
        del table["sites"]
    return table | {"num_sites": options.sites}


def _flag(name: str) -> str:
    return "ARGUMENT" if name == "arguments" else "--" + name.replace("_", "-")


def _given(options: argparse.Namespace, *names: str) -> dict[str, Any]:
    return {name: getattr(options, name) for name in names if getattr(options, name) is not None}


def _scenario_of_script(options: argparse.Namespace, settings: dict[str, Any]) -> dict[str, Any]:
    """What a scenario file would say in place of these options, and of the `settings` that go with them."""
    from p2pcodistill.core.config.strict import override
    from p2pcodistill.core.topology.named import DEFAULT_TOPOLOGY
    from p2pcodistill.simulation.scenario.graphs import implied_sites
    from p2pcodistill.simulation.scenario.model import PAIR

    assigned = override(settings, options.set)
    if "topology" in assigned and len(options.topology or ()) > 1:
        raise ConfigError("--topology lists the graphs to compare: leave out --set topology")
    graphs = [str(assigned["topology"])] if "topology" in assigned else options.topology or [DEFAULT_TOPOLOGY]
    report = settings.get("report", {})
    if options.arms:
        arms = _chosen_arms(options, settings, assigned)
        report |= {"compares_graphs": True} if len(graphs) > 1 else {}
    else:
        ways = _ways(options, assigned)
        if settings.get("codistillation", {}).get("averaging_share") and assigned["codistillation"].get(
            "averaging_share"
        ):
            ways[0]["name"] = "averaged"
        if graphs == [PAIR] and (options.sites or len(options.site or settings.get("sites", ()))) > 2:
            ways[1:] = [
                way for way in ways[1:] if way["kind"] != "global-model"
            ]  # it needs a connected graph
        arms = [*ways, named_arm("alone", {})]
        report |= {"extra_arms": [arm["name"] for arm in ways[1:]]} if len(ways) > 1 else {}
    group = {"script_arguments": [], "num_ranks": 1} | settings["group"]
    group |= {"script_arguments": options.arguments} if options.arguments else {}
    path = _program_of(group)
    table: dict[str, Any] = settings | {
        "name": "-".join(re.findall(r"[A-Za-z0-9]+", path.stem))[:40] or "script",
        "report": {"title": group.get("module") or path.name} | report,
        "group": group | {"num_ranks": options.ranks or group["num_ranks"]},
        "arms": arms,
    }
    if options.outer_optimizer:
        table["global_model"] = table.get("global_model", {}) | {"outer_optimizer": options.outer_optimizer}
    if options.sites == 1 or len(options.site or ()) == 1:
        raise ConfigError(
            "one site has nobody to learn from: give --sites 2 or more, or --site once for each site"
        )
    if options.site and options.sites:
        raise ConfigError("--site lists the sites, and --sites counts them: leave one out")
    if options.site:
        table["sites"] = [_site(text) for text in options.site]
    elif "sites" not in settings and (
        options.sites or ("sites" not in assigned and implied_sites(graphs, Path()) is None)
    ):
        table["num_sites"] = options.sites or (_NUM_COMPARED_SITES if len(graphs) > 1 else 2)
    if link := _given(options, "bandwidth_mbit", "latency_ms"):
        table["links"] = [{"between": "all", **link}]
    return table | _given(options, "cross_site")


def _chosen_arms(
    options: argparse.Namespace, settings: dict[str, Any], assigned: dict[str, Any]
) -> list[dict[str, Any]]:
    """The arms of `--arms`. The keys that choose a training mode move from the `settings` of a site's file to the arms of
    that mode. `assigned` also has the keys of `--set`."""
    if flag := "--average" if options.average else global_model_flag(options):
        raise ConfigError(f"--arms names all arms that run: leave out {flag}")
    for key in (each.partition("=")[0].strip() for each in options.set):
        chooses_mode = key == "codistillation.averaging_share" or key.partition(".")[0] == "global_model"
        if key == "arms" or (chooses_mode and {"codistilled", "averaged"} & {*options.arms}):
            raise ConfigError(f"--set {key} would replace the training modes of --arms: leave one out")
    keys = given if isinstance(given := assigned.get("codistillation"), dict) else {}
    arms = [named_arm(name, keys) for name in dict.fromkeys(options.arms)]
    share, model = (
        settings.get("codistillation", {}).pop("averaging_share", 0),
        settings.pop("global_model", {}),
    )
    for arm in arms:
        if arm["name"] == "averaged" and share:
            arm["codistillation"]["averaging_share"] = share
        elif arm["kind"] == "global-model":
            arm["global_model"] = model | arm["global_model"]
    return arms


def _ways(options: argparse.Namespace, assigned: dict[str, Any]) -> list[dict[str, Any]]:
    """The arms in which the sites work together, without `--arms`. `assigned` has the keys of `--set` and of a site's
    file."""
    keys = given if isinstance(given := assigned.get("codistillation"), dict) else {}
    has_chosen = "averaging_share" in keys or "arms" in assigned
    if options.average and (has_chosen or "global_model" in assigned):
        raise ConfigError("--set has already chosen a training mode: leave out --average")
    if "global_model" in with_way(assigned, options):  # whose table has its own `wait_s`
        return [named_arm(PLAIN_GLOBAL_MODEL, {key: keys[key] for key in keys.keys() - {"wait_s"}})]
    if options.average:
        names = ["averaged"]
    elif has_chosen or "search" in assigned or len(options.topology or ()) > 1:
        names = ["codistilled"]
    else:
        names = ["codistilled", *["averaged"] * _may_average(keys), DEFAULT_GLOBAL_MODEL]
    return [named_arm(name, keys) for name in names]


def _may_average(keys: dict[str, Any]) -> bool:
    from p2pcodistill.core.config.codistillation import CodistillationConfig
    from p2pcodistill.core.config.strict import parse_model

    try:
        parse_model(CodistillationConfig, keys | {"averaging_share": "auto"}, source="")
    except ConfigError:
        return False
    return True


def _site(text: str) -> dict[str, Any]:
    try:
        name, *arguments = shlex.split(text)
    except ValueError:
        raise ConfigError(
            f"--site {text!r}: write a name and its arguments, such as 'berlin --rows 500'"
        ) from None
    return {"name": name, "script_arguments": arguments}
