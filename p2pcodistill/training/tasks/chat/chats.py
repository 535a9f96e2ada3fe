"""Reads chats from tables, in the forms that TRL, OpenAI, ShareGPT and Alpaca use. Nothing here imports torch or numpy."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from p2pcodistill.errors import DataError
from p2pcodistill.training.config.chat import ChatConfig
from p2pcodistill.training.data.columns import listed
from p2pcodistill.training.data.formats.base import Table
from p2pcodistill.training.data.left_out import LeftOutRows
from p2pcodistill.training.data.tables import open_table, table_files
from p2pcodistill.training.data.validation import group_key, key_of
from p2pcodistill.training.tasks.fine_tuning.documented import documented_functions

_ROLES = {
    "system": "system",
    "developer": "system",
    "user": "user",
    "human": "user",
    "assistant": "assistant",
    "gpt": "assistant",
    "model": "assistant",
}
_FORMS: tuple[dict[str, str], ...] = (
    {"messages": "messages"},
    {"messages": "conversations"},
    {"prompt": "prompt", "completion": "completion"},
    {"prompt": "instruction", "completion": "output"},
)
"""The column of each part of a chat, in the tables that need no keys."""
_LISTED_MESSAGES = re.compile(
    r"""\s*\[\s*\{\s*["'](role|content|from|value|name|reasoning_content|reasoning|thinking)["']\s*:"""
)
_READ_FIELDS = ("role", "content", "from", "value", "weight", "tool_calls", "function_call")
_CONTEXT_COLUMNS = ("tools", "documents", "chat_template_kwargs")
"""What TRL passes to the template beside the messages."""


@dataclass(frozen=True, slots=True)
class ChatMessage:
    """`role` is `system`, `user` or `assistant`. `fields` are any others, such as `reasoning_content`, for the template."""

    role: str
    content: str
    is_learnt: bool = False
    fields: Mapping[str, Any] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Chat:
    """The messages of a row, and where that is. `context` has further variables for the template, such as `documents`."""

    messages: Sequence[ChatMessage]
    place: str
    group: str = ""
    context: Mapping[str, Any] = field(default_factory=dict)

    @property
    def key(self) -> int:
        """See `tasks.fine_tuning.split.Keyed`. Several answers to the same questions stay together."""
        if self.group:
            return group_key(self.group)
        return key_of("\0".join(each.content for each in self.messages if each.role == "user"))


class ChatTable:
    """A table, and the `columns` that have the parts of its chats."""

    def __init__(self, path: Path, config: ChatConfig, *, needs_answers: bool = True) -> None:
        """Raises DataError if the table has no chats, or has them in two forms."""
        named = {
            "messages": config.messages_column,
            "prompt": config.prompt_column,
            "input": config.input_column,
            "completion": config.completion_column if needs_answers else None,
        }
        self.columns = {part: name for part, name in named.items() if name}
        wanted = {f"task.{part}_column": name for part, name in self.columns.items()}
        self.table = table = open_table(path, config.format, wanted)
        self._system_prompt = config.system_prompt
        self.columns = self.columns or _columns_of(table, needs_answers)
        if table.has("system") and "system" not in self.columns.values():
            self.columns["system"] = "system"
        self.columns |= {
            name: name for name in _CONTEXT_COLUMNS if table.has(name) and name not in self.columns.values()
        }
        if needs_answers and config.group_column:
            self.columns["group"] = table.find(config.group_column, "task.group_column")

    def chat_of(self, row: int, cells: Mapping[str, Any]) -> Chat:
        """The chat in the `cells` of a row, which are given by their part. Raises DataError."""
        table, place = self.table, self.table.place(row)

        def text(part: str) -> str:
            return table.as_text(cells[part], row, self.columns[part]).strip() if part in cells else ""

        def messages_in(part: str, role: str) -> list[ChatMessage]:
            value = cells.get(part)
            if isinstance(value, list | tuple) or _LISTED_MESSAGES.match(text(part)):
                return _listed_messages(value, place, is_learnt=part != "prompt")
            if part == "messages" and text(part):
                raise DataError(
                    f"{place}: {self.columns[part]!r} is no list of messages: correct it, or set task.prompt_column"
                )
            return [ChatMessage(role, text(part), role == "assistant")] if text(part) else []

        messages = messages_in("messages" if "messages" in cells else "prompt", "user")
        if messages and text("input"):
            messages[-1] = replace(messages[-1], content=f"{messages[-1].content}\n\n{text('input')}")
        messages += messages_in("completion", "assistant")
        if messages and messages[0].role != "system" and (system := text("system") or self._system_prompt):
            messages.insert(0, ChatMessage("system", system))
        return Chat(messages, place, text("group"), self._context_of(cells, place))

    def _context_of(self, cells: Mapping[str, Any], place: str) -> dict[str, Any]:
        context: dict[str, Any] = {}
        for name in _CONTEXT_COLUMNS:
            value = None if self.table.is_missing(cells.get(name)) else cells[name]
            if isinstance(value, str) and value.lstrip().startswith(("[", "{")):
                try:
                    value = json.loads(value)
                except ValueError, RecursionError:
                    raise DataError(
                        f"{place}: {name!r} is not JSON: write it with json.dumps, or rename the column"
                    ) from None
            if name == "chat_template_kwargs" and isinstance(value, dict):
                context |= _given(value)
            elif isinstance(value, list) and value:
                context[name] = value
        return context


def _given(fields: Mapping[str, Any]) -> dict[str, Any]:
    """Parquet gives every entry the keys of all, with None for those that it lacks."""
    return {
        key: _whole(value) if isinstance(value, str) else value
        for key, value in fields.items()
        if value is not None
    }


def _whole(text: str) -> str:
    """JSON can spell half a character."""
    return text.replace("\r\n", "\n").encode(errors="replace").decode()


def _columns_of(table: Table, needs_answers: bool) -> dict[str, str]:
    forms = [
        {part: name for part, name in form.items() if needs_answers or part != "completion"}
        for form in _FORMS
    ]
    found = [form for form in forms if all(map(table.has, form.values()))]
    if not needs_answers and found and "messages" in found[0]:
        found = found[:1]  # a prompt beside whole chats is their first message
    if len(found) != 1:
        what = (
            "chats in several forms"
            if found
            else "no column messages, nor prompt and completion, nor instruction and output"
        )
        raise DataError(
            f"{table.source} has {what}: set task.messages_column, or task.prompt_column and task.completion_column, to its "
            f"columns ({listed(table.names)})"
        )
    columns = found[0]
    if columns.get("prompt") == "instruction" and table.has("input"):
        columns["input"] = "input"
    return columns


def _listed_messages(value: Any, place: str, *, is_learnt: bool) -> list[ChatMessage]:
    """`is_learnt`: whether the answers among them are, unless one has the weight 0."""
    if not isinstance(value, list | tuple):
        try:
            value = json.loads(value)
        except ValueError, RecursionError:
            raise DataError(
                f"{place}: the messages are not JSON: save the table as JSON Lines, or write them with json.dumps"
            ) from None
    messages = []
    for number, entry in enumerate(value, 1):
        entry = entry if isinstance(entry, dict) else {}
        role, content = entry.get("role") or entry.get("from"), entry.get("content", entry.get("value"))
        if entry.get("tool_calls") or entry.get("function_call") or role in ("tool", "function"):
            raise DataError(
                f"{place}, message {number} is of a tool: remove such chats, or train with TRL's SFTTrainer"
            )
        if isinstance(content, list) and all(
            isinstance(part, dict) and part.get("type") == "text" for part in content
        ):
            content = "".join(str(part.get("text") or "") for part in content)
        role = _ROLES.get(role.strip().lower()) if isinstance(role, str) else None
        if role is None or not isinstance(content, str | None):
            raise DataError(
                f'{place}, message {number} needs a "role" (system, user or assistant) and text as its "content"'
            )
        text = _whole(content or "").strip()
        is_answer = role == "assistant" and bool(text) and entry.get("weight") != 0
        fields = _given({key: value for key, value in entry.items() if key not in _READ_FIELDS})
        messages.append(ChatMessage(role, text, is_learnt and is_answer, fields))
    return messages


def read_chats(paths: Sequence[Path], config: ChatConfig) -> Iterator[Chat]:
    """Yield the chats in `paths`, or without any, those that come with the task. Rows without a question or an answer are
    left out and counted. Raises DataError, which names the file, the row and the fix."""
    if not paths:
        yield from _example_chats(config)
        return
    left_out, num_kept = LeftOutRows(config.format), 0
    for path in table_files(paths):
        source = ChatTable(path, config)
        with closing(source.table.rows(list(source.columns.values()))) as rows:
            for row, values in rows:
                chat = source.chat_of(row, dict(zip(source.columns, values, strict=True)))
                is_asked = any(message.role == "user" and message.content for message in chat.messages)
                is_answered = any(message.is_learnt for message in chat.messages[1:])
                if is_asked and is_answered:
                    num_kept += 1
                    yield chat
                else:
                    column = (
                        source.columns.get("messages")
                        or source.columns["completion" if is_asked else "prompt"]
                    )
                    left_out.add(source.table, row, column, is_example=bool(chat.messages))
    left_out.finish(num_kept)
    if not num_kept:
        raise DataError(f"{', '.join(map(str, paths))}: there are no chats: add some, or name other files")


def _example_chats(config: ChatConfig) -> Iterator[Chat]:
    """What a function does, answered by the first paragraph of its docstring."""
    system = [ChatMessage("system", config.system_prompt)] if config.system_prompt else []
    for function in documented_functions():
        name = f"{function.module}.{function.name}"
        answer = " ".join(function.docstring.partition("\n\n")[0].split())
        yield Chat(
            [*system, ChatMessage("user", f"What does {name} do?"), ChatMessage("assistant", answer, True)],
            name,
        )
