"""The keys of the table `[task]`: a strict model for each task, which `name` selects.

A task is a module here, a folder of the same name in `training/tasks/`, and an entry in `TASKS`; see
`docs/how-to/add-a-task.md`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Any, TypeAlias, Union, get_args

from pydantic import Discriminator, Tag

from p2pcodistill.assembly.config.tasks.base import (
    HUB_PREFIX,
    DataSource,
    SharedExamplesConfig,
    entry_in,
    is_hub_source,
    take_suggestions,
)
from p2pcodistill.assembly.config.tasks.chat import ChatConfig
from p2pcodistill.assembly.config.tasks.clicks import ClicksConfig, MalformedRows
from p2pcodistill.assembly.config.tasks.custom import CustomTaskConfig
from p2pcodistill.assembly.config.tasks.images import ImagesConfig
from p2pcodistill.assembly.config.tasks.language_model import LanguageModelConfig
from p2pcodistill.assembly.config.tasks.table import TableConfig
from p2pcodistill.assembly.config.tasks.table_format import simplified
from p2pcodistill.assembly.config.tasks.text_classification import TextClassificationConfig
from p2pcodistill.assembly.config.tasks.token_classification import TokenClassificationConfig

TASKS: dict[str, type[DataSource]] = {
    get_args(config.model_fields["name"].annotation)[0]: config
    for config in (
        LanguageModelConfig,
        ClicksConfig,
        ImagesConfig,
        TextClassificationConfig,
        TableConfig,
        TokenClassificationConfig,
        ChatConfig,
        CustomTaskConfig,
    )
}
"""The model of each task's keys, by its name."""

__all__ = [
    "HUB_PREFIX",
    "TASKS",
    "ClicksConfig",
    "CustomTaskConfig",
    "DataSource",
    "ImagesConfig",
    "LanguageModelConfig",
    "MalformedRows",
    "SharedExamplesConfig",
    "TaskConfig",
    "TextClassificationConfig",
    "entry_in",
    "is_hub_source",
    "simplified",
    "take_suggestions",
]


def _name_of(task: Any) -> str:
    """The name that selects a task's model; `[task]` without one is the language model."""
    return str(
        task.get("name", "language-model")
        if isinstance(task, dict)
        else getattr(task, "name", "language-model")
    )


if TYPE_CHECKING:
    TaskConfig: TypeAlias = DataSource
else:
    TaskConfig = Annotated[
        Union[*(Annotated[config, Tag(name)] for name, config in TASKS.items())], Discriminator(_name_of)
    ]
