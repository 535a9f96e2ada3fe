"""`large_exchange`: what an exchange of all weights costs a member of a global model, in time and in host memory.

    python -m benchmarks large_exchange [CHECKOUT]      # also against the package in that checkout of 0.3.0 or later
    python -m benchmarks large_exchange [CHECKOUT] --sparse 2 4 16 --dense 2 4 16 [--million-weights 100]

The second form compares sparse and dense steps of `nesterov`, with these numbers of members. The checkout, of 0.4.0 or
later, takes the dense steps, too. All of these members also store the global model, as they do beside a node.

One member with 100 million weights runs in a process of its own, with the real fragments and the threads that encode and
decode them. Its weights take a random walk in place of training, and it pauses after each step until its other threads are
idle, as if a GPU were at work. The other members' frames are its own, which arrive under their names at different steps.
There is no node, so sending and storing them does not count. All members' sparse steps change the same places.

Times are processor times for an interval, without the first. Memory is the peak from before the site joins until it has the
global model.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import resource
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import astuple, dataclass
from pathlib import Path
from typing import Any

import psutil
import torch
from torch import Tensor, nn

from benchmarks.figure import print_figure
from benchmarks.large_models.echo_exchange import EchoExchange
from p2pcodistill.assembly.joining import make_codistiller
from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.federated.global_model.config import MAX_MEMBERS, GlobalModelConfig

WIDTH = 2000
NUM_LAYERS = 25
INTERVAL_STEPS = 48
NUM_INTERVALS = 3
"""Those that are timed: a member tells its importance once in so many."""
NUM_SPARSE_INTERVALS = 16
"""More, to include the work that is only done now and then."""
MANY_MEMBERS = 4
_DENSE = {"outer_optimizer": "nesterov", "stores_model": True}
_SPARSE = _DENSE | {"density": 0.03, "num_intervals": NUM_SPARSE_INTERVALS}
_MAX_ARRIVAL_STEPS = 3
"""All frames of a turn arrive within so many steps, and so before the next turn."""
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

    def over(self, other: Cost) -> dict[str, float]:
        """The ratios of the time on all threads, and of the memory."""
        return {
            "time": round(self.all_s / other.all_s, 2),
            "memory": round(self.num_bytes / other.num_bytes, 2),
        }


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
    *,
    num_intervals: int = NUM_INTERVALS,
    stores_model: bool = False,
    **settings: Any,
) -> Cost:
    """Train, with the frames in `folder` and `settings` in `[global_model]`. The memory is only right in a new process."""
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
    num_steps = (num_intervals + 1) * INTERVAL_STEPS
    others = [f"other{index}" for index in range(1, num_members)]
    exchange = EchoExchange(folder, 0, [], others)
    storage = {}
    if stores_model:
        storage["checkpoint_folder"] = folder / "checkpoints"
        storage["checkpoint_folder"].mkdir()
    codistiller = make_codistiller(
        model,
        CodistillationConfig(exchange_interval_steps=INTERVAL_STEPS),
        exchange=exchange,
        teachers=[dict.fromkeys(others, 1.0)],
        site="site",
        global_model=GlobalModelConfig(max_lead_intervals=1.0, wait_s=60.0, **settings),
        outputs="none",
        optimizer=optimizer,
        weight=1000,
        num_steps=num_steps,
        **storage,
    )
    codistiller.wait()
    exchange.others = []
    arrival_steps = min(len(others), _MAX_ARRIVAL_STEPS)
    training_s = beside_s = 0.0
    for step in range(num_steps):
        if step % INTERVAL_STEPS == 0:
            update()
        if step in (INTERVAL_STEPS - 1, num_steps - 1):
            beside_s = _seconds_beside() - beside_s
        step_s = _seconds_of(codistiller.step, device)
        training_s += step_s * (INTERVAL_STEPS - 1 <= step < num_steps - 1)
        _wait_until_idle()
        for name in others[step % arrival_steps :: arrival_steps]:
            exchange.offer(name)
    exchange.others = others
    codistiller.finish()
    codistiller.close()
    finished = codistiller.global_model
    if finished is None or finished.steps != dict.fromkeys(["site", *others], num_steps):
        raise RuntimeError(f"not all contributions have counted: {finished}")
    peak_bytes = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024 - before_bytes
    copies_s += [_seconds_of(copy, device) for _ in range(4)]
    num_bytes, all_s = peak_bytes / (num_layers * width * width), training_s + beside_s
    return Cost(statistics.median(copies_s), training_s / num_intervals, all_s / num_intervals, num_bytes)


def print_cost(num_layers: int, num_members: int, options: Mapping[str, Any]) -> None:
    """In a new process: print the fields of the `Cost`."""
    torch.set_num_threads(1)
    with tempfile.TemporaryDirectory() as folder:
        cost = measure(Path(folder), num_layers, WIDTH, num_members, torch.device("cpu"), **options)
    print(json.dumps(astuple(cost)))


def _measure_apart(checkout: Path, num_layers: int, num_members: int, **options: Any) -> Cost:
    """With this benchmark, and the package in `checkout`."""
    program = (
        f"import sys, p2pcodistill; sys.path.insert(0, {str(_ROOT)!r}); from benchmarks.large_models import large_exchange; "
        f"large_exchange.print_cost({num_layers}, {num_members}, {options!r})"
    )
    return Cost(*json.loads(subprocess.check_output([sys.executable, "-c", program], cwd=checkout)))


def compare_steps(
    num_layers: int, checkout: Path | None, sparse: Sequence[int], dense: Sequence[int]
) -> None:
    """Print the cost of `sparse` and `dense` steps with these numbers of members, each with its ratios to those before."""
    num_weights = num_layers * WIDTH**2
    arms = {"dense": (_ROOT, dense, _DENSE), "sparse": (_ROOT, sparse, _SPARSE)}
    if checkout is not None:
        arms = {"checkout": (checkout, dense, _DENSE)} | arms
    costs: dict[tuple[str, int], Cost] = {}
    for num_members in sorted({*sparse, *dense}):
        for arm, (package, wanted, options) in arms.items():
            if num_members not in wanted:
                continue
            cost = _measure_apart(package, num_layers, num_members, **options)
            baselines = {other: (other, num_members) for other in arms} | {"two": (arm, 2)}
            ratios = {
                f"against_{name}": cost.over(costs[key]) for name, key in baselines.items() if key in costs
            }
            costs[arm, num_members] = cost
            print_figure(
                "outer_step_cost",
                round(1e9 * cost.all_s / num_weights, 1),
                "ns for each weight",
                on=f"{num_weights // 10**6} million weights",
                case=f"{num_weights // 10**6}m {arm} {num_members}",
                training_thread_ns=round(1e9 * cost.training_s / num_weights, 1),
                bytes_per_weight=round(cost.num_bytes, 1),
                **ratios,
            )


def compare_with_copies(checkout: Path | None) -> None:
    """Print the cost of dense exchanges, also in copies of the weights."""
    num_weights = NUM_LAYERS * WIDTH**2
    on = f"{num_weights // 10**6} million weights"
    many = {}
    for case in ("none", "nesterov"):
        cost = many[case] = _measure_apart(_ROOT, NUM_LAYERS, MANY_MEMBERS, outer_optimizer=case)
        ratio = None
        if checkout is not None:
            ratio = cost.over(_measure_apart(checkout, NUM_LAYERS, MANY_MEMBERS, outer_optimizer=case))[
                "time"
            ]
        time_ns = round(1e9 * cost.all_s / num_weights, 1)
        print_figure(
            "large_host_time", time_ns, "ns for each weight", on=on, case=case, against_checkout=ratio
        )
    two = _measure_apart(_ROOT, NUM_LAYERS, 2)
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


def main(arguments: Sequence[str]) -> None:
    """Print the figures."""
    parser = argparse.ArgumentParser("large_exchange")
    parser.add_argument("checkout", nargs="?", type=Path)
    for flag in ("--sparse", "--dense"):
        parser.add_argument(flag, nargs="+", type=int, default=[], metavar="MEMBERS")
    parser.add_argument("--million-weights", type=int, default=NUM_LAYERS * WIDTH**2 // 10**6)
    options = parser.parse_args(arguments)
    num_layers, rest = divmod(options.million_weights * 10**6, WIDTH**2)
    members = options.sparse + options.dense
    if options.checkout and not (options.checkout / "p2pcodistill" / "core").is_dir():
        parser.error(f"{options.checkout} is no checkout of 0.3.0 or later")
    if rest or num_layers < 1:
        parser.error(f"--million-weights takes a positive multiple of {WIDTH**2 // 10**6}")
    if not all(2 <= each <= MAX_MEMBERS for each in members):
        parser.error(f"give 2 to {MAX_MEMBERS} members")
    if members:
        compare_steps(num_layers, options.checkout, options.sparse, options.dense)
    elif num_layers == NUM_LAYERS:
        compare_with_copies(options.checkout)
    else:
        parser.error("--million-weights needs --sparse or --dense")


if __name__ == "__main__":
    main(sys.argv[1:])
