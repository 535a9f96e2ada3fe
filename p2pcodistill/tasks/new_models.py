"""The models of tasks, made without reading any data: to see whether they can be made, and how large they are."""

from __future__ import annotations

from torch import nn

from p2pcodistill.config.tasks.models import (
    ClicksConfig,
    CustomTaskConfig,
    ImagesConfig,
    LanguageModelConfig,
    TaskConfig,
)
from p2pcodistill.tasks.base import Task
from p2pcodistill.tasks.custom import find_task_class

_USUAL_CLASSES, _USUAL_PIXELS = 10, 32


def make_model(task: TaskConfig) -> nn.Module | None:
    """The model of `task`, unless it is pretrained. With images, the data decides about the last layer, so that is a guess.
    None for a user's own task, which only has to exist. Raises ConfigError if the model cannot be made."""
    # Each task imports libraries that the others do not need.
    match task:
        case LanguageModelConfig():
            from p2pcodistill.tasks.language_model.task import make_language_model
            from p2pcodistill.tasks.language_model.vocabulary import load_vocabulary

            return make_language_model(task, load_vocabulary(task.vocabulary))
        case ClicksConfig():
            from p2pcodistill.tasks.clicks.task import ClickNetwork

            return ClickNetwork(task)
        case ImagesConfig():
            from p2pcodistill.tasks.images.models import make_image_model

            num_classes = len(task.classes) or _USUAL_CLASSES
            edge_pixels = task.image_pixels or _USUAL_PIXELS
            return make_image_model(
                task, num_channels=task.channels or 3, num_classes=num_classes, edge_pixels=edge_pixels
            )
        case CustomTaskConfig():
            find_task_class(task.task, Task)
    return None
