"""The command `simulate`: runs a scenario or a training script on this machine."""

from __future__ import annotations

import argparse
import json
import re
import shlex
import sys
from pathlib import Path
from typing import Any

from p2pcodistill.cli.parsing import (
    SUGGESTED_WAIT_S,
    Commands,
    add_set,
    add_ways,
    positive,
    require_file_first,
    with_way,
)
from p2pcodistill.errors import ConfigError

_EPILOG = """\
examples:
  p2pcodistill simulate pair
  p2pcodistill simulate simulations/pair.toml --data corpus/
  p2pcodistill simulate train.py --sites 3 --topology ring -- --data part{number}.csv
  p2pcodistill simulate -m lab.train --outer-optimizer orthogonal
  p2pcodistill simulate --resume latest

A script's sites codistil, also average, train a global model with the outer
optimizer orthogonal, and train alone; a flag for one way leaves out the other ways.
In its arguments, {name}, {number}, {num_sites}, {seed} and {folder} are the site's.

A simulation that was stopped, be it by Ctrl-C, kill or a reboot, can be resumed in
its run folder. Arms and trials that had finished are not run again.
"""
_FOR_SCRIPTS = {
    "arguments": "group.script_arguments",
    "sites": "num_sites",
    "site": "[[sites]]",
    "ranks": "group.num_ranks",
    "global_model": "[global_model]",
    "outer_optimizer": "global_model.outer_optimizer",
    "average": "codistillation.averaging_share",
    "cross_site": "cross_site",
    "bandwidth_mbit": "[[links]]",
    "latency_ms": "[[links]]",
}
"""The options that only a script takes, and what a scenario has in their place."""


def add_simulate(commands: Commands) -> None:
    """Add this command to those of the command line."""
    simulate = commands.add_parser(
        "simulate",
        usage="%(prog)s [FILE | -m MODULE] [options] [-- ARGUMENT ...]",
        help="run several sites on this machine and compare them with baselines",
        description="Run your training script or a scenario at several sites on this machine, and write a report.",
        epilog=_EPILOG,
    )
    file = simulate.add_argument(
        "file",
        metavar="FILE",
        help="your script (.py), a scenario (.toml), or the name of one in simulations/, such as pair",
    )
    arguments = simulate.add_argument(
        "arguments", metavar="ARGUMENT", nargs="+", help="after --: the script's own"
    )
    # With nargs "?" and "*", argparse would not let options stand between the two.
    file.required = arguments.required = False
    simulate.add_argument(
        "--topology", metavar="GRAPH", help="who teaches whom, such as ring (default for a script: full)"
    )
    simulate.add_argument(
        "--seeds", metavar="SEED", nargs="+", type=int, help="run everything once with each seed"
    )
    simulate.add_argument(
        "--resume",
        metavar="RUN",
        type=Path,
        help="resume a simulation that was stopped, given its run folder, or 'latest' for the newest one",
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
        "--namespaces",
        action="store_true",
        help="give each codistilling site its own network namespace and address (Linux, as root)",
    )
    add_set(simulate)
    script = simulate.add_argument_group("for a script")
    script.add_argument("-m", "--module", help="a module in place of FILE, as for python -m")
    sites = script.add_mutually_exclusive_group()
    sites.add_argument(
        "--sites", metavar="N", type=positive, help="the number of sites that run the script (default: 2)"
    )
    sites.add_argument(
        "--site",
        metavar="'NAME ARGUMENTS'",
        action="append",
        help="a site with its own arguments for the script, such as 'berlin --rows 500'; repeat it for each site",
    )
    script.add_argument(
        "--ranks", metavar="N", type=positive, help="the script's ranks at each site (default: 1)"
    )
    add_ways(script, "only try the way that also averages weights")
    script.add_argument(
        "--cross-site",
        action="store_true",
        default=None,
        help="test every site's model at every site, and the mean of those that have averaged",
    )
    script.add_argument(
        "--bandwidth-mbit", metavar="RATE", type=float, help="limit each link between the script's sites"
    )
    script.add_argument(
        "--latency-ms", metavar="DELAY", type=float, help="delay these links, in each direction"
    )
    simulate.set_defaults(call=_simulate, if_unknown=" (put a script's own arguments after --)")


