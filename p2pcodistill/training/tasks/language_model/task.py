"""The language-model task, modelled on the paper's (Anil et al. 2018, section 3.1): its model, batches and evaluation.

As in the paper, a batch is one window from each of B documents, the hidden state is carried from window to window and never
reset, and back-propagation is truncated at the window. A document is a contiguous part of the site's text. Transformers
carry no state: they only see the window.

Axes of tensors: B documents (streams), T tokens of a window, V tokens of the vocabulary, N predictions, C = V.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from p2pcodistill.assembly.config import GroupSpec
from p2pcodistill.assembly.config.tasks.language_model import LanguageModelConfig
from p2pcodistill.core.losses.criterion import cross_entropy
from p2pcodistill.core.models.copying import to_device
from p2pcodistill.errors import ConfigError
from p2pcodistill.metrics.paired import RowLosses
from p2pcodistill.training.tasks.base import MAX_PREDICTIONS, Evaluation, Predictions, SaveFolder
from p2pcodistill.training.tasks.language_model.data import LanguageData
from p2pcodistill.training.tasks.language_model.export import save_new_model
from p2pcodistill.training.tasks.language_model.hugging_face import HuggingFaceModel, make_hugging_face_model
from p2pcodistill.training.tasks.language_model.pretrained import PretrainedVocabulary, vocabulary_of
from p2pcodistill.training.tasks.language_model.recurrent import LayerNormLSTMModel, LSTMModel
from p2pcodistill.training.tasks.language_model.transformer import TransformerModel
from p2pcodistill.training.tasks.language_model.vocabulary import Vocabulary, keep_vocabulary
from p2pcodistill.training.tasks.model_folder import describe_model
from p2pcodistill.training.tasks.pretrained import (
    add_mark,
    describe_base,
    load_causal_network,
    mark,
    save_network,
)

MAX_PREDICTION_BYTES = 64 << 20
"""Limits the probabilities that `predict` returns: with a large vocabulary, there are fewer than `MAX_PREDICTIONS` rows."""
_STREAMS, _WINDOWS_PER_STREAM = 16, (8, 64)
"""How many streams held-out text is read as: fewer if they would be too short, more if too long."""
_PASSAGES = 16
"""A split takes the held-out text from at least so many places."""
_MAX_LOGITS = 1 << 26
"""The logits that evaluation computes at once, unless a training batch has more."""
_VOCABULARY_FILE = "vocabulary.json"


def make_language_model(config: LanguageModelConfig, vocabulary: Vocabulary) -> nn.Module:
    """Create the model that `config` describes, initialised from torch's random state. Raises ConfigError.

    It is called as `model(tokens_BT, state)`. A model over word pieces has the vocabulary's digest in the name of a buffer,
    which is part of its schema. So a teacher with another vocabulary is refused, and a file of weights tells what the tokens
    mean.
    """
    if config.pretrained is not None:
        network = load_causal_network(config.pretrained, config.revision, config.adapter_rank)
        mark(network, "tokenizer", str(vocabulary.digest))
        return HuggingFaceModel(network).train()
    model: nn.Module
    match config.model:
        case "lstm":
            model = LSTMModel(config, vocabulary.size)
        case "layer-norm-lstm":
            model = LayerNormLSTMModel(config, vocabulary.size)
        case "transformer":
            model = TransformerModel(config, vocabulary.size)
        case "hugging-face":
            model = make_hugging_face_model(config, vocabulary.size)
    if vocabulary.digest is not None:
        add_mark(model, "vocabulary", vocabulary.digest)
    return model


class LanguageModelTask:
    """What the reference loop trains: implements `tasks.base.Task`.

    With `unlabelled` text, a batch has extra rows after the labelled ones, with inputs but no targets: the student learns
    from its teachers on all rows, but from labels only on the first ones.
    """

    def __init__(self, spec: GroupSpec, *, rank: int, num_ranks: int, device: torch.device) -> None:
        """Read the site's text. Raises DataError if there is too little, and ConfigError for another task."""
        config = spec.task
        if not isinstance(config, LanguageModelConfig):
            raise ConfigError(f"task.name must be 'language-model' here, not {config.name!r}")
        self._config, self._device = config, device
        self._batch_size = spec.training.batch_size
        self._vocabulary = vocabulary_of(config)
        if config.vocabulary is not None and rank == 0:
            keep_vocabulary(config.vocabulary, spec.model_path.with_name(_VOCABULARY_FILE))
        self._data = LanguageData(config, spec, self._vocabulary, rank=rank, num_ranks=num_ranks)
        if self._data.num_windows is not None:
            self.num_examples = self._data.num_windows
        self.num_held_out = len(self._data.held_out) // config.window_tokens
        self.published = "all"
        self.description_lines = self._data.description_lines
        if config.model == "hugging-face":
            self.save_folder: SaveFolder = partial(save_new_model, config, self._vocabulary)
        if config.pretrained is not None:
            self.published = "trained"
            base = describe_base(str(config.pretrained), config.revision)
            self.description_lines += (f"held out: {len(self._data.held_out)} tokens", base)
            self.save_folder = self._save_fine_tuned

    def _save_fine_tuned(self, model: nn.Module, folder: Path) -> None:
        assert isinstance(self._vocabulary, PretrainedVocabulary)
        save_network(model.network, self._vocabulary.tokenizer, folder, self._config.name)
        describe_model(folder, self._config)

    def make_model(self, config: LanguageModelConfig | None = None) -> nn.Module:
        """A new model on the task's device, initialised from torch's random state; see `tasks.base.Task`."""
        return make_language_model(config or self._config, self._vocabulary).to(self._device)

    def next_batch(self) -> tuple[Tensor, Tensor]:
        """Return (inputs_BT, targets_BT) on the task's device. Unlabelled rows come last, and have no targets."""
        inputs_BT, targets_BT = self._data.streams.next_batch()
        if self._data.unlabelled is not None:
            inputs_BT = torch.cat([inputs_BT, self._data.unlabelled.next_batch()[0]])
        return to_device(inputs_BT, self._device), to_device(targets_BT, self._device)

    def read_held_out(self, indices_B: Tensor) -> tuple[Tensor, Tensor]:
        """See `tasks.offers.Offers`."""
        text = self._data.held_out
        size = min(self._config.window_tokens + 1, len(text))
        starts = (indices_B * self._config.window_tokens).clamp_max(len(text) - size).tolist()
        windows_BT = to_device(torch.stack([text[at : at + size].long() for at in starts]), self._device)
        return windows_BT[:, :-1], windows_BT[:, 1:]

    def forward(self, model: nn.Module, inputs: Any, state: Any) -> tuple[Tensor, Any]:
        """Return (logits_BTV, hidden) of `model`; a `models.forward.Forward`."""
        logits_BTV, hidden = model(inputs, state)
        return logits_BTV, hidden

    def loss(self, logits_BTV: Tensor, targets_BT: Tensor) -> Tensor:
        """The mean loss in nats per token of the labelled rows, a float32 scalar."""
        return cross_entropy(logits_BTV[: len(targets_BT)], targets_BT)

    @torch.no_grad()
    def evaluate(self, model: nn.Module) -> Evaluation:
        """The mean loss in nats per token on the held-out text, read as parallel streams in windows of the training length.

        The metrics are `bits_per_byte`, which compares vocabularies, and how much of its data the site has read.
        """
        sum_nats = torch.zeros((), dtype=torch.float64, device=self._device)
        num_predictions = 0
        for _, logits_BTV, targets_BT in self._read_held_out(model):
            sum_nats += self.loss(logits_BTV, targets_BT).double() * targets_BT.numel()
            num_predictions += targets_BT.numel()
        loss = float(sum_nats) / num_predictions
        tokens_per_byte = len(self._data.held_out) / self._data.num_held_out_bytes
        metrics = {"bits_per_byte": loss / math.log(2) * tokens_per_byte}
        return Evaluation(loss, metrics | self._data.streams.progress())

    @torch.no_grad()
    def row_losses(self, model: nn.Module) -> RowLosses:
        """The loss of each held-out token. Those of one document are not independent, so long passages are the groups."""
        nats_BT = torch.zeros(self._held_out_BT[:, 1:].shape, device=self._device)
        for place, logits_BTV, targets_BT in self._read_held_out(model):
            nats_BT[place] = -logits_BTV.float().log_softmax(-1).gather(-1, targets_BT[..., None])[..., 0]
        nats_N = nats_BT.flatten().cpu().numpy()
        return RowLosses(nats_N, groups_N=np.arange(len(nats_N)) * _PASSAGES // len(nats_N))

    def count_passes(self) -> float | None:
        """See `Offers`. Short windows recur by chance, so they cannot show that."""
        progress = self._data.streams.progress()
        # A streamed document counts as soon as it is begun, however long it is.
        return None if "num_documents_visited" in progress else progress["data_passes"]

    @torch.no_grad()
    def predict(self, model: nn.Module) -> Predictions:
        """The probabilities of the next token at positions that are spread evenly over the held-out text.

        There are at most `MAX_PREDICTIONS` positions, and fewer if the probabilities would exceed `MAX_PREDICTION_BYTES`.
        """
        stream_tokens = self._held_out_BT.shape[1]
        num_positions = self._held_out_BT.shape[0] * (stream_tokens - 1)
        max_rows = max(1, min(MAX_PREDICTIONS, MAX_PREDICTION_BYTES // (4 * self._vocabulary.size)))
        num_rows = min(max_rows, num_positions)
        chosen_BT = torch.zeros(num_positions, dtype=torch.bool)
        chosen_BT[torch.arange(num_rows) * num_positions // num_rows] = True
        chosen_BT = chosen_BT.view(-1, stream_tokens - 1)
        probabilities_NC: list[Tensor] = []
        labels_N: list[Tensor] = []
        for place, logits_BTV, targets_BT in self._read_held_out(model):
            in_window_BT = chosen_BT[place].to(self._device)
            probabilities_NC.append(logits_BTV[in_window_BT].float().softmax(-1).cpu())
            labels_N.append(targets_BT[in_window_BT].cpu())
        return Predictions(torch.cat(probabilities_NC), torch.cat(labels_N))

    @property
    def _held_out_BT(self) -> Tensor:
        """The held-out text as parallel streams, each with several windows if there is enough text."""
        held_out = self._data.held_out
        num_windows = len(held_out) // self._config.window_tokens
        window_logits = self._config.window_tokens * self._vocabulary.size
        most = max(_STREAMS, min(num_windows // _WINDOWS_PER_STREAM[1], _MAX_LOGITS // window_logits))
        num_streams = max(1, min(most, num_windows // _WINDOWS_PER_STREAM[0]))
        stream_tokens = len(held_out) // num_streams
        return held_out[: num_streams * stream_tokens].view(num_streams, stream_tokens)

    def _read_held_out(self, model: nn.Module) -> Iterator[tuple[tuple[slice, slice], Tensor, Tensor]]:
        """Yield (place, logits_BTV, targets_BT) for one batch of held-out windows after another."""
        window_tokens = self._config.window_tokens
        num_rows = max(self._batch_size, _MAX_LOGITS // (window_tokens * self._vocabulary.size))
        text_BT = self._held_out_BT.to(self._device).long()
        states = dict.fromkeys(range(0, len(text_BT), num_rows))
        for start in range(0, text_BT.shape[1] - 1, window_tokens):
            for row in states:
                place = (slice(row, row + num_rows), slice(start, start + window_tokens))
                logits_BTV, states[row] = model(text_BT[:, :-1][place], states[row])
                yield place, logits_BTV, text_BT[:, 1:][place]

    def state_dict(self) -> dict[str, Any]:
        """This rank's position in its data."""
        state = self._data.state_dict()
        if self._data.unlabelled is not None:
            state = state | {"unlabelled": self._data.unlabelled.state_dict()}
        return state

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Continue from a position that `state_dict` returned."""
        self._data.resume(state)
        if self._data.unlabelled is not None:
            self._data.unlabelled.load_state_dict(state["unlabelled"])

    def resume_from_ranks(self, states: Sequence[dict[str, Any]]) -> None:
        """See `tasks.offers.Offers`."""
        self._data.resume_from_ranks(states)
        if self._data.unlabelled is not None:
            self._data.unlabelled.resume_from_ranks([state["unlabelled"] for state in states])


make_task = LanguageModelTask


def make_model(config: LanguageModelConfig) -> nn.Module:
    """A new model with the vocabulary that `config` names."""
    return make_language_model(config, vocabulary_of(config))
