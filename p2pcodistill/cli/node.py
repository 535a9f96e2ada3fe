"""The command `node`: runs a site, or checks its file."""

from __future__ import annotations

import argparse
import contextlib
import gc
import os
import sys
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from p2pcodistill.assembly.features import feature, used_by
from p2pcodistill.cli.hooks import CommandHooks
from p2pcodistill.cli.new_run import (
    advising_new_run,
    another_training,
    naming_saved_weights,
    tell_what_comes_back,
)
from p2pcodistill.cli.node_ranks import GROUP_KEYS, add_ranks, ranks_in_words, use_device, with_group_flags
from p2pcodistill.cli.parsing import (
    CommandParser,
    Commands,
    add_set,
    add_ways,
    global_model_flag,
    require_file_first,
    seconds,
    with_way,
)
from p2pcodistill.errors import ConfigError, escaped

if TYPE_CHECKING:
    from p2pcodistill.assembly.config import NodeConfig
    from p2pcodistill.core.config.strict import Flags
    from p2pcodistill.core.node.workers.supervise import StopSwitch
    from p2pcodistill.core.telemetry.event import Event
    from p2pcodistill.core.telemetry.records import Record

_NO_PLUGINS = "PYDANTIC_DISABLE_PLUGINS"
_KEYS_OF_FLAGS: dict[str, tuple[str, ...]] = {
    **{name: (name,) for name in ("name", "listen", "peers", "identity", "topology", "run", "run_folder")},
    "task": ("task", "name"),
    "data": ("task", "data"),
    "baseline": ("trains_baseline",),
    "cross_site": ("cross_site",),
    "cards": ("cards", "fields"),
    "average": ("codistillation", "averaging_share"),
    "outer_optimizer": ("global_model", "outer_optimizer"),
    **{name: ("group", key) for name, key in GROUP_KEYS.items() if name != "arguments"},
}
_FEATURES_OF_FLAGS = {"follow": "consortium", "describe": "training", "evaluate": "training"}
_COULD_AVERAGE = (
    "This site learns from its neighbours' predictions only. Sites with the same architecture often gain more if all "
    "pass --average, or train a global model; codistillation.averaging_share = 0 hides this line."
)
_EPILOG = """\
examples:
  p2pcodistill node --name berlin --listen tcp://0.0.0.0:5600 \\
      --script train.py --ranks 8 --wait 600 --topology ring \\
      --peers 'lagos=tcp://lagos.example:5600#IDENTITY' \\
              'lima=tcp://lima.example:5600#IDENTITY' -- --lr 3e-4
  p2pcodistill node nodes/two-sites/berlin.toml
  p2pcodistill node --name berlin --listen tcp://0.0.0.0:5600 --data corpus/ \\
      --peers 'tokyo=tcp://tokyo.example:5600#IDENTITY'

IDENTITY is the line that 'p2pcodistill keygen NAME' printed at that site.

The first Ctrl-C asks the ranks to save a training checkpoint and exit, and a
second one kills them. Run the same command again to resume. Your own script has
to save and load that checkpoint itself, including codistiller.state_dict().
"""


