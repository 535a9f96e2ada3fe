"""`large_exchange`: what an exchange of all weights costs a member of a global model, in time and in host memory.

    python -m benchmarks large_exchange [MILLIONS ...]      # by default 100 and 300

One member runs in a process of its own, with the real threads that encode and decode. Its weights take a random walk in
place of training, and it pauses after each step until its other threads are idle, as if a GPU were at work. The other
members' frames are written beforehand, and arrive at different steps. There is no node, so sending and storing them does
not count. The model stays one fragment whatever its size, so these are the costs for each weight that a rank owns;
`fragment_owners` has them for a model that is cut.

Times are processor times of the exchanges before the last, over that of one copy of the weights in the same process. Memory
is the peak from before the site joins until it has the global model.
"""

from __future__ import annotations

import multiprocessing
import resource
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, replace
from pathlib import Path
from unittest import mock

import psutil
import torch
from torch import Tensor, nn

from benchmarks.as_if_large import in_fragments
from benchmarks.figure import print_figure
from p2pcodistill.assembly.config import CodistillationConfig, FramesConfig
from p2pcodistill.assembly.joining import make_codistiller
from p2pcodistill.core.checkpoint.codec.encoder import FrameEncoder
from p2pcodistill.core.checkpoint.codec.frames import RAW_CODES_VERSION
from p2pcodistill.core.checkpoint.initial_weights import Start
from p2pcodistill.core.checkpoint.offer import ChainFile, Offer
from p2pcodistill.core.group.exchange import RankExchange
from p2pcodistill.core.group.link_messages import FrameOffered, FrameReady, FrameTaken
from p2pcodistill.core.group.receiving import FrameReceiver
from p2pcodistill.core.group.sending import FrameSender
from p2pcodistill.core.teachers.part import ModelPart
from p2pcodistill.federated.global_model import ending
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.federated.global_model.contribution import Contribution, Layout, Metadata
from p2pcodistill.federated.global_model.history import History
from p2pcodistill.federated.global_model.member import IMPORTANCE_INTERVALS
from p2pcodistill.federated.global_model.vectors import Amounts

WIDTH = 2000
INTERVAL_STEPS = 12
NUM_EXCHANGES = IMPORTANCE_INTERVALS
"""Those that are timed. The last one follows them."""
MANY_MEMBERS = 4
_NUM_STEPS = (NUM_EXCHANGES + 1) * INTERVAL_STEPS
_MOVE_RMS = 2e-4
_IDLE_S = 0.02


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


def write_frames(folder: Path, num_layers: int, width: int, uses_importance: bool = True) -> None:
    """Write those of another member into `folder`: its greeting, and one for each exchange."""
    state = ModelPart.of(make_model(num_layers, width)).read()
    layout, start, noise = Layout(state), Start(state).describe(), _Noise(width * width, seed=1)
    del state
    history = History(heard={}, frames_version=RAW_CODES_VERSION)
    metadata = Metadata(num_steps=_NUM_STEPS, interval_steps=INTERVAL_STEPS, weight=1000.0, history=history)
    own, encoder = layout.nothing(metadata, {}), FrameEncoder(FramesConfig(format_version=RAW_CODES_VERSION))
    for index in range(NUM_EXCHANGES + 2):
        if index:
            for amounts in layout.split(own.amounts.flat_N).values():
                amounts.add_(noise.like(amounts), alpha=_MOVE_RMS / 2)
            tells = uses_importance and index % IMPORTANCE_INTERVALS == 1
            for importance in layout.split(own.importance_N).values() if tells else ():
                importance.copy_((noise.like(importance) / 2).round_().sub_(10))
            is_final = index > NUM_EXCHANGES
            metadata = replace(metadata, serial=index, step=index * INTERVAL_STEPS, num_exchanges=index)
            metadata = replace(metadata, largest_progress=_MOVE_RMS, has_importance=uses_importance)
            metadata = replace(metadata, is_final=is_final, digest="another" * is_final)
            own = Contribution(metadata, Amounts(own.amounts.flat_N), own.importance_N, {})
        with (folder / f"{index}.frame").open("wb") as file:
            encoder.encode(layout.to_snapshot(own, step=metadata.step, start=start, is_exact=not index), file)


class _Exchange(RankExchange):
    """Takes the site's frames at once, and offers those in `folder` under any name."""

    def __init__(self, folder: Path) -> None:
        self.folder = self._frames = folder
        sender = FrameSender(folder, FramesConfig(), self._store, is_passed_on=True)
        super().__init__(sender, FrameReceiver(folder, 1 << 36, None, shortens_chains=False), time.monotonic)

    def offer(self, name: str, index: int) -> None:
        chain = tuple(ChainFile(1, each * INTERVAL_STEPS, f"{each}.frame") for each in range(index + 1))
        self.obey(FrameOffered(Offer(name, 1, chain[-1].step, str(self._frames), chain)))

    def _store(self, message: object) -> None:
        if isinstance(message, FrameReady):
            Path(message.path).unlink()
            self.obey(FrameTaken(message.step, message.base_step, accepted=True))
            self.obey(FrameOffered(Offer("site", 1, message.step, "", ())))


