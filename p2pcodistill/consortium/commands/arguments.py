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
      --task text-classification --pretrained distilbert/distilbert-base-uncased \\
      --classes negative positive --data notes.csv
  p2pcodistill new trial --sites berlin tokyo
"""
_ACCEPT_EPILOG = """\
examples:
  p2pcodistill accept trial.run.toml --name tokyo --data notes.csv
  p2pcodistill accept trial.run.toml --name hub --only-relays --address hub.example:443

Accept a newer file of the same run with --name alone.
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
    "The new list travels from node to node. Each node restarts its workers from their last training checkpoint, with the "
    "new members."
)


def add_commands(commands: Commands) -> None:
    """Add these commands to those of the command line."""
    _add_new(commands)
    _add_accept(commands)

    admit = commands.add_parser(
        "admit",
        help="as the lead, admit sites to the run",
        description=f"Add sites to the signed list of members, or change their addresses. {_CHANGE}",
    )
    add_lead_file(admit)
    admit.add_argument(
        "lines",
        metavar="LINE",
        nargs="+",
        help="the line that 'accept' printed at a site, or a file that holds it",
    )
    admit.set_defaults(call=_calling("admit", "admit"), escape=_escape_pieces)

    revoke = commands.add_parser(
        "revoke",
        help="as the lead, remove sites from the run",
        description="Remove sites from the signed list of members. Their keys are never admitted again. In a run with "
        "a global model, the others then go back to the last checkpoint without their work, unless you give --keep. "
        f"{_CHANGE}",
    )
    add_lead_file(revoke)
    revoke.add_argument("names", metavar="NAME", nargs="+", help="the name of a member")
    revoke.add_argument(
        "--keep",
        action="store_true",
        help="leave the site's contribution in the global model, for a lost key or a friendly leaving; revoking it again "
        "without --keep takes that out",
    )
    _add_from(revoke, "the checkpoint to go back to (default: this site's last one without that work)")
    revoke.add_argument("--dry-run", action="store_true", help="only say what it would cost")
    revoke.add_argument(
        "--yes", action="store_true", help="do not ask at a terminal before training is abandoned"
    )
    revoke.set_defaults(call=_calling("revoke", "revoke"))

    invite = commands.add_parser(
        "invite",
        help="as the lead, sign the run's file again after editing it",
        description="Sign the run's file as it is now. If its settings have changed, every site has to accept it again.",
    )
    add_lead_file(invite)
    invite.set_defaults(call=_calling("invite", "invite"))

    _add_submit(commands)
    _add_continue(commands)
    _add_hand_over(commands)

    members = commands.add_parser(
        "members",
        help="show the members of the run, or pin them",
        description="Show the newest list of members that this site has.",
    )
    _add_file(members, "the site's own file")
    pin = members.add_mutually_exclusive_group()
    pin.add_argument(
        "--pin", action="store_true", help="from now on, take no further members; revocations still count"
    )
    pin.add_argument("--unpin", action="store_true", help="accept the lead's changes again")
    members.set_defaults(call=_calling("members", "show_members"))


def _add_submit(commands: Commands) -> None:
    submit = commands.add_parser(
        "submit",
        help="as the lead of a study, queue, repeat or cancel runs",
        description="Queue a run for each combination of the values. Sites that were started with 'node --follow' train "
        "these runs one after the other.",
        epilog=_SUBMIT_EPILOG,
    )
    add_lead_file(submit, "the lead's own file")
    submit.add_argument(
        "values", metavar="NAME=VALUES", nargs="*", help="for each parameter, a value or several with commas"
    )
    for flag, metavar, help_text in (
        (
            "--repeat",
            "RUN",
            "queue these runs again, and cancel those of them that are not over; RUN is a number, a name, 'incomplete', "
            "or 'open' for all that are queued or under way",
        ),
        ("--without", "SITE", "leave these sites out of the new runs"),
        ("--cancel", "RUN", "stop these runs, or take them off the queue"),
    ):
        submit.add_argument(flag, metavar=metavar, nargs="+", action="extend", default=[], help=help_text)
    submit.add_argument(
        "--resume",
        action="store_true",
        help="go on after two failures in a row at one site have paused the queue",
    )
    submit.add_argument(
        "--wait",
        action="store_true",
        help="return when the new runs are over or paused, with status 2 unless all are complete",
    )
    submit.add_argument("--json", action="store_true", help="print the new runs as one JSON object")
    submit.set_defaults(call=_calling("submit", "submit"), if_unknown="; put the values right after FILE")


def _add_continue(commands: Commands) -> None:
    go_on = commands.add_parser(
        "continue",
        help="go on with new rows, more steps or new members, or go back to a checkpoint",
        description="Begin the next stage of a run. With a lead, the lead signs the run's file for it, and every site "
        "accepts that file. Without one, every site runs this on its own file. Then start the nodes as usual. "
        "With --from alone, roll back to that checkpoint. With a lead, the other members then follow by themselves.",
    )
    add_lead_file(go_on)
    go_on.add_argument(
        "--steps",
        metavar="STEPS",
        type=int,
        help="optimizer steps of this stage (default: as in the last one)",
    )
    go_on.add_argument(
        "--stage",
        metavar="NUMBER",
        type=int,
        help="its number (default: the one after that of the run folder)",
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
        help="as the lead, let another key or member sign from now on",
        description="Pass the right to sign the run's file on: to a key that is kept off the node, or to a successor. "
        "The sites follow by themselves, and take no further list from the present key.",
        epilog=_HAND_OVER_EPILOG,
    )
    add_lead_file(hand_over)
    hand_over.add_argument(
        "--to", metavar="NAME", help="the member that leads from now on (default: the same one)"
    )
    hand_over.add_argument(
        "--new-key",
        metavar="KEY",
        help="the key that signs from now on: a file, which is written if it does not exist, or a public identity from "
        "'keygen' (default: the key of that member's site)",
    )
    hand_over.set_defaults(call=_calling("hand_over", "hand_over"))


