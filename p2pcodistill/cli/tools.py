"""The commands that train nothing: `evaluate`, `predict`, `status`, `report`, `topology`, `vocabulary` and `frame`."""

from __future__ import annotations

import argparse
import sys
from pathlib import Path

from p2pcodistill.cli.compare import add_compare
from p2pcodistill.cli.evaluate import add_evaluate
from p2pcodistill.cli.job import add_job
from p2pcodistill.cli.own_model import add_own_model
from p2pcodistill.cli.parsing import Commands
from p2pcodistill.cli.predict import add_predict
from p2pcodistill.cli.privacy import add_privacy
from p2pcodistill.topology.density import CODEC_BITS, NUM_EXCHANGES, adaptive_bits

_REPORT_EPILOG = """\
A run folder is what 'p2pcodistill simulate' or 'p2pcodistill node' writes, such as
runs/latest. The run may have finished, have been stopped, or still be running.

one RUN:
  Prints its table and writes its report.html again, from what the folder holds.

several RUNs:
  Compares them: loss curves over steps, seconds and bytes; tables with the
  differences to a baseline for each seed; and the settings in which the runs
  differ. Runs with another task or other held-out data are shown separately.

examples:
  p2pcodistill report runs/latest
  p2pcodistill report fast=runs/pair-20261120-103000 \\
      slow=runs/pair-20261121-091500 --baseline fast:alone
"""
_STATUS_EPILOG = """\
examples:
  p2pcodistill status runs/trial-berlin
  p2pcodistill status runs/trial-berlin --all
  p2pcodistill status runs/trial-berlin --json
"""
_TOPOLOGY_EPILOG = """\
SPEC is a graph:
  pair  ring:8  full:4  star:5  line:4  hypercube:4
  torus:4x4                    rows x columns
  tree:2,3                     branching factor, height
  exponential:16               site i teaches i+1, i+2, i+4, ... (one way)
  random-regular:16,3[,SEED]   every site has 3 neighbours
  small-world:20,4,0.1[,SEED]  a ring with 4 neighbours per site, and a tenth of
                               the edges rewired
  graph.json                   a file: edge list, GraphML, GML or node-link JSON;
                               those in topologies/ are found from any folder
or a schedule, which changes from exchange to exchange:
  one-peer-exponential         in exchange k, site i teaches site i + 2^k
  random-matching[:SEED[,N]]   random pairs; repeats after N exchanges (default: 1024)
  alternating:ring,full        graphs in turn
  files:a.json,b.json          graph files in turn

A graph without a number takes as many sites as a run has members. Here, give their
number, -n 8, or their names, --members berlin,tokyo.

what the figures mean:
  Knowledge is assumed to move along one edge per exchange. The spectral gap is
  1 - |lambda_2| of the mixing matrix, which uses Metropolis weights if all edges go
  both ways, and else weights each site and its teachers equally; for a schedule, it
  is the mean per exchange. At every exchange, a site fetches from all teachers that
  the schedule ever gives it.

examples:
  p2pcodistill topology torus:4x4 --draw torus.png
  p2pcodistill topology topologies/three-continents.json --parameters 1.3e9 \\
      --exchange-interval-s 600
"""
_VOCABULARY_EPILOG = """\
examples:
  p2pcodistill vocabulary train corpus/ --size 24006 --out vocabulary.json
  p2pcodistill vocabulary train hf:roneneldan/TinyStories --size 4000 --max-bytes 50000000
"""
_DECODE_EPILOG = """\
examples:
  p2pcodistill frame decode runs/trial-berlin --origin tokyo --out tokyo.safetensors
  p2pcodistill frame decode key.frame delta-1.frame delta-2.frame --out model.safetensors
"""


def add_tools(commands: Commands) -> None:
    """Add these commands to those of the command line."""
    add_evaluate(commands)
    add_predict(commands)
    add_own_model(commands)
    add_privacy(commands)
    add_compare(commands)
    add_job(commands)
    _add_status(commands)
    _add_report(commands)
    _add_topology(commands)
    _add_vocabulary(commands)
    _add_frame(commands)


