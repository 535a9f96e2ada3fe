"""`large_exchange`: what an exchange of all weights costs a member of a global model, in time and in host memory.

    python -m benchmarks large_exchange [CHECKOUT]      # also against the package in that checkout of 0.3.0 or later

One member with 100 million weights runs in a process of its own, with the real fragments and the threads that encode and
decode them. Its weights take a random walk in place of training, and it pauses after each step until its other threads are
idle, as if a GPU were at work. The other members' frames are its own, which arrive under their names at different steps.
There is no node, so sending and storing them does not count.

Times are processor times for an interval, without the first. Memory is the peak from before the site joins until it has the
global model.
"""

from __future__ import annotations

import contextlib
import json
import resource
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from dataclasses import astuple, dataclass
from pathlib import Path
from typing import Literal

import psutil
import torch
from torch import Tensor, nn

from benchmarks.figure import print_figure
from benchmarks.large_models.echo_exchange import EchoExchange
from p2pcodistill.assembly.config import CodistillationConfig
from p2pcodistill.assembly.joining import make_codistiller
from p2pcodistill.federated.global_model.config import GlobalModelConfig

WIDTH = 2000
NUM_LAYERS = 25
INTERVAL_STEPS = 48
NUM_INTERVALS = 3
"""Those that are timed: a member tells its importance once in so many."""
MANY_MEMBERS = 4
_MOVE_RMS = 2e-4
_IDLE_S = 0.02
_ROOT = Path(__file__).parents[2]


@dataclass(frozen=True, slots=True)
class Cost:
    """Seconds of one copy and of one exchange, and bytes for each weight. On a GPU, `copy_s` and `training_s` pass on the
    clock until it is done, and the copy goes to the host."""

    copy_s: float
    training_s: float
    all_s: float
    num_bytes: float


def make_model(num_layers: int, width: int) -> nn.Module:
    """The same in every process."""
    torch.manual_seed(0)
    return nn.Sequential(*(nn.Linear(width, width, bias=False) for _ in range(num_layers)))


class _Noise:
    """Random numbers in the time of a copy: windows of one table."""

    def __init__(self, size: int, seed: int, device: torch.device | str = "cpu") -> None:
        self._generator, self._size = torch.Generator().manual_seed(seed), size
        self._table = torch.randn(2 * size, generator=self._generator).to(device)

    def like(self, tensor: Tensor) -> Tensor:
        start = int(torch.randint(self._size, (), generator=self._generator))
        return self._table[start : start + self._size].view_as(tensor)


def _seconds_beside() -> float:
    """The processor time of all other threads."""
    return time.process_time() - time.thread_time()


def _is_running(thread: Path) -> bool:
    with contextlib.suppress(OSError):  # it has ended
        return (thread / "stat").read_text().rpartition(") ")[2].startswith("R")
    return False


def _wait_until_idle() -> None:
    """On a busy machine, a thread that has work may get no time."""
    used_s = _IDLE_S
    while used_s > _IDLE_S / 50 or sum(map(_is_running, Path("/proc/self/task").glob("*"))) > 1:
        start_s = _seconds_beside()
        time.sleep(_IDLE_S)
        used_s = _seconds_beside() - start_s


def _seconds_of(work: Callable[[], object], device: torch.device) -> float:
    if device.type == "cpu":
        start_s = time.thread_time()
        work()
        return time.thread_time() - start_s
    torch.cuda.synchronize(device)
    start_s = time.perf_counter()
    work()
    torch.cuda.synchronize(device)
    return time.perf_counter() - start_s


