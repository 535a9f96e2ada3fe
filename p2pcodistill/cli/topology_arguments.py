"""The arguments of the command `topology`. They stand apart, so that other commands do not load what it needs."""

from __future__ import annotations

import argparse
from pathlib import Path

from p2pcodistill.cli.parsing import Commands, positive
from p2pcodistill.core.topology.density import CODEC_BITS, NUM_EXCHANGES
from p2pcodistill.core.topology.named import DEFAULT_TOPOLOGY

_EPILOG = """\
SPEC is a graph:
  pair  ring:8  full:4  star:5  line:4  hypercube:4
  torus:4x4                    rows x columns
  tree:2,3                     branching factor, height
  exponential:16               site i teaches i+1, i+2, i+4, ... (one way)
  random-regular:16,3[,SEED]   every site has 3 neighbours
  small-world:20,4,0.1[,SEED]  a ring with 4 neighbours per site, and a tenth of
                               the edges rewired
  graph.json                   a file: edge list, GraphML, GML, node-link JSON,
                               SNDlib, or a matrix in CSV, JSON or .npy; those
                               in topologies/ are found from any folder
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
  both ways, and else weights each site and its teachers equally; with --average, it
  is the one that nodes use. For a schedule, it is the mean per exchange. At every
  exchange, a site fetches from all teachers that the schedule ever gives it. Times
  on a link include TCP's slow start and its losses, as on a host without BBR. The
  host's time is for one core at each rank.

examples:
  p2pcodistill topology torus:4x4 --draw torus.png
  p2pcodistill topology topologies/three-continents.json --parameters 1.3e9 \\
      --exchange-interval-s 600
  p2pcodistill topology ring:4 --average --parameters 1.1e9 --ranks 8
  p2pcodistill topology pair --global-model --model config.json --ranks 8,4 \\
      --link-mbit 1000
"""


def add_topology(commands: Commands) -> None:
    """Add this command to those of the command line."""
    topology = commands.add_parser(
        "topology",
        help="show what a graph of sites costs, and how fast knowledge spreads in it",
        description="Print how fast knowledge spreads in a graph of sites, and what it costs each of them.",
        epilog=_EPILOG,
    )
    topology.add_argument(
        "spec",
        metavar="SPEC",
        nargs="?",
        default=DEFAULT_TOPOLOGY,
        help=f"a graph or schedule, by name or file, such as ring:8 (default: {DEFAULT_TOPOLOGY})",
    )
    sites = topology.add_mutually_exclusive_group()
    sites.add_argument("-n", dest="num_sites", metavar="SITES", type=int, help="number of sites")
    sites.add_argument("--members", metavar="A,B,...", help="names of the sites, in the order of the run")
    model = topology.add_mutually_exclusive_group()
    model.add_argument(
        "--parameters",
        metavar="NUMBER",
        type=float,
        default=100e6,
        help="number of parameters of the model (default: 100e6)",
    )
    model.add_argument(
        "--model",
        metavar="FILE",
        type=Path,
        help="plan a job for the model with this config.json of transformers, or in this folder, instead of --parameters",
    )
    topology.add_argument(
        "--ranks",
        metavar="N,M,...",
        help="plan a job for sites with these numbers of ranks: memory, frames and the shortest interval (default: 1)",
    )
    way = topology.add_mutually_exclusive_group()
    way.add_argument(
        "--average",
        action="store_true",
        help="plan a job in which sites also average their weights, which takes larger frames and more memory",
    )
    way.add_argument(
        "--global-model",
        action="store_true",
        help="plan a job in which all sites train one model, instead of codistilling",
    )
    topology.add_argument(
        "--link-mbit",
        metavar="RATE",
        type=float,
        help="plan a job for sites that can send and receive so many Mbit/s (default: the graph file's slowest link, or "
        "100 and 1000)",
    )
    topology.add_argument(
        "--round-trip-ms",
        metavar="MS",
        type=float,
        help="plan a job for sites that are this far apart (default: that of the graph file's slowest link, or 0)",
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
        type=positive,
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


def _topology(options: argparse.Namespace) -> int:
    from p2pcodistill.cli.topology import describe

    return describe(options)
