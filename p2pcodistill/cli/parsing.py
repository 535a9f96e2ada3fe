"""What the modules that add commands to the parser have in common."""

import argparse
import contextlib
import difflib
import math
import shlex
import textwrap
from collections.abc import Sequence
from pathlib import Path
from typing import Any, TypeAlias

from p2pcodistill.errors import ConfigError

Commands: TypeAlias = "argparse._SubParsersAction[CommandParser]"
"""What `add_subparsers` returns. Its type has no public name."""

_HELP_WIDTH = 78
"""What argparse wraps to in a terminal of 80 columns."""
SUGGESTED_WAIT_S = 600
"""The `codistillation.wait_s` of the runs that `new` and `simulate` set up."""


class CommandParser(argparse.ArgumentParser):
    """If a command has a default for `arguments`, the words after `--` go there, and argparse never sees them.

    A command with an `epilog` of examples keeps the lines of that. Its description is wrapped to the same width.
    """

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        if self.epilog:
            self.formatter_class = argparse.RawDescriptionHelpFormatter
            paragraphs = (self.description or "").split("\n\n")
            self.description = "\n\n".join(
                textwrap.fill(each, _HELP_WIDTH, break_on_hyphens=False) for each in paragraphs
            )

    def parse_known_args(self, args: Any = None, namespace: Any = None) -> tuple[Any, list[str]]:
        """See `argparse`. If an unknown option is nearly a known one, `if_unknown` of the result names that."""
        options, unknown = self._parse_around_dashes(args, namespace)
        shown = [
            flag for each in self._actions if each.help != argparse.SUPPRESS for flag in each.option_strings
        ]
        for flag in (word.partition("=")[0] for word in unknown if word.startswith("--")):
            if near := difflib.get_close_matches(flag, shown, n=1, cutoff=0.85):
                options.if_unknown = f" (did you mean {near[0]}?)"
                break
        return options, unknown

    def _parse_around_dashes(self, args: Any, namespace: Any) -> tuple[Any, list[str]]:
        if "arguments" not in self._defaults or "--" not in args:
            return super().parse_known_args(args, namespace)
        own, passed = args[: args.index("--")], args[args.index("--") + 1 :]
        options, unknown = super().parse_known_args(own, namespace)
        # As in `node --peers A B -- berlin.toml`, where the dashes only end a list.
        is_file = len(passed) == 1 and (not passed[0].startswith("-") or Path(passed[0]).is_file())
        if is_file and (options.file, options.script, options.module) == (None, None, None):
            options.file = Path(passed[0])
        elif passed:
            options.arguments = passed
        return options, unknown


def command_with(words: Sequence[str], *options: str) -> str:
    """The command of these `words` with further `options`, which have to stand before a script's own arguments."""
    end = words.index("--") if "--" in words else len(words)
    return shlex.join(["p2pcodistill", *words[:end], *options, *words[end:]])


def add_set(
    parser: argparse._ActionsContainer,
    purpose: str = "override any key of the configuration, such as training.num_steps=500",
) -> None:
    """Add `--set` to a command, or to a group of its options. Its help begins with `purpose`."""
    parser.add_argument(
        "--set",
        metavar="KEY=VALUE",
        action="append",
        default=[],
        help=f"{purpose}; may be repeated",
    )


def add_ways(parser: argparse._ActionsContainer, average_help: str) -> None:
    """Add the flags that choose a way of training, which `with_way` reads. Without them, sites codistil."""
    parser.add_argument("--average", action="store_true", default=None, help=average_help)
    parser.add_argument(
        "--global-model",
        action="store_true",
        default=None,
        help="train one model that all sites share, instead of one model per site",
    )
    parser.add_argument(
        "--outer-optimizer",
        choices=("orthogonal", "nesterov"),
        help="train a global model with this outer optimizer; when training from scratch, use orthogonal with "
        "AdamW or SGD, and nesterov (DiLoCo) with Muon",
    )


def global_model_flag(options: argparse.Namespace) -> str | None:
    """The flag that asks for a global model, if any does."""
    return "--outer-optimizer" if options.outer_optimizer else options.global_model and "--global-model"


def with_way(table: dict[str, Any], options: argparse.Namespace) -> dict[str, Any]:
    """`table` with the keys for which the flags of `add_ways` stand, and then those of `--set`. Raises ConfigError."""
    from p2pcodistill.core.config.strict import override

    keys = ["codistillation.averaging_share=auto"] if options.average else []
    if flag := global_model_flag(options):
        if options.average:
            raise ConfigError(
                f"with --average, each site keeps a model of its own, and with {flag}, all have the same: leave one out"
            )
        table = {"global_model": {}} | table
        if options.outer_optimizer:
            keys.append(f"global_model.outer_optimizer={options.outer_optimizer}")
    return override(table, [*keys, *options.set])


def positive(text: str) -> int:
    """Parse a positive integer. Raises ArgumentTypeError."""
    if not text.isdecimal() or int(text) < 1:
        raise argparse.ArgumentTypeError(f"{text!r} is not a positive integer")
    return int(text)


def seconds(text: str) -> float:
    """Parse a duration. Raises ArgumentTypeError."""
    with contextlib.suppress(ValueError):
        if 0 <= float(text) < math.inf:
            return float(text)
    raise argparse.ArgumentTypeError(f"{text!r} is not a number of seconds, such as 600")


def require_file_first(file: Path | None, *lists: Sequence[str | Path] | None) -> None:
    """Raise ConfigError if the FILE was taken for the last value of an option before it, or if a value is empty."""
    for values in filter(None, lists):
        if file is None and str(values[-1]).endswith(".toml"):
            raise ConfigError(
                f"put {values[-1]} before the options: it was taken for a value of the last one"
            )
        if "" in values:
            raise ConfigError("an option has an empty value: is a variable of your shell not set?")
