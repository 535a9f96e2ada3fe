"""How time and memory of the task `images` grow with its pictures: `python -m benchmarks.picture_folder [PICTURES]`.

A site with a pretrained model opens a folder of PICTURES, and reads 20 batches. This is compared with a folder of a tenth.
"""

from __future__ import annotations

import sys
import tempfile
from pathlib import Path

import numpy as np
import torch
from PIL import Image

from benchmarks.figure import print_figure
from benchmarks.growth import measure
from p2pcodistill.assembly.config import GroupSpec, NodeConfig
from p2pcodistill.core.config.strict import parse_model
from p2pcodistill.training.tasks.base import load_task

_NUM_CLASSES = 10
_PIXELS = 64


def write_folder(folder: Path, num_pictures: int) -> Path:
    """Different small JPEG files, in a folder for each class."""
    draw = np.random.default_rng(num_pictures)
    for index in range(num_pictures):
        path = folder / f"class{index % _NUM_CLASSES}" / f"{index}.jpg"
        path.parent.mkdir(parents=True, exist_ok=True)
        Image.fromarray(draw.integers(256, size=(8, 8, 3), dtype=np.uint8)).resize((_PIXELS, _PIXELS)).save(
            path
        )
    return folder


def read(folder: Path) -> None:
    """Load the task as a rank does, and take its first batches."""
    task = {"name": "images", "pretrained": "microsoft/resnet-50", "data": [folder]}
    config = parse_model(NodeConfig, {"name": "site", "task": task}, source="the benchmark")
    spec = GroupSpec.model_construct(
        task=config.task, training=config.training, training_folder=folder.parent / "training"
    )
    loaded = load_task(spec, rank=0, num_ranks=1, device=torch.device("cpu"))
    for _ in range(20):
        loaded.next_batch()


def main(num_pictures: int) -> None:
    torch.set_num_threads(1)
    with tempfile.TemporaryDirectory() as temporary:
        few, times_s = write_folder(Path(temporary, "few"), 1000), []
        for count in (num_pictures // 10, num_pictures):
            time_s, num_bytes = measure(read, write_folder(Path(temporary, str(count)), count), warm_up=few)
            times_s.append(time_s)
            print_figure(
                "picture_read",
                round(time_s, 1),
                "s of processor time",
                on=f"a folder of {count:,} pictures, one thread; the memory is that beyond 1,000 pictures",
                case=str(count),
                time_growth=round(time_s / times_s[0], 1),
                memory_mb=round(num_bytes / 1e6),
            )


if __name__ == "__main__":
    main(int(sys.argv[1]) if len(sys.argv) > 1 else 100_000)
