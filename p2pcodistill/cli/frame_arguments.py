"""The arguments of the command `frame`. They stand apart, so that other commands do not load PyTorch."""

from __future__ import annotations

import argparse
import sys
from pathlib import Path

from p2pcodistill.cli.parsing import Commands

_DECODE_EPILOG = """\
examples:
  p2pcodistill frame decode runs/trial-berlin --origin tokyo \\
      --out tokyo.safetensors
  p2pcodistill frame decode key.frame delta-1.frame delta-2.frame \\
      --out model.safetensors
"""


def add_frame(commands: Commands) -> None:
    """Add this command to those of the command line."""
    frame = commands.add_parser(
        "frame",
        description="Checkpoints are sent and stored in a compressed form, as frames. A keyframe holds all weights, and "
        "each delta frame after it holds the change since the previous checkpoint.",
    )
    frame_commands = frame.add_subparsers(title="commands", metavar="COMMAND", required=True)
    inspect = frame_commands.add_parser(
        "inspect",
        help="print a frame's header and the size of each tensor",
        description="Print a frame's header and, for each tensor, its encoding, its size in bytes, its compression ratio "
        "against fp16, and the fraction of its quantized values that are zero.",
    )
    inspect.add_argument("file", metavar="FILE", type=Path, help="a frame")
    inspect.add_argument("--json", action="store_true", help="print one JSON object instead of text")
    _add_max_bytes(inspect)
    inspect.set_defaults(call=_inspect_frame)
    decode = frame_commands.add_parser(
        "decode",
        help="convert a checkpoint to a safetensors file",
        description="Convert a checkpoint to a safetensors file. Pass either its keyframe and all delta frames up to it, "
        "or a run folder, from which the newest checkpoint of one site is taken.",
        epilog=_DECODE_EPILOG,
    )
    decode.add_argument(
        "files",
        metavar="FILE",
        nargs="+",
        type=Path,
        help="frame files in any order, or a single run folder or checkpoint store",
    )
    decode.add_argument(
        "--out", metavar="FILE", type=Path, required=True, help="the safetensors file to write"
    )
    decode.add_argument(
        "--origin", metavar="NAME", help="the site whose checkpoint to convert, if FILE is a folder"
    )
    _add_max_bytes(decode)
    decode.set_defaults(call=_decode_frames)


def _add_max_bytes(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--max-bytes",
        metavar="BYTES",
        type=int,
        help="refuse frames whose decoded tensors would take more than this in total (default: 1 GiB + 64 times "
        "the size of the files)",
    )


def _inspect_frame(options: argparse.Namespace) -> int:
    from p2pcodistill.cli import frame

    return frame.inspect(options.file, as_json=options.json, max_bytes=options.max_bytes, stream=sys.stdout)


def _decode_frames(options: argparse.Namespace) -> int:
    from p2pcodistill.cli import frame

    return frame.decode(
        options.files, options.out, origin=options.origin, max_bytes=options.max_bytes, stream=sys.stdout
    )
