"""The images task: a new or a pretrained classifier for folders and tables of pictures, MNIST's format, or the hub's data.

Axes of tensors: B images of a batch, N of the held-out ones, C channels, H and W pixels, K classes.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from p2pcodistill.assembly.config import GroupSpec
from p2pcodistill.assembly.config.training import TrainingConfig
from p2pcodistill.core.models.copying import to_device
from p2pcodistill.core.strategies.shared_examples import Shared
from p2pcodistill.errors import ConfigError
from p2pcodistill.training.config.images import ImagesConfig
from p2pcodistill.training.config.length import steps_in_words
from p2pcodistill.training.data.examples import spread_evenly
from p2pcodistill.training.data.kept_split import KeptSplit
from p2pcodistill.training.tasks.base import MAX_PREDICTIONS, Evaluation, Predictions
from p2pcodistill.training.tasks.images.batches import BatchesAhead, ImageBatches
from p2pcodistill.training.tasks.images.data import (
    ImagesInMemory,
    ImagesInPlace,
    LabelledImages,
    SiteImages,
    load_site_images,
    summarise,
)
from p2pcodistill.training.tasks.images.models import make_image_model
from p2pcodistill.training.tasks.images.pictures import PictureFormat
from p2pcodistill.training.tasks.images.pretrained import Preprocessing, load_image_classifier
from p2pcodistill.training.tasks.pretrained import add_mark, describe_base

_EVALUATION_BATCH_SIZE, _PRETRAINED_BATCH_SIZE = 256, 32
_USUAL_CLASSES, _USUAL_PIXELS = 10, 32


class Normaliser:
    """Turns what `data.Images` reads into what a model takes: float32 on `device`, with about zero mean."""

    def __init__(self, config: ImagesConfig, device: torch.device) -> None:
        self._device = device
        self._mean, self._std = (
            torch.tensor(values, device=device)[:, None, None] for values in (config.mean, config.std)
        )
        self.batch_size = _EVALUATION_BATCH_SIZE if config.pretrained is None else _PRETRAINED_BATCH_SIZE
        """How many images to evaluate at once."""

    def __call__(self, images_BCHW: Tensor) -> Tensor:
        """Those of a pretrained model's processor are normalised already."""
        images_BCHW = to_device(images_BCHW, self._device)
        if not images_BCHW.is_floating_point():
            images_BCHW = (images_BCHW.float() / 255 - self._mean) / self._std
        # The layout in which convolutions on a GPU are faster.
        layout = torch.channels_last if self._device.type == "cuda" else torch.contiguous_format
        return images_BCHW.contiguous(memory_format=layout)


