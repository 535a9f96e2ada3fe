"""The arguments of the commands of a run that one site leads: `new`, `accept`, `admit`, `revoke`, `invite`, `hand-over`,
`members` and `submit`."""

from __future__ import annotations

import argparse
import importlib
from collections.abc import Callable, Sequence
from pathlib import Path

from p2pcodistill.cli.parsing import Commands, add_set, add_ways

_NEW_EPILOG = """\
examples:
  p2pcodistill new trial --lead berlin --address berlin.example:5600 \\
      --task text-classification --classes negative positive \\
      --pretrained distilbert/distilbert-base-uncased --data notes.csv
  p2pcodistill new trial --sites berlin tokyo

With a lead, each other site then runs 'accept' on the run file, the lead runs
'admit' on the lines that they send back, and every site starts its 'node'.
"""
_ACCEPT_EPILOG = """\
examples:
  p2pcodistill accept trial.run.toml --name tokyo --data notes.csv
  p2pcodistill accept trial.run.toml --name hub --only-relays \\
      --address hub.example:443

To accept a newer version of the same run file, pass only --name.
"""
_HAND_OVER_EPILOG = """\
examples:
  p2pcodistill hand-over berlin.toml --new-key /media/stick/lead.key
  p2pcodistill hand-over berlin.toml --to tokyo --key /media/stick/lead.key
"""
_SUBMIT_EPILOG = """\
examples:
  p2pcodistill submit berlin.toml fold=0,1,2,3,4 rate=0.003
  p2pcodistill submit berlin.toml --repeat 2 --without tokyo
  p2pcodistill submit berlin.toml --cancel 4 5
"""
_CHANGE = (
    "The nodes pass the new list on to each other. Each node then restarts its ranks from their last "
    "training checkpoint, with the new members."
)


def add_commands(commands: Commands) -> None:
    """Add these commands to those of the command line."""
    _add_new(commands)
    _add_accept(commands)

    admit = commands.add_parser(
        "admit",
        description=f"As the lead, add sites to the signed member list, or change their addresses. {_CHANGE}",
    )
    add_lead_file(admit)
    admit.add_argument(
        "lines",
        metavar="LINE",
        nargs="+",
        help="the line that 'accept' printed at the site, or a file that contains it",
    )
    admit.set_defaults(call=_calling("admit", "admit"), escape=_escape_pieces)

    revoke = commands.add_parser(
        "revoke",
        description="As the lead, remove sites from the signed member list. Their keys can never be admitted again. With "
        "a global model, the other sites roll back to the last checkpoint without the removed sites' "
        f"contributions, unless you pass --keep. {_CHANGE}",
    )
    add_lead_file(revoke)
    revoke.add_argument("names", metavar="NAME", nargs="+", help="the name of a member")
    revoke.add_argument(
        "--keep",
        action="store_true",
        help="keep the site's contribution in the global model, for example if it lost its key or left on good "
        "terms; revoke it again without --keep to remove the contribution",
    )
    _add_from(
        revoke,
        "the checkpoint to roll back to (default: this site's last one without the removed contributions)",
    )
    revoke.add_argument(
        "--dry-run", action="store_true", help="change nothing, and only show how much training would be lost"
    )
    revoke.add_argument(
        "--yes", action="store_true", help="do not ask for confirmation before training is discarded"
    )
    revoke.set_defaults(call=_calling("revoke", "revoke"))

    invite = commands.add_parser(
        "invite",
        description="As the lead, sign the run file again after editing it. If its settings have changed, every site has "
        "to accept it again.",
    )
    add_lead_file(invite)
    invite.set_defaults(call=_calling("invite", "invite"))

    _add_submit(commands)
    _add_continue(commands)
    _add_hand_over(commands)

    members = commands.add_parser(
        "members",
        description="Show the newest signed member list that this site has received.",
    )
    _add_file(members, "the site's configuration file")
    pin = members.add_mutually_exclusive_group()
    pin.add_argument(
        "--pin",
        action="store_true",
        help="pin the list: ignore members that the lead adds from now on, but still apply revocations",
    )
    pin.add_argument("--unpin", action="store_true", help="accept the lead's changes again")
    members.set_defaults(call=_calling("members", "show_members"))


def _add_submit(commands: Commands) -> None:
    submit = commands.add_parser(
        "submit",
        description="As the lead of a study, queue one run for each combination of the parameter values. Sites that were "
        "started with 'node --follow' train these runs one after the other.",
        epilog=_SUBMIT_EPILOG,
    )
    add_lead_file(submit, "the lead's configuration file")
    submit.add_argument(
        "values",
        metavar="NAME=VALUES",
        nargs="*",
        help="a parameter of the study and its value, or several values separated by commas",
    )
    for flag, metavar, help_text in (
        (
            "--repeat",
            "RUN",
            "queue these runs again, and cancel those of them that have not ended; RUN is a number, a name, "
            "'incomplete', or 'open' for all that are queued or running",
        ),
        ("--without", "SITE", "leave these sites out of the new runs"),
        ("--cancel", "RUN", "stop these runs, or remove them from the queue"),
    ):
        submit.add_argument(flag, metavar=metavar, nargs="+", action="extend", default=[], help=help_text)
    submit.add_argument(
        "--resume",
        action="store_true",
        help="resume the queue, which pauses after two consecutive failures at one site",
    )
    submit.add_argument(
        "--wait",
        action="store_true",
        help="block until the new runs have ended or are paused; the exit status is 2 unless all are complete",
    )
    submit.add_argument("--json", action="store_true", help="print the new runs as one JSON object")
    submit.set_defaults(call=_calling("submit", "submit"), if_unknown="; put the values right after FILE")


