"""The training script of `gpu_sites`. Its arguments are a size, and the rows of a batch."""

from __future__ import annotations

import itertools
import signal
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import psutil
import torch
import torch._dynamo  # the optimizer would import it later, while the GPU waits
from torch import Tensor, nn
from torch.nn import functional

import p2pcodistill
from benchmarks.cost.gpu_sites import FIRST_TIMED_STEP, MARK_STEPS, SIZES, Size
from benchmarks.precision import autocast, half_precision, scaled
from benchmarks.sites.typed_nodes import await_note, write_note
from p2pcodistill.assembly.config.tasks.language_model import LanguageModelConfig
from p2pcodistill.training.tasks.language_model.transformer import TransformerModel

_RUN_STEPS, _WARM_UP_STEPS = 20_000, 50
_NUM_HELD_OUT_ROWS, _HEAD_WIDTH, _SNIPPET_TOKENS = 32, 64, 32
_STAND_IN_PACE = 0.95
"""Its steps are a little shorter, so that the first site does not wait for it."""


class _Model(TransformerModel):
    def forward(self, tokens_BT: Tensor) -> Tensor:  # type: ignore[override]
        return super().forward(tokens_BT)[0]


def _cross_entropy(logits: Tensor, targets: Tensor) -> Tensor:
    return functional.cross_entropy(logits.flatten(0, 1).float(), targets.flatten())


def _read_rows(size: Size, num_rows: int) -> Tensor:
    """Rows of PyTorch's source code, fewer if it has too few. A token is two characters of ASCII.

    A row joins short snippets from anywhere. Otherwise, a few hard files in the validation would look like overfitting.
    """
    text, length = bytearray(), size.window_tokens + 1
    for file in sorted(Path(torch.__file__).parent.rglob("*.py")):
        if len(text) < 2 * num_rows * length:
            text += file.read_bytes()
    pairs = (torch.frombuffer(text, dtype=torch.uint8) % 128).unfold(0, 2, 2).int()
    snippets = (128 * pairs[:, 0] + pairs[:, 1]).unfold(0, _SNIPPET_TOKENS, _SNIPPET_TOKENS)
    order = torch.randperm(len(snippets), generator=torch.Generator().manual_seed(0))
    return snippets[order].flatten().unfold(0, length, length)


class _Training:
    """A model, its optimizer and its data."""

    def __init__(
        self, size: Size, rows: Tensor, num_rows: int, device: torch.device, *, compiles: bool
    ) -> None:
        self._size, self._device, self.dtype = size, device, half_precision(device)
        self._num_rows, rows = num_rows, rows.to(device).long()
        self.num_tokens = num_rows * size.window_tokens
        self._held_out = rows[: min(_NUM_HELD_OUT_ROWS, 4 * num_rows)]
        self._batches = itertools.cycle(rows[_NUM_HELD_OUT_ROWS:].split(num_rows)[:-1])
        config = LanguageModelConfig(
            model="transformer",
            hidden_size=size.width,
            num_layers=size.num_layers,
            num_heads=size.width // _HEAD_WIDTH,
            window_tokens=size.window_tokens,
        )
        torch.manual_seed(0)
        with device:
            self.model = _Model(config, size.num_words)
        self._loss: Callable[[Tensor, Tensor], Tensor] = _cross_entropy
        self.is_compiled = compiles and self.dtype == torch.bfloat16
        if self.is_compiled:
            self._loss = torch.compile(_cross_entropy, dynamic=False)
            for block in self.model.blocks:
                block.compile(dynamic=False)
        # Until `join`, the rate is 0, so that both sites begin alike.
        self._optimizer = torch.optim.AdamW(self.model.parameters(), 0.0, betas=(0.9, 0.95), fused=True)
        self.codistiller: p2pcodistill.Codistiller | None = None

    def join(self) -> p2pcodistill.Codistiller:
        self._optimizer.state.clear()
        self.codistiller = p2pcodistill.join(
            self.model, self._optimizer, validate=self._validate, num_steps=_RUN_STEPS, weight=1000
        )
        return self.codistiller

    def _validate(self, model: nn.Module) -> Tensor:
        with autocast(self._device, self.dtype):
            parts = self._held_out.split(self._num_rows)
            return torch.stack([_cross_entropy(model(part[:, :-1]), part[:, 1:]) for part in parts]).mean()

    def update(self) -> Tensor:
        """One update, without the codistiller's `step`. Returns the loss."""
        batch = next(self._batches)
        inputs, targets = batch[:, :-1], batch[:, 1:]
        with autocast(self._device, self.dtype):
            logits = self.model(inputs)
            loss = self._loss(logits, targets)
            if self.codistiller is not None:
                loss = loss + self.codistiller.loss(logits, inputs, targets)
                share = min(1.0, (self.codistiller.num_steps + 1) / _WARM_UP_STEPS)
                self._optimizer.param_groups[0]["lr"] = share * self._size.learning_rate
        scaled(loss, self.dtype).backward()
        nn.utils.clip_grad_norm_(self.model.parameters(), 1.0)
        self._optimizer.step()
        self._optimizer.zero_grad()
        return loss.detach()


