"""A trained chat model, for `evaluate` and `predict`."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from itertools import islice
from pathlib import Path

import numpy as np
import torch

from p2pcodistill.core.diagnostics import warn
from p2pcodistill.metrics.clusters import score_groups
from p2pcodistill.metrics.intervals import Array, bootstrap
from p2pcodistill.metrics.scores import Scores
from p2pcodistill.training.config.chat import ChatConfig
from p2pcodistill.training.data.batches import row_batches
from p2pcodistill.training.data.tables import table_files
from p2pcodistill.training.tasks.chat.chats import Chat, ChatTable, read_chats
from p2pcodistill.training.tasks.chat.task import Answerer, perplexity
from p2pcodistill.training.tasks.chat.template import ChatTemplate, TokenizedChats
from p2pcodistill.training.tasks.fine_tuning.hub import import_transformers
from p2pcodistill.training.tasks.fine_tuning.sequences import judge
from p2pcodistill.training.tasks.pretrained import load_saved_network
from p2pcodistill.training.tasks.saved import PREDICTION, PredictedRows, with_gaps, with_groups

_JUDGED_AT_ONCE, _ANSWERED_AT_ONCE = 64, 8


class SavedChatModel:
    """Implements `tasks.saved.SavedModel`."""

    def __init__(self, config: ChatConfig, path: Path, device: torch.device) -> None:
        """Raises ConfigError."""
        self._config, self._device = config.model_copy(update={"group_column": None}), device
        self._group = config.group_column
        self._network = load_saved_network(
            path, "AutoModelForCausalLM", config.pretrained, config.revision
        ).to(device)
        # The folder has the template that it was trained with.
        self._template = ChatTemplate(str(path), config, None)
        # Without the sampling that the pretrained model may ask for, the same question gets the same answer.
        self._network.generation_config = import_transformers().GenerationConfig(
            eos_token_id=self._template.stop_tokens, pad_token_id=self._template.tokenizer.pad_token_id
        )

    def evaluate(self, data: Sequence[Path], advance: Callable[[int], None]) -> Scores:
        """See `SavedModel`. The metrics are of each token of the answers, given all that come before it."""
        tables = (ChatTable(path, self._config).table for path in table_files(data))
        config = with_groups(self._config, self._group, tables)
        chats, tokenized, totals = read_chats(data, config), TokenizedChats(self._template), []
        while batch := list(islice(chats, _JUDGED_AT_ONCE)):
            totals.append(judge(Answerer(self._network), tokenized.encode(batch), self._device).totals_N3)
            advance(len(batch))
        tokenized.finish(self._config.format.max_missing_share)
        notes = ["These say how well the model predicts the given answers, not whether its own are true."]
        if tokenized.num_cut:
            notes.append(
                f"{tokenized.num_cut} chats are cut after {self._template.max_tokens} tokens (task.max_tokens)."
            )

        def score(totals_N3: Array) -> Scores:
            metrics = {
                "loss": bootstrap(totals_N3, lambda sums: sums[0] / sums[2]),
                "perplexity": bootstrap(totals_N3, lambda sums: perplexity(sums[0] / sums[2])),
                "token_accuracy": bootstrap(totals_N3, lambda sums: sums[1] / sums[2]),
            }
            return Scores(len(totals_N3), metrics, notes=tuple(notes))

        keys = tokenized.keys if config.group_column else ()
        return score_groups(score, [np.concatenate(totals)], keys, self._group)

    def predict(self, data: Sequence[Path]) -> Iterator[PredictedRows]:
        """See `SavedModel`. `prediction` is the answer to a row's last question, by greedy decoding."""
        for path in table_files(data):
            source = ChatTable(path, self._config, needs_answers=False)
            for batch in row_batches(source.table):
                parts = {part: batch.cells(name) for part, name in source.columns.items()}
                # A few at a time, because answers are slow, and progress is counted by what is yielded.
                for start in range(0, len(batch.rows), _ANSWERED_AT_ONCE):
                    some = slice(start, start + _ANSWERED_AT_ONCE)
                    prompts = [
                        self._prompt_of(
                            source.chat_of(row, {part: cells[index] for part, cells in parts.items()})
                        )
                        for index, row in enumerate(batch.rows[some], start)
                    ]
                    answers = {PREDICTION: self._answer([*filter(None, prompts)])}
                    given = {name: cells[some] for name, cells in batch.columns.items()}
                    yield PredictedRows(given, with_gaps(answers, [*map(bool, prompts)]))

    def _prompt_of(self, chat: Chat) -> list[int]:
        """The tokens up to the last question; none if there is no question, or no way to answer it."""
        template = self._template
        asked = [index for index, message in enumerate(chat.messages) if message.role == "user"]
        if not asked:
            return []
        if template.has_controls(chat):
            warn(f"{chat.place} gets no answer, as it spells a special token of the model: remove that")
            return []
        text = template.render(chat.messages[: asked[-1] + 1], chat.place, asks=True, context=chat.context)
        tokens: list[int] = template.tokenizer(text, add_special_tokens=False)["input_ids"]
        if len(tokens) >= template.max_positions:
            warn(
                f"{chat.place} gets no answer, as the model reads {template.max_positions} tokens: shorten it"
            )
            return []
        return tokens

    @torch.no_grad()
    def _answer(self, prompts: Sequence[list[int]]) -> list[str]:
        if not prompts:
            return []
        tokenizer, width = self._template.tokenizer, max(map(len, prompts))
        room = self._template.max_positions - width
        # A long prompt would cut the others' answers short.
        if room < self._config.max_new_tokens and len(prompts) > 1:
            return [answer for prompt in prompts for answer in self._answer([prompt])]
        given = tokenizer.pad({"input_ids": list(prompts)}, padding_side="left", return_tensors="pt").to(
            self._device
        )
        tokens_BT = self._network.generate(**given, max_new_tokens=min(room, self._config.max_new_tokens))
        return [
            text.strip()
            for text in tokenizer.batch_decode(tokens_BT[:, width:].tolist(), skip_special_tokens=True)
        ]


load = SavedChatModel
