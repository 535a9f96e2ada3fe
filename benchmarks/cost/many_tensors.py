"""What a model of many small tensors, such as a mixture of experts, costs the host at two real sites that wait.

    python -m benchmarks many_tensors [TENSORS ...]     # by default, 2000

Figures are the processor time of a rank with all of its threads, in *copies*: one clones each tensor of the state dict.
An exchange is what the loop takes beyond the same updates without a codistiller, divided by its exchanges.
"""

from __future__ import annotations

import json
import statistics
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.nn import functional

import p2pcodistill
from benchmarks.figure import print_figure
from benchmarks.sites.site_pair import SITES, run_nodes, write_node_files

_WAYS: dict[str, dict[str, str]] = {"codistilled": {}, "averaged": {"averaging_share": "auto"}}
_WIDTH, _INTERVAL_STEPS, _NUM_EXCHANGES, _NUM_COPIES = 8, 20, 3, 20
_SIZE_FILE = "tensors.txt"


class _Experts(nn.Module):
    """Only the first is ever chosen, so that an update takes next to no time."""

    def __init__(self, num_tensors: int) -> None:
        super().__init__()
        self.experts = nn.ModuleList(nn.Linear(_WIDTH, _WIDTH) for _ in range(num_tensors // 2))

    def forward(self, inputs: Tensor) -> Tensor:
        logits: Tensor = self.experts[0](inputs)
        return logits


def _seconds(call: Callable[[], object]) -> float:
    start_s = time.process_time()
    call()
    return time.process_time() - start_s


def _train(model: _Experts, codistiller: p2pcodistill.Codistiller | None, calls_s: list[float]) -> None:
    """Adds to `calls_s` what `loss` and `step` take in each update. Weight decay moves all experts."""
    optimizer, weights = torch.optim.SGD(model.experts[0].parameters(), lr=0.1), [*model.parameters()]
    for _ in range(_NUM_EXCHANGES * _INTERVAL_STEPS):
        inputs = torch.randn(32, _WIDTH)
        logits, targets = model(inputs), inputs.argmax(1)
        loss = functional.cross_entropy(logits, targets)
        start_s = time.thread_time()
        loss = loss if codistiller is None else loss + codistiller.loss(logits, inputs, targets)
        loss_s = time.thread_time() - start_s
        optimizer.zero_grad()
        loss.backward()  # type: ignore[no-untyped-call]
        optimizer.step()
        with torch.no_grad():
            torch._foreach_mul_(weights, 0.999)
        if codistiller is not None:
            start_s = time.thread_time()
            codistiller.step()
            calls_s.append(loss_s + time.thread_time() - start_s)


def worker() -> None:
    """The script of a site."""
    path = Path(sys.argv[1])
    torch.set_num_threads(1)
    torch.manual_seed(0)
    model, held_out = _Experts(int(path.with_name(_SIZE_FILE).read_text())), torch.randn(256, _WIDTH)
    copy_s = statistics.mean(
        _seconds(lambda: [each.clone() for each in model.state_dict().values()]) for _ in range(_NUM_COPIES)
    )
    _train(model, None, [])  # the first optimizer imports much of PyTorch
    alone_s = _seconds(lambda: _train(model, None, []))
    join, start_s = p2pcodistill.join, time.process_time()
    codistiller = join(
        model,
        validate=lambda model: functional.cross_entropy(model(held_out), held_out.argmax(1)),
        num_steps=_NUM_EXCHANGES * _INTERVAL_STEPS,
    )
    seconds, calls_s = {"join": time.process_time() - start_s}, list[float]()
    seconds["exchange"] = (_seconds(lambda: _train(model, codistiller, calls_s)) - alone_s) / _NUM_EXCHANGES
    seconds["finish"] = _seconds(codistiller.finish)
    in_ms = {"copy_ms": round(1e3 * copy_s, 1), "step_ms": round(1e3 * statistics.median(calls_s), 2)}
    path.write_text(json.dumps({name: round(each / copy_s, 1) for name, each in seconds.items()} | in_ms))


def main(sizes: list[int]) -> None:
    """Print the figures of the first site."""
    for num_tensors in sizes:
        for way, keys in _WAYS.items():
            table = {"exchange_interval_steps": _INTERVAL_STEPS, "burn_in_steps": 0, "wait_s": 600, **keys}
            with tempfile.TemporaryDirectory() as name:
                folder = Path(name)
                (folder / _SIZE_FILE).write_text(str(num_tensors))
                write_node_files(folder, "benchmarks.cost.many_tensors", {"codistillation": table})
                run_nodes(folder, timeout_s=900)
                found = json.loads((folder / f"{SITES[0]}.json").read_text())
            on = f"{num_tensors} tensors of at most {_WIDTH**2} numbers"
            case = f"{way} {num_tensors}"
            print_figure("many_tensors", found.pop("exchange"), "copies", on=on, case=case, **found)


if __name__ == "__main__":
    main([*map(int, sys.argv[1:])] or [2000])
