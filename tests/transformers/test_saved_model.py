"""In each way and with each loop, the file that a user loads has the loss that the node reports.

Tokyo has many rows, and has finished. Berlin has a few, some with wrong labels, so it soon overfits.
"""

from __future__ import annotations

import argparse
import copy
import math
from pathlib import Path
from typing import Any

import lightning
import pytest
import torch
import torch.distributed as dist
from lightning.pytorch.callbacks import EarlyStopping, ModelCheckpoint, WeightAveraging
from safetensors.torch import load_file
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.data import DataLoader
from transformers import EarlyStoppingCallback, Trainer
from transformers.trainer_utils import get_last_checkpoint

from p2pcodistill.assembly.joining import make_codistiller
from p2pcodistill.codistiller import Codistiller
from p2pcodistill.core.codistill.finalization import Finalizer
from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.lightning import callback as lightning_integration
from p2pcodistill.simulation.board import MemoryBoard
from p2pcodistill.transformers import trainer as integration
from tests.lightning.test_callback import pytestmark as pytestmark
from tests.transformers.test_trainer import arguments
from tests.transformers.test_trainer import quick_collection as quick_collection

INPUTS = torch.randn(128, 6, generator=torch.Generator().manual_seed(0))
LABELS = INPUTS[:, :3].argmax(1)
ROWS = [{"inputs": inputs, "labels": label} for inputs, label in zip(INPUTS, LABELS, strict=True)]
FEW = ROWS[:10] + [row | {"labels": (row["labels"] + 1) % 3} for row in ROWS[10:12]]
NUM_EPOCHS, RATE = 12, 0.3
Weights = dict[str, Tensor]