def add_node(commands: Commands) -> None:
    """Add this command to those of the command line."""
    node = commands.add_parser(
        "node",
        usage="%(prog)s [FILE] [options] [-- ARGUMENT ...]",
        description="Run one site. The node launches your training script on the site's ranks, as torchrun does, and "
        "exchanges checkpoints with the nodes of the other sites. Settings come from FILE, from flags, or "
        "from both, and flags take precedence. The ARGUMENTs after -- are passed to your script.",
        epilog=_EPILOG,
    )
    node.add_argument(
        "file",
        metavar="FILE",
        nargs="?",
        type=Path,
        help="the site's configuration file (TOML); 'p2pcodistill examples' lists some",
    )
    add_set(node)
    training = node.add_argument_group("what to train, and on which devices")
    add_ranks(training)
    training.add_argument(
        "--task",
        metavar="TASK",
        help="train a built-in task instead of a script, such as table, text-classification or images (default: "
        "language-model)",
    )
    training.add_argument(
        "--data",
        metavar="PATH",
        nargs="+",
        action="extend",
        help="the training data of the built-in task: files or folders",
    )
    members = node.add_argument_group("the site and its peers")
    members.add_argument("--name", metavar="NAME", help="this site's name, which its peers use too")
    members.add_argument(
        "--listen", metavar="ADDRESS", help="address to listen on (default: tcp://127.0.0.1:5600)"
    )
    members.add_argument(
        "--peers",
        metavar="PEER",
        nargs="+",
        action="extend",
        help="the other sites, each in the form NAME=tcp://HOST:PORT#PUBLIC-IDENTITY; write NAME=#PUBLIC-IDENTITY "
        "for a site that accepts no connections and connects to this one",
    )
    members.add_argument(
        "--identity",
        metavar="FILE",
        help="the file with this site's secret key, from keygen (default: NAME.key)",
    )
    members.add_argument(
        "--topology",
        metavar="SPEC",
        help="the graph of which sites learn from which (default: full); see 'p2pcodistill topology --help'",
    )
    exchange = node.add_argument_group("training mode (default: codistillation) and synchronisation")
    add_ways(exchange, "also average this site's weights with its neighbours' weights")
    exchange.add_argument(
        "--wait",
        metavar="SECONDS",
        type=seconds,
        help="pause training while this site is ahead of the others, but stop waiting for a site that makes no "
        "progress for this long; a short run may then exchange more often (see codistillation.min_exchanges)",
    )
    run = node.add_argument_group("the run and its result")
    run.add_argument(
        "--run", metavar="RUN", help="name of the run, which must be the same at all sites (default: run)"
    )
    run.add_argument(
        "--run-folder",
        metavar="FOLDER",
        help="folder for checkpoints, logs and the final model (default: runs/RUN-NAME, from --run and --name)",
    )
    run.add_argument(
        "--baseline",
        action="store_true",
        default=None,
        help="after the run, train a local-only baseline, and report whether this site gained from the others",
    )
    run.add_argument(
        "--cross-site",
        action="store_true",
        default=None,
        help="cross-site evaluation: after the run, exchange final weights with all members that pass this flag, "
        "and test each model on this site's data; with --average, also save the mean of these models",
    )
    run.add_argument(
        "--cards",
        action="store_true",
        default=None,
        help="publish this site's progress, time left, links, and validation and test metrics to all members, for "
        "'status --all'; if FILE sets cards.fields, only those fields are published",
    )
    run.add_argument(
        "--follow",
        action="store_true",
        help="in a study (a series of runs): train each run that the lead submits, until the node is stopped",
    )
    instead = node.add_argument_group("instead of training")
    instead.add_argument(
        "--check",
        action="store_true",
        help="check the configuration and list every problem; if there is none, print a checksum of members, "
        "topology and model, which must be the same at all sites",
    )
    instead.add_argument(
        "--check-peers",
        action="store_true",
        help="like --check, and also test the connection to each peer for a few seconds; lists what to fix, in "
        "order",
    )
    instead.add_argument(
        "--describe",
        action="store_true",
        help="compute summary statistics of all members' tables (a paper's Table 1) with secure aggregation; "
        "needs [sums] in FILE",
    )
    instead.add_argument(
        "--evaluate",
        metavar="PATH",
        type=Path,
        nargs="+",
        help="evaluate a model (the first PATH) on this site's data (the other PATHs), and pool the metrics with "
        "the other members; needs [sums] in FILE",
    )
    instead.add_argument(
        "--job-key",
        metavar="KEY",
        type=Path,
        help="write the key file with which ranks that you launch yourself, such as with Slurm or torchrun, "
        "connect to this node; needs job.listen in FILE",
    )
    node.add_argument("--die-with-parent", metavar="PID", type=int, help=argparse.SUPPRESS)
    node.set_defaults(call=_node, arguments=None, if_unknown=" (put a script's own arguments after --)")


