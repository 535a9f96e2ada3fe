"""Under DDP, each rank keeps a part of averaging's snapshots. The weights are the same as if each kept all, to the bit."""

from __future__ import annotations

import functools
import gc
import io
import itertools
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from core.codistill.scripted import EACH_STEP, ScriptedExchange
from helpers.final_mean import try_final_mean
from helpers.ranks import fork_ranks, run_ranks
from helpers.wording import Naming
from schedulefree import SGDScheduleFree
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.nn.parallel import DistributedDataParallel as DDP

from p2pcodistill.codistiller import Codistiller
from p2pcodistill.core.checkpoint import fragments, staging
from p2pcodistill.core.checkpoint.codec.decoder import decode_frame
from p2pcodistill.core.checkpoint.codec.encoder import FrameEncoder
from p2pcodistill.core.checkpoint.codec.reference import Reference
from p2pcodistill.core.checkpoint.initial_weights import InitFingerprint
from p2pcodistill.core.config.codistillation import FramesConfig
from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.core.series.teachers import TeacherLayout
from p2pcodistill.core.strategies.averaging import arithmetic, own_snapshots, owners, steps
from p2pcodistill.core.telemetry.training_events import FinalMeanTried, WeightsAveraged
from p2pcodistill.core.validation import time_budget
from p2pcodistill.errors import ConfigError

NUM_RANKS, INTERVAL_STEPS = 3, 4
INPUTS = torch.randn(24, 2, 4, 4, generator=torch.Generator().manual_seed(0))
LABELS = INPUTS.flatten(1)[:, :5].argmax(1)


class Model(nn.Module):
    """Has weights that are not contiguous, in another dtype, tied, frozen, and without any axis."""

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.convolution = nn.Conv2d(2, 8, 3).to(memory_format=torch.channels_last)
        self.layers = nn.Sequential(*(nn.Linear(32, 32) for _ in range(5)), nn.Linear(32, 5))
        self.layers[1].weight = self.layers[0].weight
        self.layers[2].requires_grad_(False)
        self.gain, self.shift = nn.Parameter(torch.tensor(1.0)), nn.Parameter(torch.zeros(5).bfloat16())

    def forward(self, inputs: Tensor) -> Tensor:
        return self.layers(self.convolution(inputs).flatten(1)) * self.gain + self.shift


def validate(model: nn.Module) -> Tensor:
    return cross_entropy(model(INPUTS), LABELS)


@functools.cache
def neighbour(step: int) -> Reference:
    """Of a site with the same start, which learns faster."""
    part = ModelPart.of(Model())
    start, optimizer = InitFingerprint(part.read()), torch.optim.SGD(part.module.parameters(), lr=0.1)
    for _ in range(step):
        optimizer.zero_grad()
        validate(part.module).backward()
        optimizer.step()
    FrameEncoder(FramesConfig()).encode(start.mark(part.take_snapshot(step)), frame := io.BytesIO())
    return decode_frame(frame.getvalue(), None, max_bytes=1 << 20)


