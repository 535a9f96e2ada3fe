"""The global model with two ranks: a `Trainer` with DDP and with FSDP2, and Lightning with DDP.

Run as a script, this file forks the ranks.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from accelerate import Accelerator
from helpers.ranks import fork_ranks, run_ranks
from safetensors.torch import load_file
from torch import Tensor, nn
from torch.nn import functional
from transformers import Trainer, TrainerCallback

from benchmarks.sites.as_if_large import in_fragments
from p2pcodistill.core.distributed.shards import full_tensor, is_sharded
from p2pcodistill.core.runfolder import GLOBAL_MODEL_FILE
from p2pcodistill.transformers import trainer as integration
from p2pcodistill.transformers.checkpoints import load_state
from tests.transformers.test_global_model import (
    BERLIN,
    TOKYO,
    Adaptive,
    Members,
    are_equal,
    classifier,
    fit_skewed,
)
from tests.transformers.test_sharded_trainer import adapted, rows_with_a_gap, turn_on_fsdp2
from tests.transformers.test_trainer import arguments, texts, varied

NUM_STEPS = 6
OPTIONS = {
    "max_steps": NUM_STEPS,
    "per_device_train_batch_size": 2,
    "learning_rate": 0.01,
    "adam_epsilon": 1e-3,  # or rounding errors decide the sign of an update
    "max_grad_norm": 0.0,
    "train_sampling_strategy": "sequential",
    "save_strategy": "steps",
    "save_steps": 3,
}
Rows = list[dict[str, Any]]


class Crash(TrainerCallback):
    """Between two exchanges, after a checkpoint."""

    def on_save(self, *_: Any, **__: Any) -> None:
        torch.distributed.barrier()
        raise KeyboardInterrupt


def labelled(labels: list[int]) -> Rows:
    return [row | {"labels": label} for row, label in zip(texts(len, len(labels)), labels, strict=True)]


def train_two_sites(
    folder: Path, make_model: Callable[[], nn.Module], data: tuple[Rows, Rows], *, saves_as: str | None
) -> dict[str, Tensor]:
    """Berlin trains, then Tokyo with a crash, then Berlin takes that in. `saves_as` is for FSDP2; None is DDP."""
    members = Members(pytest.MonkeyPatch())

    def train(site: str, *callbacks: TrainerCallback, resumes: bool = False) -> Trainer:
        members.start(site)
        rows = data[site == "tokyo"]
        trainer = Trainer(
            make_model(),
            arguments(folder / site, **OPTIONS),
            train_dataset=rows,
            eval_dataset=rows,
            callbacks=[*callbacks],
        )
        if saves_as is not None:
            turn_on_fsdp2(trainer, saves_as)
            if make_model is classifier:  # accelerate would shard BERT's embeddings twice
                trainer.accelerator.state.fsdp_plugin.transformer_cls_names_to_wrap = ["BertLayer"]
        integration.codistil(trainer)
        trainer.train(resume_from_checkpoint=resumes)
        assert any(map(is_sharded, trainer.model.parameters())) == (saves_as is not None)
        torch.distributed.barrier()
        return trainer

    train("berlin")
    with contextlib.suppress(KeyboardInterrupt):
        train("tokyo", Crash())
    late, again = train("tokyo", resumes=True), train("berlin", resumes=True)
    assert late.state.log_history[4]["distillation_loss"] > 0
    weights, of_late = (
        {name: full_tensor(tensor) for name, tensor in trainer.model.state_dict().items()}
        for trainer in (again, late)
    )
    assert are_equal(weights, of_late)
    of_ranks: list[Any] = [None, None]
    torch.distributed.all_gather_object(of_ranks, {name: tensor.tolist() for name, tensor in weights.items()})
    assert of_ranks[0] == of_ranks[1]
    again.save_model(str(folder / "model"))
    if again.args.should_save:
        assert again.codistiller.global_model.steps["tokyo"] == NUM_STEPS
        if folder.name != "cut":  # a series has no single snapshot
            assert members.metadata_in("tokyo").has_importance
        assert (folder / "model" / GLOBAL_MODEL_FILE).exists()
        (path,) = (folder / "model").glob("*.safetensors")
        saved = load_file(path)
        assert saved and all(any(map(each.equal, weights.values())) for each in saved.values())
        if make_model is classifier:
            weights["own"] = load_file(folder / "berlin" / "own-model" / path.name)["classifier.bias"]
    return weights


def spend_a_budget(folder: Path, *, is_sharded: bool) -> dict[str, Tensor]:
    """The budget lasts longer than the trainer's own steps. Returns the global model as it is saved after three of them."""

    class SaveGlobalModel(TrainerCallback):
        def on_save(self, _: Any, state: Any, *__: Any, **___: Any) -> None:
            with trainer.codistiller.global_weights():
                trainer.save_model(str(folder / f"global-{state.global_step}"))

    Members(pytest.MonkeyPatch()).start("berlin", outer_optimizer="nesterov", num_tokens=7 * 4)
    given = arguments(folder, **OPTIONS | {"max_steps": 2})
    trainer = Trainer(classifier(), given, train_dataset=labelled(BERLIN), callbacks=[SaveGlobalModel()])
    if is_sharded:
        turn_on_fsdp2(trainer)
        trainer.accelerator.state.fsdp_plugin.transformer_cls_names_to_wrap = ["BertLayer"]
    integration.codistil(trainer)
    trainer.train()
    assert trainer.state.global_step == 7
    torch.distributed.barrier()
    return load_file(folder / "global-3" / "model.safetensors")


