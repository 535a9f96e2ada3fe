"""The keys of the task `images`."""

from __future__ import annotations

from typing import Annotated, Literal

from pydantic import Field, FiniteFloat

from p2pcodistill.config.strict import (
    NonNegativeInt,
    PositiveFloat,
    PositiveInt,
)
from p2pcodistill.config.tasks.base import DataSource


class ImagesConfig(DataSource):
    """The images task: a convolutional classifier with batch norm, either small or a ResNet (He et al. 2015)."""

    local_keys = frozenset(
        {
            "max_examples",
            "max_held_out_examples",
            "shard_by",
            "label_column",
            "mean",
            "std",
            "crop_padding",
            "flip",
        }
    )

    name: Literal["images"]
    """An image classifier with batch norm; without `data`, it trains on scikit-learn's 1797 digits."""
    max_examples: PositiveInt | None = None
    """Train on at most this many images of each shard."""
    max_held_out_examples: PositiveInt | None = None
    """Evaluate on at most this many images."""
    shard_by: Literal["hash", "label"] = "hash"
    """How images are split into shards: at random (`hash`), or by class (`label`), so that each has only a few classes."""
    classes: tuple[str, ...] = ()
    """Names of the classes, in the same order at all sites; empty: those in the data. Set it if a site may lack some."""
    label_column: str | None = None
    """Label column of `hf:` data sets; none: the only column of classes."""
    image_pixels: PositiveInt | None = None
    """Resize images to squares with this edge length, cropped to their centre; none: all images must have the same size."""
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
