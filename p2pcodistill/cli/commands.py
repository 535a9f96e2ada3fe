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
import io
import signal
import sys
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from p2pcodistill.assembly.features import command_adders
from p2pcodistill.cli import overview
from p2pcodistill.cli.examples import add_examples
from p2pcodistill.cli.frame_arguments import add_frame
from p2pcodistill.cli.gpu_check import add_gpu_check
from p2pcodistill.cli.keygen import add_keygen
from p2pcodistill.cli.node import add_node
from p2pcodistill.cli.output import drop_output
from p2pcodistill.cli.parsing import CommandParser
from p2pcodistill.cli.report import add_report
from p2pcodistill.cli.status import add_status
from p2pcodistill.cli.topology_arguments import add_topology
from p2pcodistill.core.models.garbage import collect_rarely
from p2pcodistill.errors import MachineError, UserError, escaped, may_pass

USER_ERROR_STATUS = UserError.exit_status
_COMMANDS = (
    add_keygen,
    add_node,
    add_status,
    add_report,
    add_topology,
    add_frame,
    add_examples,
    add_gpu_check,
)
"""Those of the features follow. `overview.py` has each one's line in `--help`."""


def main(arguments: Sequence[str] | None = None) -> int:
    """Run one command and return the exit status. Without `arguments`, it is that of this process."""
    if arguments is None and sys.argv[1:2] != ["node"]:  # a node's garbage may hold whole checkpoints
        collect_rarely()
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):  # not every terminal or log can show every character
            stream.reconfigure(errors="replace")
    return run(arguments, {}, lambda error: print(f"p2pcodistill: {error}", file=sys.stderr))


def run(
    arguments: Sequence[str] | None, replaced: Mapping[str, Any], tell: Callable[[UserError], None]
) -> int:
    """Like `main`, with the values of some parsed options `replaced`. What the user has to fix goes to `tell`."""
    arguments = list(sys.argv[1:] if arguments is None else arguments)
    parser = _parser(*arguments[:1])
    if escape := parser.get_default("escape"):
        arguments = escape(arguments)
    options, unknown = parser.parse_known_args(arguments)
    if unknown:
        parser.error(f"unrecognized arguments: {' '.join(unknown)}{getattr(options, 'if_unknown', '')}")
    vars(options).update(replaced, words=arguments)
    try:
        if sys.platform == "win32":
            raise UserError("Windows is not supported: use Linux, or WSL on Windows")
        status: int = options.call(options)
        sys.stdout.flush()
    except UserError as error:
        tell(error)
        return MachineError.exit_status if may_pass(error) else error.exit_status
    except BrokenPipeError:  # the reader closed the pipe, as `head` does
        drop_output()
        return 128 + signal.SIGPIPE
    except OSError as error:  # for example a full disk, a missing permission, or a folder in place of a file
        where = escaped(f"{error.filename}: ") if error.filename else ""
        tell(UserError(f"{where}{error.strerror or error}"))
        return MachineError.exit_status if may_pass(error) else USER_ERROR_STATUS
    except KeyboardInterrupt:  # while starting or reporting; a running node handles signals itself
        return 128 + signal.SIGINT
    return status


def _parser(first_word: str = "") -> argparse.ArgumentParser:
    """It has the command of this name, or all if there is no such one. Only the features before that command are loaded."""
    parser = argparse.ArgumentParser(
        prog="p2pcodistill",
        usage="%(prog)s [-h] [--version] COMMAND ...",
        description=overview.description(),
        epilog=overview.EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--version", action=_Version, help="show the version and exit")
    commands = parser.add_subparsers(
        prog=parser.prog, help=argparse.SUPPRESS, metavar="COMMAND", required=True, parser_class=CommandParser
    )
    for add in _COMMANDS:
        add(commands)
    adders = command_adders()
    while first_word not in (*commands.choices, "--version") and (add_more := next(adders, None)):
        add_more(commands)
    if first_word in commands.choices:  # the words of a command may look like options to this parser, too
        parser.set_defaults(escape=commands.choices[first_word].get_default("escape"))
    return parser


class _Version(argparse.Action):
    def __init__(self, option_strings: Sequence[str], dest: str, **keywords: Any) -> None:
        super().__init__(option_strings, dest, nargs=0, **keywords)

    def __call__(self, parser: argparse.ArgumentParser, *_: object) -> None:
        import p2pcodistill
        from p2pcodistill.core.gossip.messages import PROTOCOL_VERSION

        print(f"p2pcodistill {p2pcodistill.__version__} (speaks version {PROTOCOL_VERSION} of the protocol)")
        parser.exit()
