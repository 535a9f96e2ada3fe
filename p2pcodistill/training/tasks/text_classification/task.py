"""The text-classification task: a pretrained model learns to tell classes of texts apart.

Axes of tensors: B texts of a batch, N of the held-out ones, T tokens, K classes.
"""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Iterator
from itertools import chain
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.nn import functional

from p2pcodistill.assembly.config import GroupSpec
from p2pcodistill.core.models.copying import to_device
from p2pcodistill.core.strategies.shared_examples import Shared
from p2pcodistill.errors import ConfigError
from p2pcodistill.metrics.calibration import calibration_error
from p2pcodistill.training.config.length import steps_in_words
from p2pcodistill.training.config.text_classification import TextClassificationConfig
from p2pcodistill.training.data.examples import half_of, spread_evenly
from p2pcodistill.training.data.labelled_texts import LabelledTexts
from p2pcodistill.training.tasks.base import MAX_PREDICTIONS, Evaluation, Predictions
from p2pcodistill.training.tasks.example_task import ExampleTask
from p2pcodistill.training.tasks.model_card import model_card, own_loader_card, pooling_note
from p2pcodistill.training.tasks.model_folder import describe_model
from p2pcodistill.training.tasks.pretrained import (
    add_adapters,
    describe_base,
    load_network,
    load_tokenizer,
    mark,
    mark_classes,
    max_tokens_of,
    save_network,
    tokenizer_digest,
)
from p2pcodistill.training.tasks.text_classification.data import split_texts, targets_of
from p2pcodistill.training.tasks.text_classification.export import (
    fits_transformers,
    write_classifier,
    write_refusal,
)
from p2pcodistill.training.tasks.text_classification.network import (
    ENCODER_FOLDER,
    HEAD_FILE,
    POOLING_IN_WORDS,
    PooledClassifier,
    TextClassifier,
)
from p2pcodistill.training.tasks.text_classification.reading import (
    Reading,
    keep_reading,
    kept_reading,
    length_for,
    pooling_of,
)
from p2pcodistill.training.tasks.tokenized import TokenizedTexts

_EVALUATION_BATCH_SIZE = 64


