"""Image classifiers of transformers for the images task, with their own preprocessing.

Axes of tensors: B images of a batch, C channels, H and W pixels, K classes.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from PIL import Image
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _BatchNorm

from p2pcodistill.errors import ConfigError
from p2pcodistill.training.config.images import ImagesConfig
from p2pcodistill.training.data.hub import first_line
from p2pcodistill.training.tasks.fine_tuning.hub import (
    MissingFileError,
    has_file,
    import_transformers,
    load_from_hub,
)
from p2pcodistill.training.tasks.fine_tuning.network_model import NetworkModel
from p2pcodistill.training.tasks.images.pictures import MAX_EDGE_PIXELS, PictureFormat
from p2pcodistill.training.tasks.model_folder import describe_model
from p2pcodistill.training.tasks.pretrained import (
    add_adapters,
    load_classifier,
    load_config,
    mark_classes,
    save_network,
)

KIND = "AutoModelForImageClassification"
_PROCESSOR_FILES = ("preprocessor_config.json", "processor_config.json")


class ImageClassifier(NetworkModel):
    """Called as `model(images_BCHW)`; returns logits_BK."""

    def forward(self, images_BCHW: Tensor) -> Tensor:
        """The images are as the model's processor makes them."""
        logits_BK: Tensor = self.network(pixel_values=images_BCHW).logits
        return logits_BK


class Preprocessing:
    """A model's image `processor`, and the `format` of the pictures that it makes."""

    def __init__(self, name: str, config: ImagesConfig) -> None:
        """Load that of the model `name`, and fit it to `config.image_pixels`. Raises ConfigError, or MachineError if the hub
        cannot be reached."""
        self._config, described = config, load_config(name, config.revision)

        def load(commit: str | None) -> Any:
            if described.model_type != "timm_wrapper" and not any(
                has_file(name, commit, file) for file in _PROCESSOR_FILES
            ):
                raise MissingFileError(
                    f"{name} has no image processor: copy all its files, or choose a model such as microsoft/resnet-50"
                )
            # With Pillow, sites get the same pixels whether or not they have torchvision.
            auto = import_transformers().AutoImageProcessor
            return auto.from_pretrained(name, revision=commit, backend="pil", trust_remote_code=False)

        self.processor = load_from_hub("image processor", name, config.revision, _PROCESSOR_FILES, load)
        mode = "L" if getattr(described, "num_channels", 3) == 1 else "RGB"
        shape = self._shape(name, mode)
        if config.image_pixels not in (None, shape[1]):
            self._rescale(config.image_pixels or 0, shape[1])
            if (shape := self._shape(name, mode))[1] != config.image_pixels:
                raise ConfigError(
                    f"the image processor of {name} cannot make another size: remove task.image_pixels"
                )
        self.format = PictureFormat(
            *shape, may_resize=True, grey_range=config.grey_range, process=self._process
        )

    def _process(self, picture: Image.Image) -> NDArray[np.float32]:
        return np.asarray(self.processor([picture])["pixel_values"][0], np.float32)

    def _shape(self, name: str, mode: str) -> tuple[int, int, int]:
        try:
            wide, tall = (self._process(Image.new(mode, size)).shape for size in ((96, 64), (64, 96)))
        except Exception as error:  # processors can raise anything
            raise ConfigError(
                f"the image processor of {name} fails ({first_line(error)}): choose another model"
            ) from None
        if wide != tall or len(wide) != 3:
            raise ConfigError(
                f"the image processor of {name} makes pictures of several sizes: choose an image classifier"
            )
        return wide[0], wide[1], wide[2]

    def _rescale(self, new: int, old: int) -> None:
        """Change all edges by one factor, so that the same part of a picture is cropped."""
        if new > MAX_EDGE_PIXELS:
            raise ConfigError(f"task.image_pixels is {new}: lower it to at most {MAX_EDGE_PIXELS}")
        for key in ("size", "crop_size"):
            if edges := getattr(self.processor, key, None):
                scaled = {name: round(edge * new / old) for name, edge in dict(edges).items() if edge}
                setattr(self.processor, key, type(edges)(**scaled))

    def save(self, model: nn.Module, folder: Path) -> None:
        """Write `model` with this processor; see `tasks.offers.Offers.save_folder`."""
        save_network(model.network, self.processor, folder, "images")
        describe_model(folder, self._config)


def load_image_classifier(config: ImagesConfig, classes: Sequence[str], format: PictureFormat) -> nn.Module:
    """The model `config.pretrained`, whose head is initialised from torch's random state. Raises ConfigError."""
    assert config.pretrained is not None
    problem = "multi_label_classification" if config.multi_label else "single_label_classification"
    network, new = load_classifier(config.pretrained, config.revision, KIND, classes, problem_type=problem)
    network.requires_grad_(not config.head_only)
    for path in new:
        network.get_submodule(path).requires_grad_(True)
    _try_out(network, config, format)
    if config.adapter_rank and not config.head_only:
        network = add_adapters(network, config.adapter_rank, new, None, _adapted_layers(network, new))
    mark_classes(network, ["several of", *classes] if config.multi_label else classes)
    model = ImageClassifier(network).train()
    if config.head_only:
        network.base_model.eval()
    # Statistics of small batches and of one site's scanner fit the others worse than those of the pretraining.
    for module in model.modules():
        if isinstance(module, _BatchNorm):
            module.eval().track_running_stats = False
    return model


def _try_out(network: Any, config: ImagesConfig, format: PictureFormat) -> None:
    """Raise ConfigError if the model cannot read such pictures. If all weights train, freeze those that it does not use,
    such as a mask token: DDP would wait for their gradients."""
    trains_all = not config.adapter_rank and not config.head_only
    images_BCHW = torch.zeros(1, format.num_channels, format.height, format.width, device="cpu")
    try:
        with torch.set_grad_enabled(trains_all):
            logits_BK = network(pixel_values=images_BCHW).logits
    except (ValueError, RuntimeError) as error:
        fix = "remove task.image_pixels" if config.image_pixels else "choose another model"
        raise ConfigError(
            f"{config.pretrained} cannot read pictures of {format.width} x {format.height} pixels "
            f"({first_line(error)}): {fix}"
        ) from None
    if trains_all:
        logits_BK.sum().backward()
        for parameter in network.parameters():
            parameter.requires_grad_(parameter.grad is not None)
        network.zero_grad()


def _adapted_layers(network: nn.Module, new: Sequence[str]) -> list[str]:
    """The pretrained linear layers, and the convolutions too if these have most of the weights, as in a ResNet."""
    inside = tuple(f"{path}." for path in new)
    modules = {path: module for path, module in network.named_modules() if not f"{path}.".startswith(inside)}
    linear = {path: part.weight.numel() for path, part in modules.items() if isinstance(part, nn.Linear)}
    # PEFT cannot merge the adapters of grouped ones.
    convolutions = {
        path: part.weight.numel()
        for path, part in modules.items()
        if isinstance(part, nn.Conv2d) and part.groups == 1
    }
    return [*linear, *(convolutions if sum(convolutions.values()) > sum(linear.values()) else ())]
