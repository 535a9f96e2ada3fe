"""A site of `natural_sites` that fine-tunes a BERT, without its embeddings, through the `Trainer` of transformers."""

from __future__ import annotations

import math
import tempfile
from collections.abc import Sequence
from typing import Any

import torch
from transformers import (
    AutoModelForSequenceClassification,
    AutoTokenizer,
    PrinterCallback,
    Trainer,
    TrainingArguments,
)

import p2pcodistill.transformers
from examples.speakers import BATCH_SIZE, Rows

_MAX_TOKENS = 32


class TextLearner:
    """Like the `Learner` of examples/speakers.py. Its optimizer keeps its state from one call of `train` to the next."""

    def __init__(self, pretrained: str, rows: tuple[Rows, Rows], rate: float, seed: int) -> None:
        self._tokenizer = AutoTokenizer.from_pretrained(pretrained)
        self.model = AutoModelForSequenceClassification.from_pretrained(pretrained, num_labels=2)
        self.model.base_model.embeddings.requires_grad_(False)
        trained = [weight for weight in self.model.parameters() if weight.requires_grad]
        self._optimizer = torch.optim.AdamW(trained, rate, fused=True)
        self._train, self._held_out = map(self._encode, rows)
        self.num_rows = len(self._train)
        self._seed = 1000 * seed

    def _encode(self, rows: Rows) -> list[dict[str, Any]]:
        return [
            {**self._tokenizer(text, truncation=True, max_length=_MAX_TOKENS), "labels": label}
            for text, label in zip(rows.inputs.tolist(), rows.targets.tolist(), strict=True)
        ]

    def train(self, factors: Sequence[float], *, codistils: bool = False) -> None:
        """Train an epoch for each of these factors for the learning rate."""
        num_batches = math.ceil(self.num_rows / BATCH_SIZE)
        schedule = torch.optim.lr_scheduler.LambdaLR(
            self._optimizer, lambda step: factors[min(step // num_batches, len(factors) - 1)]
        )
        self._seed += 1
        with tempfile.TemporaryDirectory() as folder:
            arguments = TrainingArguments(
                folder,
                num_train_epochs=len(factors),
                per_device_train_batch_size=BATCH_SIZE,
                per_device_eval_batch_size=64,
                seed=self._seed,
                save_strategy="no",
                disable_tqdm=True,
                use_cpu=True,
            )
            trainer = Trainer(
                self.model,
                arguments,
                train_dataset=self._train,
                eval_dataset=self._held_out,
                processing_class=self._tokenizer,
                optimizers=(self._optimizer, schedule),
            )
            trainer.remove_callback(PrinterCallback)
            if codistils:
                p2pcodistill.transformers.codistil(trainer)
            trainer.train()

    @torch.no_grad()
    def error(self, rows: Rows) -> float:
        """The share of wrong classes."""
        batch = self._tokenizer.pad(self._encode(rows), return_tensors="pt")
        return float((self.model.eval()(**batch).logits.argmax(1) != batch["labels"]).float().mean())
