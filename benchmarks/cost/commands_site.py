"""The script that `commands` runs at two real sites. It times the functions that a training loop calls."""

from __future__ import annotations

import json
import os
import sys
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

import p2pcodistill

SIZE_VARIABLE, WAY_VARIABLE = "BENCHMARK_SIZE", "BENCHMARK_WAY"
WIDTH, NUM_STEPS = 256, 60
_seconds: Counter[str] = Counter()


@contextmanager
def timed(name: str) -> Iterator[None]:
    """Count the processor seconds that this thread takes within this context."""
    began_s = time.thread_time()
    yield
    _seconds[name] += time.thread_time() - began_s  # type: ignore[assignment]


def model_of(num_layers: int) -> nn.Module:
    """The same weights at every site."""
    torch.manual_seed(0)
    return nn.Sequential(*(nn.Linear(WIDTH, WIDTH) for _ in range(num_layers)))


def _rows(num_rows: int) -> tuple[Tensor, Tensor]:
    inputs = torch.randn(num_rows, WIDTH)
    return inputs, inputs[:, :10].argmax(1)


def _loop(model: nn.Module, **options: Any) -> None:
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with timed("site()"):
        torch.manual_seed(p2pcodistill.site().number)
    with timed("join()"):
        codistiller = p2pcodistill.join(model, optimizer, num_steps=NUM_STEPS, **options)
    with timed("wait()"):
        codistiller.wait()
    for _ in range(NUM_STEPS):
        inputs, targets = _rows(32)
        logits = model(inputs)
        with timed("correct()"):
            loss = functional.cross_entropy(codistiller.correct(logits), targets)
        with timed("loss()"):
            loss = loss + codistiller.loss(logits, inputs, targets)
        optimizer.zero_grad()
        torch.autograd.backward(loss)
        optimizer.step()
        with timed("step()"):
            codistiller.step()
        with timed("log()"):
            codistiller.log(loss=loss)
    with timed("state_dict()"):
        codistiller.state_dict()
    if codistiller.has_global_model:
        with timed("global_weights()"), codistiller.global_weights():
            pass
        with timed("sum()"):
            codistiller.sum("weights", nn.utils.parameters_to_vector(model.parameters())[::10], num_rows=1000)
    with timed("finish()"):
        codistiller.finish()
    with timed("close()"):
        codistiller.close()


def _plain(size: int) -> None:
    _loop(model_of(3 * size))


def _examples(size: int) -> p2pcodistill.Shared:
    examples, shared_of = torch.randn(1000 * size, WIDTH), p2pcodistill.Shared
    with timed("Shared()"):
        return shared_of(examples)


def _shared(size: int) -> None:
    _loop(model_of(3), shared=_examples(size))


def _evaluated(size: int) -> None:
    """The first site only evaluates the second."""
    if p2pcodistill.site().number:
        return _loop(model_of(3))
    model, examples, evaluate_teachers = model_of(3), _examples(size), p2pcodistill.evaluate_teachers
    with timed("evaluate_teachers()"):
        return evaluate_teachers(model, examples)


def _private(size: int) -> None:
    model, (inputs, targets) = model_of(3 * size), _rows(1000 * size)
    optimizer, training_of = torch.optim.SGD(model.parameters(), lr=0.1), p2pcodistill.PrivateTraining

    def losses(rows: Tensor) -> Tensor:
        return functional.cross_entropy(model(inputs[rows]), targets[rows], reduction="none")

    with timed("PrivateTraining()"):
        private = training_of(losses, num_rows=len(inputs))
    with timed("join()"):
        codistiller = p2pcodistill.join(model, optimizer, private=private)
    while private.has_steps_left:
        with timed("PrivateTraining.backward()"):
            private.backward()
        optimizer.step()
        with timed("step()"):
            codistiller.step()
    with timed("finish()"):
        codistiller.finish()


def _trainer(size: int) -> None:
    import transformers

    from p2pcodistill.transformers import codistil

    config = transformers.BertConfig(
        vocab_size=100, hidden_size=64, num_hidden_layers=size, num_attention_heads=2, intermediate_size=128
    )
    rows = [{"input_ids": ids, "labels": ids[0] % 2} for ids in torch.randint(100, (500 * size, 16)).tolist()]
    folder = str(p2pcodistill.site().folder / "trainer")
    for way in ("without", "with"):
        arguments = transformers.TrainingArguments(folder, max_steps=NUM_STEPS, save_strategy="no")
        model = transformers.BertForSequenceClassification(config)
        trainer = transformers.Trainer(model, arguments, train_dataset=rows)
        with timed(f"train() {way} codistil()"):
            if way == "with":
                codistil(trainer)
            trainer.train()


def _lightning(size: int) -> None:
    import lightning

    from p2pcodistill.lightning import Codistillation

    class Module(lightning.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.model = model_of(3 * size)

        def forward(self, inputs: Tensor) -> Any:
            return self.model(inputs)

        def training_step(self, batch: tuple[Tensor, Tensor]) -> Any:
            loss = functional.cross_entropy(logits := self(batch[0]), batch[1])
            codistiller = getattr(self, "codistiller", None)
            return loss + codistiller.loss(logits, *batch) if codistiller else loss

        def configure_optimizers(self) -> torch.optim.Optimizer:
            return torch.optim.SGD(self.parameters(), lr=0.1)

    loader = torch.utils.data.DataLoader(torch.utils.data.TensorDataset(*_rows(500 * size)), 32)
    folder = p2pcodistill.site().folder / "lightning"
    for way in ("without", "with"):
        trainer = lightning.Trainer(
            max_steps=NUM_STEPS,
            default_root_dir=folder / way,
            logger=False,
            callbacks=[Codistillation()] if way == "with" else [],
        )
        with timed(f"fit() {way} Codistillation()"):
            trainer.fit(Module(), loader)


_WAYS = {
    "global": _plain,
    "codistilled": _plain,
    "shared": _shared,
    "evaluated": _evaluated,
    "private": _private,
    "Trainer": _trainer,
    "Lightning": _lightning,
}


def worker() -> None:
    """Train, and write the processor seconds that each function has taken in this thread, over all its calls."""
    _WAYS[os.environ[WAY_VARIABLE]](int(os.environ[SIZE_VARIABLE]))
    Path(sys.argv[1]).write_text(json.dumps(_seconds))
