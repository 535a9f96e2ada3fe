"""The token-classification task: a pretrained encoder learns to find entities (named-entity recognition)."""

from __future__ import annotations

from collections import Counter

import numpy as np
import torch
from torch import nn

from p2pcodistill.assembly.config import GroupSpec
from p2pcodistill.errors import DataError
from p2pcodistill.training.config.token_classification import TokenClassificationConfig
from p2pcodistill.training.tasks.base import Evaluation
from p2pcodistill.training.tasks.fine_tuning.sequence_task import SequenceTask
from p2pcodistill.training.tasks.fine_tuning.split import split_site
from p2pcodistill.training.tasks.pretrained import (
    add_adapters,
    load_classifier,
    mark,
    mark_classes,
    tokenizer_digest,
)
from p2pcodistill.training.tasks.token_classification.sentences import read_sentences
from p2pcodistill.training.tasks.token_classification.tagger import (
    KIND,
    Tagger,
    TokenizedSentences,
    count_entities,
    entity_metrics,
    load_word_tokenizer,
)
from p2pcodistill.training.tasks.token_classification.tags import entities_in

_MAX_SHOWN_KINDS = 10


class TokenClassificationTask(SequenceTask[TokenClassificationConfig]):
    """What the reference loop trains: implements `tasks.base.Task`."""

    def __init__(self, spec: GroupSpec, *, rank: int, num_ranks: int, device: torch.device) -> None:
        """Read the site's sentences and the model's tokenizer. Raises DataError and ConfigError."""
        super().__init__(spec, rank=rank, num_ranks=num_ranks, device=device)
        config = self._config
        parts = split_site(config, read_sentences, self._split)
        tokenizer, max_tokens = load_word_tokenizer(config.pretrained, config)
        train, self._sentences = (TokenizedSentences(part, tokenizer, max_tokens) for part in parts)
        if not len(self._sentences.sequences):
            raise DataError(
                "no held-out sentence has a word that the model can read: list others in task.held_out"
            )
        counts = Counter(
            entity.kind for sentence in train.sentences for entity in entities_in(sentence.classes)
        )
        shown = ", ".join(
            f"{config.entities[kind]}: {count}" for kind, count in counts.most_common(_MAX_SHOWN_KINDS)
        )
        description = (
            f"{len(parts[0])} sentences to train on, {len(parts[1])} held out; "
            f"{train.num_split + self._sentences.num_split} are read in parts of up to {max_tokens} tokens",
            f"{counts.total()} entities to train on, of {len(counts)} of the {len(config.entities)} kinds"
            + (f" ({shown}{', ...' if len(counts) > _MAX_SHOWN_KINDS else ''})" if counts else ""),
        )
        self._take(spec, train.sequences, self._sentences.sequences, tokenizer, description)
        self.origins = train.origins
        self.groups = [train.sentences[index].key for index in self.origins]
        self.held_out_groups = [self._sentences.sentences[index].key for index in self._sentences.origins]
        self.class_counts: list[int] = np.bincount(
            train.sequences.labels, minlength=len(config.tags)
        ).tolist()
        """Words by their tag. With these, the global model can correct for label shift."""

    def make_model(self, config: TokenClassificationConfig | None = None) -> nn.Module:
        """The pretrained model on the task's device. Its new head is initialised from torch's random state; see
        `tasks.base.Task`."""
        config = config or self._config
        network, new = load_classifier(config.pretrained, config.revision, KIND, config.tags)
        if config.adapter_rank:
            network = add_adapters(network, config.adapter_rank, new, "TOKEN_CLS")
        mark(network, "tokenizer", tokenizer_digest(self._tokenizer))
        mark_classes(network, config.tags)
        return Tagger(network).to(self._device).train()

    def evaluate(self, model: nn.Module) -> Evaluation:
        """The mean loss in nats per held-out word, and F1, precision and recall of whole entities."""
        predicted, judged = self._sentences.tag(model, self._device)
        counts_NE3 = count_entities(self._sentences.sentences, predicted, len(self._config.entities))
        return Evaluation(judged.loss, entity_metrics(counts_NE3.sum((0, 1))))


make_task = TokenClassificationTask
