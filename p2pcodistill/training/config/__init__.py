"""The keys of each built-in task, and what the other tables of a site's file mean for it.

A task is a module here, a folder of the same name in `training/tasks/`, and an entry in `TASKS`; see
`docs/how-to/add-a-task.md`.
"""

from typing import get_args

from p2pcodistill.assembly.config.tasks.base import DataSource
from p2pcodistill.assembly.config.tasks.language_model import LanguageModelConfig
from p2pcodistill.training.config.chat import ChatConfig
from p2pcodistill.training.config.clicks import ClicksConfig
from p2pcodistill.training.config.custom import CustomTaskConfig
from p2pcodistill.training.config.images import ImagesConfig
from p2pcodistill.training.config.table import TableConfig
from p2pcodistill.training.config.text_classification import TextClassificationConfig
from p2pcodistill.training.config.token_classification import TokenClassificationConfig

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
