"""What the checks train: a transformer on a single batch, alone, with frozen teachers, or taught by its own checkpoints."""

from __future__ import annotations

import time
import warnings
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.distributed import ProcessGroup
from torch.nn import functional
from torch.profiler import record_function

from p2pcodistill.assembly.config.tasks.language_model import LanguageModelConfig
from p2pcodistill.core.checkpoint.offer import ChainFile, Offer
from p2pcodistill.core.checkpoint.snapshot import take_snapshot
from p2pcodistill.core.codistill.exchange import Exchange, Inbox
from p2pcodistill.core.config.codistillation import CodistillationConfig, FramesConfig
from p2pcodistill.core.group.link_messages import EventHappened, FrameReady, FrameTaken
from p2pcodistill.core.group.receiving import FrameReceiver
from p2pcodistill.core.group.sending import FrameSender
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.training_events import TeacherRefused
from p2pcodistill.federated.codistiller import Codistiller
from p2pcodistill.simulation.board import MemoryBoard
from p2pcodistill.training.tasks.language_model.transformer import TransformerModel

MAX_FRAME_BYTES = 1 << 34
NEVER = 10**9
_MAX_WAITING_STEPS = 100
_FIXED_BYTES, _ROW_BYTES, _MAX_ROWS = 5e9, 2.2e9, 16
"""What the large student may take with three teachers, CUDA's own memory included, and the largest batch."""
_FLOAT16_LOSS_SCALE = 256.0
"""Small gradients would vanish in float16. Adam's steps do not depend on their scale."""


@dataclass(frozen=True, slots=True)
class Finding:
    """One measurement. `passed` is None if it is only reported."""

    name: str
    value: Any
    expected: str
    passed: bool | None
    on_target: bool | None = None
    """Of a speed, which depends on the machine and so fails no check: whether it is as expected."""


def half_precision(device: torch.device) -> torch.dtype | None:
    """The 16 bits in which a GPU computes natively; a T4 or V100 only emulates bfloat16. None for a CPU."""
    if device.type != "cuda":
        return None
    return torch.bfloat16 if torch.cuda.is_bf16_supported(including_emulation=False) else torch.float16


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
    """Of each timing; the reference loop makes five times as many."""
    num_exchanges: int
    """How many are timed."""
    interval_steps: int
    """Steps between them, in which a checkpoint of the large model should have come back."""
    compiles: bool = True

    @property
    def is_gpu(self) -> bool:
        """Whether there is something to check that only GPUs have."""
        return self.device.type == "cuda"

    def fitting(self, free_bytes: float) -> Scale:
        """The same, with as large a batch for the large model as fits into this much memory."""
        num_rows = min(max(int((free_bytes - _FIXED_BYTES) / _ROW_BYTES), 1), _MAX_ROWS)
        return replace(self, large=replace(self.large, batch_size=num_rows))

    def synchronize(self) -> None:
        """Wait for everything that has been queued."""
        if self.is_gpu:
            torch.cuda.synchronize(self.device)

    def time_s(self, step: Callable[[], object]) -> float:
        """Seconds that a step takes, after three to warm up."""
        for _ in range(3):
            step()
        self.synchronize()
        start_s = time.perf_counter()
        for _ in range(self.num_steps):
            step()
        self.synchronize()
        return (time.perf_counter() - start_s) / self.num_steps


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
    num_exchanges=10,
    interval_steps=20,
)
"""10.9 and 124.4 million parameters, with batches for a GPU of 16 GB."""
TINY = Scale(
    torch.device("cpu"),
    small=Size(_transformer(16, 1, 2, 8), num_tokens=31, batch_size=2),
    large=Size(_transformer(32, 2, 2, 16), num_tokens=67, batch_size=2),
    num_elements=5_003,
    num_steps=4,
    num_exchanges=2,
    interval_steps=4,
    compiles=False,
)
"""For `--tiny`, and the tests."""


