"""The command line: parse the arguments, call one function, turn errors into one line and an exit status.

Exit status:

- 0: finished;
- 1: the machine failed and another start may help, or, with a traceback, a bug;
- 2: something the user has to fix, which one line on standard error describes; also for a node whose training has finished
  without an exchange that was meant to happen;
- 3: the workers kept crashing;
- 128 + signal: stopped.
"""

from __future__ import annotations

import argparse
import contextlib
import gc
import io
import os
import shlex
import signal
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from p2pcodistill.cli.consortium.arguments import add_consortium
from p2pcodistill.cli.tools import add_tools
from p2pcodistill.errors import ConfigError, MachineError, UserError, escaped, may_pass

if TYPE_CHECKING:
    from p2pcodistill.config.site import NodeConfig

USER_ERROR_STATUS = UserError.exit_status
_NO_PLUGINS = "PYDANTIC_DISABLE_PLUGINS"

_DESCRIPTION = """\
Federated learning without a server. Each site trains on its own data, and sends
signed, compressed updates straight to the others. The sites either end with one
global model, or keep their own models and learn from each other's predictions
(codistillation).
"""
_EPILOG = """\
getting started:
  p2pcodistill simulate pair                    try two sites on this machine
  p2pcodistill new trial --lead berlin ...      begin a run, and write its invitation
  p2pcodistill accept trial.run.toml ...        take part in it, at another site
  p2pcodistill admit berlin.toml LINE           admit that site, at the lead
  p2pcodistill node berlin.toml                 run the site
  p2pcodistill status runs/trial-berlin         see how it is doing
  p2pcodistill evaluate RUN test.csv            measure the model that it has trained
  p2pcodistill topology ring:8                  see what a graph of sites costs
  p2pcodistill report RUN RUN                   compare two runs

'p2pcodistill COMMAND --help' describes the options of a command.
"""
_NODE_EPILOG = """\
examples:
  p2pcodistill node nodes/two-sites/berlin.toml
  p2pcodistill node --name berlin --listen tcp://0.0.0.0:5600 --data corpus/ \\
      --peers 'tokyo=tcp://tokyo.example:5600#p2p1-...'

The first Ctrl-C lets the workers write a checkpoint and exit; a second one stops
them at once. Run the same command again to resume from the last checkpoint.
"""
_SIMULATE_EPILOG = """\
examples:
  p2pcodistill simulate pair
  p2pcodistill simulate simulations/pair.toml --data corpus/
  p2pcodistill simulate --resume latest

A simulation that was stopped, be it by Ctrl-C, kill or a reboot, can be resumed in
its run folder. Arms and trials that had finished are not run again.
"""


