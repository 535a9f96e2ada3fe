"""On two ranks, a `Trainer` learns with `torch_compile` and FSDP2, and with tensor parallelism, what it learns with DDP.

Run as a script, this file forks the ranks.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import Any

import pytest
import torch
from accelerate import Accelerator, ParallelismConfig
from accelerate.state import AcceleratorState
from core.codistill.scripted import ScriptedExchange
from helpers.ranks import fork_ranks, run_ranks
from safetensors.torch import load_file
from torch import Tensor, nn
from transformers import LlamaForCausalLM, Trainer, TrainingArguments
from transformers.distributed import DistributedConfig

from p2pcodistill.core.checkpoint.snapshot import own_state
from p2pcodistill.core.distributed.shards import full_tensor, is_sharded
from p2pcodistill.transformers import trainer as integration
from tests.transformers.test_global_model import Members
from tests.transformers.test_sharded_trainer import OPTIONS, rows_with_a_gap, turn_on_fsdp2
from tests.transformers.test_trainer import KL, Site, llama, varied

COMPILED = {"torch_compile": True, "torch_compile_backend": "eager"}


def make_trainer(folder: Path, model: nn.Module | None = None, **options: Any) -> Trainer:
    AcceleratorState._reset_state()
    os.environ.pop("ACCELERATE_DYNAMO_BACKEND", None)
    arguments = TrainingArguments(str(folder), **OPTIONS | options)
    return Trainer(model or varied(llama, seed=2), arguments, train_dataset=rows_with_a_gap())


def fused_trainer(folder: Path) -> Trainer:
    from datasets import Dataset
    from transformers import AutoTokenizer
    from trl import SFTConfig, SFTTrainer

    AcceleratorState._reset_state()
    return SFTTrainer(
        varied(llama, seed=2),
        SFTConfig(str(folder), bf16=False, max_length=None, **OPTIONS),
        train_dataset=Dataset.from_list(rows_with_a_gap()),
        processing_class=AutoTokenizer.from_pretrained("EleutherAI/pythia-14m"),
    )


def sharded(trainer: Trainer) -> Trainer:
    turn_on_fsdp2(trainer)
    return trainer


def taught(trainer: Trainer, **options: Any) -> dict[str, Tensor]:
    site = Site(pytest.MonkeyPatch())
    site.config = KL.model_copy(update={"gate_margin": 0.0})
    site.teach(varied(llama, seed=1))
    site.exchange = ScriptedExchange(ready=site.board.newest["tokyo"])
    site.exchange.offer(7)
    integration.codistil(trainer, **options)
    trainer.train()
    assert trainer.codistiller.last_distillation_loss > 0
    return {name: full_tensor(tensor) for name, tensor in own_state(trainer.model).items()}


def rank_main(rank: int, folder: Path) -> None:
    os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE="2", LOCAL_WORLD_SIZE="2")
    torch.set_num_threads(1)
    torch.distributed.init_process_group("gloo", f"file://{folder / 'store'}", rank=rank, world_size=2)
    cases, close = sys.argv[2:], {"rtol": 1e-4, "atol": 1e-5}
    expected = taught(make_trainer(folder))
    if "split" in cases:
        # Accelerate only allows tensor parallelism on accelerators.
        pytest.MonkeyPatch().setattr(ParallelismConfig, "_validate_accelerator", lambda *_: None)
        varied(llama, seed=2).save_pretrained(folder / "start")
        torch.distributed.barrier()

        def split() -> nn.Module:
            return LlamaForCausalLM.from_pretrained(
                folder / "start", distributed_config=DistributedConfig(tp_size=2)
            )

        trainer = make_trainer(folder, split(), per_device_train_batch_size=2)
        assert trainer.get_tp_size() == 2 and any(map(is_sharded, trainer.model.parameters()))
        torch.testing.assert_close(taught(trainer, make_teacher=split), expected, **close)
    pytest.MonkeyPatch().setattr(Accelerator, "is_fsdp2", True)  # on CPUs, it forgets that before it saves
    if "fused" in cases:
        torch.testing.assert_close(taught(sharded(fused_trainer(folder))), expected, **close)
    if "compiled" in cases:
        trainer = sharded(make_trainer(folder, **COMPILED))
        torch.testing.assert_close(taught(trainer), expected, **close)
        assert type(trainer.model).__name__ == "FSDPOptimizedModule"

        Members(pytest.MonkeyPatch()).start("berlin")
        trainer = sharded(make_trainer(folder, **COMPILED))
        integration.codistil(trainer)
        trainer.train()
        torch.distributed.barrier()
        for name in ("global-model", "own-model"):
            assert load_file(folder / name / "model.safetensors").keys() == expected.keys()
    torch.distributed.barrier()
    os._exit(0)


@pytest.mark.soak
def test_the_usual_setups_learn_like_ddp(tmp_path: Path) -> None:
    run_ranks(__file__, tmp_path, "split", "fused", "compiled")


if __name__ == "__main__":
    fork_ranks(rank_main)
