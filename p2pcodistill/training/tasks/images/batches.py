"""Endless batches of a site's images: a new order in every epoch, a separate part for each rank, optional augmentation.

Axes of tensors: B images of a batch, C channels, H and W pixels.
"""

from __future__ import annotations

import hashlib
import weakref
from collections import deque
from collections.abc import Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, TypeAlias

import torch
from torch import Tensor
from torch.nn import functional

from p2pcodistill.training.data.examples import ExampleOrder
from p2pcodistill.training.tasks.images.data import LabelledImages

NUM_BATCHES_AHEAD = 2
_Made: TypeAlias = tuple[tuple[Tensor, Tensor], dict[str, Any]]
"""A batch, and the state after it."""


class ImageBatches:
    """Endless batches for one of `num_ranks` ranks, in an `ExampleOrder`. Augmentations depend on rank and seed."""

    def __init__(
        self,
        images: LabelledImages,
        *,
        batch_size: int,
        crop_padding: int = 0,
        flip: bool = False,
        seed: int,
        rank: int,
        num_ranks: int,
    ) -> None:
        """`crop_padding` is the width in pixels of the black margin that is added before random cropping.

        Raises DataError if there are too few images.
        """
        self._images, self._rank = images, rank
        self._order = ExampleOrder(
            len(images.labels_N), batch_size=batch_size, seed=seed, rank=rank, num_ranks=num_ranks
        )
        self._crop_padding, self._flip = crop_padding, flip
        # Hashed, because both ranks and seeds may be consecutive numbers.
        text = f"p2pcodistill-augmentation/{seed}/{rank}"
        own_seed = int.from_bytes(hashlib.sha256(text.encode()).digest()[:4], "big")
        self._generator = torch.Generator().manual_seed(own_seed)

    def next_batch(self) -> tuple[Tensor, Tensor]:
        """Return (images_BCHW as uint8, labels_B)."""
        indices_B = self._order.next_indices()
        images_BCHW = self._images.images.read(indices_B)
        if self._crop_padding:
            images_BCHW = crop_at_random(images_BCHW, self._crop_padding, self._generator)
        if self._flip:
            images_BCHW = flip_at_random(images_BCHW, self._generator)
        return images_BCHW, self._images.labels_N[indices_B]

    def state_dict(self) -> dict[str, Any]:
        """The position in the data, and the random state of the augmentations."""
        return {"order": self._order.state_dict(), "generator": self._generator.get_state()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Continue from a position that `state_dict` returned."""
        self._order.load_state_dict(state["order"])
        self._generator.set_state(state["generator"])

    def resume_from_ranks(self, states: Sequence[dict[str, Any]]) -> None:
        """Continue from the `states` of another number of ranks. A new rank begins its augmentations from its seed."""
        self._order.resume_from_ranks([state["order"] for state in states])
        if self._rank < len(states):
            self._generator.set_state(states[self._rank]["generator"])


class BatchesAhead:
    """Prepares the batches of `ImageBatches` in a background thread while the model trains on earlier ones.

    This is for images that have to be decoded. Batches and states are the same as without it. The thread ends with this
    object.
    """

    def __init__(self, batches: ImageBatches) -> None:
        """Take over `batches`, which nobody else may use any more."""
        self._batches = batches
        self._state = batches.state_dict()
        self._ahead: deque[Future[_Made]] = deque()
        self._thread = ThreadPoolExecutor(1, "batches-ahead")
        weakref.finalize(self, self._thread.shutdown, wait=False, cancel_futures=True)

    def next_batch(self) -> tuple[Tensor, Tensor]:
        """See `ImageBatches`. An error in an image is raised when its batch is due."""
        while len(self._ahead) <= NUM_BATCHES_AHEAD:
            self._ahead.append(self._thread.submit(_make_next, self._batches))
        batch, self._state = self._ahead.popleft().result()
        return batch

    def state_dict(self) -> dict[str, Any]:
        """See `ImageBatches`: the state after the last batch that was returned."""
        return self._state

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Continue from a position that `state_dict` returned."""
        self._ahead.clear()
        # On the background thread, so that it follows the batches that are still being prepared.
        self._thread.submit(self._batches.load_state_dict, state).result()
        self._state = state

    def resume_from_ranks(self, states: Sequence[dict[str, Any]]) -> None:
        """See `ImageBatches`."""
        self._ahead.clear()
        self._thread.submit(self._batches.resume_from_ranks, states).result()
        self._state = self._batches.state_dict()


def _make_next(batches: ImageBatches) -> _Made:
    return batches.next_batch(), batches.state_dict()


def crop_at_random(images_BCHW: Tensor, padding: int, generator: torch.Generator) -> Tensor:
    """Shift each image by up to `padding` pixels in each direction, filling in black."""
    num_images, _, height, width = images_BCHW.shape
    padded = functional.pad(images_BCHW, (padding, padding, padding, padding))
    top, left = torch.randint(2 * padding + 1, (2, num_images, 1), generator=generator)
    rows_BH, columns_BW = top + torch.arange(height), left + torch.arange(width)
    images_B = torch.arange(num_images)[:, None, None]
    # Indexing with tensors on both sides of a slice puts the sliced axis last.
    return padded[images_B, :, rows_BH[:, :, None], columns_BW[:, None, :]].permute(0, 3, 1, 2)


def flip_at_random(images_BCHW: Tensor, generator: torch.Generator) -> Tensor:
    """Mirror each image left to right with a probability of one half."""
    is_flipped_B = torch.randint(2, (len(images_BCHW),), generator=generator).bool()
    return torch.where(is_flipped_B[:, None, None, None], images_BCHW.flip(3), images_BCHW)