def _step_s(step: Callable[[], Tensor]) -> float:
    """The mean of some steps, of which only the last waits for the device."""
    start_s = time.perf_counter()
    losses = [step() for _ in range(MARK_STEPS)]
    losses[-1].item()
    return (time.perf_counter() - start_s) / MARK_STEPS


def _measure(training: _Training, size: Size, node: psutil.Process, device: torch.device) -> dict[str, Any]:
    is_gpu = device.type == "cuda"

    def gpu_bytes() -> int:
        return torch.cuda.max_memory_allocated(device) if is_gpu else 0

    def host_bytes() -> int:
        return int(node.memory_info().rss + psutil.Process().memory_info().rss)

    await_note(Path("stand-in"))
    _step_s(training.update)  # compiles
    alone_s = (_step_s(training.update) + _step_s(training.update)) / 2
    gpu_alone_bytes, held_bytes, start_s = gpu_bytes(), [host_bytes()], time.perf_counter()
    write_note(Path("pace"), alone_s)
    codistiller = training.join()
    join_s, has_taught = time.perf_counter() - start_s, []

    def step() -> Tensor:
        loss = training.update()
        has_taught.append(codistiller.last_distillation_loss is not None)
        codistiller.step(num_tokens=training.num_tokens)
        return loss

    ratios = []
    while codistiller.num_steps < FIRST_TIMED_STEP + size.num_timed_steps:
        ratios.append(_step_s(step) / alone_s)
        held_bytes.append(host_bytes())
    precision = str(training.dtype or torch.float32).removeprefix("torch.")
    return {
        "step_ms": round(1e3 * alone_s, 1),
        "gpu_gb": round((gpu_bytes() - gpu_alone_bytes) / 1e9, 2),
        "gpu_gb_alone": round(gpu_alone_bytes / 1e9, 2),
        "host_gb": round((max(held_bytes) - held_bytes[0]) / 1e9, 2),
        "join_s": round(join_s, 1),
        "taught_steps": sum(has_taught[FIRST_TIMED_STEP:]),
        "millions": round(sum(weight.numel() for weight in training.model.parameters()) / 1e6),
        "gpu": torch.cuda.get_device_name(device) if is_gpu else "no GPU",
        "precision": f"compiled {precision}" if training.is_compiled else precision,
        "tens": [round(ratio, 3) for ratio in ratios],
    }


def _stand_in(training: _Training) -> None:
    """Goes on until the benchmark ends it."""
    training.update().item()
    write_note(Path("stand-in"), True)
    step_s = _STAND_IN_PACE * await_note(Path("pace"))
    codistiller = training.join()
    while codistiller.num_steps < _RUN_STEPS:
        end_s = time.perf_counter() + step_s
        if codistiller.num_steps % MARK_STEPS == 0:
            training.update()
        codistiller.step(num_tokens=training.num_tokens)
        time.sleep(max(0.0, end_s - time.perf_counter()))
    codistiller.close()


def main(size: Size, num_rows: int) -> None:
    """Wait for this case's turn, and train."""
    site = p2pcodistill.site()
    num_steps = 3 * MARK_STEPS + FIRST_TIMED_STEP + size.num_timed_steps
    rows = _read_rows(size, 2 * (num_steps * num_rows + _NUM_HELD_OUT_ROWS))[site.number :: 2]
    write_note(Path(f"{site.name}.ready"), True)
    node = psutil.Process(await_note(Path("go")))
    device = torch.device("cpu")
    if torch.cuda.is_available():
        torch.cuda.set_device(device := torch.device("cuda", site.number % torch.cuda.device_count()))
    if site.number:
        _stand_in(_Training(size, rows, 1, device, compiles=False))
    else:
        found = _measure(_Training(size, rows, num_rows, device, compiles=True), size, node, device)
        write_note(Path("result"), found | {"rows": num_rows})
        signal.pause()  # until the benchmark ends it


if __name__ == "__main__":
    main(SIZES[sys.argv[1]], int(sys.argv[2]))
