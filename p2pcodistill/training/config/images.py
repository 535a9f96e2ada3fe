"""The keys of the task `images`."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any, Literal, Self

from pydantic import Field, FiniteFloat, model_validator

from p2pcodistill.assembly.config.tasks.base import DataSource, for_fine_tuning, model_in
from p2pcodistill.assembly.config.tasks.table_format import TableFormat
from p2pcodistill.core.config.strict import (
    NonNegativeInt,
    PositiveFloat,
    PositiveInt,
)
from p2pcodistill.errors import ConfigError

_OF_NEW_MODELS = ("model", "width", "channels", "mean", "std")
_OF_PRETRAINED_MODELS = ("revision", "adapter_rank", "head_only")


class ImagesConfig(DataSource):
    """The images task: a pretrained classifier, or a new one with batch norm, small or a ResNet (He et al. 2015)."""

    local_keys = frozenset(
        {
            "max_examples",
            "max_held_out_examples",
            "shard_by",
            *("label_column", "path_column", "pictures_folder", "group_column", "format", "grey_range"),
            "mean",
            "std",
            "crop_padding",
            "flip",
        }
    )

    name: Literal["images"]
    """An image classifier; without `data`, it trains on scikit-learn's 1797 digits."""
    pretrained: Annotated[str, Field(min_length=1)] | None = None
    """Fine-tune this image classifier of transformers: its name on the Hugging Face hub, or a folder."""
    revision: str = "main"
    """Branch, tag or commit of `pretrained` on the hub."""
    adapter_rank: NonNegativeInt = 8
    """Rank of the adapters (LoRA) that are trained beside the weights of `pretrained`; 0: train all weights."""
    head_only: bool = False
    """Train only the last layer of `pretrained` (a linear probe), which is the fastest."""
    multi_label: bool = False
    """A picture has any number of the `classes`. Its table lists them in a cell, or has a column of 0 and 1 for each."""
    max_examples: PositiveInt | None = None
    """Train on at most this many images of each shard."""
    max_held_out_examples: PositiveInt | None = None
    """Evaluate on at most this many images."""
    shard_by: Literal["hash", "label"] = "hash"
    """How images are split into shards: at random (`hash`), or by class (`label`), so that each has only a few classes."""
    classes: tuple[str, ...] = ()
    """Names of the classes, in the same order at all sites; empty: those in the data. Set it if a site may lack some."""
    label_column: str | None = None
    """Column with the labels; none: `label` or `labels` in tables, and the only column of classes in `hf:` data sets."""
    path_column: str | None = None
    """Column of a table with the pictures' paths; by default `path`, `file_name`, `filename`, `file` or `image`."""
    pictures_folder: Path | None = None
    """Where the paths in tables start; by default in the table's own folder."""
    group_column: str | None = None
    """Column of a table with a patient or a study, whose pictures are either all held out or all trained on."""
    format: TableFormat = TableFormat()
    """How the tables were saved; see `[task.format]`."""
    grey_range: tuple[int, int] | None = None
    """The values of 16-bit greyscale pictures that become black and white; none: the lowest and the highest of each."""
    image_pixels: PositiveInt | None = None
    """Resize images to squares with this edge length, cropped to their centre; none: the size of `pretrained`, or else all
    images must have the same size."""
    channels: Literal[1, 3] | None = None
    """1: greyscale, 3: colour; none: greyscale for the digits and MNIST's format, else colour."""
    mean: Annotated[tuple[FiniteFloat, ...], Field(min_length=1)] = (0.5,)
    """Subtracted from pixel values (0 to 1): one number for all channels, or one for each. The same at all sites."""
    std: Annotated[tuple[PositiveFloat, ...], Field(min_length=1)] = (0.5,)
    """What the values are then divided by; given like `mean`."""
    crop_padding: NonNegativeInt = 0
    """Augmentation: add a black margin of this many pixels to training images, then crop them at random; 0: none."""
    flip: bool = False
    """Augmentation: mirror training images left to right, with a probability of one half."""
    model: Literal["cnn", "resnet-18", "resnet-50"] = "cnn"
    """`cnn`: three convolutions. ResNets start as for CIFAR on images of up to 64 pixels, else as for ImageNet."""
    width: PositiveInt | None = None
    """Channels of the model's first stage; none: 32 for the CNN, 64 for ResNets, as published."""

    @property
    def starts_alike(self) -> bool:
        """See `DataSource`."""
        return self.pretrained is not None

    def suggested(self) -> Mapping[str, Mapping[str, Any]]:
        """See `DataSource`."""
        if self.pretrained is None:
            return {}
        return for_fine_tuning(self.adapter_rank or self.head_only, self.exchanges_predictions)

    @model_validator(mode="after")
    def _check_keys(self) -> Self:
        def changed(keys: tuple[str, ...]) -> list[str]:
            return [key for key in keys if getattr(self, key) != type(self).model_fields[key].default]

        if self.pretrained is not None and (keys := changed(_OF_NEW_MODELS)):
            raise ConfigError(
                f"{keys[0]} is for a new model, but pretrained names an existing one: remove one of them"
            )
        if self.pretrained is None and (keys := changed(_OF_PRETRAINED_MODELS)):
            raise ConfigError(
                f"{keys[0]} needs pretrained: set that to the name of a model, or remove {keys[0]}"
            )
        if self.head_only and self.adapter_rank and changed(("adapter_rank",)):
            raise ConfigError("head_only trains no adapters: remove it, or adapter_rank")
        if self.multi_label and (not self.classes or self.shared is not None):
            raise ConfigError(
                "multi_label needs classes, and cannot have shared examples: list them, and remove task.shared"
            )
        if self.grey_range is not None and self.grey_range[0] >= self.grey_range[1]:
            raise ConfigError("grey_range goes from black to white: write the lower value first")
        return self

    def located_in(self, base_folder: Path) -> Self:
        """This task with absolute paths, where relative ones start from `base_folder`."""
        located = {
            "pretrained": self.pretrained and model_in(base_folder, self.pretrained),
            "pictures_folder": self.pictures_folder and (base_folder / self.pictures_folder).absolute(),
        }
        return super().located_in(base_folder).model_copy(update=located)
