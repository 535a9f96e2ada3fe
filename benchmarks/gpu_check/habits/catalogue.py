"""The habits, with the way in which their sites learn from each other."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal


@dataclass(frozen=True, slots=True)
class Habit:
    """`script` names its class, after a module of this folder."""

    script: str
    way: Literal["taught", "untaught", "cramped", "average", "global"]
    """`untaught`: teachers are measured and never teach. `cramped`: they teach, or the site warns that they do not fit."""
    libraries: tuple[str, ...] = ()
    flags: tuple[str, ...] = ()
    second_flags: tuple[str, ...] = ()
    """Those that only the second node has."""
    max_rise: float = 0.1
    """Of the test loss, against the script alone."""


_TRAINER = ("transformers", "accelerate")
HABITS = {
    "trainer-lora": Habit("trainers.Adapters", "taught", (*_TRAINER, "peft")),
    "compile": Habit("models.Compiled", "global"),
    "trainer-fp16": Habit("trainers.VisionTrainer", "global", _TRAINER),
    "reduce-overhead": Habit("loops.CudaGraphs", "taught"),
    "lightning-16": Habit("trainers.Lightning", "taught", ("lightning",)),
    "timm-ema": Habit("models.MovingAverage", "average", ("timm",)),
    "fsdp2": Habit("placement.Sharded", "taught"),
    "ddp": Habit("placement.Replicated", "average"),
    "full-gpu": Habit(
        "placement.NoRoomForWeights", "cramped", flags=("--set", "codistillation.exchange_interval_steps=60")
    ),
    "teacher-oom": Habit(
        "placement.NoRoomForLogits", "cramped", flags=("--set", "codistillation.weight=1.0")
    ),
    "fp16-scaler": Habit("loops.LossScaler", "taught"),
    "quiet-lstm": Habit("loops.DeterministicRecurrent", "untaught"),
    "default-device": Habit("placement.DefaultDevice", "average"),
    "lstm": Habit("models.Recurrent", "taught"),
    "prefetch": Habit("loops.Prefetching", "average"),
    "gpu-and-cpu": Habit("placement.UnlikeDevices", "global", second_flags=("--device", "cpu")),
    "bf16-weights": Habit("loops.Bfloat16Weights", "global"),
    "moved-late": Habit("placement.MovedAfterJoin", "taught"),
    "quiet": Habit("loops.Deterministic", "untaught"),
    "autocast-cache": Habit("loops.OneAutocastBlock", "average"),
    "weight-norm": Habit("models.NormalisedWeights", "taught", max_rise=0.2),  # runs differ by 15%
    "sparse": Habit("models.SparseGradients", "global"),
}
"""The slowest come first, so that all end soon when they run side by side."""