def _add_new(commands: Commands) -> None:
    new = commands.add_parser(
        "new",
        help="begin a run: write its file, which is the invitation for the other sites",
        description="Begin a run in FOLDER, whose name becomes that of the run. With --lead, write the run's file, which "
        "the other sites accept, and the lead's own file and key. Without, write a file for each of --sites, to "
        "be filled in by hand.",
        epilog=_NEW_EPILOG,
    )
    new.add_argument("folder", metavar="FOLDER", type=Path, help="folder for the files, such as trial")
    add_ways(
        new,
        "in place of a global model: each site codistils a separate model, and also averages weights and keeps "
        "pace with its neighbours",
    )
    run = new.add_argument_group("the run, with --lead")
    run.add_argument("--lead", dest="name", metavar="NAME", help="this site's name; it admits the others")
    run.add_argument(
        "--task", metavar="TASK", help="what all sites train, such as table or text-classification"
    )
    run.add_argument(
        "--classes", metavar="CLASS", nargs="+", help="the labels, as they are written in the data"
    )
    run.add_argument("--steps", metavar="STEPS", type=int, help="length of the run in optimizer steps")
    run.add_argument("--topology", metavar="SPEC", help="who connects to whom, by name (default: full)")
    run.add_argument(
        "--last-day", metavar="DATE", help="after this day, such as 2027-03-31, no node runs any more"
    )
    run.add_argument(
        "--no-global-model",
        action="store_true",
        help="let each site keep a separate model and learn by codistillation, although all start from the same weights",
    )
    run.add_argument(
        "--max-runs",
        metavar="COUNT",
        type=int,
        help="make it a study, in which the lead may submit this many runs",
    )
    run.add_argument(
        "--parameter",
        metavar="NAME=VALUES",
        action="append",
        default=[],
        help="what the lead may set in a study's runs, such as fold=0..4, rate=0.0001..0.1 or optimizer=adam,sgd; may be "
        "repeated",
    )
    _add_own(
        new.add_argument_group("the lead's site, with --lead"),
        "the model to fine-tune: its name on the hub, or a folder",
    )
    by_hand = new.add_argument_group("without a lead")
    by_hand.add_argument(
        "--sites", metavar="NAME", nargs="+", help="names of the sites (default: north south)"
    )
    by_hand.add_argument(
        "--kind",
        choices=("classifier", "language-model", "pretraining", "script"),
        help="what to train: a pretrained classifier of texts (the default), a pretrained language model, a new "
        "language model (pretraining), or a script of your own",
    )
    new.set_defaults(call=_calling("new", "new"))


def _add_accept(commands: Commands) -> None:
    accept = commands.add_parser(
        "accept",
        help="accept the invitation to a run",
        description="Show what the run's file asks of this site, write the site's own file and key into the current folder, "
        "and print one line to send back to the lead. Nothing leaves the site until its node is started.",
        epilog=_ACCEPT_EPILOG,
    )
    accept.add_argument("run_file", metavar="RUN_FILE", type=Path, help="the file that the lead has sent")
    accept.add_argument("--name", metavar="NAME", required=True, help="this site's name in the run")
    accept.add_argument(
        "--lead-key", metavar="FINGERPRINT", help="refuse the file unless the lead's key has this fingerprint"
    )
    accept.add_argument(
        "--dry-run", action="store_true", help="only show what the site would agree to, and what has changed"
    )
    _add_own(accept, "a folder with this site's copy of the run's model, if it is not to come from the hub")
    accept.set_defaults(call=_calling("accept", "accept"))


def _add_own(parser: argparse._ActionsContainer, pretrained_help: str) -> None:
    parser.add_argument(
        "--data", metavar="PATH", nargs="+", action="extend", help="this site's files or folders to train on"
    )
    parser.add_argument(
        "--data-frame",
        action="store_true",
        help="in place of --data: the rows will be a data frame, which p2pcodistill.run_site is given in Python",
    )
    parser.add_argument(
        "--address",
        metavar="HOST:PORT",
        help="where other sites can reach this one (default: nowhere, it only dials out)",
    )
    parser.add_argument(
        "--listen",
        metavar="ADDRESS",
        help="address to listen on (default: the port of --address, on all interfaces)",
    )
    parser.add_argument("--proxy", metavar="URL", help="dial the other sites through this proxy")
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
        "--only-relays", action="store_true", help="train nothing, and pass on what the others send"
    )
    parser.add_argument(
        "--only-tests", action="store_true", help="train nothing, and test the others' models with --script"
    )
    parser.add_argument(
        "--cross-site",
        action="store_true",
        help="after the run, exchange the final weights with all members that agree to it, and test their models",
    )
    parser.add_argument(
        "--cards",
        action="store_true",
        help="tell all members this site's progress and links, and how good the model is on its validation data",
    )
    parser.add_argument(
        "--baseline",
        action="store_true",
        help="after the run, also train alone, to see whether this site has gained",
    )
    add_set(parser, "set any other key, such as group.device=cuda")


def add_lead_file(
    parser: argparse.ArgumentParser, whose: str = "the run's file (with --key), or the lead's own file"
) -> None:
    """Add `file` and `key` to the arguments of a command that signs: see `signing.signing`."""
    _add_file(parser, whose)
    parser.add_argument(
        "--key",
        metavar="KEY_FILE",
        type=Path,
        help="the key that signs the lists, if it is not the site's own",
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