class Net(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.layer = nn.Linear(6, 3)

    def forward(self, inputs: Tensor, labels: Tensor | None = None) -> Any:
        logits = self.layer(inputs)
        loss = {} if labels is None else {"loss": functional.cross_entropy(logits, labels)}
        return loss | {"logits": logits}


class Module(Net, lightning.LightningModule):
    def training_step(self, batch: Weights) -> Tensor:
        output = self(**batch)
        return output["loss"] + self.codistiller.loss(output["logits"], *batch.values())

    def validation_step(self, batch: Weights) -> None:
        self.log("val_loss", self(**batch)["loss"], batch_size=1, sync_dist=True)

    def configure_optimizers(self) -> Any:
        return torch.optim.Adam(self.parameters(), RATE)


def loss_of(weights: Any) -> float:
    logits = functional.linear(INPUTS, weights["layer.weight"].float(), weights["layer.bias"].float())
    return functional.cross_entropy(logits, LABELS).item()


class Sites:
    def __init__(self, way: str, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.way, self.folder, self.board = way, folder, MemoryBoard()
        self.name, self.other = "tokyo", "berlin"
        self.own_loop(stops_early=False, rows=ROWS)
        self.name, self.other = "berlin", "tokyo"
        for module in (integration, lightning_integration):
            monkeypatch.setattr(module, "join", self.join)

    def join(self, model: nn.Module, **options: Any) -> Codistiller:
        self.events, self.afterwards = list[Any](), list[float]()
        keys: dict[str, Any] = {"exchange_interval_steps": 2}
        if self.way == "global":
            table = GlobalModelConfig(wait_s=0.0, own_model_share=0.0, corrects_label_shift=False)
            options |= {"site": self.name, "global_model": table}
        else:
            keys |= {"burn_in_steps": 0, "weight": 0.01, "final_average_wait_s": 1e-6}
            keys["averaging_share"] = "auto" if self.way == "average" else 0.0
        options.setdefault("forward", lambda net, inputs, _: (net(inputs)["logits"], None))
        heard = [self.other, *[self.name] * (self.way == "global")]
        exchange = self.board.exchange(self.name, heard, on_event=self.events.append)
        self.published, publish = list[Any](), exchange.publish
        exchange.publish = lambda snapshot: self.published.append(snapshot) or publish(snapshot)
        self.codistiller = joined = make_codistiller(
            model, CodistillationConfig(**keys), exchange=exchange, teachers=[{self.other: 1.0}], **options
        )
        joined.has_stop_request()  # a board only hands out what this rank has seen in its inbox
        joined.ending._conclusion.write = lambda *_, **__: self.afterwards.append(loss_of(model.state_dict()))
        return joined

    def own_loop(self, *, stops_early: bool, rows: list[Weights] = FEW) -> Weights:
        model, (batch,) = Net(), DataLoader(rows, len(rows))
        optimizer = torch.optim.Adam(model.parameters(), RATE)
        told = {"optimizer": optimizer, "weight": len(rows), "num_steps": NUM_EPOCHS, "published": "trained"}
        codistiller = self.join(model, validate=lambda net: net(INPUTS, LABELS)["loss"], **told)
        lowest, best = math.inf, model.state_dict()
        for _ in range(NUM_EPOCHS):
            output = model(**batch)
            optimizer.zero_grad()
            (output["loss"] + codistiller.loss(output["logits"], *batch.values())).backward()
            optimizer.step()
            codistiller.step()
            codistiller.log(val_loss=(loss := loss_of(model.state_dict())))
            if stops_early and loss > lowest:
                model.load_state_dict(best)
                break
            lowest, best = loss, copy.deepcopy(model.state_dict())
        codistiller.finish()
        torch.save(model.state_dict(), self.folder / "model.pt")
        codistiller.close()
        return torch.load(self.folder / "model.pt")

    def lightning(self, *more: Any, stops_early: bool, **saving: Any) -> Weights:
        saver = ModelCheckpoint(
            self.folder, **{"monitor": "val_loss" if stops_early else None, "save_last": True} | saving
        )
        stopping = [EarlyStopping("val_loss", patience=2)] * stops_early
        trainer = lightning.Trainer(
            callbacks=[lightning_integration.Codistillation(), saver, *stopping, *more],
            max_epochs=NUM_EPOCHS,
            accelerator="cpu",
            devices=dist.get_world_size() if dist.is_initialized() else 1,
            **dict.fromkeys(("logger", "enable_progress_bar", "enable_model_summary"), False),
        )
        self.module = Module()
        trainer.fit(self.module, DataLoader(FEW, 16), DataLoader(ROWS, 128), ckpt_path="last")
        path = saver.last_model_path if self.way == "global" and stops_early else saver.best_model_path
        with torch.serialization.safe_globals([argparse.Namespace]):
            return torch.load(path)["state_dict"]

    def transformers(self, *, stops_early: bool, **options: Any) -> Weights:
        options |= {"max_steps": NUM_EPOCHS, "learning_rate": RATE, "lr_scheduler_type": "constant"}
        options |= {"per_device_train_batch_size": 16, "per_device_eval_batch_size": 64}
        options |= {"eval_strategy": "epoch", "save_strategy": "epoch", "load_best_model_at_end": stops_early}
        trainer = Trainer(
            Net(),
            arguments(self.folder, **options),
            train_dataset=FEW,
            eval_dataset=ROWS,
            compute_metrics=lambda _: {"skill": 1.0},
            callbacks=[EarlyStoppingCallback(2)] * stops_early,
        )
        integration.codistil(trainer)
        trainer.train()
        trainer.save_model()
        checkpoint = trainer.state.best_model_checkpoint or get_last_checkpoint(self.folder)
        return load_file(Path(self.folder if self.way == "global" else checkpoint, "model.safetensors"))

    def told(self, name: str) -> list[Any]:
        return [event for event in self.events if event.name == name]

    def is_warned_of(self, words: str) -> bool:
        return any(words in event.why for event in self.told("worker-warned"))

    def check(self, saved: Weights) -> None:
        """The node, what follows the ending and the neighbours all have the `saved` model."""
        last = self.told("evaluated")[-1]
        assert [last.val_loss, *self.afterwards] == [pytest.approx(loss_of(saved), rel=1e-5)] * 2
        assert not last.is_outdated and last.step == self.codistiller.num_steps
        if self.way != "global":
            assert torch.equal(self.published[-1].tensors["layer.weight"], saved["layer.weight"])


@pytest.mark.each_value_once
@pytest.mark.parametrize("stops_early", [False, True])
@pytest.mark.parametrize("loop", ["own_loop", "lightning", "transformers"])
@pytest.mark.parametrize("way", ["codistil", "average", "global"])
def test_the_saved_model_is_the_reported_one(
    way: str, loop: str, stops_early: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    sites = Sites(way, tmp_path, monkeypatch)
    sites.check(getattr(sites, loop)(stops_early=stops_early))
    assert sites.codistiller.ending.has_changed == (way != "codistil")
    assert (sites.codistiller.num_steps < NUM_EPOCHS) == stops_early


@pytest.mark.parametrize("averages_weights", [False, True])
def test_a_site_is_told_if_lightning_keeps_other_weights_than_the_final_mean(
    averages_weights: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    sites = Sites("average", tmp_path, monkeypatch)
    if averages_weights:
        sites.check(sites.lightning(WeightAveraging(), stops_early=False))
    else:
        sites.check(sites.lightning(stops_early=False, monitor="val_loss", mode="max"))
        last = torch.load(tmp_path / "last.ckpt")["state_dict"]
        assert loss_of(sites.module.state_dict()) == loss_of(last) < sites.afterwards[0]
    assert sites.is_warned_of(".ckpt")


@pytest.mark.parametrize("is_average_first", [False, True])
def test_without_checkpoints_the_figure_is_of_what_is_written_and_not_of_a_moving_average(
    is_average_first: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    sites, callbacks = Sites("codistil", tmp_path, monkeypatch), [lightning_integration.Codistillation()]
    callbacks.insert(not is_average_first, WeightAveraging())
    quiet = dict.fromkeys(
        ("logger", "enable_progress_bar", "enable_model_summary", "enable_checkpointing"), False
    )
    trainer = lightning.Trainer(callbacks=callbacks, max_epochs=4, accelerator="cpu", **quiet)
    trainer.fit(module := Module(), DataLoader(FEW, 16), DataLoader(ROWS, 128))
    assert sites.told("evaluated")[-1].val_loss == pytest.approx(sites.afterwards[0])
    assert (sites.afterwards[0] == loss_of(module.state_dict())) == is_average_first
    assert sites.is_warned_of("moving average") != is_average_first


def test_a_best_checkpoint_that_needs_pickle_is_not_read_and_the_figure_is_of_what_is_written(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        Module, "on_save_checkpoint", lambda _, saved: saved.update(flags=argparse.Namespace())
    )
    sites = Sites("codistil", tmp_path, monkeypatch)
    saved = sites.lightning(stops_early=True)
    assert sites.told("evaluated")[-1].val_loss == pytest.approx(sites.afterwards[0])
    assert sites.afterwards[0] > loss_of(saved) and sites.is_warned_of("last weights")


def test_the_best_checkpoint_by_another_metric_is_not_replaced(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    sites = Sites("average", tmp_path, monkeypatch)
    best = sites.transformers(stops_early=True, metric_for_best_model="skill")
    sites.check(load_file(tmp_path / "final-model" / "model.safetensors"))
    assert loss_of(best) == pytest.approx(sites.told("evaluated")[0].val_loss) and sites.is_warned_of(
        "final-model"
    )


@pytest.mark.parametrize("kind", ["other folder", "other run", "shards"])
def test_a_checkpoint_of_another_training_or_in_shards_is_not_replaced(
    kind: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    Sites("codistil", tmp_path, monkeypatch).transformers(stops_early=True)
    before = {file: file.read_bytes() for file in tmp_path.glob("checkpoint-*/model.safetensors")}
    sites = Sites("average", tmp_path, monkeypatch)
    monkeypatch.setattr(integration, "choose_checkpoint", lambda *_: get_last_checkpoint(tmp_path))
    if kind == "other folder":
        sites.folder /= "other"
    elif kind == "other run":
        monkeypatch.setattr(integration, "find_site", lambda: "other/berlin")
    else:
        for file in before:
            file.with_name("model.safetensors.index.json").write_text("{}")
    monkeypatch.setattr(Trainer, "_determine_best_metric", lambda *_, **__: False)
    sites.transformers(stops_early=True)
    assert before == {file: file.read_bytes() for file in before}
    sites.check(load_file(sites.folder / "final-model" / "model.safetensors"))


def test_replacing_a_checkpoint_leaves_other_folders_alone(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "final-model").mkdir()
    Sites("average", tmp_path, monkeypatch).transformers(stops_early=True)
    assert [each.name for each in tmp_path.glob("*final*")] == ["final-model"]


@pytest.mark.parametrize("loop", ["lightning", "transformers"])
@pytest.mark.parametrize(("killed_in", "num_means"), [("combine", 1), ("conclude", 0)])
def test_a_site_that_is_killed_in_its_ending_takes_one_final_mean(
    loop: str, killed_in: str, num_means: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    sites = Sites("average", tmp_path, monkeypatch)
    monkeypatch.setattr(integration, "choose_checkpoint", lambda folder, *_: get_last_checkpoint(folder))
    with monkeypatch.context() as killing, pytest.raises(ZeroDivisionError):
        killing.setattr(Finalizer, killed_in, lambda *_, **__: 1 / 0)
        getattr(sites, loop)(stops_early=False)
    sites.check(getattr(sites, loop)(stops_early=False))
    assert len(sites.told("final-mean-tried")) == num_means
    assert sites.afterwards[0] < 1.01 * loss_of(sites.board.newest["tokyo"].tensors)