def settings_in(words: Sequence[str]) -> tuple[argparse.Namespace, dict[str, Any], Path]:
    """The options in these `words` of the command, the site's unchecked settings, and the folder from which their paths
    start. Raises UserError."""
    commands = argparse.ArgumentParser().add_subparsers(parser_class=CommandParser)
    add_node(commands)
    (parser := commands.choices["node"]).exit_on_error = False
    try:
        options, unknown = parser.parse_known_args([*words])
    except argparse.ArgumentError as error:
        raise ConfigError(str(error)) from None
    if unknown:
        raise ConfigError(f"unrecognized arguments: {' '.join(unknown)}{options.if_unknown}")
    return options, *_node_table(options)[:2]


def _node(options: argparse.Namespace) -> int:
    if options.die_with_parent is not None:
        from p2pcodistill.core.group.orphans import die_with_parent

        die_with_parent(options.die_with_parent)
    with _importing_quickly():
        import asyncio

        from p2pcodistill.assembly.node import FEATURES
        from p2pcodistill.core.config.site import run_folder_of
        from p2pcodistill.core.node.process import RESTARTING, Node
        from p2pcodistill.core.node.workers.program import require_program
        from p2pcodistill.core.runfolder import RunPaths
        from p2pcodistill.core.telemetry.state.ending import shows_finish
        from p2pcodistill.report.part import parts_of
        from p2pcodistill.report.terminal.progress import gain_in_words
        from p2pcodistill.report.terminal.tee import echoing
        from p2pcodistill.report.terminal.view import make_view

    if (options.check or options.check_peers) and options.job_key is None:
        return _check_node(options)
    with _importing_quickly():
        config, base_folder = _node_config(options)
        all_hooks = _hooks_of(config, options)
    if options.job_key is not None:
        return _write_job_key(config, base_folder, options.job_key)
    use_device(options.device, config.group.num_ranks)
    for hooks in all_hooks:
        if (status := hooks.run_instead(options, config, lambda: _node_config(options))) is not None:
            return status
    for hooks in all_hooks:
        hooks.prepare(options, config, base_folder)
    if config.trains and not config.uses_task:
        require_program(config.group, RunPaths(run_folder_of(config, base_folder)).group_spec, base_folder)

    baseline = None
    if config.trains_baseline and config.group.program is not None:
        from p2pcodistill.cli.baseline import ScriptBaseline

        baseline = ScriptBaseline(config, base_folder)
        if baseline.is_all_that_is_left():
            print(
                "The run has finished, so only its baseline is trained. To extend the run, leave out --baseline. "
                + another_training(config)
            )
            status = asyncio.run(baseline.conclude())
            of_result = _show_result(options, config, base_folder)
            return status or of_result

    tells_gain = baseline is not None and config.cards is not None and "gain" in config.cards.fields
    started_in = Path.cwd() if tells_gain else Path()  # the lone run changes the folder while the node runs

    def reload() -> NodeConfig:
        with contextlib.chdir(started_in) if tells_gain else contextlib.nullcontext():
            return _node_config(options)[0]

    title = f"{config.run}: {config.name}"
    if config.trains and config.job.listen is None and not (options.evaluate or options.describe):
        title += f" trains with {ranks_in_words(config)}"

    # Now, or the node would stand still for these imports at a feature's first event.
    list(parts_of(each for each in used_by(config) if each.events))

    async def run() -> int:
        with contextlib.ExitStack() as screen:
            view = screen.enter_context(make_view(title, sys.stdout, is_shared=options.tee))
            if options.tee:
                screen.enter_context(
                    echoing(RunPaths(run_folder_of(config, base_folder)).group_log, sys.stdout)
                )

            async def train_baseline(report: Callable[[Event], None], stop: StopSwitch) -> None:
                if baseline is not None and not baseline.was_tried:
                    screen.close()  # the lone run has a view of its own
                    await baseline.train_beside_node(report, stop)
                    screen.enter_context(view)

            start_steps: list[int] = []

            def show(record: Record) -> None:
                if record.get("event") == "training-started":
                    start_steps.append(record.get("start_step", 0))
                view.update(config.run, config.name, record)
                tell_what_comes_back(record, options.words, config, started_in / base_folder)

            node = Node(
                config,
                base_folder=started_in / base_folder,
                features=FEATURES,
                subscriber=show,
                reload=reload if options.file else None,
            )
            view.follow_node(config.run, config.name, node.state)
            # A built-in task is only back for its baseline, unless the run is extended. A script may train anew.
            is_back = config.trains_baseline and baseline is None and node.state.state == "finished"
            if is_back and not gain_in_words(node.state):
                node.served_step = node.state.step
            trains = config.trains and not (options.evaluate or options.describe)
            if finished_step := node.state.step if trains and shows_finish(node.state) else 0:
                print(f"This run has already finished, at step {finished_step}.")
            for line in filter(None, (*node.graph_notes, node.warning)):
                print(f"p2pcodistill: {line}", file=sys.stderr)
            if config.could_average and node.has_teachers and not (options.evaluate or options.describe):
                print(_COULD_AVERAGE)
            with (
                naming_saved_weights(node.run_folder, lambda: node.state),
                advising_new_run(options.words, config, base_folder, lambda: node.state.is_refused),
            ):
                while (outcome := await node.run(train_baseline if tells_gain else None)) is RESTARTING:
                    node = node.successor()
                    if baseline is not None:
                        baseline.follow(node.trust.config)
        for hooks in all_hooks if outcome.reason == "finished" else ():
            if (status := hooks.show_result(options, node.state, node.run_folder)) is not None:
                return status
        if config.group.program is not None:
            from p2pcodistill.report.site_baseline import set_outdated_aside

            set_outdated_aside(node.run_folder)
        status = outcome.exit_status
        if baseline is not None and not status:
            status = await baseline.conclude()
        is_repeated = finished_step > 0 and {*start_steps, node.state.step} == {finished_step}
        of_result = _show_result(options, config, started_in / base_folder, is_repeated=is_repeated)
        return status or of_result

    with contextlib.ExitStack() as contexts:
        for hooks in all_hooks:
            contexts.enter_context(hooks.launching(options))
        if baseline is not None:
            contexts.enter_context(baseline.comparing())
        return asyncio.run(run())