def _add_continue(commands: Commands) -> None:
    go_on = commands.add_parser(
        "continue",
        description="Start the next stage of a run, for example with new data, more steps or new members. If the run has "
        "a lead, the lead runs this command to sign a new run file, which every site then accepts. Otherwise, "
        "every site runs it on its own configuration file. Then start the nodes as usual. With only --from, "
        "the run rolls back to that checkpoint instead, and if it has a lead, the other members follow "
        "automatically.",
    )
    add_lead_file(go_on)
    go_on.add_argument(
        "--steps",
        metavar="STEPS",
        type=int,
        help="number of optimizer steps in this stage (default: as in the previous stage)",
    )
    go_on.add_argument(
        "--stage",
        metavar="NUMBER",
        type=int,
        help="number of the stage (default: the run folder's stage plus one)",
    )
    _add_from(go_on, "start from this checkpoint of the global model; 'initial' means the initial weights")
    go_on.add_argument(
        "--rate-factor",
        metavar="FACTOR",
        type=float,
        help="with --from: multiply the sites' learning rates by this, at most 1 (default: as in the last rollback)",
    )
    go_on.add_argument(
        "--rollback",
        metavar="NUMBER",
        type=int,
        help="with --from: the number of this rollback (default: the next one)",
    )
    go_on.set_defaults(call=_calling("continue_run", "continue_run"))


def _add_from(parser: argparse.ArgumentParser, help_text: str) -> None:
    parser.add_argument("--from", dest="checkpoint", metavar="DIGEST", help=help_text)


def _add_hand_over(commands: Commands) -> None:
    hand_over = commands.add_parser(
        "hand-over",
        description="As the lead, transfer the right to sign the run file, either to a key that is stored away from the "
        "node or to another member. The sites switch automatically, and accept no further member list from "
        "the old key.",
        epilog=_HAND_OVER_EPILOG,
    )
    add_lead_file(hand_over)
    hand_over.add_argument(
        "--to", metavar="NAME", help="the member that becomes the lead (default: the current lead)"
    )
    hand_over.add_argument(
        "--new-key",
        metavar="KEY",
        help="the new signing key: a key file, which is created if it does not exist, or a public identity from "
        "'keygen' (default: that member's site key)",
    )
    hand_over.set_defaults(call=_calling("hand_over", "hand_over"))


def _add_new(commands: Commands) -> None:
    new = commands.add_parser(
        "new",
        description="Create the files of a new run in FOLDER, whose name becomes the run's name. With --lead, this site "
        "leads a consortium: the command writes the run file, which is the invitation for the other sites, "
        "and the lead's configuration file and key. Without --lead, it writes a configuration file for each "
        "of --sites, which you complete by hand.",
        epilog=_NEW_EPILOG,
    )
    new.add_argument("folder", metavar="FOLDER", type=Path, help="folder for the files, such as trial")
    add_ways(
        new,
        "instead of a global model: each site keeps its own model, codistils, averages weights with its "
        "neighbours and waits for slower ones",
    )
    run = new.add_argument_group("the run, with --lead")
    run.add_argument(
        "--lead", dest="name", metavar="NAME", help="this site's name; as the lead, it admits the other sites"
    )
    run.add_argument(
        "--task",
        metavar="TASK",
        help="the built-in task that all sites train, such as table or text-classification",
    )
    run.add_argument(
        "--classes", metavar="CLASS", nargs="+", help="the class labels, as they are spelled in the data"
    )
    run.add_argument("--steps", metavar="STEPS", type=int, help="length of the run in optimizer steps")
    run.add_argument(
        "--topology", metavar="SPEC", help="the name of the graph that connects the sites (default: full)"
    )
    run.add_argument(
        "--last-day", metavar="DATE", help="the last day on which nodes may run, such as 2027-03-31"
    )
    run.add_argument(
        "--no-global-model",
        action="store_true",
        help="use codistillation instead of a global model: all sites start from the same weights, but each keeps "
        "its own model",
    )
    run.add_argument(
        "--max-runs",
        metavar="COUNT",
        type=int,
        help="create a study: a series of up to this many runs, which the lead submits",
    )
    run.add_argument(
        "--parameter",
        metavar="NAME=VALUES",
        action="append",
        default=[],
        help="a parameter that the lead may vary in a study, with its allowed values, such as fold=0..4, "
        "rate=0.0001..0.1 or optimizer=adam,sgd; may be repeated",
    )
    _add_own(
        new.add_argument_group("the lead's site, with --lead"),
        "the model to fine-tune: its name on the Hugging Face Hub, or a folder",
    )
    by_hand = new.add_argument_group("without a lead")
    by_hand.add_argument(
        "--sites", metavar="NAME", nargs="+", help="names of the sites (default: north south)"
    )
    by_hand.add_argument(
        "--kind",
        choices=("classifier", "language-model", "pretraining", "script"),
        help="what to train: a pretrained text classifier (the default), a pretrained language model, a language "
        "model from scratch (pretraining), or your own script",
    )
    new.set_defaults(call=_calling("new", "new"))


