"""The command `simulate`: runs a scenario or a training script on this machine."""

from __future__ import annotations

import argparse
import json
import re
import shlex
import sys
from pathlib import Path
from typing import Any

from p2pcodistill.cli.parsing import SUGGESTED_WAIT_S, Commands, add_set, positive, require_file_first
from p2pcodistill.errors import ConfigError

_EPILOG = """\
examples:
  p2pcodistill simulate pair
  p2pcodistill simulate simulations/pair.toml --data corpus/
  p2pcodistill simulate train.py --sites 3 --topology ring -- --data part{number}.csv
  p2pcodistill simulate -m lab.train --global-model
  p2pcodistill simulate --resume latest

A script's sites codistil, then also average, then train alone. In its arguments,
{name}, {number}, {num_sites}, {seed} and {folder} stand for those of the site.

A simulation that was stopped, be it by Ctrl-C, kill or a reboot, can be resumed in
its run folder. Arms and trials that had finished are not run again.
"""
_FOR_SCRIPTS = {
    "arguments": "group.script_arguments",
    "sites": "num_sites",
    "site": "[[sites]]",
    "ranks": "group.num_ranks",
    "global_model": "[global_model]",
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
        formatter_class=argparse.RawDescriptionHelpFormatter,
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
    way = script.add_mutually_exclusive_group()
    way.add_argument(
        "--average", action="store_true", default=None, help="only try the way that also averages weights"
    )
    way.add_argument(
        "--global-model", action="store_true", default=None, help="let the script's sites train one model"
    )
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
    kind = "global-model" if options.global_model or "global_model" in assigned else "codistilled"
    table: dict[str, Any] = {
        "name": "-".join(re.findall(r"[A-Za-z0-9]+", path.stem))[:40] or "script",
        "report": {"title": options.module or path.name},
        "group": {
            **({"module": options.module} if options.module else {"script": str(path)}),
            "script_arguments": options.arguments or [],
            "num_ranks": options.ranks or 1,
        },
        "arms": [{"name": kind, "kind": kind}, {"name": "alone", "kind": "alone"}],
    }
    waits = {} if "wait_s" in str(assigned.get("codistillation")) else {"wait_s": SUGGESTED_WAIT_S}
    if kind == "codistilled":
        table["arms"][0]["codistillation"] = waits
    averaged = {
        "name": "averaged",
        "kind": "codistilled",
        "codistillation": {"averaging_share": "auto"} | waits,
    }
    has_chosen = kind == "global-model" or "averaging_share" in str(assigned.get("codistillation"))
    if options.average and (has_chosen or "arms" in assigned):
        raise ConfigError("--set has chosen a way already: leave out --average")
    if options.average:
        table["arms"][0] = averaged
    elif not (has_chosen or assigned.keys() & {"arms", "search"}) and _may_average(assigned):
        table["arms"].insert(1, averaged)
        table["report"]["extra_arms"] = ["averaged"]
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


def _may_average(assigned: dict[str, Any]) -> bool:
    from p2pcodistill.core.config.codistillation import CodistillationConfig
    from p2pcodistill.core.config.strict import parse_model

    try:
        parse_model(
            CodistillationConfig, assigned.get("codistillation", {}) | {"averaging_share": "auto"}, source=""
        )
    except (ConfigError, TypeError):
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
