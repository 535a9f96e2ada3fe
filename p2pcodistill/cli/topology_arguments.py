"""The arguments of the command `topology`. They stand apart, so that other commands do not load what it needs."""

from __future__ import annotations

import argparse
from pathlib import Path

from p2pcodistill.cli.parsing import Commands, positive
from p2pcodistill.core.topology.density import CODEC_BITS, NUM_EXCHANGES
from p2pcodistill.core.topology.named import DEFAULT_TOPOLOGY

_EPILOG = """\
SPEC is a fixed graph:
  pair  ring:8  full:4  star:5  line:4  hypercube:4
  torus:4x4                    rows x columns
  tree:2,3                     branching factor, height
  exponential:16               site i sends to i+1, i+2, i+4, ... (directed)
  random-regular:16,3[,SEED]   every site has 3 neighbours
  small-world:20,4,0.1[,SEED]  a ring with 4 neighbours per site, and a tenth of
                               the edges rewired
  graph.json                   a file: edge list, GraphML, GML, node-link JSON,
                               SNDlib, or a matrix in CSV, JSON or .npy; those
                               in topologies/ are found from any folder
or a time-varying graph (a schedule), which changes at every exchange:
  one-peer-exponential         in exchange k, site i teaches site i + 2^k
  random-matching[:SEED[,N]]   random pairs, which repeat after N exchanges
                               (default: 1024)
  alternating:ring,full        cycles through these graphs
  files:a.json,b.json          cycles through these graph files

In a run, a graph without a size gets one node per member. Here, give the number
of sites with -n 8, or their names with --members berlin,tokyo.

assumptions behind the estimates:
  Information moves along one edge per exchange. The spectral gap is
  1 - |lambda_2| of the mixing matrix. That matrix has Metropolis weights for an
  undirected graph, and otherwise weights a site and its teachers equally; with
  --average, it is the matrix that the nodes use. For a schedule, the gap is the
  mean per exchange, and at every exchange a site downloads from all sites that
  are ever its teachers. Transfer times include TCP slow start and packet loss,
  as on a host without BBR. Host time assumes one CPU core per rank.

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
        description="Estimate how fast information spreads in a graph of sites, and the traffic and compute that it costs "
        "each site. With --model, --ranks, --average, --global-model, --link-mbit or --round-trip-ms, also "
        "size a training job: its memory, its checkpoint sizes and its shortest exchange interval.",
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
        help="size the job for this Hugging Face config.json, or the one in this folder, instead of --parameters",
    )
    topology.add_argument(
        "--ranks",
        metavar="N,M,...",
        help="size the job for sites with these numbers of ranks (default: 1)",
    )
    way = topology.add_mutually_exclusive_group()
    way.add_argument(
        "--average",
        action="store_true",
        help="size the job for weight averaging, which needs larger checkpoints and more memory",
    )
    way.add_argument(
        "--global-model",
        action="store_true",
        help="size the job for a global model instead of codistillation",
    )
    topology.add_argument(
        "--link-mbit",
        metavar="RATE",
        type=float,
        help="upload and download bandwidth of each site in Mbit/s (default: that of the graph file's slowest "
        "link, or else both 100 and 1000)",
    )
    topology.add_argument(
        "--round-trip-ms",
        metavar="MS",
        type=float,
        help="round-trip time between sites (default: that of the graph file's slowest link, or 0)",
    )
    topology.add_argument(
        "--trained",
        metavar="NUMBER",
        type=float,
        help="number of trainable parameters, which are the only ones sent if the rest is frozen, as with LoRA "
        "(default: all)",
    )
    topology.add_argument(
        "--exchanges",
        metavar="NUMBER",
        type=positive,
        default=NUM_EXCHANGES,
        help="number of exchanges in the run, over which the large first checkpoint is amortised (default: "
        f"{NUM_EXCHANGES})",
    )
    density = topology.add_mutually_exclusive_group()
    density.add_argument(
        "--codec",
        choices=tuple(CODEC_BITS),
        default="adaptive",
        help="how checkpoints are encoded: raw fp32 or fp16, compressed fp16 keyframes only, or one keyframe and "
        "then adaptively quantized deltas (default: adaptive)",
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
