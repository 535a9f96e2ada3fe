"""Habits in which a library owns the loop. Each imports its own."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.data import DataLoader, StackDataset, TensorDataset

import p2pcodistill
from benchmarks.gpu_check.habits.plain import (
    DEVICE,
    HALF,
    IS_GPU,
    NUM_CLASSES,
    SIDE,
    Rows,
    perceptron,
    seeded,
    site_rows,
    write_outcome,
)

_NUM_WORDS, _NUM_TOKENS = 32, 12
_SMALL_TRANSFORMER: dict[str, Any] = {
    "hidden_size": 32,
    "intermediate_size": 64,
    "num_hidden_layers": 1,
    "num_attention_heads": 2,
    "initializer_range": 0.2,
}


def _run_trainer(
    make_model: Callable[[], nn.Module], input_name: str, all_rows: tuple[Rows, ...], **settings: Any
) -> None:
    """The `Trainer` of transformers, which also evaluates and saves on its way."""
    import transformers

    import p2pcodistill.transformers

    site = p2pcodistill.site()
    training, validation, testing = ({input_name: rows.inputs, "labels": rows.labels} for rows in all_rows)

    def test(model: nn.Module) -> Tensor:
        return model.to(DEVICE)(**{name: column.to(DEVICE) for name, column in testing.items()}).loss

    with torch.no_grad():
        first_loss = float(test(make_model().eval()))
    transformers.set_seed(0)
    model = make_model()
    arguments = transformers.TrainingArguments(
        str(site.folder / "trainer"),
        max_steps=200,
        eval_strategy="steps",
        eval_steps=100,
        save_steps=100,
        per_device_train_batch_size=16,
        per_device_eval_batch_size=128,
        seed=1 + site.number,
        use_cpu=not IS_GPU,
        report_to="none",
        disable_tqdm=True,
        **settings,
    )
    trainer = transformers.Trainer(
        model, arguments, train_dataset=StackDataset(**training), eval_dataset=StackDataset(**validation)
    )
    p2pcodistill.transformers.codistil(trainer)
    trainer.train()
    trainer.save_model()
    write_outcome(trainer.model, make_model, test, first_loss)


def _texts(num_rows: int, seed: int) -> Rows:
    """Walks of a Markov chain in which few words are likely to follow each."""
    chances = torch.randn(_NUM_WORDS, _NUM_WORDS, generator=seeded(0)).mul(3).softmax(1)
    generator = seeded(seed)
    tokens = torch.randint(_NUM_WORDS, (num_rows, 1), generator=generator)
    while tokens.shape[1] < _NUM_TOKENS:
        tokens = torch.cat([tokens, chances[tokens[:, -1]].multinomial(1, generator=generator)], 1)
    return Rows(tokens, tokens)


class Adapters:
    """LoRA on a base in 16 bits that `device_map` has placed, with gradient checkpointing."""

    def run(self) -> None:
        import peft
        import transformers

        folder = p2pcodistill.site().folder / "base"
        torch.manual_seed(0)
        config = transformers.LlamaConfig(vocab_size=_NUM_WORDS, use_cache=False, **_SMALL_TRANSFORMER)
        transformers.LlamaForCausalLM(config).save_pretrained(folder)

        def make_model() -> nn.Module:
            dtype = HALF if IS_GPU else torch.float32
            base = transformers.LlamaForCausalLM.from_pretrained(folder, dtype=dtype, device_map="auto")
            adapters = peft.LoraConfig(
                task_type="CAUSAL_LM", target_modules="all-linear", lora_alpha=16, lora_dropout=0.05
            )
            return peft.get_peft_model(base, adapters)

        precision = {"bf16" if torch.bfloat16 == HALF else "fp16": IS_GPU}
        rows = site_rows(lambda num_rows, seed: _texts(num_rows // 2, seed))
        _run_trainer(
            make_model, "input_ids", rows, learning_rate=1e-2, gradient_checkpointing=True, **precision
        )


class VisionTrainer:
    """A vision transformer with `fp16=True`, and so with the `Trainer`'s loss scaler and fused optimizer."""

    def run(self) -> None:
        import transformers

        config = transformers.ViTConfig(
            image_size=SIDE,
            patch_size=SIDE // 2,
            num_channels=1,
            num_labels=NUM_CLASSES,
            **_SMALL_TRANSFORMER,
        )
        rows = tuple(Rows(inputs.unflatten(1, (1, SIDE, SIDE)), labels) for inputs, labels in site_rows())
        _run_trainer(
            lambda: transformers.ViTForImageClassification(config),
            "pixel_values",
            rows,
            learning_rate=3e-3,
            fp16=IS_GPU,
        )


class Lightning:
    """Mixed precision and clipping by Lightning, which moves the module to the GPU and back."""

    def run(self) -> None:
        import lightning
        from lightning.pytorch.plugins.environments import LightningEnvironment

        import p2pcodistill.lightning

        class Classifier(lightning.LightningModule):
            def __init__(self) -> None:
                super().__init__()
                self.layers = perceptron()

            def forward(self, inputs: Tensor) -> Tensor:
                return self.layers(inputs)

            def training_step(self, batch: list[Tensor]) -> Tensor:
                inputs, labels = batch[0] + 0.2 * torch.randn_like(batch[0]), batch[1]
                logits = self(inputs)
                return functional.cross_entropy(logits, labels) + self.codistiller.loss(
                    logits, inputs, labels
                )

            def validation_step(self, batch: list[Tensor]) -> None:
                self.log("val_loss", functional.cross_entropy(self(batch[0]).float(), batch[1]))

            def configure_optimizers(self) -> torch.optim.Optimizer:
                return torch.optim.AdamW(self.parameters(), 2e-3)

        site, (training, validation, testing) = p2pcodistill.site(), site_rows()

        def test(module: nn.Module) -> Tensor:
            inputs, labels = testing.to(DEVICE)
            return functional.cross_entropy(module.to(DEVICE)(inputs), labels)

        first_loss = float(test(Classifier()).detach())
        torch.manual_seed(0)
        module = Classifier()
        torch.manual_seed(1 + site.number)
        trainer = lightning.Trainer(
            devices=1,
            precision="16-mixed" if IS_GPU else "bf16-mixed",
            gradient_clip_val=1.0,
            max_steps=400,
            callbacks=[p2pcodistill.lightning.Codistillation()],
            plugins=[LightningEnvironment()],  # to look for a cluster, it would start MPI
            default_root_dir=site.folder / "lightning",
            logger=False,
            enable_progress_bar=False,
        )
        long_epoch = TensorDataset(*(torch.cat([tensor] * 30) for tensor in training))
        trainer.fit(
            module, DataLoader(long_epoch, 32, shuffle=True), DataLoader(TensorDataset(*validation), 128)
        )
        write_outcome(module, Classifier, test, first_loss)