def main(arguments: Sequence[str] | None = None) -> int:
    """Run one command and return the exit status."""
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):  # not every terminal or log can show every character
            stream.reconfigure(errors="replace")
    options = _parser().parse_args(arguments)
    if sys.platform == "win32":
        print("p2pcodistill: Windows is not supported: use Linux, or WSL on Windows", file=sys.stderr)
        return USER_ERROR_STATUS
    try:
        status: int = options.call(options)
        sys.stdout.flush()
    except UserError as error:
        print(f"p2pcodistill: {error}", file=sys.stderr)
        return MachineError.exit_status if may_pass(error) else error.exit_status
    except BrokenPipeError:  # the reader closed the pipe, as `head` does
        _drop_output()
        return 128 + signal.SIGPIPE
    except OSError as error:  # for example a full disk, a missing permission, or a folder in place of a file
        where = escaped(f"{error.filename}: ") if error.filename else ""
        print(f"p2pcodistill: {where}{error.strerror or error}", file=sys.stderr)
        return MachineError.exit_status if may_pass(error) else USER_ERROR_STATUS
    except KeyboardInterrupt:  # while starting or reporting; a running node handles signals itself
        return 128 + signal.SIGINT
    return status


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="p2pcodistill",
        description=_DESCRIPTION,
        epilog=_EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--version", action=_Version, help="show the version and exit")
    commands = parser.add_subparsers(title="commands", metavar="COMMAND", required=True)

    keygen = commands.add_parser(
        "keygen",
        help="create a site's identity",
        description="Write the site's secret identity to NAME.key and print its public identity, which the other sites "
        "need. If the file exists, it is kept, and its public identity is printed again.",
    )
    keygen.add_argument("name", metavar="NAME", help="the site's name, as its peers will call it")
    keygen.add_argument(
        "--out", metavar="FILE", type=Path, help="file for the secret identity (default: NAME.key)"
    )
    keygen.set_defaults(call=_keygen)

    add_consortium(commands)

    node = commands.add_parser(
        "node",
        usage="%(prog)s [FILE] [options]",
        help="run a site: train, and exchange checkpoints with its peers",
        description="Run one site. Settings come from FILE, from flags, or from both: flags take precedence.",
        epilog=_NODE_EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    node.add_argument(
        "file", metavar="FILE", nargs="?", type=Path, help="the site's file (TOML); see nodes/ for examples"
    )
    node.add_argument("--name", metavar="NAME", help="this site's name, as its peers call it")
    node.add_argument(
        "--listen", metavar="ADDRESS", help="address to listen on (default: tcp://127.0.0.1:5600)"
    )
    node.add_argument(
        "--peers",
        metavar="PEER",
        nargs="+",
        action="extend",
        help="the other sites, each as NAME=tcp://HOST:PORT#PUBLIC-IDENTITY, or as NAME=#PUBLIC-IDENTITY if it can only "
        "connect to this one",
    )
    node.add_argument(
        "--identity", metavar="FILE", help="the site's secret identity, made by keygen (default: NAME.key)"
    )
    node.add_argument(
        "--topology",
        metavar="SPEC",
        help="who teaches whom (default: pair); see 'p2pcodistill topology --help'",
    )
    node.add_argument(
        "--task",
        metavar="TASK",
        help="what to train, such as table, text-classification or images (default: language-model)",
    )
    node.add_argument(
        "--data", metavar="PATH", nargs="+", action="extend", help="files or folders to train on"
    )
    node.add_argument("--run", metavar="RUN", help="name of the run, the same at all sites (default: run)")
    node.add_argument(
        "--run-folder",
        metavar="FOLDER",
        help="folder for checkpoints, logs and the model (default: runs/RUN-NAME)",
    )
    _add_set(node)
    node.add_argument(
        "--check",
        action="store_true",
        help="start nothing: list all that keeps the site from starting, or print a code for members, topology and "
        "model that has to be the same at all sites",
    )
    node.add_argument(
        "--check-peers",
        action="store_true",
        help="also try the link with each peer for some seconds, and list what to fix, in order",
    )
    node.add_argument(
        "--describe",
        action="store_true",
        help="train nothing: together with the other members, describe the pooled rows of a table (Table 1); needs [sums]",
    )
    node.add_argument(
        "--evaluate",
        metavar="PATH",
        type=Path,
        nargs="+",
        help="train nothing: score a model (the first PATH) on this site's data (the others), together with the other "
        "members; needs [sums]",
    )
    node.add_argument(
        "--job-key",
        metavar="KEY",
        type=Path,
        help="start nothing: write to this file the key with which a job that you launch attaches to the node (job.listen)",
    )
    node.add_argument("--die-with-parent", metavar="PID", type=int, help=argparse.SUPPRESS)
    node.set_defaults(call=_node)

    simulate = commands.add_parser(
        "simulate",
        usage="%(prog)s [FILE] [options]",
        help="run several sites on this machine and compare them with baselines",
        description="Run a scenario on this machine, with real nodes or in virtual time, and write a report.",
        epilog=_SIMULATE_EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    simulate.add_argument(
        "file",
        metavar="FILE",
        nargs="?",
        type=Path,
        help="the scenario: a file (TOML), or the name of one in simulations/, such as pair",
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
    _add_set(simulate)
    simulate.set_defaults(call=_simulate)

    add_tools(commands)
    return parser


def _add_set(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--set",
        metavar="KEY=VALUE",
        action="append",
        default=[],
        help="override any key of the file, such as training.num_steps=500; may be repeated",
    )


class _Version(argparse.Action):
    def __init__(self, option_strings: Sequence[str], dest: str, **keywords: Any) -> None:
        super().__init__(option_strings, dest, nargs=0, **keywords)

    def __call__(self, parser: argparse.ArgumentParser, *_: object) -> None:
        import p2pcodistill
        from p2pcodistill.gossip.messages import OLDEST_PROTOCOL_VERSION, PROTOCOL_VERSION

        spoken = f"{OLDEST_PROTOCOL_VERSION} to {PROTOCOL_VERSION}"
        print(f"p2pcodistill {p2pcodistill.__version__} (speaks versions {spoken} of the protocol)")
        parser.exit()


def _keygen(options: argparse.Namespace) -> int:
    from p2pcodistill.identity import Identity, check_site_name

    path: Path = options.out or Path(f"{check_site_name(options.name)}.key")
    if path.exists():
        identity = Identity.load(path)
        print(f"{path} already exists and is kept: move it away to create a new identity", file=sys.stderr)
    else:
        identity = Identity.generate()
        identity.save(path)
        print(f"secret identity of {options.name}: {path} (keep it on this machine)", file=sys.stderr)
    print("public identity, for the other sites:", file=sys.stderr)
    print(identity.public)
    return 0


def _node(options: argparse.Namespace) -> int:
    if options.die_with_parent is not None:
        from p2pcodistill.group.orphans import die_with_parent

        die_with_parent(options.die_with_parent)
    with _importing_quickly():
        import asyncio

        from p2pcodistill.cli.describe import describing, print_table_one, require_describable
        from p2pcodistill.cli.evaluate_together import evaluating, print_evaluation, require_evaluable
        from p2pcodistill.node import Node
        from p2pcodistill.node.process import RESTARTING
        from p2pcodistill.report.terminal.live import make_view
        from p2pcodistill.tasks.data_summary import overview_of
        from p2pcodistill.tasks.preflight import require_own_data
        from p2pcodistill.telemetry.state.ending import tell_endings

    if (options.check or options.check_peers) and options.job_key is None:
        return _check_node(options)
    config, base_folder = _node_config(options)
    if options.job_key is not None:
        return _write_job_key(config, base_folder, options.job_key)
    if options.describe:
        require_describable(config)
    if options.evaluate:
        require_evaluable(config, options.evaluate)
    elif config.uses_task:
        require_own_data(config, base_folder)
        for warning in overview_of(config.task.located_in(base_folder)).warnings:
            print(f"p2pcodistill: {escaped(warning)}", file=sys.stderr)

    async def run() -> int:
        with make_view(f"{config.run}: {config.name}", sys.stdout) as view:
            node = Node(
                config,
                base_folder=base_folder,
                subscriber=lambda record: view.update(config.run, config.name, record),
                reload=(lambda: _node_config(options)[0]) if options.file else None,
            )
            if node.warning is not None:
                print(f"p2pcodistill: {node.warning}", file=sys.stderr)
            while (outcome := await node.run()) is RESTARTING:
                node = node.successor()
        if outcome.reason == "finished" and options.evaluate:
            print_evaluation(node.run_folder)
            return 0
        if outcome.reason == "finished":
            for told in tell_endings(config.name, node.state):
                print(f"p2pcodistill: {told}", file=sys.stderr)
            if options.describe:
                print_table_one(node.run_folder)
        folder, here = node.run_folder, Path.cwd()
        folder = folder.relative_to(here) if folder.is_relative_to(here) else folder
        hint = (
            "" if config.only_relays else f" (for a report: p2pcodistill report {shlex.quote(str(folder))})"
        )
        told = f"run folder: {folder}{hint}"
        try:
            print(told, flush=True)
        except OSError:  # nobody reads the output any more, which must not change the exit status
            _drop_output()
        return outcome.exit_status

    with describing(options.describe), evaluating(options.evaluate):
        return asyncio.run(run())


@contextlib.contextmanager
def _importing_quickly() -> Iterator[None]:
    """Spare imports two searches that find nothing: the garbage collector's among what they make, which lasts as long as the
    process, and pydantic's for plugins among all installed packages. Workers inherit neither setting."""
    was_collecting, had_choice = gc.isenabled(), _NO_PLUGINS in os.environ
    gc.disable()
    os.environ.setdefault(_NO_PLUGINS, "1")
    try:
        yield
    finally:
        if not had_choice:
            del os.environ[_NO_PLUGINS]
        gc.freeze()
        if was_collecting:
            gc.enable()


def _write_job_key(config: NodeConfig, base_folder: Path, path: Path) -> int:
    from p2pcodistill.config.site import JOB_KEY_VARIABLE, NODE_VARIABLE, identity_file_of
    from p2pcodistill.group.job.key import JobKey
    from p2pcodistill.identity import Identity
    from p2pcodistill.transport.base import split_address

    if config.job.listen is None:
        raise ConfigError(
            f'{config.name} takes no job: add a table [job] with listen = "tcp://0.0.0.0:5610" to its file'
        )
    _, port = split_address(config.job.listen)
    identity = Identity.load(identity_file_of(config, base_folder))
    JobKey.of(identity, run=config.run, site=config.name).save(path)
    print(
        f"secret key for jobs of {config.name} in the run {config.run}: {path}. On each machine of the job, set"
    )
    print(
        f"  {JOB_KEY_VARIABLE} to its path, and {NODE_VARIABLE} to tcp://HOST:{port}, with the node's machine"
    )
    return 0


def _check_node(options: argparse.Namespace) -> int:
    from p2pcodistill.cli.check import check_site, require_all, what_must_agree
    from p2pcodistill.cli.check_peers import try_peers
    from p2pcodistill.node.plan import SitePlan

    table, base_folder, source = _node_table(options)
    config = require_all(table, base_folder, source=source)
    plan = SitePlan(config, base_folder=base_folder)
    for told in check_site(config, plan, base_folder):
        print(escaped(told), flush=True)
    status = try_peers(config, plan, sys.stdout) if options.check_peers else 0
    print(what_must_agree(config, plan))
    return status


def _drop_output() -> None:
    """Discard further output. Otherwise the interpreter would complain about the closed pipe at exit."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


def _node_config(options: argparse.Namespace) -> tuple[NodeConfig, Path]:
    from p2pcodistill.config.site import NodeConfig
    from p2pcodistill.config.strict import parse_model
    from p2pcodistill.consortium.standing import among_members

    table, base_folder, source = _node_table(options)
    return among_members(parse_model(NodeConfig, table, source=source), base_folder), base_folder


def _node_table(options: argparse.Namespace) -> tuple[dict[str, Any], Path, str]:
    """All settings of a site, the folder from which their paths start, and what to call them in messages."""
    from p2pcodistill.config.site import parse_peer
    from p2pcodistill.config.strict import load_toml, override
    from p2pcodistill.config.tasks import entry_in
    from p2pcodistill.consortium.standing import with_run_file
    from p2pcodistill.topology.build import map_files

    _require_file_first(options.file, options.peers, options.data)
    table: dict[str, Any] = load_toml(options.file) if options.file else {}
    # Relative paths in a file start from the file's folder, those in flags from the current one.
    base_folder = options.file.parent if options.file else Path()
    flags = {
        "name": options.name,
        "listen": options.listen,
        "topology": options.topology and map_files(options.topology, lambda path: str(Path(path).absolute())),
        "run": options.run,
        "identity": options.identity and str(Path(options.identity).absolute()),
        "run_folder": options.run_folder and str(Path(options.run_folder).absolute()),
    }
    table |= {key: value for key, value in flags.items() if value is not None}
    if options.peers is not None:
        table["peers"] = [parse_peer(text).model_dump() for text in options.peers]
    task = table.setdefault("task", {})
    if isinstance(task, dict):
        if options.task is not None:
            task["name"] = options.task
        if options.data is not None:
            task["data"] = [str(entry_in(Path(), Path(entry))) for entry in options.data]
    table = override(table, options.set)
    if not any(key.lower() == "name" for key in table):  # `Name` is named as a misspelling below
        if "membership" in table:
            raise ConfigError(
                f"{options.file} is the run's file: give the site's own, which `p2pcodistill accept` writes"
            )
        raise ConfigError("a node needs a name: pass --name NAME, or a FILE that has one")
    source = str(options.file) if options.file else "the command line"
    return with_run_file(table, base_folder, source=source), base_folder, source


def _require_file_first(file: Path | None, *lists: Sequence[str | Path] | None) -> None:
    """Raise ConfigError if the FILE was taken for the last value of an option before it, or if a value is empty."""
    for values in filter(None, lists):
        if file is None and str(values[-1]).endswith(".toml"):
            raise ConfigError(
                f"put {values[-1]} before the options: it was taken for a value of the last one"
            )
        if "" in values:
            raise ConfigError("an option has an empty value: is a variable of your shell not set?")


def _simulate(options: argparse.Namespace) -> int:
    from p2pcodistill.simulation.processes.run import resume, simulate

    _require_file_first(options.file, options.data)
    if options.resume is not None:
        for given, flag in (
            (options.file, "FILE"),
            (options.set, "--set"),
            (options.data, "--data"),
            (options.namespaces, "--namespaces"),
        ):
            if given:
                raise ConfigError(
                    f"--resume continues the scenario in the run folder as it was started: leave out {flag}"
                )
        return resume(options.resume, run_root=options.runs, stream=sys.stdout)
    if options.file is None:
        raise ConfigError("simulate needs a scenario: pass FILE, or --resume RUN to continue one")
    return simulate(
        options.file,
        data=options.data or (),
        overrides=options.set,
        run_root=options.runs,
        stream=sys.stdout,
        in_namespaces=options.namespaces,
    )