class Reticent(Adaptive):
    """Only rank 0 logs the validation loss."""

    def validation_step(self, inputs: Tensor) -> None:
        if self.global_rank == 0:
            self.log(
                "val_loss", functional.cross_entropy(self(inputs), inputs.argmax(-1)), rank_zero_only=True
            )


def rank_main(rank: int, folder: Path) -> None:
    os.environ.update(
        RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE="2", LOCAL_WORLD_SIZE="2", OMP_NUM_THREADS="1"
    )
    torch.set_num_threads(1)
    torch.distributed.init_process_group("gloo", f"file://{folder / 'store'}", rank=rank, world_size=2)
    kinds = {
        "FULL_STATE_DICT": (classifier, (labelled(BERLIN), labelled(TOKYO))),
        "SHARDED_STATE_DICT": (lambda: varied(adapted, seed=2), (rows_with_a_gap(), rows_with_a_gap()[::-1])),
    }
    expected = {
        name: train_two_sites(folder / "ddp" / name, *kind, saves_as=None) for name, kind in kinds.items()
    }
    during_run = spend_a_budget(folder / "ddp" / "budget", is_sharded=False)
    pytest.MonkeyPatch().setattr(Accelerator, "is_fsdp2", True)  # on CPUs, it forgets that before it saves
    for name, kind in kinds.items():
        found = train_two_sites(folder / "fsdp" / name, *kind, saves_as=name)
        torch.testing.assert_close(found, expected[name], rtol=0, atol=2e-3)
    with in_fragments(60):
        train_two_sites(folder / "cut", *kinds["SHARDED_STATE_DICT"], saves_as="SHARDED_STATE_DICT")
    assert load_state(folder / "cut" / "tokyo" / "checkpoint-3", rank)["codistiller"]["fragments"]
    found = spend_a_budget(folder / "fsdp" / "budget", is_sharded=True)
    torch.testing.assert_close(found, during_run, rtol=0, atol=2e-3)
    members = Members(pytest.MonkeyPatch())
    for label, site in enumerate(("berlin", "tokyo")):
        members.start(site, corrects_label_shift=False)
        torch.manual_seed(0)
        fit_skewed(folder / site, label, Reticent(), devices=2, strategy="ddp")
    torch.distributed.barrier()
    assert (folder / "tokyo" / "own-model.ckpt").exists()
    os._exit(0)


@pytest.mark.soak
def test_two_ranks_end_with_the_global_model(tmp_path: Path) -> None:
    run_ranks(__file__, tmp_path)


if __name__ == "__main__":
    fork_ranks(rank_main)