def _hooks_of(config: NodeConfig, options: argparse.Namespace) -> list[CommandHooks]:
    """A feature also answers for its flags if the site's file lacks it."""
    flagged = [feature(folder) for name, folder in _FEATURES_OF_FLAGS.items() if getattr(options, name)]
    made = dict.fromkeys(each.command_hooks for each in (*used_by(config), *flagged))
    return [make() for make in made if make]


def _show_result(
    options: argparse.Namespace, config: NodeConfig, base_folder: Path, *, is_repeated: bool = False
) -> int:
    """Returns the exit status that the result calls for."""
    from p2pcodistill.cli.node_result import lacks_result, show_result
    from p2pcodistill.core.config.site import run_folder_of

    folder = run_folder_of(config, base_folder)
    show_result(
        config,
        folder,
        options.file,
        has_model=not options.describe,
        words=options.words,
        is_repeated=is_repeated,
    )
    return ConfigError.exit_status if lacks_result(config, folder) else 0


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
    from p2pcodistill.core.config.site import JOB_KEY_VARIABLE, NODE_VARIABLE, identity_file_of
    from p2pcodistill.core.group.job.key import JobKey
    from p2pcodistill.core.identity import Identity
    from p2pcodistill.core.transport.base import split_address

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
    from p2pcodistill.assembly.plan import SitePlan
    from p2pcodistill.cli.checking.check import check_site, require_all, what_must_agree
    from p2pcodistill.cli.checking.check_peers import try_peers

    table, base_folder, source = _node_table(options)
    config = require_all(table, base_folder, source=source, flags=_flags_of(options))
    use_device(options.device, config.group.num_ranks)
    plan = SitePlan(config, base_folder=base_folder)
    for told in check_site(config, plan, base_folder):
        print(escaped(told), flush=True)
    status = try_peers(config, plan, sys.stdout) if options.check_peers else 0
    print(what_must_agree(config, plan))
    return status


def _node_config(options: argparse.Namespace) -> tuple[NodeConfig, Path]:
    from p2pcodistill.assembly.config import NodeConfig
    from p2pcodistill.cli.site_file import completed
    from p2pcodistill.core.config.strict import parse_model

    table, base_folder, source = _node_table(options)
    config = parse_model(NodeConfig, table, source=source, flags=_flags_of(options))
    return completed(config, base_folder), base_folder