class Student:
    """Trains a transformer on one batch. `teachers` are frozen, unless there is an `exchange` that brings newer ones every
    `interval_steps`.

    `wrap` turns the joined model into the one that is trained, for example by DDP.
    """

    def __init__(
        self,
        scale: Scale,
        size: Size,
        teachers: Sequence[str] = (),
        *,
        exchange: Exchange | None = None,
        interval_steps: int = NEVER,
        has_targets: bool = True,
        wrap: Callable[[nn.Module], nn.Module] = lambda model: model,
        process_group: ProcessGroup | None = None,
    ) -> None:
        self._device, self._has_targets = scale.device, has_targets
        self._dtype = half_precision(scale.device)
        model = size.make_model(scale.device)
        tokens = torch.randint(size.num_tokens, (size.batch_size, size.config.window_tokens + 1))
        self.inputs, self.targets = tokens[:, :-1].to(scale.device), tokens[:, 1:].to(scale.device)
        is_frozen = exchange is None
        if teachers and is_frozen:
            exchange = _frozen(scale, size, teachers)
        self.codistiller = Codistiller(
            model,
            # All teachers are to run in every step, however good they are.
            CodistillationConfig(
                burn_in_steps=0, exchange_interval_steps=interval_steps, gate_margin=1000.0, weight=1.0
            ),
            exchange=exchange,
            teachers=[dict.fromkeys(teachers, 1 / len(teachers))] if teachers else [],
            num_students=int(not is_frozen),
            forward=lambda model, inputs, state: model(inputs, state),
            outputs="classes",
            process_group=process_group,
        )
        self.model = wrap(model)
        self._optimizer = torch.optim.AdamW(self.model.parameters(), lr=1e-5, fused=True)
        if is_frozen:
            for _ in range(_MAX_WAITING_STEPS):
                if len(self.codistiller.teacher_versions) == len(teachers):
                    return
                self.codistiller.step()
            raise RuntimeError("the teachers have not been loaded")

    def autocast(self) -> torch.autocast:
        """Mixed precision, on a GPU."""
        return torch.autocast(self._device.type, self._dtype, enabled=self._dtype is not None)

    def step(self) -> None:
        """One update."""
        with self.autocast():
            logits, _ = self.model(self.inputs, None)
            loss = functional.cross_entropy(logits.flatten(0, 1).float(), self.targets.flatten())
            with record_function("codistiller.loss"):
                loss = loss + self.codistiller.loss(
                    logits, self.inputs, self.targets if self._has_targets else None
                )
        if self._dtype == torch.float16:
            loss = _FLOAT16_LOSS_SCALE * loss
        self._optimizer.zero_grad()
        loss.backward()  # type: ignore[no-untyped-call]
        self._optimizer.step()
        with record_function("codistiller.step"):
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


class Loopback:
    """An exchange without a node: what the student publishes comes back to it as a teacher's checkpoint, through the threads
    and files of a real site."""

    teacher = "itself"

    def __init__(self, folder: Path, scale: Scale) -> None:
        self._folder = folder
        self._chain: tuple[ChainFile, ...] = ()
        self._sender = FrameSender(folder, FramesConfig(), self._take)
        self._receiver = FrameReceiver(folder, MAX_FRAME_BYTES, None, pin_memory=scale.is_gpu)
        self.publish, self.prepare = self._sender.publish, self._receiver.prepare
        self.forget = self._receiver.forget

    def _take(self, message: FrameReady | EventHappened) -> None:
        """What a node does with a frame, on the sending thread."""
        if isinstance(message, FrameReady):
            before = () if message.base_step is None else self._chain
            self._chain = (*before, ChainFile(1, message.step, Path(message.path).name))
            self._sender.mark_taken(FrameTaken(message.step, message.base_step, accepted=True))

    def inbox(self) -> Inbox:
        """The newest checkpoint, if there is one."""
        if not (chain := self._chain):
            return Inbox()
        return Inbox({self.teacher: Offer(self.teacher, 1, chain[-1].step, str(self._folder), chain)})

    def report(self, event: Event) -> None:
        """Raises RuntimeError if a checkpoint has been refused: no other would come back."""
        if isinstance(event, TeacherRefused):
            raise RuntimeError(f"the exchange failed: {event}")

    def close(self) -> None:
        """End both threads."""
        self._sender.close(timeout_s=10.0)
        self._receiver.close()
