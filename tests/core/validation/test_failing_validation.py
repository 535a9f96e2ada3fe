"""A validation fails, perhaps on one rank only. Threads play the ranks of a gloo group."""

from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist
from core.validation.test_fit import Site, model
from helpers.patience import GENEROUS_S
from torch.utils.data import DataLoader

from p2pcodistill.assembly.joining import check_options
from p2pcodistill.assembly.validation_sample import ValidationSample
from p2pcodistill.core.distributed import barriers
from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.telemetry.training_events import Evaluated
from p2pcodistill.core.validation.validator import Validator
from p2pcodistill.errors import ConfigError


def on_each(function, items):
    with ThreadPoolExecutor(len(items)) as pool:
        return [pool.submit(function, item) for item in items]


@pytest.fixture
def pair(monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    store = dist.HashStore()

    def connect(rank):
        group = dist.ProcessGroup(store, rank, 2)
        gloo = dist.ProcessGroupGloo(store, rank, 2, timedelta(seconds=GENEROUS_S))
        group._register_backend(torch.device("cpu"), dist.ProcessGroup.BackendType.GLOO, gloo)
        return Ranks(group)

    return [each.result() for each in on_each(connect, range(2))]


def trainers_loss(ranks, divisor):
    alone = Site(model(1), {}).codistiller.context
    judge = Validator(
        alone.teachers,
        alone.gate,
        ranks,
        forward=alone.forward,
        validate=None,
        stopwatch=alone.validator.stopwatch,
        report=alone.report,
        warn=alone.warn,
    )
    judge.serve(validate=lambda _: 1 / divisor, advice="")
    loss = judge.loss()
    return loss if judge.is_available else None


def test_all_ranks_give_up_together_and_can_try_again(pair):
    for _ in range(2):
        failed = on_each(lambda ranks: trainers_loss(ranks, ranks.rank), pair)
        assert [each.result() for each in failed] == [None] * 2
        sound = on_each(lambda ranks: trainers_loss(ranks, ranks.rank + 1), pair)
        assert [each.result() for each in sound] == [0.75] * 2


def test_a_rank_raises_its_error_if_the_others_are_stuck(pair, monkeypatch):
    monkeypatch.setattr(barriers, "FAILED_WAIT_S", 0.0)
    with pytest.raises(ZeroDivisionError):
        trainers_loss(pair[1], 0)


def test_no_rank_begins_to_validate_if_one_cannot_read_a_later_batch(pair):
    def read(ranks):
        loader = DataLoader([2, 1, ranks.rank], batch_size=None, collate_fn=lambda row: 1 / row)
        codistiller = SimpleNamespace(num_steps=1, context=SimpleNamespace(ranks=ranks))
        return [*ValidationSample(lambda: loader).batches(codistiller)]

    failed, other = on_each(read, pair)
    assert isinstance(failed.exception(), ZeroDivisionError)
    assert other.result() == []


def test_a_loop_that_catches_the_error_can_still_log():
    site = Site(model(1), {"a": model(3)}, validate=lambda _: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        site.train(validates=False)
    site.codistiller.log(val_loss=0.5)
    assert site.all(Evaluated)
    assert site.student.training


def test_a_trainer_refuses_an_unusable_function_at_once():
    with pytest.raises(ConfigError, match="validate="):
        check_options({"validate": lambda: 0.5}, "codistil")
