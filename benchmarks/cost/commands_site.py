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

import torch
from torch import nn
from torch.nn import functional

import p2pcodistill

LAYERS_VARIABLE = "BENCHMARK_NUM_LAYERS"
WIDTH, NUM_STEPS = 256, 60


def model_of(num_layers: int) -> nn.Module:
    """The same weights at every site."""
    torch.manual_seed(0)
    return nn.Sequential(*(nn.Linear(WIDTH, WIDTH) for _ in range(num_layers)))


def worker() -> None:
    """Train, and write the processor seconds that each function has taken in this thread, over all its calls."""
    seconds: Counter[str] = Counter()

    @contextmanager
    def timed(name: str) -> Iterator[None]:
        began_s = time.thread_time()
        yield
        seconds[name] += time.thread_time() - began_s  # type: ignore[assignment]

    model = model_of(int(os.environ[LAYERS_VARIABLE]))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with timed("site()"):
        torch.manual_seed(p2pcodistill.site().number)
    with timed("join()"):
        codistiller = p2pcodistill.join(model, optimizer, num_steps=NUM_STEPS)
    with timed("wait()"):
        codistiller.wait()
    for _ in range(NUM_STEPS):
        inputs = torch.randn(32, WIDTH)
        logits, targets = model(inputs), inputs[:, :10].argmax(1)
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
    Path(sys.argv[1]).write_text(json.dumps(seconds))
