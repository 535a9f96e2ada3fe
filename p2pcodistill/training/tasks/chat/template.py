"""Turns chats into a model's tokens with its chat template, and finds the answers among them.

Few templates mark the answers (`{% generation %}`). So an answer begins where the text differs from what the template
writes to ask for it, and it includes what ends the assistant's turn, or the model would never stop.
"""

from __future__ import annotations

import hashlib
import inspect
from array import array
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from p2pcodistill.core.diagnostics import warn
from p2pcodistill.errors import ConfigError, DataError
from p2pcodistill.training.config.chat import ChatConfig
from p2pcodistill.training.data.hub import first_line
from p2pcodistill.training.data.plain_text import read_text
from p2pcodistill.training.tasks.chat.chats import Chat, ChatMessage
from p2pcodistill.training.tasks.fine_tuning.sequences import Labelled, Sequences
from p2pcodistill.training.tasks.pretrained import load_tokenizer, max_tokens_of, tokenizer_digest

PLAIN_TEMPLATE = (
    "{% for message in messages %}{{ message.role | capitalize }}:\n{{ message.content }}"
    "{{ eos_token if message.role == 'assistant' }}{{ '\n\n' }}{% endfor %}"
    "{% if add_generation_prompt %}Assistant:{{ '\n' }}{% endif %}"
)
"""For models that have none. It needs no new tokens."""
_PROBE = (ChatMessage("user", "A question"), ChatMessage("assistant", "An answer"))
_REASONING = ("reasoning_content", "reasoning", "thinking")
_MAX_TOKEN_CHARS = 64
"""Text past this many characters for each token is not tokenized, as it would be cut anyway."""


class ChatTemplate:
    """A model's tokenizer with its template. `origin` says where that is from, and `digest` identifies both."""

    def __init__(self, name: str, config: ChatConfig, file: Path | None) -> None:
        """Load them for the model `name`; `file` replaces its template. Raises ConfigError and DataError."""
        self.tokenizer = tokenizer = load_tokenizer(name, config.revision)
        self.max_positions = max_tokens_of(name, config.revision, tokenizer)
        self.max_tokens = min(config.max_tokens, self.max_positions)
        self.origin = "the model's own"
        if file is not None:
            tokenizer.chat_template, self.origin = read_text(file).decode(), file.name
        elif not tokenizer.chat_template:
            tokenizer.chat_template, self.origin = PLAIN_TEMPLATE, "a plain one, as the model has none"
            if tokenizer.bos_token and tokenizer("a")["input_ids"][0] == tokenizer.bos_token_id:
                tokenizer.chat_template = "{{ bos_token }}" + PLAIN_TEMPLATE
        if not tokenizer.is_fast or tokenizer.eos_token is None:
            raise ConfigError(
                f"{name} has no tokenizer for chats: choose one such as HuggingFaceTB/SmolLM2-135M-Instruct"
            )
        # A file may set variables of the template, but no arguments of the library, such as another template.
        self._reserved = {
            *inspect.signature(tokenizer.apply_chat_template).parameters,
            "self",
            "messages",
            "conversations",
        }
        self._reserved = (self._reserved | {*tokenizer.special_tokens_map}) - {"tools", "documents"}
        self.unrendered: dict[str, str] = {}
        """What carries meaning but is left out by the template, with the place of the first chat that has it."""
        self._controls = [token.content for token in tokenizer.added_tokens_decoder.values() if token.special]
        _, found, rest = self.render(_PROBE, "task.chat_template").rpartition(_PROBE[1].content)
        ends = [(rest.index(token), token) for token in self._controls if token in rest]
        if not found or not ends:
            raise ConfigError(
                f"the chat template ({self.origin}) does not end an answer with a special token such as "
                f"{tokenizer.eos_token}, so the model would not learn to stop: name one that does in task.chat_template"
            )
        self._end = min(ends)[1]
        self.stop_tokens: list[int] = sorted(
            {tokenizer.eos_token_id, tokenizer.convert_tokens_to_ids(self._end)}
        )
        self._control_ids = frozenset(tokenizer.convert_tokens_to_ids(self._controls)) - {
            tokenizer.unk_token_id
        }
        self._control_ids |= frozenset(self.stop_tokens)
        described = tokenizer_digest(tokenizer) + tokenizer.get_chat_template().strip()
        self.digest = hashlib.sha256(described.encode()).hexdigest()

    def render(
        self,
        messages: Sequence[ChatMessage],
        place: str,
        *,
        asks: bool = False,
        context: Mapping[str, Any] | None = None,
    ) -> str:
        """The text of a chat; if it `asks`, with the beginning of an answer. Raises DataError if the template refuses it."""
        listed = [
            {**message.fields, "role": message.role, "content": message.content} for message in messages
        ]
        if reserved := self._reserved.intersection(context or ()):
            raise DataError(f"{place}: chat_template_kwargs may not set {min(reserved)!r}: remove it")
        try:
            return str(
                self.tokenizer.apply_chat_template(
                    listed, tokenize=False, add_generation_prompt=asks, **context or {}
                )
            )
        except Exception as error:  # a template can raise anything
            raise DataError(
                f"{place}: the chat template fails ({first_line(error)}): change the messages, or task.chat_template"
            ) from None

    def has_controls(self, chat: Chat) -> bool:
        """Whether a message spells a special token, with which text could end a turn or speak in another role."""
        texts = [
            *_texts_in([chat.context, *([message.content, message.fields] for message in chat.messages)])
        ]
        spelt = [token for token in self._controls if any(token in text for text in texts)]
        return not self._control_ids.isdisjoint(self.tokenizer.convert_tokens_to_ids(spelt))

    def encode(self, chat: Chat) -> tuple[Labelled, bool]:
        """A chat's tokens, each token of an answer being the label of the one before, and whether it was cut."""
        text = self.render(chat.messages, chat.place, context=chat.context)
        self._note_unrendered(chat, text)
        read = text[: (self.max_tokens + 1) * _MAX_TOKEN_CHARS]
        encoded = self.tokenizer(read, add_special_tokens=False, return_offsets_mapping=True)
        tokens = encoded["input_ids"][: self.max_tokens]
        offsets = encoded["offset_mapping"][: self.max_tokens]
        places = [
            place
            for start, end in self._answers(chat, text, offsets[-1][1])
            for place, (first, last) in enumerate(offsets[1:])
            if first < end and last > start
        ]
        is_cut = len(encoded["input_ids"]) > len(tokens) or len(read) < len(text)
        kept = tokens[: places[-1] + 1] if places else []
        return Labelled(kept, places, [tokens[place + 1] for place in places]), is_cut

    def _note_unrendered(self, chat: Chat, text: str) -> None:
        """Only the last reasoning counts: many templates leave out that of earlier turns on purpose."""
        *earlier, last = chat.messages
        for name in (*_REASONING, "tools", "documents"):
            if name not in self.unrendered and (last.fields.get(name) or chat.context.get(name)):
                fields, context = (
                    {key: each[key] for key in each if key != name} for each in (last.fields, chat.context)
                )
                if self.render([*earlier, replace(last, fields=fields)], chat.place, context=context) == text:
                    self.unrendered[name] = chat.place

    def _answers(self, chat: Chat, text: str, num_chars: int) -> Iterator[tuple[int, int]]:
        """Where the answers to learn begin and end in `text`, as far as they begin within `num_chars`."""
        end = 0
        for index, message in enumerate(chat.messages):
            if not (index and message.is_learnt):
                continue
            asking = self.render(chat.messages[:index], chat.place, asks=True, context=chat.context)
            start = _num_alike(asking, text)
            if start >= num_chars:
                return
            # The turn of the question is over before the answer begins, unless the template rewrites earlier messages.
            question = chat.messages[index - 1].content[-20:]
            closing = text.find(self._end, start)
            if start < max(end, asking.rfind(question)) or closing < 0:
                raise DataError(
                    f"{chat.place}: the chat template writes earlier messages differently as the chat goes on, so the "
                    "answers cannot be found: name another in task.chat_template"
                )
            end = closing + len(self._end)
            yield start, end