def _add_accept(commands: Commands) -> None:
    accept = commands.add_parser(
        "accept",
        description="Accept the lead's invitation to a run. The command shows what the run file requires of this site, "
        "writes the site's configuration file and key into the current folder, and prints one line for you to "
        "send back to the lead. Nothing leaves the site until you start its node.",
        epilog=_ACCEPT_EPILOG,
    )
    accept.add_argument("run_file", metavar="RUN_FILE", type=Path, help="the run file that the lead sent")
    accept.add_argument("--name", metavar="NAME", required=True, help="this site's name in the run")
    accept.add_argument(
        "--lead-key", metavar="FINGERPRINT", help="refuse the file unless the lead's key has this fingerprint"
    )
    accept.add_argument(
        "--dry-run",
        action="store_true",
        help="write nothing, and only show what the site would agree to and what has changed",
    )
    _add_own(
        accept,
        "a folder with a local copy of the run's pretrained model, instead of downloading it from the Hub",
    )
    accept.set_defaults(call=_calling("accept", "accept"))


def _add_own(parser: argparse._ActionsContainer, pretrained_help: str) -> None:
    parser.add_argument(
        "--data",
        metavar="PATH",
        nargs="+",
        action="extend",
        help="this site's training data: files or folders",
    )
    parser.add_argument(
        "--data-frame",
        action="store_true",
        help="instead of --data: you will pass a data frame to p2pcodistill.run_site in Python",
    )
    parser.add_argument(
        "--address",
        metavar="HOST:PORT",
        help="the address at which other sites can reach this one (default: none, so the site only makes outgoing "
        "connections)",
    )
    parser.add_argument(
        "--listen",
        metavar="ADDRESS",
        help="address to listen on (default: the port of --address, on all interfaces)",
    )
    parser.add_argument("--proxy", metavar="URL", help="connect to the other sites through this proxy")
    parser.add_argument("--pretrained", metavar="MODEL", help=pretrained_help)
    parser.add_argument("--label-column", metavar="COLUMN", help="the column with the labels")
    parser.add_argument("--text-column", metavar="COLUMN", help="the column with the texts")
    parser.add_argument(
        "--script", metavar="FILE", help="this site's training script, in a run without a built-in task"
    )
    parser.add_argument(
        "--arguments",
        metavar="WORDS",
        help="the script's arguments, in quotes; in a study, such as '--fold {fold}'",
    )
    parser.add_argument(
        "--only-relays", action="store_true", help="do not train, and only relay the other sites' messages"
    )
    parser.add_argument(
        "--only-tests",
        action="store_true",
        help="do not train, and only test the other sites' models with --script",
    )
    parser.add_argument(
        "--cross-site",
        action="store_true",
        help="cross-site evaluation: after the run, exchange final weights with all members that agree to it, and "
        "test their models",
    )
    parser.add_argument(
        "--cards",
        action="store_true",
        help="publish a status card to all members, with this site's progress, connections and validation metrics",
    )
    parser.add_argument(
        "--baseline",
        action="store_true",
        help="after the run, train a local-only baseline, and report whether this site gained from the others",
    )
    add_set(parser, "set any other key, such as group.device=cuda")


def add_lead_file(
    parser: argparse.ArgumentParser,
    whose: str = "the run file (with --key), or the lead's configuration file",
) -> None:
    """Add `file` and `key` to the arguments of a command that signs: see `signing.signing`."""
    _add_file(parser, whose)
    parser.add_argument(
        "--key",
        metavar="KEY_FILE",
        type=Path,
        help="the lead's signing key, if it is not the site's key",
    )


def _add_file(parser: argparse.ArgumentParser, whose: str) -> None:
    parser.add_argument("file", metavar="FILE", type=Path, help=f"{whose}, such as berlin.toml")


def _escape_pieces(arguments: Sequence[str]) -> list[str]:
    from p2pcodistill.consortium.commands.admit import escape_pieces

    return escape_pieces(arguments)


def _calling(module: str, function: str) -> Callable[[argparse.Namespace], int]:
    """A command whose module is only imported when it is run."""

    def call(options: argparse.Namespace) -> int:
        getattr(importlib.import_module(f"p2pcodistill.consortium.commands.{module}"), function)(options)
        return 0

    return call