class ImagesTask:
    """What the reference loop trains: implements `tasks.base.Task`."""

    def __init__(self, spec: GroupSpec, *, rank: int, num_ranks: int, device: torch.device) -> None:
        """Read the site's images. Raises DataError if something is wrong with them, ConfigError for batches of one image."""
        assert isinstance(spec.task, ImagesConfig)
        self._config, self._device = spec.task, device
        self._normalised = Normaliser(spec.task, device)
        self._split = KeptSplit(spec.training_folder, is_private=spec.privacy is not None)
        if spec.task.pretrained is not None:
            self._images = self._prepare_fine_tuning(spec.task.pretrained, spec.training, num_ranks)
        elif spec.training.batch_size < 2:
            raise ConfigError("training.batch_size is 1, but batch norm needs at least 2 images: raise it")
        else:
            self._images = load_site_images(spec.task, split=self._split)
        self.labels_N, self.held_out_labels_N = self._images.train.labels_N, self._images.held_out.labels_N
        self.num_examples = len(self.labels_N)
        self.num_held_out, self.groups = len(self._images.held_out.labels_N), self._images.train.groups
        self.held_out_groups = self._images.held_out.groups
        if spec.privacy is not None:
            self._decode_all()
        self.outputs = "multi-label" if spec.task.multi_label else "classes"
        if not spec.task.multi_label:
            self.class_counts = self.labels_N.bincount(minlength=len(self._images.class_names)).tolist()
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
                made_from=_contents_of(shared),
            )
        is_decoded = isinstance(self._images.train.images, ImagesInMemory)
        self._batches = batches if is_decoded else BatchesAhead(batches)

    def _prepare_fine_tuning(self, name: str, training: TrainingConfig, num_ranks: int) -> SiteImages:
        preprocessing = Preprocessing(name, self._config)
        images = load_site_images(self._config, preprocessing.format, split=self._split)
        num_passes = training.num_steps * training.step_batch_size * num_ranks / len(images.train.labels_N)
        size = f"the model sees {images.format.width} x {images.format.height} pixels"
        passes = f"{steps_in_words(training)} read each image {num_passes:.1f} times"
        base = describe_base(name, self._config.revision)
        self.description_lines = (summarise(images), f"{size}; {passes}" if num_passes else size, base)
        self.published, self.save_folder = "trained", preprocessing.save
        return images

    def _decode_all(self) -> None:
        """Raise DataError now. A broken picture would cost steps, and its crash would show which step had drawn it."""
        for part in (self._images.train, self._images.held_out):
            for indices_B in torch.split(torch.arange(len(part.labels_N)), self._normalised.batch_size):
                part.images.read(indices_B)

    def make_model(self, config: ImagesConfig | None = None) -> nn.Module:
        """A model on the task's device, whose new weights come from torch's random state; see `tasks.base.Task`."""
        config = config or self._config
        make = make_new_model if config.pretrained is None else load_image_classifier
        return make(config, self._images.class_names, self._images.format).to(self._device)

    def next_batch(self) -> tuple[Tensor, Tensor]:
        """Return (normalised images_BCHW, labels_B) on the task's device; with several labels, 0 or 1 for each class."""
        images_BCHW, labels_B = self._batches.next_batch()
        return self._normalised(images_BCHW), self._targets(labels_B)

    def read_batch(self, indices_B: Tensor) -> tuple[Tensor, Tensor]:
        """Like `next_batch`, for these of the `num_examples` training images, and without augmentation."""
        train = self._images.train
        return self._normalised(train.images.read(indices_B)), self._targets(train.labels_N[indices_B])

    def read_held_out(self, indices_B: Tensor) -> tuple[Tensor, Tensor]:
        """Like `read_batch`, for held-out images."""
        held_out = self._images.held_out
        return self._normalised(held_out.images.read(indices_B)), self._targets(held_out.labels_N[indices_B])

    def forward(self, model: nn.Module, inputs: Any, state: Any) -> tuple[Tensor, Any]:
        """Return (logits_BK, the unchanged state) of `model`; a `models.forward.Forward`."""
        return model(inputs), state

    def loss(self, logits_BK: Tensor, labels_B: Tensor) -> Tensor:
        """Mean nats per image, or with several labels, per image and class; a float32 scalar."""
        if self._config.multi_label:
            return functional.binary_cross_entropy_with_logits(logits_BK.float(), labels_B)
        return functional.cross_entropy(logits_BK.float(), labels_B)

    @torch.no_grad()
    def evaluate(self, model: nn.Module) -> Evaluation:
        """The mean loss on the held-out images and the accuracy; with several labels, also the F1 of all together."""
        labels_N = self._images.held_out.labels_N
        sum_nats = torch.zeros((), dtype=torch.float64, device=self._device)
        predicted = []
        for images_BCHW, labels_B in self._held_out_batches(torch.arange(len(labels_N))):
            logits_BK = model(images_BCHW)
            sum_nats += self.loss(logits_BK, labels_B).double() * len(labels_B)
            predicted.append(logits_BK >= 0 if self._config.multi_label else logits_BK.argmax(1))
        predicted_N, loss = torch.cat(predicted).cpu(), float(sum_nats) / len(labels_N)
        if self._config.multi_label:
            num_hits, num_named = int((predicted_N & labels_N).sum()), int(predicted_N.sum() + labels_N.sum())
            accuracy = float((predicted_N == labels_N).all(1).double().mean())
            return Evaluation(loss, {"accuracy": accuracy, "micro_f1": 2 * num_hits / max(1, num_named)})
        return Evaluation(loss, {"accuracy": int((predicted_N == labels_N).sum()) / len(labels_N)})

    @torch.no_grad()
    def predict(self, model: nn.Module) -> Predictions:
        """Class probabilities for at most `MAX_PREDICTIONS` held-out images, evenly spread over all of them. With several
        labels, each class of an image counts as one example, with the classes no and yes."""
        labels_N = self._images.held_out.labels_N
        chosen_N = spread_evenly(max(1, MAX_PREDICTIONS // labels_N[0].numel()), len(labels_N))
        logits_NK = torch.cat(
            [model(images_BCHW).float().cpu() for images_BCHW, _ in self._held_out_batches(chosen_N)]
        )
        if self._config.multi_label:
            logits_NK = functional.pad(logits_NK.reshape(-1, 1), (1, 0))
        return Predictions(logits_NK.softmax(1), labels_N[chosen_N].flatten().long(), self._held_out_digest())

    def state_dict(self) -> dict[str, Any]:
        """This rank's position in its data."""
        return self._batches.state_dict()

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Continue from a position that `state_dict` returned."""
        self._batches.load_state_dict(state)

    def resume_from_ranks(self, states: Sequence[dict[str, Any]]) -> None:
        """See `tasks.offers.Offers`."""
        self._batches.resume_from_ranks(states)

    def _held_out_digest(self) -> str:
        """Of one batch of images, after their format, which has to be the same for digests to be compared.

        Labels alone are the same in many data sets, since they are in the order of classes.
        """
        held_out = self._images.held_out
        images_BCHW = held_out.images.read(spread_evenly(self._normalised.batch_size, len(held_out.labels_N)))
        digest = hashlib.sha256(images_BCHW.contiguous().numpy().tobytes()).hexdigest()
        return f"{'x'.join(map(str, images_BCHW.shape[1:]))}:{digest}"

    def _held_out_batches(self, indices_N: Tensor) -> Iterator[tuple[Tensor, Tensor]]:
        """Yield (normalised images_BCHW, labels_B) for the held-out images with these indices, on the task's device."""
        return map(self.read_held_out, torch.split(indices_N, self._normalised.batch_size))

    def _targets(self, labels_B: Tensor) -> Tensor:
        return to_device(labels_B.float() if self._config.multi_label else labels_B, self._device)


def _contents_of(shared: LabelledImages) -> Iterator[bytes]:
    """What identifies each image, whatever pretrained model a site has."""
    images = shared.images
    if isinstance(images, ImagesInPlace) and images.format.process is not None:
        images = replace(images, format=PictureFormat(3, _USUAL_PIXELS, _USUAL_PIXELS, may_resize=True))
    return (images.read(torch.tensor([row])).numpy().tobytes() for row in range(len(shared.labels_N)))


def make_new_model(config: ImagesConfig, classes: Sequence[str], images: PictureFormat) -> nn.Module:
    """A model for such images, initialised from torch's random state."""
    model = make_image_model(
        config,
        num_channels=images.num_channels,
        num_classes=len(classes),
        edge_pixels=max(images.height, images.width),
    )
    # Names of buffers are part of the model's schema. So a teacher with other classes, or in another order, is refused.
    add_mark(model, "classes", hashlib.sha256("\0".join(classes).encode()).hexdigest())
    return model


make_task = ImagesTask


def make_model(config: ImagesConfig) -> nn.Module | None:
    """A model like that of the task, unless it is pretrained. The data decide about its last layer, so that is a guess."""
    if config.pretrained is not None:
        return None
    return make_image_model(
        config,
        num_channels=config.channels or 3,
        num_classes=len(config.classes) or _USUAL_CLASSES,
        edge_pixels=config.image_pixels or _USUAL_PIXELS,
    )