def _add_status(commands: Commands) -> None:
    status = commands.add_parser(
        "status",
        help="show how a site is doing, from another terminal",
        description="Show how a site is doing: steps, loss, teachers and their age, links, refusals, disk. It reads the run "
        "folder, and may be called at any time, also when the node has ended.",
        epilog=_STATUS_EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    status.add_argument(
        "run",
        metavar="RUN",
        type=Path,
        help="the run folder of a node, or of a simulation: a line for each site",
    )
    status.add_argument(
        "--all",
        action="store_true",
        help="show all members of the run, as far as their cards tell, and who gained",
    )
    status.add_argument("--json", action="store_true", help="print one JSON object instead of text")
    status.set_defaults(call=_status)


def _add_report(commands: Commands) -> None:
    report = commands.add_parser(
        "report",
        help="write the report of a run again, or compare several runs",
        description="Write the report of a run again, or compare several runs.",
        epilog=_REPORT_EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    report.add_argument(
        "runs",
        metavar="RUN",
        nargs="+",
        help="a run folder, or NAME=FOLDER to give the run a name in tables and figures",
    )
    report.add_argument(
        "--baseline",
        metavar="RUN[:ARM]",
        help="what to compare the others with (default: the first lone arm of the first RUN); with a single RUN, only ARM",
    )
    report.add_argument(
        "--out",
        metavar="FOLDER",
        type=Path,
        help="folder for the report (default: the RUN itself; for several, a new folder beside the first)",
    )
    report.set_defaults(call=_report)


def _add_topology(commands: Commands) -> None:
    topology = commands.add_parser(
        "topology",
        help="show what a graph of sites costs, and how fast knowledge spreads in it",
        description="Print how fast knowledge spreads in a graph of sites, and what it costs each of them.",
        epilog=_TOPOLOGY_EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    topology.add_argument("spec", metavar="SPEC", help="a graph or schedule, by name or file, such as ring:8")
    sites = topology.add_mutually_exclusive_group()
    sites.add_argument("-n", dest="num_sites", metavar="SITES", type=int, help="number of sites")
    sites.add_argument("--members", metavar="A,B,...", help="names of the sites, in the order of the run")
    topology.add_argument(
        "--parameters",
        metavar="NUMBER",
        type=float,
        default=100e6,
        help="number of parameters of the model (default: 100e6)",
    )
    topology.add_argument(
        "--trained",
        metavar="NUMBER",
        type=float,
        help="how many of these are trained and travel, if the rest is frozen, as with adapters (default: all)",
    )
    topology.add_argument(
        "--exchanges",
        metavar="NUMBER",
        type=_positive,
        default=NUM_EXCHANGES,
        help="number of exchanges in the run, which share the first checkpoint, the largest "
        f"(default: {NUM_EXCHANGES})",
    )
    density = topology.add_mutually_exclusive_group()
    density.add_argument(
        "--codec",
        choices=tuple(CODEC_BITS),
        default="adaptive",
        help="how checkpoints travel, which decides their size: raw fp32 or fp16, compressed fp16 keyframes only, or a "
        "keyframe and adaptive delta frames (default: adaptive)",
    )
    density.add_argument(
        "--bits",
        metavar="BITS",
        type=float,
        help="size of checkpoints in bits per weight, instead of --codec",
    )
    topology.add_argument(
        "--step-s",
        metavar="SECONDS",
        type=float,
        default=0.1,
        help="duration of a training step in seconds (default: 0.1)",
    )
    topology.add_argument(
        "--exchange-interval-steps",
        metavar="STEPS",
        type=int,
        default=50,
        help="training steps between two exchanges (default: 50)",
    )
    topology.add_argument(
        "--exchange-interval-s",
        metavar="SECONDS",
        type=float,
        help="seconds between two exchanges, instead of --exchange-interval-steps",
    )
    topology.add_argument(
        "--draw", metavar="FILE", type=Path, help="also draw the graph into this .png, .svg or .pdf file"
    )
    topology.add_argument("--json", action="store_true", help="print one JSON object instead of text")
    topology.set_defaults(call=_topology)


def _add_vocabulary(commands: Commands) -> None:
    vocabulary = commands.add_parser(
        "vocabulary",
        help="train word pieces for a language model",
        description="With a vocabulary, a language model predicts word pieces; without one, it predicts bytes.",
    )
    vocabulary_commands = vocabulary.add_subparsers(title="commands", metavar="COMMAND", required=True)
    train_vocabulary = vocabulary_commands.add_parser(
        "train",
        help="train a vocabulary on text",
        description="Train word pieces on text. Do this once for a run: all of its sites need the same file.",
        epilog=_VOCABULARY_EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    train_vocabulary.add_argument(
        "data", metavar="DATA", nargs="+", type=Path, help="files or folders of text, or hf: data sets"
    )
    train_vocabulary.add_argument(
        "--size",
        metavar="TOKENS",
        type=int,
        default=24_006,
        help="size of the vocabulary in tokens, including six special ones (default: 24006, as in the paper)",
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
        "--max-bytes", metavar="BYTES", type=_positive, help="read at most this many bytes (default: all)"
    )
    train_vocabulary.set_defaults(call=_train_vocabulary)


def _add_frame(commands: Commands) -> None:
    frame = commands.add_parser(
        "frame",
        help="inspect stored checkpoints, or convert them to safetensors",
        description="Checkpoints are sent and stored as frames: first a keyframe, then delta frames with the changes.",
    )
    frame_commands = frame.add_subparsers(title="commands", metavar="COMMAND", required=True)
    inspect = frame_commands.add_parser(
        "inspect",
        help="print a frame's header and the size of each tensor",
        description="Print a frame's header and, for every tensor, its encoding, its size in bytes, its ratio to fp16 and "
        "the share of its codes that are zero.",
    )
    inspect.add_argument("file", metavar="FILE", type=Path, help="a frame")
    inspect.add_argument("--json", action="store_true", help="print one JSON object instead of text")
    _add_max_bytes(inspect)
    inspect.set_defaults(call=_inspect_frame)
    decode = frame_commands.add_parser(
        "decode",
        help="convert a checkpoint to a safetensors file",
        description="Convert a checkpoint to a safetensors file. Give the keyframe and delta frames that lead to\n"
        "it, or a run folder, from which a site's newest checkpoint is taken.",
        epilog=_DECODE_EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    decode.add_argument(
        "files",
        metavar="FILE",
        nargs="+",
        type=Path,
        help="frames in any order, or a single run folder or store",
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
        help="refuse frames whose tensors take more than this together (default: 1 GiB + 64 times the files' size)",
    )


def _positive(text: str) -> int:
    """Parse a positive integer. Raises ArgumentTypeError."""
    if not text.isdecimal() or int(text) < 1:
        raise argparse.ArgumentTypeError(f"{text!r} is not a positive integer")
    return int(text)


def _status(options: argparse.Namespace) -> int:
    from p2pcodistill.report.terminal.status import show_status

    if options.all:
        from p2pcodistill.report.federation import show_federation

        return show_federation(options.run, as_json=options.json, stream=sys.stdout)
    return show_status(options.run, as_json=options.json, stream=sys.stdout)


def _report(options: argparse.Namespace) -> int:
    from p2pcodistill.simulation.reporting import report_runs

    return report_runs(options.runs, baseline=options.baseline, out=options.out, stream=sys.stdout)


def _find_graph_file(given: str) -> str:
    """`given`; but if there is no such file, and one of that name comes with the package, that one."""
    path = Path(given)
    installed = Path(__file__).parents[1] / "topologies" / path.name
    is_by_name = path.parent in (Path(), Path("topologies"))
    return str(installed) if is_by_name and not path.exists() and installed.is_file() else given


def _topology(options: argparse.Namespace) -> int:
    from p2pcodistill.cli.topology import Assumptions, describe
    from p2pcodistill.topology.build import map_files

    bits = CODEC_BITS[options.codec] if options.bits is None else options.bits
    if options.codec == "adaptive" and options.bits is None:
        bits = adaptive_bits(options.exchanges, is_fine_tuned=options.trained is not None)
    assumptions = Assumptions(
        num_parameters=options.parameters,
        num_trained=options.trained,
        bits=bits,
        step_s=options.step_s,
        exchange_interval_steps=options.exchange_interval_steps,
        exchange_interval_s=options.exchange_interval_s,
    )
    return describe(
        map_files(options.spec, _find_graph_file),
        members=None if options.members is None else options.members.split(","),
        num_sites=options.num_sites,
        assumptions=assumptions,
        picture=options.draw,
        as_json=options.json,
        stream=sys.stdout,
    )


def _train_vocabulary(options: argparse.Namespace) -> int:
    from p2pcodistill.tasks.language_model.vocabulary_training import train_vocabulary

    return train_vocabulary(
        options.data,
        options.out,
        size=options.size,
        text_column=options.text_column,
        max_bytes=options.max_bytes,
        stream=sys.stdout,
    )


def _inspect_frame(options: argparse.Namespace) -> int:
    from p2pcodistill.cli import frame

    return frame.inspect(options.file, as_json=options.json, max_bytes=options.max_bytes, stream=sys.stdout)


def _decode_frames(options: argparse.Namespace) -> int:
    from p2pcodistill.cli import frame

    return frame.decode(
        options.files, options.out, origin=options.origin, max_bytes=options.max_bytes, stream=sys.stdout
    )
