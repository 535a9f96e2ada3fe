"""A script that is compared with training alone counts its validation, however that is done."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from helpers.ranks import fork_ranks, run_ranks
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset

from benchmarks.board import MemoryBoard
from p2pcodistill.assembly import joining
from p2pcodistill.assembly.simulated import SimulatedCodistiller
from p2pcodistill.assembly.this_site import Simulation
from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.own_model.events import HeldOutCounted

DRAWS = torch.Generator().manual_seed(0)
ROWS, LABELS = torch.randn(30, 4, generator=DRAWS), torch.arange(30) % 2
TOKENS = torch.randint(9, (6, 8), generator=DRAWS)


def comparing() -> Any:
    return mock.patch.object(
        joining, "Codistiller", partial(SimulatedCodistiller, Simulation(start_file=Path()))
    )


def listening(found: list[HeldOutCounted]) -> Any:
    def report(_: Any, event: Any) -> None:
        found.extend([event] * isinstance(event, HeldOutCounted))

    return mock.patch.object(SimulatedCodistiller, "report", report)


@pytest.fixture
def counted() -> Iterator[list[HeldOutCounted]]:
    with comparing(), listening(found := []):
        yield found


def joined(model: nn.Module, **options: Any) -> Any:
    exchange = MemoryBoard().exchange("a", ["a", "b"])
    return joining.make_codistiller(
        model, CodistillationConfig(), exchange=exchange, teachers=[{"b": 1.0}], **options
    )


def in_batches_and_twice(model: nn.Module) -> torch.Tensor:
    logits, _ = (torch.cat([model(rows) for rows in ROWS.split(8)]) for _ in range(2))
    return cross_entropy(logits, LABELS)


@pytest.mark.parametrize(
    ("make", "validate", "expected"),
    [
        (partial(nn.Linear, 4, 2), in_batches_and_twice, [(30, "row")]),
        (partial(nn.Embedding, 9, 9), lambda model: cross_entropy(model(TOKENS).mT, TOKENS), [(48, "token")]),
        (
            partial(nn.EmbeddingBag, 9, 2),
            lambda model: cross_entropy(model(TOKENS), LABELS[:6]),
            [(6, "row")],
        ),
        (partial(nn.Linear, 4, 2), lambda model: cross_entropy(model.forward(ROWS), LABELS), []),
    ],
    ids=["rows", "tokens", "texts", "unknown"],
)
def test_a_function_is_counted_and_leaves_no_hook(counted, make, validate, expected) -> None:
    codistiller = joined(model := make(), validate=validate)
    codistiller.step()
    assert not (model._forward_hooks or model._forward_pre_hooks)
    codistiller.close()
    assert counted == [HeldOutCounted(*each, is_logged=False) for each in expected]


def test_shown_batches_are_counted_for_each_logged_loss_without_ignored_tokens(counted) -> None:
    codistiller = joined(model := nn.Embedding(9, 9))
    labels = TOKENS.masked_fill(torch.arange(8) < 3, -100)
    for is_logged in (False, True, True):
        codistiller.loss(model(TOKENS), TOKENS, labels)
        codistiller.step()
        with torch.no_grad():
            for tokens, targets in zip(TOKENS.split(4), labels.split(4), strict=True):
                codistiller.loss(model(tokens), tokens, targets)
        if is_logged:
            codistiller.log(val_loss=1.0)
    codistiller.close()
    assert counted == [HeldOutCounted(30, "token", is_logged=True)] * 2


def test_the_trainer_counts_the_tokens_of_its_first_set(counted, tmp_path: Path) -> None:
    from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments

    from p2pcodistill.transformers import codistil

    rows = [{"input_ids": each, "labels": each.masked_fill(torch.arange(8) < 3, -100)} for each in TOKENS]
    model = GPT2LMHeadModel(
        GPT2Config(vocab_size=9, n_embd=4, n_layer=1, n_head=1, bos_token_id=0, eos_token_id=0)
    )
    arguments = TrainingArguments(
        tmp_path, max_steps=2, eval_strategy="steps", eval_steps=1, per_device_eval_batch_size=4, use_cpu=True,
        save_strategy="no", report_to=[],
    )  # fmt: skip
    codistil(
        trainer := Trainer(model, arguments, train_dataset=rows, eval_dataset={"a": rows, "b": rows[:2]})
    )
    trainer.train()
    assert set(counted) == {HeldOutCounted(30, "token", is_logged=True)}


@pytest.mark.filterwarnings("ignore")
def test_lightning_counts_the_rows_of_its_validation(counted, tmp_path: Path) -> None:
    import lightning.pytorch as pl

    from p2pcodistill.lightning import Codistillation

    class Module(pl.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.net = nn.Linear(4, 2)

        def training_step(self, batch: Any, _: int) -> torch.Tensor:
            logits = self.net(batch[0])
            return cross_entropy(logits, batch[1]) + self.codistiller.loss(logits, *batch)

        def validation_step(self, batch: Any, index: int) -> None:
            self.log("val_loss", self.training_step(batch, index))

        def configure_optimizers(self) -> Any:
            return torch.optim.SGD(self.parameters(), lr=0.1)

    loader = DataLoader(TensorDataset(ROWS, LABELS), batch_size=8)
    options = {"logger": False, "enable_checkpointing": False, "default_root_dir": tmp_path}
    pl.Trainer(max_epochs=2, callbacks=[Codistillation()], accelerator="cpu", **options).fit(
        Module(), loader, loader
    )
    assert set(counted) == {HeldOutCounted(30, "row", is_logged=True)}


def rank_main(rank: int, folder: Path) -> None:
    dist.init_process_group("gloo", init_method=f"file://{folder}/ranks", rank=rank, world_size=2)
    for own in (slice(None), slice(rank, None, 2)):
        torch.manual_seed(0)
        with comparing(), listening(found := []):
            codistiller = joined(
                nn.Linear(4, 2), validate=lambda model, own=own: cross_entropy(model(ROWS[own]), LABELS[own])
            )
            codistiller.step()
            codistiller.close()
        assert found == [HeldOutCounted(30, "row", is_logged=False)]
    dist.destroy_process_group()


def test_rows_count_once_whether_the_ranks_split_them_or_not(tmp_path: Path) -> None:
    run_ranks(__file__, tmp_path)


if __name__ == "__main__":
    fork_ranks(rank_main, 2)