def measure(
    folder: Path,
    num_layers: int,
    width: int,
    num_members: int,
    device: torch.device,
    outer_optimizer: Literal["none", "nesterov"] = "none",
) -> Cost:
    """Train, with the frames in `folder`. The memory is only right in a new process."""
    model, noise = make_model(num_layers, width).to(device), _Noise(width * width, 2, device)
    weights = [each.detach() for each in model.parameters()]
    optimizer = torch.optim.Adam(model.parameters())
    for each in model.parameters():
        optimizer.state[each] = {"step": 1000, "exp_avg_sq": torch.empty_like(each)}

    def update() -> None:
        for each, state in zip(weights, optimizer.state.values(), strict=True):
            each.add_(noise.like(each), alpha=_MOVE_RMS)
            torch.exp(noise.like(each), out=state["exp_avg_sq"]).mul_(1e-6)

    def copy() -> None:
        for each in weights:
            each.to("cpu", copy=True, non_blocking=each.is_cuda)

    for state in optimizer.state.values():
        state["exp_avg_sq"].zero_()
    copies_s = [_seconds_of(copy, device) for _ in range(3)]
    before_bytes = psutil.Process().memory_info().rss
    num_steps = (NUM_INTERVALS + 1) * INTERVAL_STEPS
    others = [f"other{index}" for index in range(1, num_members)]
    exchange = EchoExchange(folder, 0, [], others)
    codistiller = make_codistiller(
        model,
        CodistillationConfig(exchange_interval_steps=INTERVAL_STEPS),
        exchange=exchange,
        teachers=[dict.fromkeys(others, 1.0)],
        site="site",
        global_model=GlobalModelConfig(max_lead_intervals=1.0, wait_s=60.0, outer_optimizer=outer_optimizer),
        outputs="none",
        optimizer=optimizer,
        weight=1000,
        num_steps=num_steps,
    )
    codistiller.wait()
    exchange.others = []
    training_s = beside_s = 0.0
    for step in range(num_steps):
        if step % INTERVAL_STEPS == 0:
            update()
        if step in (INTERVAL_STEPS - 1, num_steps - 1):
            beside_s = _seconds_beside() - beside_s
        step_s = _seconds_of(codistiller.step, device)
        training_s += step_s * (INTERVAL_STEPS - 1 <= step < num_steps - 1)
        _wait_until_idle()
        exchange.offer(others[step % len(others)])
    exchange.others = others
    codistiller.finish()
    codistiller.close()
    finished = codistiller.global_model
    if finished is None or finished.steps != dict.fromkeys(["site", *others], num_steps):
        raise RuntimeError(f"not all contributions have counted: {finished}")
    peak_bytes = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024 - before_bytes
    copies_s += [_seconds_of(copy, device) for _ in range(4)]
    num_bytes, all_s = peak_bytes / (num_layers * width * width), training_s + beside_s
    return Cost(statistics.median(copies_s), training_s / NUM_INTERVALS, all_s / NUM_INTERVALS, num_bytes)


def print_cost(num_members: int, outer_optimizer: Literal["none", "nesterov"]) -> None:
    """In a new process: print the fields of the `Cost`."""
    torch.set_num_threads(1)
    with tempfile.TemporaryDirectory() as folder:
        cost = measure(Path(folder), NUM_LAYERS, WIDTH, num_members, torch.device("cpu"), outer_optimizer)
    print(json.dumps(astuple(cost)))


def _measure_apart(checkout: Path, num_members: int, outer_optimizer: str) -> Cost:
    """With this benchmark, and the package in `checkout`."""
    program = (
        f"import sys, p2pcodistill; sys.path.insert(0, {str(_ROOT)!r}); from benchmarks.large_models import large_exchange; "
        f"large_exchange.print_cost({num_members}, {outer_optimizer!r})"
    )
    return Cost(*json.loads(subprocess.check_output([sys.executable, "-c", program], cwd=checkout)))


def main(arguments: Sequence[str]) -> None:
    """Print the figures."""
    if len(arguments) > 1 or not all(Path(each, "p2pcodistill", "core").is_dir() for each in arguments):
        sys.exit("give nothing, or the folder of a checkout of 0.3.0 or later")
    num_weights = NUM_LAYERS * WIDTH**2
    on = f"{num_weights // 10**6} million weights"
    many = {}
    for case in ("none", "nesterov"):
        cost = many[case] = _measure_apart(_ROOT, MANY_MEMBERS, case)
        ratio = (
            round(cost.all_s / _measure_apart(Path(*arguments), MANY_MEMBERS, case).all_s, 2)
            if arguments
            else None
        )
        time_ns = round(1e9 * cost.all_s / num_weights, 1)
        print_figure(
            "large_host_time", time_ns, "ns for each weight", on=on, case=case, against_checkout=ratio
        )
    two = _measure_apart(_ROOT, 2, "none")
    figures: dict[str, tuple[Callable[[Cost], float], str]] = {
        "training_thread": (lambda cost: cost.training_s / two.copy_s, "copies of the weights"),
        "all_threads": (lambda cost: cost.all_s / two.copy_s, "copies of the weights"),
        "host_memory": (lambda cost: cost.num_bytes, "bytes for each weight"),
    }
    for name, (of, unit) in figures.items():
        further = round((of(many["none"]) - of(two)) / (MANY_MEMBERS - 2), 2)
        print_figure(
            f"large_{name}",
            round(of(two), 1),
            unit,
            on=on,
            case="100m",
            further_member=further,
            copy_s=round(two.copy_s, 4),
        )


if __name__ == "__main__":
    main(sys.argv[1:])