class Site:
    """Its ranks read different rows. The neighbour's checkpoints come between two of its snapshots."""

    def __init__(self, *, is_schedule_free: bool = False, **config: Any) -> None:
        self.model, self.exchange = Model(), ScriptedExchange()
        self._wrapped = nn.parallel.DistributedDataParallel(self.model)
        trained = [weight for weight in self.model.parameters() if weight.requires_grad]
        self.optimizer = (SGDScheduleFree if is_schedule_free else torch.optim.SGD)(trained, lr=0.05)
        if is_schedule_free:
            self.optimizer.train()
        table = {"exchange_interval_steps": INTERVAL_STEPS, "weight": 0.0, "gate_margin": 0.0} | config
        self.codistiller = Codistiller(
            self.model,
            EACH_STEP.model_copy(update=table),
            exchange=self.exchange,
            teachers=[{"tokyo": 1.0}],
            validate=validate,
        )

    def train(self, num_steps: int) -> Site:
        rows = slice(dist.get_rank(), None, NUM_RANKS)
        for _ in range(num_steps):
            if (step := self.codistiller.num_steps) % INTERVAL_STEPS == 1:
                self.exchange.ready = neighbour(step)
                self.exchange.announced["tokyo"] = self.exchange.offer(step).version
            logits = self._wrapped(INPUTS[rows])
            self.optimizer.zero_grad()
            extra = self.codistiller.loss(logits, INPUTS[rows], LABELS[rows])
            (cross_entropy(logits, LABELS[rows]) + extra).backward()
            self.optimizer.step()
            self.codistiller.step()
        return self

    @torch.no_grad()
    def finish(self, evaluate: Callable[[nn.Module], Tensor] = validate) -> Site:
        self.exchange.finished = frozenset({"tokyo"})
        while try_final_mean(self.codistiller, lambda: float(evaluate(self.model))) is None:
            pass
        return self

    def told(self, kind: type) -> list[Any]:
        return [event for event in self.exchange.events if isinstance(event, kind)]

    def numbers(self) -> Tensor:
        """The weights, and those of a schedule-free optimizer."""
        tensors = [
            *self.model.parameters(),
            *(each["z"] for each in self.optimizer.state.values() if "z" in each),
        ]
        return torch.cat([each.detach().reshape(-1).float() for each in tensors])


def assert_same_at_all_ranks(numbers: Tensor) -> None:
    everywhere = [torch.empty_like(numbers) for _ in range(NUM_RANKS)]
    dist.all_gather(everywhere, numbers)
    assert all(torch.equal(each, numbers) for each in everywhere)


@contextmanager
def counting_copies() -> Iterator[list[int]]:
    """The numbers in each snapshot that this rank takes."""
    with mock.patch.object(own_snapshots, "copy_of", wraps=own_snapshots.copy_of) as spy:
        yield (counts := list[int]())
    counts += [sum(map(torch.numel, call.args[0].values())) for call in spy.call_args_list]


def owners_change_nothing(judge: str, **options: Any) -> None:
    with counting_copies() as parts:
        site = Site(**options).train(14)
    with counting_copies() as wholes, mock.patch.object(owners, "_can_broadcast", lambda *_: False):
        alone = Site(**options).train(14)
    total = torch.tensor(parts[-1])
    dist.all_reduce(total)
    assert total == wholes[-1] and 0 < parts[-1] < 0.6 * wholes[-1]
    assert torch.equal(site.numbers(), alone.numbers())
    assert_same_at_all_ranks(before := site.numbers())
    assert torch.equal(site.finish().numbers(), alone.finish().numbers())
    assert not torch.equal(site.numbers(), before)
    assert_same_at_all_ranks(site.numbers())
    if dist.get_rank() == 0:
        assert [each.chosen_by for each in site.told(WeightsAveraged)].count(judge) >= 2, site.exchange.events
        assert site.told(FinalMeanTried) == alone.told(FinalMeanTried) != []
        for own, other in zip(site.exchange.published, alone.exchange.published, strict=True):
            torch.testing.assert_close(own.tensors, other.tensors, rtol=0, atol=0)


def all_ranks_resume_from_the_state_of(saved: dict[str, Any]) -> None:
    site = Site(averaging_share="auto")
    site.model.load_state_dict(saved["model"])
    site.codistiller.load_state_dict(saved["site"])
    assert_same_at_all_ranks(site.train(10).numbers())
    assert dist.get_rank() or site.told(WeightsAveraged)


def weights_that_rank_zero_alone_has_loaded_survive_the_last_mean() -> None:
    site = Site(averaging_share=0.5).train(14)
    if dist.get_rank() == 0:
        site.model.load_state_dict(Model().state_dict())
    loaded = site.numbers()
    site.finish(lambda _: 1 + (site.numbers() - loaded).norm())
    assert dist.get_rank() or (torch.equal(site.numbers(), loaded) and site.told(FinalMeanTried)[0].teachers)