def _texts_in(value: Any) -> Iterator[str]:
    """All texts within lists and tables."""
    waiting = [value]
    while waiting:
        each = waiting.pop()
        if isinstance(each, str):
            yield each
        elif isinstance(each, Mapping):
            waiting += [*each, *each.values()]
        elif isinstance(each, list | tuple):
            waiting += each


class TokenizedChats:
    """The `sequences` of chats; `num_cut` of them are longer than the template's `max_tokens`. `keys` has the `key`
    of each chat that was kept."""

    def __init__(self, template: ChatTemplate) -> None:
        self._template = template
        self.num_cut = self.num_kept = 0
        self.keys = array("Q")
        self._left_out: Counter[str] = Counter()
        self._first: dict[str, str] = {}

    def encode(self, chats: Iterable[Chat]) -> Sequences:
        """Tokenize more chats. Those of which nothing can be learnt are left out and counted. Raises DataError."""
        return Sequences(self._usable(chats), self._template.tokenizer.pad_token_id)

    def _usable(self, chats: Iterable[Chat]) -> Iterator[Labelled]:
        for chat in chats:
            why = "spell a special token of the model: remove it from them"
            if not self._template.has_controls(chat):
                sequence, is_cut = self._template.encode(chat)
                if sequence.places:
                    self.num_kept += 1
                    self.num_cut += is_cut
                    self.keys.append(chat.key)
                    yield sequence
                    continue
                why = f"have no answer within {self._template.max_tokens} tokens: raise task.max_tokens"
            self._left_out[why] += 1
            self._first.setdefault(why, chat.place)

    def finish(self, max_share: float) -> None:
        """Log how many chats were left out. Raises DataError if they are all, or more than `max_share`."""
        while self._template.unrendered:
            name, place = self._template.unrendered.popitem()
            warn(
                f"left out: {name!r}, the first in {place}, as the chat template does not write it: name one that does "
                "in task.chat_template"
            )
        num_chats = self.num_kept + self._left_out.total()
        for why, count in self._left_out.most_common():
            what = f"{count} of {num_chats} chats, the first in {self._first[why]}, {why}"
            if not self.num_kept or self._left_out.total() > max_share * num_chats:
                raise DataError(what)
            warn(f"left out: {what}")


def _num_alike(beginning: str, text: str) -> int:
    """How many characters these have in common at their start."""
    if text.startswith(beginning):
        return len(beginning)
    return next(place for place, letter in enumerate(beginning) if letter != text[place : place + 1])