def _flags_of(options: argparse.Namespace) -> Flags:
    """The keys that the command line has given, so that their mistakes are not blamed on the file."""
    from p2pcodistill.core.config.strict import flags_of

    given = {
        keys: f"--{name.replace('_', '-')}"
        for name, keys in _KEYS_OF_FLAGS.items()
        if getattr(options, name) is not None
    }
    return given | flags_of(options.set)


def _node_table(options: argparse.Namespace) -> tuple[dict[str, Any], Path, str]:
    """All settings of a site, the folder from which their paths start, and what to call them in messages."""
    from p2pcodistill.assembly.config.tasks.base import entry_in
    from p2pcodistill.cards.config import fields_of_flag
    from p2pcodistill.cli.site_file import completed_table
    from p2pcodistill.core.config.codistillation import CHOSEN_PACE, USUAL_MIN_EXCHANGES
    from p2pcodistill.core.config.site import parse_peer
    from p2pcodistill.core.config.strict import load_toml, override
    from p2pcodistill.core.topology.build import located

    program = [name for name in (options.script, options.module) if name is not None]
    require_file_first(options.file, options.peers, options.data, program)
    if options.file and options.file.suffix == ".py":
        raise ConfigError(f"FILE is for a site's settings: write --script {options.file}")
    table: dict[str, Any] = load_toml(options.file) if options.file else {}
    # Relative paths in a file start from the file's folder, those in flags from the current one.
    base_folder = options.file.parent if options.file else Path()
    flags = {
        "name": options.name,
        "listen": options.listen,
        "topology": options.topology and located(options.topology, Path()),
        "run": options.run,
        "trains_baseline": options.baseline,
        "cross_site": options.cross_site,
        "identity": options.identity and str(Path(options.identity).absolute()),
        "run_folder": options.run_folder and str(Path(options.run_folder).absolute()),
    }
    table |= {key: value for key, value in flags.items() if value is not None}
    if options.peers is not None:
        table["peers"] = [parse_peer(text).model_dump() for text in options.peers]
    if (options.task, options.data) != (None, None) and isinstance(
        task := table.setdefault("task", {}), dict
    ):
        if options.task is not None:
            task["name"] = options.task
        if options.data is not None:
            task["data"] = [str(entry_in(Path(), Path(entry))) for entry in options.data]
    table = with_way(with_group_flags(table, options, base_folder), options)
    if not any(key.lower() == "name" for key in table):  # `Name` is named as a misspelling below
        if "membership" in table:
            raise ConfigError(
                f"{options.file} is the run's file: give the site's own, which `p2pcodistill accept` writes"
            )
        raise ConfigError("a node needs a name: pass --name NAME, or a FILE that has one")
    source = str(options.file) if options.file else "the command line"
    both = f"{source} with --set" if options.file and options.set else source
    table = completed_table(table, base_folder, both)
    if options.cards and isinstance(cards := table.setdefault("cards", {}), dict):
        cards.setdefault("fields", fields_of_flag(is_private="privacy" in table))
    if (flag := global_model_flag(options)) and "global_model" not in table:
        raise ConfigError(f"the lead has signed this run without a global model: leave out {flag}")
    group = table.get("group")
    if options.arguments and isinstance(group, dict) and not group.keys() & {"script", "module"}:
        raise ConfigError(
            f"what follows -- is for a script, but there is none: give --script, or put {options.arguments[0]} before --"
        )
    if options.wait is not None:
        way = "global_model" if "global_model" in table else "codistillation"
        table = override(table, [f"{way}.wait_s={options.wait}"])
        # Earlier releases had `global_model.wait_s`, so that key is no consent to more exchanges. The flag is.
        keys = table.get("codistillation", {})
        if options.wait and way == "global_model" and isinstance(keys, dict) and CHOSEN_PACE.isdisjoint(keys):
            table = override(table, [f"codistillation.min_exchanges={USUAL_MIN_EXCHANGES}"])
    return table, base_folder, source