class TextClassificationTask(ExampleTask[TextClassificationConfig]):
    """What the reference loop trains: implements `tasks.base.Task`."""

    published = "trained"

    def __init__(self, spec: GroupSpec, *, rank: int, num_ranks: int, device: torch.device) -> None:
        """Read the site's texts and the model's tokenizer. Raises DataError and ConfigError, which say what to change."""
        super().__init__(spec, rank=rank, num_ranks=num_ranks, device=device)
        config = self._config
        self._tokenizer = load_tokenizer(config.pretrained, config.revision)
        kept = kept_reading(spec)
        limit = max_tokens_of(config.pretrained, config.revision, self._tokenizer)
        train, held_out, shared = split_texts(config, self._split)
        held_out = held_out.take(half_of(len(held_out.texts), config.held_out_half, held_out.groups or None))
        wanted = config.max_tokens or (kept.max_tokens if kept else length_for(train.texts, self._tokenizer))
        self._max_tokens = max_tokens = min(wanted, limit)
        self._train = TokenizedTexts(train.texts, self._tokenizer, max_tokens=max_tokens)
        self._held_out = TokenizedTexts(held_out.texts, self._tokenizer, max_tokens=max_tokens)
        self.pooling = kept.pooling if kept and config.pooling == "auto" else pooling_of(config)
        self._reading = kept or Reading(pooling=self.pooling, max_tokens=max_tokens)
        if rank == 0:
            keep_reading(spec, self._reading)
        self.groups, self.lengths_N = train.groups, self._train.lengths_N
        self.num_held_out, self.held_out_groups = len(self._held_out), held_out.groups
        self.labels_N = targets_of(train.labels, config)
        self.held_out_labels_N = targets_of(held_out.labels, config)
        self.outputs = "multi-label" if config.multi_label else "classes"
        if not config.multi_label:
            self.class_counts = self.labels_N.bincount(minlength=len(config.classes)).tolist()
        elif spec.training.label_smoothing:
            raise ConfigError(
                "training.label_smoothing is for one class a text, not for multi_label: remove it"
            )
        self._log_shares_K = torch.zeros(len(config.classes), device=device)
        if config.balances_classes:
            num_by_class = torch.tensor(self.class_counts) + 1.0
            self._log_shares_K += (num_by_class / num_by_class.sum()).log().to(device)
        self.shared: Shared | None = None
        if config.shared is not None and config.exchanges_predictions:
            self.shared = Shared(
                TokenizedTexts(shared.texts, self._tokenizer, max_tokens=max_tokens).read,
                labels=torch.tensor(shared.labels),
                batch_size=config.shared.batch_size,
                classes=config.classes,
                made_from=shared.texts,
            )
        self._train_on(len(self._train))
        self.description_lines = [*self._describe(train)]

    def _describe(self, train: LabelledTexts) -> Iterator[str]:
        config, num_held_out = self._config, self.num_held_out
        num_by_class = Counter(chain(*train.labels) if config.multi_label else train.labels)
        counts = ", ".join(f"{name}: {num_by_class[index]}" for index, name in enumerate(config.classes))
        if config.multi_label:
            counts += f"; without any label: {train.labels.count([])}"
        yield f"{self.num_examples} texts to train on ({counts}), {num_held_out} held out"
        num_cut = self._train.num_cut + self._held_out.num_cut
        yield f"{num_cut} of {self.num_examples + num_held_out} texts are cut after {self._max_tokens} tokens"
        if self.pooling != "model":
            yield f"the last layer reads {POOLING_IN_WORDS[self.pooling]}"
        if self._num_passes:
            yield f"{steps_in_words(self._training)} read each text {self._num_passes:.1f} times"
        yield describe_base(config.pretrained, config.revision)

    def make_model(self, config: TextClassificationConfig | None = None) -> nn.Module:
        """The pretrained model on the task's device. Its new head is initialised from torch's random state; see
        `tasks.base.Task`."""
        pooling = self.pooling if config is None else self._reading.pooling_of(config)
        config = config or self._config
        network, new = load_network(
            config.pretrained,
            config.revision,
            "AutoModelForSequenceClassification" if pooling == "model" else "AutoModel",
            id2label=dict(enumerate(config.classes)),
            label2id={name: index for index, name in enumerate(config.classes)},
            **({"problem_type": "multi_label_classification"} if config.multi_label else {}),
        )
        # Causal models look for the last token before it.
        network.config.pad_token_id = self._tokenizer.pad_token_id
        model: TextClassifier | PooledClassifier
        if pooling == "model":
            if config.adapter_rank:
                network = add_adapters(network, config.adapter_rank, new, "SEQ_CLS")
            model, marked = TextClassifier(network), network
        else:
            if network.config.is_encoder_decoder:
                raise ConfigError(
                    f"{config.pretrained} has a decoder, and pools in its own way: remove task.pooling"
                )
            if config.adapter_rank:
                network = add_adapters(network, config.adapter_rank, (), "FEATURE_EXTRACTION")
            model = PooledClassifier(network, pooling, len(config.classes))
            marked = model.head
            mark(marked, "pooling", hashlib.sha256(pooling.encode()).hexdigest())
        mark(marked, "tokenizer", tokenizer_digest(self._tokenizer))
        mark_classes(marked, {"labels": config.classes} if config.multi_label else config.classes)
        return model.to(self._device).train()

    def read_batch(self, indices_B: Tensor) -> tuple[tuple[Tensor, Tensor], Tensor]:
        """((tokens_BT, mask_BT), labels_B) of these training texts, on the task's device."""
        labels_B = to_device(self.labels_N[indices_B], self._device)
        return _read(self._train, indices_B, self._device), labels_B

    def read_held_out(self, indices_B: Tensor) -> tuple[tuple[Tensor, Tensor], Tensor]:
        """Like `read_batch`, for held-out texts."""
        labels_B = to_device(self.held_out_labels_N[indices_B], self._device)
        return _read(self._held_out, indices_B, self._device), labels_B

    def loss(self, logits_BK: Tensor, labels_B: Tensor) -> Tensor:
        """Mean nats per text, a float32 scalar. With `balances_classes`, the classes' shares at this site explain a part of
        the labels, which the model need not learn (Menon et al. 2021, arXiv 2007.07314). With `multi_label`, per label."""
        if self._config.multi_label:
            return functional.binary_cross_entropy_with_logits(logits_BK.float(), labels_B)
        return functional.cross_entropy(logits_BK.float() + self._log_shares_K, labels_B)

    def evaluate(self, model: nn.Module) -> Evaluation:
        """The mean loss in nats per held-out text, the accuracy, its mean over the classes, and the calibration error.
        With `multi_label`, the share of texts whose labels are all right, and the F1 of all labels together."""
        logits_NK = classify(model, self._held_out, torch.arange(self.num_held_out), self._device)
        labels_N = self.held_out_labels_N
        if self._config.multi_label:
            is_predicted_NK, is_true_NK = logits_NK >= 0, labels_N > 0
            num_hits = int((is_predicted_NK & is_true_NK).sum())
            num_marked = int(is_predicted_NK.sum() + is_true_NK.sum())
            accuracy = float((is_predicted_NK == is_true_NK).all(dim=1).double().mean())
            metrics = {"accuracy": accuracy} | ({"micro_f1": 2 * num_hits / num_marked} if num_marked else {})
            return Evaluation(float(self.loss(logits_NK, labels_N)), metrics)
        probabilities_NK = logits_NK.softmax(1)
        is_right_N = (logits_NK.argmax(1) == labels_N).double()
        num_by_class, num_right_by_class = labels_N.bincount(), labels_N.bincount(is_right_N)
        metrics = {
            "accuracy": float(is_right_N.mean()),
            "balanced_accuracy": float((num_right_by_class / num_by_class)[num_by_class > 0].mean()),
            "calibration_error": calibration_error(probabilities_NK.numpy(), labels_N.numpy()),
        }
        return Evaluation(float(functional.cross_entropy(logits_NK, labels_N)), metrics)

    def predict(self, model: nn.Module) -> Predictions:
        """Class probabilities for at most `MAX_PREDICTIONS` held-out texts, evenly spread over all of them. With
        `multi_label`, each label of a text counts as an example with two classes."""
        num_per_text = len(self._config.classes) if self._config.multi_label else 1
        chosen_N = spread_evenly(max(1, MAX_PREDICTIONS // num_per_text), len(self._held_out))
        tokens_BT, _ = self._held_out.read(chosen_N[:_EVALUATION_BATCH_SIZE])
        digest = hashlib.sha256(tokens_BT.numpy().tobytes()).hexdigest()
        logits_NK = classify(model, self._held_out, chosen_N, self._device)
        labels_N = self.held_out_labels_N[chosen_N]
        if self._config.multi_label:
            logits_NK, labels_N = functional.pad(logits_NK.reshape(-1, 1), (1, 0)), labels_N.flatten().long()
        return Predictions(logits_NK.softmax(1), labels_N, f"tokens:{digest}")

    def save_folder(self, model: nn.Module, folder: Path) -> None:
        """See `tasks.offers.Offers`."""
        if isinstance(model, PooledClassifier):
            self._save_pooled(model, folder)
        else:
            save_network(model.network, self._tokenizer, folder, self._config.name)
        settled = {
            "pooling": self.pooling,
            "max_tokens": self._config.max_tokens or max(8, self._max_tokens),
        }
        describe_model(folder, self._config.model_copy(update=settled))

    def _save_pooled(self, model: PooledClassifier, folder: Path) -> None:
        """The encoder and the head as they were trained, and beside them what the loaders of transformers look for."""
        save_network(model.network, self._tokenizer, folder / ENCODER_FOLDER, self._config.name)
        (folder / ENCODER_FOLDER / "README.md").unlink()
        model.save_head(folder)
        commit, has_adapters = model.network.base_commit, model.has_adapters
        base = self._config.pretrained if commit else None
        if fits_transformers(model):
            write_classifier(model, folder)
            self._tokenizer.save_pretrained(folder)
            card = model_card("text-classification", base, commit, folder, has_adapters=has_adapters)
        else:
            write_refusal(model, folder)
            card = own_loader_card(
                base, commit, folder, column=self._config.text_column, has_adapters=has_adapters
            )
        card += pooling_note(
            POOLING_IN_WORDS[self.pooling], ENCODER_FOLDER, HEAD_FILE, has_adapters=has_adapters
        )
        (folder / "README.md").write_text(card, encoding="utf-8")


@torch.no_grad()
def classify(model: nn.Module, texts: TokenizedTexts, indices_N: Tensor, device: torch.device) -> Tensor:
    """The logits_NK of these texts, as float32 on the CPU."""
    by_length_N = texts.lengths_N[indices_N].argsort()  # so batches need little padding
    batches = torch.split(indices_N[by_length_N], _EVALUATION_BATCH_SIZE)
    logits = [model(*_read(texts, indices_B, device)).float().cpu() for indices_B in batches]
    return torch.cat(logits)[by_length_N.argsort()]


def _read(texts: TokenizedTexts, indices_B: Tensor, device: torch.device) -> tuple[Tensor, Tensor]:
    tokens_BT, mask_BT = texts.read(indices_B)
    return to_device(tokens_BT, device), to_device(mask_BT, device)


make_task = TextClassificationTask
