"""The keys of the task `chat`."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any, Literal, Self

from pydantic import model_validator

from p2pcodistill.assembly.config.tasks.base import entry_in
from p2pcodistill.core.config.strict import PositiveInt
from p2pcodistill.errors import ConfigError
from p2pcodistill.training.config.fine_tuning import SequenceTaskConfig


class ChatConfig(SequenceTaskConfig):
    """The chat task: supervised fine-tuning of a causal language model, on the assistant's answers alone."""

    may_count_classes = False
    local_keys = SequenceTaskConfig.local_keys | {
        *(
            "messages_column",
            "prompt_column",
            "input_column",
            "completion_column",
            "system_prompt",
            "max_new_tokens",
        )
    }

    name: Literal["chat"]
    """A pretrained language model that learns to answer; without `data`, what functions of the standard library do."""
    messages_column: str | None = None
    """Column with whole chats. By default, a table has `messages`, or `conversations`, or `prompt` and `completion`, or
    Alpaca's `instruction`, `input` and `output`."""
    prompt_column: str | None = None
    """Column with the user's questions, in a table with other names."""
    input_column: str | None = None
    """Column with text that follows the question, such as the note that it is about."""
    completion_column: str | None = None
    """Column with the answers to `prompt_column`."""
    system_prompt: str | None = None
    """The system message of chats that have none, neither in their messages nor in a column `system`."""
    chat_template: Path | None = None
    """A Jinja file, the same at all sites; by default the model's own template, or a plain one if it has none."""
    max_new_tokens: PositiveInt = 256
    """For `predict`: an answer ends after this many tokens at the latest."""

    def suggested(self) -> Mapping[str, Mapping[str, Any]]:
        """See `DataSource`. Chats are long, and their models are large and forget at the rates of small encoders."""
        tables = super().suggested()
        own = {"batch_size": 4, "learning_rate": 2e-4 if self.adapter_rank else 2e-5}
        return {**tables, "training": {**tables["training"], **own}}

    @model_validator(mode="after")
    def _check_columns(self) -> Self:
        if self.messages_column and (self.prompt_column or self.input_column or self.completion_column):
            raise ConfigError(
                "messages_column has whole chats: remove it, or the columns of prompts and completions"
            )
        if bool(self.prompt_column) != bool(self.completion_column) or (
            self.input_column and not self.prompt_column
        ):
            raise ConfigError("prompt_column and completion_column go together: set both")
        return self

    def located_in(self, base_folder: Path) -> Self:
        """This task with absolute paths, where relative ones start from `base_folder`."""
        template = self.chat_template and entry_in(base_folder, self.chat_template)
        return super().located_in(base_folder).model_copy(update={"chat_template": template})
