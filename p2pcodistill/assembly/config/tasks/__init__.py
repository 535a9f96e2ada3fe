"""The table `[task]`, whose `name` selects the model of its keys.

Here are the keys that all tasks have, and those of the default task, which the `config.json` of any run lists. The other
tasks are in `training/config/`.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Annotated, Any, TypeAlias, Union

from pydantic import Discriminator, Tag

from p2pcodistill.assembly.config.tasks.base import DataSource
from p2pcodistill.assembly.config.tasks.language_model import LanguageModelConfig
from p2pcodistill.assembly.features import feature
from p2pcodistill.core.config.strict import late

_DEFAULT = "language-model"


def one_of(tasks: Mapping[str, type[DataSource]]) -> Any:
    """The type of a table whose `name` selects one of these `tasks`."""
    tagged = (Annotated[config, Tag(name)] for name, config in tasks.items())
    return Annotated[Union[*tagged], Discriminator(_name_of)]


def _name_of(task: Any) -> str:
    return str(task.get("name", _DEFAULT) if isinstance(task, dict) else getattr(task, "name", _DEFAULT))


_DEFAULT_TASK = one_of({_DEFAULT: LanguageModelConfig})


def _type_of(task: Any) -> Any:
    return (
        _DEFAULT_TASK
        if task is not None and _name_of(task) == _DEFAULT
        else feature("training").tables["task"]
    )


if TYPE_CHECKING:
    TaskConfig: TypeAlias = DataSource
else:
    TaskConfig = late(_type_of)
