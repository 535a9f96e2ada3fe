"""The command `vocabulary`: trains word pieces for a language model."""

from __future__ import annotations

import argparse
import sys
from pathlib import Path

from p2pcodistill.cli.parsing import Commands, positive

_EPILOG = """\
examples:
  p2pcodistill vocabulary train corpus/ --size 24006 --out vocabulary.json
  p2pcodistill vocabulary train hf:roneneldan/TinyStories --size 4000 \\
      --max-bytes 50000000
"""


def add_vocabulary(commands: Commands) -> None:
    """Add this command to those of the command line."""
    vocabulary = commands.add_parser(
        "vocabulary",
        description="With a vocabulary, the built-in language model predicts subword tokens. Without one, it predicts "
        "bytes.",
    )
    vocabulary_commands = vocabulary.add_subparsers(title="commands", metavar="COMMAND", required=True)
    train_vocabulary = vocabulary_commands.add_parser(
        "train",
        help="train a vocabulary on text",
        description="Train a subword vocabulary on text. Do this once per run, and give all sites the same file.",
        epilog=_EPILOG,
    )
    train_vocabulary.add_argument(
        "data",
        metavar="DATA",
        nargs="+",
        type=Path,
        help="files or folders of text, or Hugging Face data sets as hf:NAME",
    )
    train_vocabulary.add_argument(
        "--size",
        metavar="TOKENS",
        type=int,
        default=24_006,
        help="number of tokens, including six special ones (default: 24006, as in Anil et al. 2018)",
    )
    train_vocabulary.add_argument(
        "--out",
        metavar="FILE",
        type=Path,
        default=Path("vocabulary.json"),
        help="file to write (default: vocabulary.json)",
    )
    train_vocabulary.add_argument(
        "--text-column",
        metavar="COLUMN",
        default="text",
        help="column of hf: data sets that holds the text (default: text)",
    )
    train_vocabulary.add_argument(
        "--max-bytes", metavar="BYTES", type=positive, help="read at most this many bytes (default: all)"
    )
    train_vocabulary.set_defaults(call=_train_vocabulary)


def _train_vocabulary(options: argparse.Namespace) -> int:
    from p2pcodistill.training.tasks.language_model.vocabulary_training import train_vocabulary

    return train_vocabulary(
        options.data,
        options.out,
        size=options.size,
        text_column=options.text_column,
        max_bytes=options.max_bytes,
        stream=sys.stdout,
    )