def _simulate(options: argparse.Namespace) -> int:
    from p2pcodistill.simulation.processes.run import resume, simulate

    require_file_first(options.file, options.data)
    if options.resume is not None:
        for name in ("file", "module", "set", "data", "namespaces", "topology", "seeds", *_FOR_SCRIPTS):
            if getattr(options, name):
                raise ConfigError(
                    f"--resume continues the scenario in the run folder as it was started: leave out {_flag(name)}"
                )
        return resume(options.resume, run_root=options.runs, stream=sys.stdout)
    if options.module is not None:
        if options.file is not None:  # argparse takes the module's first argument for a file
            options.arguments = [options.file, *(options.arguments or ())]
        options.file = f"{options.module}.py"
    if options.file is None:
        raise ConfigError("simulate needs a scenario: pass FILE, or --resume RUN to continue one")
    overrides = [f"{key}={json.dumps(value)}" for key, value in _given(options, "topology", "seeds").items()]
    path = Path(options.file)
    table = None
    if path.suffix == ".py":
        table = _scenario_of_script(path, options)
        path = Path(path.name)  # as if the scenario were in the working folder
    elif path.suffix in (".ipynb", ".sh") or any(each.endswith(".py") for each in options.arguments or ()):
        raise ConfigError(
            f"simulate starts a Python file itself: name that in place of {path.name!r}, as in simulate train.py --ranks 2"
        )
    else:
        for name in _given(options, *_FOR_SCRIPTS):
            raise ConfigError(f"{_flag(name)} is for a script (.py): in a scenario, set {_FOR_SCRIPTS[name]}")
    return simulate(
        path,
        table=table,
        data=options.data or (),
        overrides=[*overrides, *options.set],
        run_root=options.runs,
        stream=sys.stdout,
        in_namespaces=options.namespaces,
    )


def _flag(name: str) -> str:
    return {"file": "FILE", "arguments": "ARGUMENT"}.get(name, "--" + name.replace("_", "-"))


def _given(options: argparse.Namespace, *names: str) -> dict[str, Any]:
    return {name: getattr(options, name) for name in names if getattr(options, name) is not None}


def _scenario_of_script(path: Path, options: argparse.Namespace) -> dict[str, Any]:
    """What a scenario file would say in place of these options."""
    from p2pcodistill.core.config.strict import override
    from p2pcodistill.core.topology.build import default_members

    assigned = override({}, options.set)
    ways = _ways(options, assigned)
    table: dict[str, Any] = {
        "name": "-".join(re.findall(r"[A-Za-z0-9]+", path.stem))[:40] or "script",
        "report": {"title": options.module or path.name},
        "group": {
            **({"module": options.module} if options.module else {"script": str(path)}),
            "script_arguments": options.arguments or [],
            "num_ranks": options.ranks or 1,
        },
        "arms": [*ways, {"name": "alone", "kind": "alone"}],
    }
    if options.outer_optimizer:
        table["global_model"] = {"outer_optimizer": options.outer_optimizer}
    if len(ways) > 1:
        table["report"]["extra_arms"] = [arm["name"] for arm in ways[1:]]
    if options.sites == 1 or len(options.site or ()) == 1:
        raise ConfigError(
            "one site has nobody to learn from: give --sites 2 or more, or --site once for each site"
        )
    topology = str(assigned.get("topology", options.topology or "full"))
    if options.site:
        table["sites"] = [_site(text) for text in options.site]
    elif options.sites or ("sites" not in assigned and default_members(topology, base_folder=Path()) is None):
        table["num_sites"] = options.sites or 2
    if link := _given(options, "bandwidth_mbit", "latency_ms"):
        table["links"] = [{"between": "all", **link}]
    return table | _given(options, "cross_site")


def _ways(options: argparse.Namespace, assigned: dict[str, Any]) -> list[dict[str, Any]]:
    """The arms in which the sites work together, as nodes do with `--wait`. `assigned` has the keys of `--set`."""
    from p2pcodistill.core.config.codistillation import CHOSEN_PACE, USUAL_MIN_EXCHANGES

    keys = given if isinstance(given := assigned.get("codistillation"), dict) else {}
    waits = {} if "wait_s" in keys else {"wait_s": SUGGESTED_WAIT_S}
    pace = {} if CHOSEN_PACE & keys.keys() else {"min_exchanges": USUAL_MIN_EXCHANGES}
    codistilled = {"name": "codistilled", "kind": "codistilled", "codistillation": waits}
    averaged = codistilled | {"name": "averaged", "codistillation": {"averaging_share": "auto"} | waits}
    one_model: dict[str, Any] = {"name": "global-model", "kind": "global-model", "codistillation": pace}
    has_chosen = "averaging_share" in keys or "arms" in assigned
    if options.average and (has_chosen or "global_model" in assigned):
        raise ConfigError("--set has chosen a way already: leave out --average")
    if "global_model" in with_way({}, options):
        return [one_model]
    if options.average:
        return [averaged]
    if has_chosen or "search" in assigned:
        return [codistilled]
    one_model["global_model"] = {"outer_optimizer": "orthogonal"}
    if "wait_s" in keys:  # a global model has that key in its own table
        one_model["global_model"]["wait_s"], pace["wait_s"] = keys["wait_s"], 0
    return [codistilled, *[averaged] * _may_average(keys), one_model]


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
