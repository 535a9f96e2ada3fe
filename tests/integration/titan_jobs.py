"""A tiny job for torchtitan 0.4.0: `--module titan_jobs --config tokyo`. The data are in `TITAN_FOLDER`."""

import os
from dataclasses import replace
from functools import partial

from torchtitan.components.checkpointer import CheckpointManager
from torchtitan.components.data import ConcatThenSplitPackingConfig, GrainDataLoader
from torchtitan.components.data.text_datasets import DATASETS
from torchtitan.components.loss import ChunkedLossWrapper, CrossEntropyLoss
from torchtitan.components.optim import AdamW, LRSchedulersContainer, Optim, OptimizersContainer
from torchtitan.components.validator import Validator
from torchtitan.config import TrainingConfig
from torchtitan.config.parallelism import ParallelismConfig
from torchtitan.models.common import ComplexRoPE
from torchtitan.models.llama3 import flavors
from torchtitan.observability.metrics import MetricsProcessor
from torchtitan.trainer import Trainer

FOLDER = os.environ["TITAN_FOLDER"]
WIDTH, WINDOW, BATCH_SIZE, NUM_TOKENS, NUM_STEPS = 32, 32, 8, 256, 50


def model():
    parallelism = ParallelismConfig()
    large = flavors.build_model_config("debugmodel", seq_len=WINDOW, parallelism=parallelism)
    return replace(
        large,
        dim=WIDTH,
        vocab_size=NUM_TOKENS,
        tok_embeddings=replace(large.tok_embeddings, num_embeddings=NUM_TOKENS, embedding_dim=WIDTH),
        norm=replace(large.norm, normalized_shape=WIDTH),
        lm_head=replace(large.lm_head, in_features=WIDTH, out_features=NUM_TOKENS),
        layers=flavors._build_llama3_layers(
            n_layers=1,
            dim=WIDTH,
            n_heads=2,
            hidden_dim=3 * WIDTH,
            rope=ComplexRoPE.Config(dim=WIDTH // 2, max_context_length=WINDOW),
            attn_backend="varlen",
            enable_sp=parallelism.enable_sequence_parallel,
        ),
        local_compile_regions=[],
    )


def loader(name):
    texts = DATASETS["c4_test"]
    source = replace(texts.source, load_dataset_kwargs={"data_files": f"{FOLDER}/{name}/train.jsonl"})
    packed = ConcatThenSplitPackingConfig(dataset=replace(texts, source=source))
    return GrainDataLoader.Config(dataset=packed, max_num_documents=32)


def job(name):
    return Trainer.Config(
        dump_folder=f"{FOLDER}/{name}-out",
        hf_assets_path=FOLDER,
        model=model(),
        loss=ChunkedLossWrapper.Config(loss_fn=CrossEntropyLoss.Config(global_vocab_size=NUM_TOKENS)),
        optim=Optim.Config(
            optimizer=OptimizersContainer.Config(optimizers=[AdamW.Config(pattern=".*", lr=8e-3)]),
            lr_scheduler=LRSchedulersContainer.Config(warmup_steps=5, decay_ratio=0.8),
        ),
        training=TrainingConfig(
            num_tokens_per_microbatch_per_dp_rank=BATCH_SIZE * WINDOW // int(os.environ["WORLD_SIZE"]),
            max_context_length=WINDOW,
            steps=NUM_STEPS,
            mixed_precision_param="float32",
        ),
        dataloader=loader(name),
        validator=Validator.Config(dataloader=loader("held-out"), freq=NUM_STEPS, steps=2),
        metrics=MetricsProcessor.Config(log_freq=1),
        checkpointer=CheckpointManager.Config(interval=15),
    )


berlin = partial(job, "berlin")
tokyo = partial(job, "tokyo")