def ranks_whose_models_differ_keep_their_own_weights() -> None:
    part = ModelPart.of(Model().double() if dist.get_rank() == 0 else Model())
    assert not owners.TensorOwners.of(part, Ranks(dist.group.WORLD)).rank_of


def those_who_publish_a_fragment_own_its_weights() -> None:
    part = ModelPart.of(Model())
    with mock.patch.object(fragments, "MAX_FRAGMENT_WEIGHTS", 1100):
        layout = TeacherLayout(part.schema())
        assert layout.is_cut and owners.TensorOwners.of(
            part, Ranks(dist.group.WORLD)
        ).rank_of == layout.by_tensor(fragments.owners_of(layout.sizes, NUM_RANKS))


class Recommender(nn.Module):
    """Only a few rows of its table are trained, at each rank others."""

    def __init__(self, *, is_sparse: bool) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.users, self.head = nn.Embedding(5000, 4, sparse=is_sparse), nn.Linear(4, 5)
        self.gain = nn.Parameter(torch.ones(5))

    def forward(self, users: Tensor) -> Tensor:
        return self.head(self.users(users)) * self.gain


def ignoring(*names: str) -> Callable[[nn.Module], Callable[[Tensor], Tensor]]:
    def wrap(model: nn.Module) -> nn.Module:
        DDP._set_params_and_buffers_to_ignore_for_model(model, names)
        return DDP(model)

    return wrap


def listing_in_a_parent(model: nn.Module) -> nn.Module:
    parent = nn.Sequential(model)
    parent._ddp_params_and_buffers_to_ignore = ["0.users.weight"]
    return DDP(parent)


def wrapping_the_head(model: nn.Module) -> Callable[[Tensor], Tensor]:
    head = DDP(model.head)
    return lambda users: head(model.users(users))


def train_own_rows(
    wrap: Callable[[nn.Module], Any], *, is_sparse: bool = False, joins_first: bool = False, local: Any = ()
) -> list[str]:
    """Beside a neighbour that stays at the start. Returns the warnings."""
    model, exchange, rank = Recommender(is_sparse=is_sparse), ScriptedExchange(), dist.get_rank()
    users, table = torch.arange(5) + 1001 + 10 * rank, model.users.weight
    first, part = table.detach().clone(), ModelPart.of(model, "all", local)
    FrameEncoder(FramesConfig(keyframe="fp32")).encode(
        InitFingerprint(part.read()).mark(part.take_snapshot(5)), frame := io.BytesIO()
    )
    wrapped = None if joins_first else wrap(model)
    config = {"exchange_interval_steps": INTERVAL_STEPS, "weight": 0.0, "averaging_share": "auto"}
    codistiller = Codistiller(
        part,
        EACH_STEP.model_copy(update=config),
        exchange=exchange,
        teachers=[{"tokyo": 1.0}],
        validate=lambda model: cross_entropy(model(users), users % 5),
    )
    wrapped, optimizer = wrapped or wrap(model), torch.optim.SGD(model.parameters(), lr=0.5)

    def assert_own_rows_alone_have_moved() -> None:
        assert (table != first).any(1).nonzero().flatten().tolist() == users.tolist()
        assert_same_at_all_ranks(model.head.weight.detach())

    for step in range(10):
        if step == 5:
            exchange.ready = decode_frame(frame.getvalue(), None, max_bytes=1 << 20)
            exchange.announced["tokyo"] = exchange.offer(step).version
        optimizer.zero_grad()
        cross_entropy(wrapped(users), users % 5).backward()
        optimizer.step()
        codistiller.step()
    assert rank or any(isinstance(event, WeightsAveraged) for event in exchange.events)
    assert_own_rows_alone_have_moved()
    del wrapped
    gc.collect()
    exchange.finished = frozenset({"tokyo"})
    with torch.no_grad():
        while try_final_mean(codistiller, lambda: float(cross_entropy(model(users), users % 5))) is None:
            pass
    assert_own_rows_alone_have_moved()
    codistiller.close()
    return [event.why for event in exchange.events if "DDP" in getattr(event, "why", "")]


