"""What the checks train: a transformer on a single batch, alone or with frozen teachers."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.distributed import ProcessGroup
from torch.nn import functional

from benchmarks.board import MemoryBoard
from benchmarks.precision import autocast, half_precision, scaled
from p2pcodistill.assembly.config.tasks.language_model import LanguageModelConfig
from p2pcodistill.codistiller import Codistiller
from p2pcodistill.core.checkpoint.snapshot import take_snapshot
from p2pcodistill.core.codistill.exchange import Exchange
from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.training.tasks.language_model.transformer import TransformerModel

MAX_FRAME_BYTES = 1 << 34
_NEVER = 10**9
_MAX_WAITING_STEPS = 100


@dataclass(frozen=True, slots=True)
class Size:
    """A transformer and its batch."""

    config: LanguageModelConfig
    num_tokens: int
    batch_size: int

    def make_model(self, device: torch.device, *, seed: int = 0) -> nn.Module:
        """A new model."""
        torch.manual_seed(seed)
        with device:  # initialises large models there, which is faster
            return TransformerModel(self.config, self.num_tokens)


@dataclass(frozen=True, slots=True)
class Scale:
    """Where the checks run, and how much they compute."""

    device: torch.device
    small: Size
    large: Size
    num_elements: int
    """Of the largest tensor whose coding is checked."""
    num_steps: int
    """Of a short training; the reference loop makes five times as many."""
    compiles: bool = True

    @property
    def is_gpu(self) -> bool:
        """Whether there is something to check that only GPUs have."""
        return self.device.type == "cuda"


def find_waits(run: Callable[[], object]) -> list[str]:
    """The lines of Python, on any thread, that have waited for the GPU. PyTorch warns of each, except in its own
    `synchronize`."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        torch.cuda.set_sync_debug_mode("warn")
        try:
            run()
        finally:
            torch.cuda.set_sync_debug_mode("default")
    return sorted(
        {
            f"{'/'.join(Path(warning.filename).parts[-2:])}:{warning.lineno}"
            for warning in caught
            if "synchronizing CUDA operation" in str(warning.message)
        }
    )


def _transformer(width: int, num_layers: int, num_heads: int, window_tokens: int) -> LanguageModelConfig:
    return LanguageModelConfig(
        model="transformer",
        hidden_size=width,
        num_layers=num_layers,
        num_heads=num_heads,
        window_tokens=window_tokens,
    )


GPU = Scale(
    torch.device("cuda", 0),
    small=Size(_transformer(384, 6, 6, 256), num_tokens=256, batch_size=16),
    large=Size(_transformer(768, 12, 12, 1024), num_tokens=50_257, batch_size=4),  # GPT-2
    num_elements=(1 << 23) + 77,
    num_steps=20,
)
"""10.9 and 124.4 million parameters."""
TINY = Scale(
    torch.device("cpu"),
    small=Size(_transformer(16, 1, 2, 8), num_tokens=31, batch_size=2),
    large=Size(_transformer(32, 2, 2, 16), num_tokens=67, batch_size=2),
    num_elements=5_003,
    num_steps=4,
    compiles=False,
)
"""For `--tiny`, and the tests."""


class Student:
    """Trains a transformer on one batch. `teachers` are frozen.

    `wrap` turns the joined model into the one that is trained, for example by DDP.
    """

    def __init__(
        self,
        scale: Scale,
        size: Size,
        teachers: Sequence[str] = (),
        *,
        wrap: Callable[[nn.Module], nn.Module] = lambda model: model,
        process_group: ProcessGroup | None = None,
    ) -> None:
        self._device = scale.device
        self._dtype = half_precision(scale.device)
        model = size.make_model(scale.device)
        tokens = torch.randint(size.num_tokens, (size.batch_size, size.config.window_tokens + 1))
        self.inputs, self.targets = tokens[:, :-1].to(scale.device), tokens[:, 1:].to(scale.device)
        self.codistiller = Codistiller(
            model,
            # All teachers are to run in every step, however good they are.
            CodistillationConfig(
                burn_in_steps=0, exchange_interval_steps=_NEVER, gate_margin=1000.0, weight=1.0
            ),
            exchange=_frozen(scale, size, teachers) if teachers else None,
            teachers=[dict.fromkeys(teachers, 1 / len(teachers))] if teachers else [],
            num_students=0,
            forward=lambda model, inputs, state: model(inputs, state),
            outputs="classes",
            process_group=process_group,
        )
        self.model = wrap(model)
        self._optimizer = torch.optim.AdamW(self.model.parameters(), lr=1e-5, fused=True)
        for _ in range(_MAX_WAITING_STEPS):
            if len(self.codistiller.teacher_versions) == len(teachers):
                return
            self.codistiller.step()
        raise RuntimeError("the teachers have not been loaded")

    def step(self) -> None:
        """One update."""
        with autocast(self._device, self._dtype):
            logits, _ = self.model(self.inputs, None)
            loss = functional.cross_entropy(logits.flatten(0, 1).float(), self.targets.flatten())
            loss = loss + self.codistiller.loss(logits, self.inputs, self.targets)
        self._optimizer.zero_grad()
        scaled(loss, self._dtype).backward()  # type: ignore[no-untyped-call]
        self._optimizer.step()
        self.codistiller.step()

    def weights(self) -> Tensor:
        """A copy of all weights, on the CPU."""
        whole = (
            parameter.full_tensor() if hasattr(parameter, "full_tensor") else parameter
            for parameter in self.model.parameters()
        )
        return torch.cat([parameter.detach().flatten().cpu() for parameter in whole])


def _frozen(scale: Scale, size: Size, teachers: Sequence[str]) -> Exchange:
    board = MemoryBoard()
    for seed, name in enumerate(teachers, 1):
        board.exchange(name, ()).publish(take_snapshot(size.make_model(scale.device, seed=seed), 1))
    return board.exchange("student", teachers)
