"""Two sites with seeds of their own train as with `--average --wait` and `validate=`, through adoption, both phases of the
rule and the final mean. Both sites are played by the same ranks."""

from __future__ import annotations

from collections.abc import Callable, Iterator

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn import functional
from torch.nn.parallel import DistributedDataParallel

from benchmarks.board import MemoryBoard
from benchmarks.gpu_check.finding import Finding
from benchmarks.gpu_check.ranks import Job
from benchmarks.gpu_check.student import Scale
from p2pcodistill.assembly.joining import make_codistiller
from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.training_events import (
    FinalMeanTried,
    WaitEnded,
    WeightsAdopted,
    WeightsAveraged,
    WorkerWarned,
)

_NUM_STEPS, _MAX_TURNS = 40, 1000
_CONFIG = CodistillationConfig(averaging_share="auto", wait_s=3600.0, exchange_interval_steps=4)

Spread = Callable[[nn.Sequential], nn.Module]
"""Changes the parts of a model in place, and returns what is trained."""


class _Site:
    def __init__(self, board: MemoryBoard, name: str, device: torch.device, spread: Spread) -> None:
        torch.manual_seed(ord(name))
        self.model = nn.Sequential(nn.Linear(16, 64), nn.BatchNorm1d(64), nn.ReLU(), nn.Linear(64, 4))
        self.model.register_buffer("constant", torch.tensor(float(ord(name))))
        self.model.to(device)
        self._trained = spread(self.model)
        self._inputs = torch.randn(_NUM_STEPS + 1, 64, 16, device="cpu").to(device)
        self._optimizer = torch.optim.SGD(self.model.parameters(), 0.05)
        self.events: list[Event] = []
        other = "ab".replace(name, "")
        self._board, self._exchange = board, board.exchange(name, other, on_event=self.events.append)
        self.codistiller = make_codistiller(
            self.model,
            _CONFIG,
            exchange=self._exchange,
            teachers=[{other: 1.0}],
            validate=self.validate,
            num_steps=_NUM_STEPS,
            sleep=None,
        )
        self._has_finished = False

    def validate(self, model: nn.Module) -> Tensor:
        return functional.cross_entropy(model(self._inputs[-1]), self._inputs[-1, :, :4].argmax(1))

    def _share_checkpoints(self) -> None:
        """Only rank 0 publishes, and each rank has a board of its own. At a real site, all read the node's store."""
        newest = [self._board.newest]
        dist.broadcast_object_list(newest)
        if dist.get_rank():
            self._board.newest = newest[0]
        self._exchange.inbox()

    def take_turn(self) -> bool:
        """Returns whether the site has more to do."""
        codistiller = self.codistiller
        if dist.is_initialized():
            self._share_checkpoints()
        if codistiller.is_held:
            codistiller.poll()
        elif codistiller.num_steps < _NUM_STEPS:
            inputs = self._inputs[codistiller.num_steps]
            logits, labels = self._trained(inputs), inputs[:, :4].argmax(1)
            loss = functional.cross_entropy(logits, labels) + codistiller.loss(logits, inputs, labels)
            self._optimizer.zero_grad()
            loss.backward()  # type: ignore[no-untyped-call]
            self._optimizer.step()
            codistiller.step()
        elif not self._has_finished:
            self._has_finished = True
            codistiller.finish()
        return codistiller.is_held or not self._has_finished


def _check(name: str, device: torch.device, spread: Spread) -> Iterator[Finding]:
    board = MemoryBoard()
    fast, slow = (_Site(board, each, device, spread) for each in "ab")
    for _ in range(_MAX_TURNS):
        if not any([fast.take_turn(), fast.take_turn(), fast.take_turn(), slow.take_turn()]):
            break
    events = fast.events + slow.events
    kinds = (WeightsAdopted, WeightsAveraged, WaitEnded, FinalMeanTried)
    lacking = [kind.name for kind in kinds if not any(isinstance(each, kind) for each in events)]
    lacking += [each.why for each in events if isinstance(each, WorkerWarned)]
    if not dist.is_initialized() or dist.get_rank() == 0:  # the others report no events
        yield Finding(f"{name}: what is lacking, and warnings", lacking, "none", not lacking)
    if dist.is_initialized():
        own = nn.utils.parameters_to_vector([*fast.model.parameters(), *slow.model.parameters()]).detach()
        dist.all_gather(of_ranks := [torch.empty_like(own) for _ in range(dist.get_world_size())], own)
        are_same = all(map(own.equal, of_ranks))
        yield Finding(f"{name}: the ranks' weights", are_same, "the same bits", are_same)
    with torch.no_grad():
        loss = max(float(site.validate(site.model.eval())) for site in (fast, slow))
    yield Finding(f"{name}: validation loss", loss, "below 1.1; guessing has 1.39", loss < 1.1)
    constants = [float(site.model.get_buffer("constant")) for site in (fast, slow)]
    yield Finding(f"{name}: the sites' constants", constants, "97 and 98", constants == [97, 98])
    for site in (fast, slow):
        site.codistiller.close()


def averaging(scale: Scale) -> Iterator[Finding]:
    """On one device, also with a part that is compiled with CUDA graphs."""

    def compile_part(model: nn.Sequential) -> nn.Module:
        model[3] = torch.compile(model[3], mode="reduce-overhead")  # type: ignore[assignment]
        return model

    yield from _check("plain", scale.device, lambda model: model)
    if scale.compiles:
        yield from _check("reduce-overhead", scale.device, compile_part)


def averaging_on_ranks(job: Job) -> Iterator[Finding]:
    """With DDP. Only GPUs have SyncBatchNorm."""

    def replicate(model: nn.Sequential) -> nn.Module:
        if job.is_gpu:
            model[1] = nn.SyncBatchNorm.convert_sync_batchnorm(model[1])  # type: ignore[no-untyped-call]
        return DistributedDataParallel(model)

    yield from _check("DDP", job.device, replicate)