def ranks_keep_what_ddp_ignores() -> None:
    warning = [Naming("users.weight", "local=")] * (dist.get_rank() == 0)
    for is_sparse, joins_first in itertools.product([False, True], repeat=2):
        assert (
            train_own_rows(ignoring("users.weight"), is_sparse=is_sparse, joins_first=joins_first) == warning
        )
    assert train_own_rows(listing_in_a_parent, joins_first=True) == warning
    assert train_own_rows(wrapping_the_head, is_sparse=True, joins_first=True) == warning
    assert train_own_rows(ignoring("users.weight", ".gain"), local=["gain"]) == warning
    with pytest.raises(ConfigError, match=r"'gain'.*DDP ignores.*local="):
        train_own_rows(ignoring("users.weight", ".gain"))


def rank_main(rank: int, folder: Path) -> None:
    torch.set_num_threads(1)
    dist.init_process_group("gloo", init_method=f"file://{folder}/ranks", rank=rank, world_size=NUM_RANKS)
    owners._BUCKET_NUMBERS, staging.HOST_PIECE_BYTES, arithmetic._BUCKET_NUMBERS = 100, 4096, 2000
    time_budget.TIME_SHARE, steps.MAX_DISTANCE_RATIO = float("inf"), 1e9
    owners_change_nothing("rule", averaging_share="auto")
    owners_change_nothing("rule", averaging_share="auto", is_schedule_free=True)
    owners_change_nothing("", averaging_share=0.5, published_average_decay=0.5)
    with mock.patch.object(steps, "MAX_DISTANCE_RATIO", 0.0):
        owners_change_nothing("validation", averaging_share="auto")
    site = Site(averaging_share="auto").train(8)
    if rank == 0:
        torch.save(
            {"model": site.model.state_dict(), "site": site.codistiller.state_dict()}, folder / "saved.pt"
        )
    dist.barrier()
    all_ranks_resume_from_the_state_of(torch.load(folder / "saved.pt", weights_only=True))
    weights_that_rank_zero_alone_has_loaded_survive_the_last_mean()
    ranks_keep_what_ddp_ignores()
    those_who_publish_a_fragment_own_its_weights()
    ranks_whose_models_differ_keep_their_own_weights()
    before = site.train(6).numbers()
    dist.barrier()
    dist.destroy_process_group()
    assert not torch.equal(site.finish().numbers(), before), "the last mean can do without the job's group"


def test_ranks_share_the_snapshots_and_stay_identical(tmp_path: Path) -> None:
    run_ranks(__file__, tmp_path)


@pytest.mark.parametrize(
    ("devices", "backends", "num_in_job", "expected"),
    [
        (["cuda:1"], "cuda:nccl", 2, True),
        (["cuda:1"], "cpu:gloo,cuda:nccl", 2, True),
        (["cpu"], "cpu:gloo,cuda:gloo", 2, True),
        (["cuda:1"], "cpu:gloo,cuda:gloo", 2, False),
        (["cpu"], "cuda:nccl", 2, False),
        (["cuda:0", "cuda:1"], "cuda:nccl", 2, False),
        (["cuda:1"], "cuda:nccl", 4, False),
    ],
)
def test_weights_only_have_owners_if_the_jobs_group_connects_their_devices(
    devices: list[str], backends: str, num_in_job: int, expected: bool
) -> None:
    weights = {name: SimpleNamespace(device=torch.device(name)) for name in devices}
    part = SimpleNamespace(is_sharded=False, parameters=lambda: weights)
    with mock.patch.multiple(
        dist,
        is_initialized=lambda: True,
        get_world_size=lambda: num_in_job,
        get_backend_config=lambda: backends,
    ):
        assert owners._can_broadcast(part, SimpleNamespace(world_size=2)) == expected


if __name__ == "__main__":
    fork_ranks(rank_main, NUM_RANKS)
