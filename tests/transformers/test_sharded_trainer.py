"""A `Trainer` with FSDP2 ends with the same weights as one with DDP, also after resuming.

Run as a script, this file is one of two ranks.
"""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import torch
from accelerate import DistributedType, FullyShardedDataParallelPlugin
from core.codistill.scripted import ScriptedExchange
from helpers.patience import GENEROUS_S
from helpers.ranks import ranks_environment
from torch import Tensor, nn
from transformers import AutoTokenizer, Trainer, TrainingArguments

from p2pcodistill.core.distributed.shards import full_tensor, is_sharded
from p2pcodistill.transformers import trainer as integration
from tests.transformers.test_trainer import DEFAULTS, KL, LENGTH, Site, llama, second_half, texts, varied

OPTIONS = DEFAULTS | {
    "max_steps": 3,
    "per_device_train_batch_size": 1,
    "optim": "sgd",
    "learning_rate": 0.1,
    "max_grad_norm": 0.0,
    "train_sampling_strategy": "sequential",
}


def adapted() -> nn.Module:
    import peft

    return peft.get_peft_model(llama(), peft.LoraConfig(r=2, task_type="CAUSAL_LM"))


def rows_with_a_gap() -> list[dict[str, Any]]:
    rows = texts(second_half)
    rows[3]["labels"] = [-100] * LENGTH  # one rank has nothing to compare in the second step
    return rows


def plain_trainer(folder: Path) -> Trainer:
    arguments = TrainingArguments(str(folder), **OPTIONS | {"save_strategy": "steps", "save_steps": 2})
    return Trainer(varied(llama, seed=2), arguments, train_dataset=rows_with_a_gap())


def validating_trainer(folder: Path) -> Trainer:
    """Its loss is not the plain one, so it tries mixtures."""
    return Trainer(
        varied(llama, seed=2),
        TrainingArguments(str(folder), **OPTIONS),
        train_dataset=texts(list),
        eval_dataset=texts(list, 20),
        compute_loss_func=lambda output, _, **__: -output.logits.log_softmax(-1).mean(),
    )


def sft_trainer(folder: Path) -> Trainer:
    from datasets import Dataset
    from trl import SFTConfig, SFTTrainer

    return SFTTrainer(
        varied(adapted, seed=2),
        SFTConfig(str(folder), bf16=False, max_length=None, **OPTIONS),
        train_dataset=Dataset.from_list(rows_with_a_gap()),
        eval_dataset=Dataset.from_list(texts(list, 20)),
        processing_class=AutoTokenizer.from_pretrained("EleutherAI/pythia-14m"),
    )


def turn_on_fsdp2(trainer: Trainer, saves_as: str = "SHARDED_STATE_DICT") -> None:
    """As `fsdp=True` does on GPUs. On CPUs, accelerate ignores that."""
    state = trainer.accelerator.state
    state.fsdp_plugin = FullyShardedDataParallelPlugin(
        fsdp_version=2, auto_wrap_policy="transformer_based_wrap", state_dict_type=saves_as
    )
    state.distributed_type, trainer.is_fsdp_enabled = DistributedType.FSDP, True


def weights_after(trainer: Trainer, teacher: nn.Module, *, shards: bool, **options: Any) -> dict[str, Tensor]:
    site = Site(pytest.MonkeyPatch())
    site.config = KL.model_copy(update={"gate_margin": 0.0})
    site.teach(teacher)
    site.exchange = ScriptedExchange(ready=site.board.newest["tokyo"])
    site.exchange.offer(7)
    if shards:
        turn_on_fsdp2(trainer)
    integration.codistil(trainer)
    trainer.train(**options)
    assert trainer.codistiller.last_distillation_loss > 0 and trainer.codistiller.num_steps == 3
    if trainer.eval_dataset is not None:
        assert trainer.codistiller.context.fit.weights
        assert not [event for event in site.exchange.events if event.name == "worker-warned"]
    weights = trainer.model.state_dict()
    assert any(map(is_sharded, weights.values())) == shards
    return {name: full_tensor(tensor) for name, tensor in weights.items()}


def rank_main(folder: Path) -> None:
    kinds = {plain_trainer: llama, validating_trainer: llama, sft_trainer: adapted}
    expected = {
        make: weights_after(make(folder / "ddp"), varied(model, seed=1), shards=False)
        for make, model in kinds.items()
    }
    for make, model in kinds.items():
        weights = weights_after(make(folder / "fsdp"), varied(model, seed=1), shards=True)
        torch.testing.assert_close(weights, expected[make], rtol=1e-4, atol=1e-5)
    checkpoint = str(folder / "fsdp" / "checkpoint-2")
    assert Path(checkpoint, integration.STATE_FILE).exists()
    resumed = weights_after(
        plain_trainer(folder / "again"), varied(llama, seed=1), shards=True, resume_from_checkpoint=checkpoint
    )
    torch.testing.assert_close(resumed, expected[plain_trainer], rtol=1e-4, atol=1e-5)
    torch.distributed.barrier()
    os._exit(0)


@pytest.mark.soak
def test_a_trainer_with_fsdp2_learns_like_one_with_ddp(tmp_path: Path) -> None:
    environment = ranks_environment()
    torchrun = [
        sys.executable,
        "-m",
        "torch.distributed.run",
        "--standalone",
        "--local-addr=127.0.0.1",
        "--nproc-per-node=2",
    ]
    ended = subprocess.run(
        [*torchrun, __file__, str(tmp_path)], env=environment, timeout=3 * GENEROUS_S, check=False
    )
    assert ended.returncode == 0


if __name__ == "__main__":
    rank_main(Path(sys.argv[1]))