def _seconds_beside() -> float:
    """The processor time of all other threads."""
    return time.process_time() - time.thread_time()


def _wait_until_idle() -> None:
    used_s = _IDLE_S
    while used_s > _IDLE_S / 50:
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


@in_fragments(sys.maxsize)
def measure(
    folder: Path,
    num_layers: int,
    width: int,
    num_members: int,
    device: torch.device,
    uses_importance: bool = True,
) -> Cost:
    """Train beside members that all have the frames in `folder`. The memory is only right in a new process."""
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
    exchange, others = _Exchange(folder), [f"other{index}" for index in range(1, num_members)]
    for name in others:
        exchange.offer(name, 0)
    codistiller = make_codistiller(
        model,
        CodistillationConfig(exchange_interval_steps=INTERVAL_STEPS),
        exchange=exchange,
        teachers=[dict.fromkeys(others, 1.0)],
        site="site",
        global_model=GlobalModelConfig(max_lead_intervals=1.0, wait_s=60.0, uses_importance=uses_importance),
        outputs="none",
        optimizer=optimizer,
        weight=1000,
        num_steps=_NUM_STEPS,
    )
    codistiller.wait()
    training_s = beside_s = 0.0
    for step in range(1, _NUM_STEPS + 1):
        index, place = divmod(step, INTERVAL_STEPS)
        if place == INTERVAL_STEPS - 1:
            update()
        for name in others if index else ():
            if place == 2 + 2 * others.index(name):
                exchange.offer(name, index)
        if step in (INTERVAL_STEPS, _NUM_STEPS):
            beside_s = _seconds_beside() - beside_s
        step_s = _seconds_of(codistiller.step, device)
        training_s += step_s * (1 <= index <= NUM_EXCHANGES)
        _wait_until_idle()
    for name in others:
        exchange.offer(name, NUM_EXCHANGES + 1)
    with mock.patch.object(ending, "CONFIRMATION_WAIT_S", 0.0):  # written frames confirm nothing
        codistiller.finish()
    codistiller.close()
    finished = codistiller.global_model
    if finished is None or finished.steps != dict.fromkeys(["site", *others], _NUM_STEPS):
        raise RuntimeError(f"not all contributions have counted: {finished}")
    peak_bytes = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024 - before_bytes
    copies_s += [_seconds_of(copy, device) for _ in range(4)]
    num_bytes, all_s = peak_bytes / (num_layers * width * width), training_s + beside_s
    return Cost(statistics.median(copies_s), training_s / NUM_EXCHANGES, all_s / NUM_EXCHANGES, num_bytes)


def _print(millions: int, two: Cost, many: Cost) -> None:
    on, case = f"{millions} million weights", f"{millions}m"
    figures: dict[str, tuple[Callable[[Cost], float], str]] = {
        "training_thread": (lambda cost: cost.training_s / cost.copy_s, "copies of the weights"),
        "all_threads": (lambda cost: cost.all_s / cost.copy_s, "copies of the weights"),
        "host_memory": (lambda cost: cost.num_bytes, "bytes for each weight"),
    }
    for name, (of, unit) in figures.items():
        further = round((of(many) - of(two)) / (MANY_MEMBERS - 2), 2)
        details = {"further_member": further, "copy_s": round(two.copy_s, 4)}
        print_figure(f"large_{name}", round(of(two), 1), unit, on=on, case=case, **details)


def _measure_apart(millions: int, numbers_of_members: Sequence[int], *, uses_importance: bool) -> list[Cost]:
    """Each in a new process."""
    size, cpu = (millions * 10**6 // WIDTH**2, WIDTH), torch.device("cpu")
    context = multiprocessing.get_context("spawn")
    with (
        tempfile.TemporaryDirectory() as folder,
        ProcessPoolExecutor(1, context, torch.set_num_threads, (1,), max_tasks_per_child=1) as apart,
    ):
        apart.submit(write_frames, Path(folder), *size, uses_importance).result()
        return [
            apart.submit(measure, Path(folder), *size, num_members, cpu, uses_importance).result()
            for num_members in numbers_of_members
        ]


def main(arguments: Sequence[str]) -> None:
    """Print the figures. What importance adds is measured at the first size."""
    for place, millions in enumerate([*map(int, arguments)] or [100, 300]):
        two, many = _measure_apart(millions, (2, MANY_MEMBERS), uses_importance=True)
        _print(millions, two, many)
        if place == 0:
            (plain,) = _measure_apart(millions, (2,), uses_importance=False)
            print_figure(
                "large_importance",
                round(two.all_s / plain.all_s, 2),
                "processor time of all threads / that without importance",
                on=f"{millions} million weights, two members",
                num_bytes=round(two.num_bytes - plain.num_bytes, 1),
            )


if __name__ == "__main__":
    main(sys.argv[1:])
