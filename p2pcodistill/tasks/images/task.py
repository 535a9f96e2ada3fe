"""The images task: a classifier with batch norm for digits, MNIST's format, folders of pictures, or data sets of the hub.

Axes of tensors: B images of a batch, N of the held-out ones, C channels, H and W pixels, K classes.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from p2pcodistill.config.site import GroupSpec
from p2pcodistill.config.tasks import ImagesConfig
from p2pcodistill.data.examples import spread_evenly
from p2pcodistill.errors import ConfigError
from p2pcodistill.group.device import to_device
from p2pcodistill.strategies.shared_examples import Shared
from p2pcodistill.tasks.base import MAX_PREDICTIONS, Evaluation, Predictions
from p2pcodistill.tasks.images.batches import BatchesAhead, ImageBatches
from p2pcodistill.tasks.images.data import ImagesInMemory, load_site_images
from p2pcodistill.tasks.images.models import make_image_model

_EVALUATION_BATCH_SIZE = 256
_USUAL_CLASSES, _USUAL_PIXELS = 10, 32


class ImagesTask:
    """What the reference loop trains: implements `tasks.base.Task`."""

    def __init__(self, spec: GroupSpec, *, rank: int, num_ranks: int, device: torch.device) -> None:
        """Read the site's images. Raises DataError if something is wrong with them, ConfigError for batches of one image."""
        assert isinstance(spec.task, ImagesConfig)
        self._config, self._device = spec.task, device
        if spec.training.batch_size < 2:
            raise ConfigError("training.batch_size is 1, but batch norm needs at least 2 images: raise it")
        self._images = load_site_images(spec.task)
        self.num_examples = len(self._images.train.labels_N)
        self.class_counts = self._images.train.labels_N.bincount(
            minlength=len(self._images.class_names)
        ).tolist()
        batches = ImageBatches(
            self._images.train,
            batch_size=spec.training.batch_size,
            crop_padding=spec.task.crop_padding,
            flip=spec.task.flip,
            seed=spec.training.seed,
            rank=rank,
            num_ranks=num_ranks,
        )
        self.shared: Shared | None = None
        if spec.task.shared is not None and spec.task.exchanges_predictions:
            shared = self._images.shared
            self.shared = Shared(
                lambda rows_B: self._normalised(shared.images.read(rows_B)),
                batch_size=spec.task.shared.batch_size,
                classes=self._images.class_names,
                made_from=(
                    shared.images.read(torch.tensor([row])).numpy().tobytes()
                    for row in range(len(shared.labels_N))
                ),
            )
        is_decoded = isinstance(self._images.train.images, ImagesInMemory)
        self._batches = batches if is_decoded else BatchesAhead(batches)
        self._mean, self._std = (
            torch.tensor(values, device=device)[:, None, None] for values in (spec.task.mean, spec.task.std)
        )

    def make_model(self, config: ImagesConfig | None = None) -> nn.Module:
        """A new model on the task's device, initialised from torch's random state; see `tasks.base.Task`."""
        images = self._images.format
        model = make_image_model(
            config or self._config,
            num_channels=images.num_channels,
            num_classes=len(self._images.class_names),
            edge_pixels=max(images.height, images.width),
        )
        # Names of buffers are part of the model's schema. So a teacher with other classes, or in another order, is refused.
        digest = hashlib.sha256("\0".join(self._images.class_names).encode()).digest()
        model.register_buffer(f"classes_{digest.hex()[:16]}", torch.tensor(list(digest), dtype=torch.uint8))
        return model.to(self._device)

    def next_batch(self) -> tuple[Tensor, Tensor]:
        """Return (normalised images_BCHW, labels_B) on the task's device."""
        images_BCHW, labels_B = self._batches.next_batch()
        return self._normalised(images_BCHW), to_device(labels_B, self._device)

    def forward(self, model: nn.Module, inputs: Any, state: Any) -> tuple[Tensor, Any]:
        """Return (logits_BK, the unchanged state) of `model`; a `teachers.bank.Forward`."""
        return model(inputs), state

    def loss(self, logits_BK: Tensor, labels_B: Tensor) -> Tensor:
        """Mean nats per image, a float32 scalar."""
        return functional.cross_entropy(logits_BK.float(), labels_B)

    @torch.no_grad()
    def evaluate(self, model: nn.Module) -> Evaluation:
        """The mean loss in nats per held-out image, and the accuracy."""
        num_images = len(self._images.held_out.labels_N)
        sum_nats = torch.zeros((), dtype=torch.float64, device=self._device)
        num_right = torch.zeros((), dtype=torch.int64, device=self._device)
        for images_BCHW, labels_B in self._held_out_batches(torch.arange(num_images)):
            logits_BK = model(images_BCHW)
            sum_nats += self.loss(logits_BK, labels_B).double() * len(labels_B)
            num_right += (logits_BK.argmax(1) == labels_B).sum()
        return Evaluation(float(sum_nats) / num_images, {"accuracy": int(num_right) / num_images})

    @torch.no_grad()
    def predict(self, model: nn.Module) -> Predictions:
        """Class probabilities for at most `MAX_PREDICTIONS` held-out images, evenly spread over all of them."""
        chosen_N = spread_evenly(MAX_PREDICTIONS, len(self._images.held_out.labels_N))
        batches = self._held_out_batches(chosen_N)
        probabilities = [model(images_BCHW).float().softmax(1).cpu() for images_BCHW, _ in batches]
        return Predictions(
            torch.cat(probabilities), self._images.held_out.labels_N[chosen_N], self._held_out_digest()
        )

    def state_dict(self) -> dict[str, Any]:
        """This rank's position in its data."""
        return self._batches.state_dict()

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Continue from a position that `state_dict` returned."""
        self._batches.load_state_dict(state)

    def _held_out_digest(self) -> str:
        """Of one batch of images, after their format, which has to be the same for digests to be compared.

        Labels alone are the same in many data sets, since they are in the order of classes.
        """
        held_out = self._images.held_out
        images_BCHW = held_out.images.read(spread_evenly(_EVALUATION_BATCH_SIZE, len(held_out.labels_N)))
        digest = hashlib.sha256(images_BCHW.contiguous().numpy().tobytes()).hexdigest()
        return f"{'x'.join(map(str, images_BCHW.shape[1:]))}:{digest}"

    def _held_out_batches(self, indices_N: Tensor) -> Iterator[tuple[Tensor, Tensor]]:
        """Yield (normalised images_BCHW, labels_B) for the held-out images with these indices, on the task's device."""
        held_out = self._images.held_out
        for start in range(0, len(indices_N), _EVALUATION_BATCH_SIZE):
            indices_B = indices_N[start : start + _EVALUATION_BATCH_SIZE]
            images_BCHW = self._normalised(held_out.images.read(indices_B))
            yield images_BCHW, held_out.labels_N[indices_B].to(self._device)

    def _normalised(self, images_BCHW: Tensor) -> Tensor:
        """Convert uint8 images to float32 on the task's device, with about zero mean and unit variance."""
        normalised_BCHW = (to_device(images_BCHW, self._device).float() / 255 - self._mean) / self._std
        # The layout in which convolutions on a GPU are faster.
        layout = torch.channels_last if self._device.type == "cuda" else torch.contiguous_format
        return normalised_BCHW.contiguous(memory_format=layout)


make_task = ImagesTask


def make_model(config: ImagesConfig) -> nn.Module:
    """A model like that of the task. The data decide about its last layer, so that is a guess."""
    return make_image_model(
        config,
        num_channels=config.channels or 3,
        num_classes=len(config.classes) or _USUAL_CLASSES,
        edge_pixels=config.image_pixels or _USUAL_PIXELS,
    )
