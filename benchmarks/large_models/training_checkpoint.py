"""`training_checkpoint`: the share of a training checkpoint that the fullest of four ranks writes and holds.

    python -m benchmarks training_checkpoint [MILLIONS]     # by default 100, which takes 6 GB

The checkpoint has the weights, Adam's moments, and the codistiller of a global model under `nesterov` between two exchanges.
Replicas write it as the built-in loop, and FSDP2's shards with `torch.distributed.checkpoint`. A rank *writes* all bytes
that it hands to the kernel meanwhile, also for temporary files and other ranks. It *holds* its peak of anonymous memory
beyond that of training.
"""

from __future__ import annotations

import functools
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

import psutil
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp

from benchmarks.figure import print_figure
from benchmarks.large_models.echo_exchange import EchoExchange
from benchmarks.large_models.forked_ranks import (
    NUM_RANKS,
    WIDTH,
    count_memory_from_now,
    make_layers,
    run_ranks,
)
from p2pcodistill.assembly.config import CodistillationConfig
from p2pcodistill.assembly.joining import make_codistiller
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.training.trainer.checkpoints import TrainingCheckpoints


def _save(folder: Path, num_layers: int, is_sharded: bool, rank: int) -> None:
    model = make_layers(num_layers, is_sharded=is_sharded)
    codistiller = make_codistiller(
        model,
        CodistillationConfig(exchange_interval_steps=1000),
        exchange=EchoExchange(folder, rank, []),
        teachers=[{"other": 1.0}],
        site="site",
        global_model=GlobalModelConfig(outer_optimizer="nesterov"),
        outputs="none",
    )
    codistiller.wait()
    codistiller.step(num_tokens=1)
    moments = {
        index: {name: torch.empty_like(weight) for name in ("exp_avg", "exp_avg_sq")}
        for index, weight in enumerate(model.parameters())
    }
    shared = {"model": model.state_dict(), "optimizer": {"state": moments}}
    count_memory_from_now(folder)
    before = psutil.Process().io_counters().write_chars
    dist.barrier()
    if is_sharded:
        dcp.save(shared | {"codistiller": codistiller}, checkpoint_id=folder / "saved")
    else:
        TrainingCheckpoints(folder / "saved", dist.group.WORLD).save(
            1, shared=shared, own=codistiller.state_dict(sharded=True)
        )
    (folder / f"written-{rank}").write_text(str(psutil.Process().io_counters().write_chars - before))
    codistiller.close()


def main(arguments: Sequence[str]) -> None:
    """Print the figures."""
    millions = arguments[0] if arguments else "100"
    if not millions.isdigit():
        sys.exit("give the millions of weights")
    for case in ("built-in", "dcp"):
        with tempfile.TemporaryDirectory() as name:
            folder = Path(name)
            held, _ = run_ranks(
                folder,
                NUM_RANKS,
                functools.partial(_save, folder, int(millions) * 10**6 // WIDTH**2, case == "dcp"),
            )
            total = sum(path.stat().st_size for path in (folder / "saved").rglob("*"))
            written = max(int(path.read_text()) for path in folder.glob("written-*"))
        print_figure(
            "checkpoint_written",
            round(written / total, 2),
            "of the checkpoint",
            on=f"{millions} million weights, four ranks",
            case=case,
            held=round(held / total, 2),
            total_gb=round(total / 1e9, 2),
        )


if __name__ == "__main__":
    main(sys.argv[1:])
