"""Loads the images of one site: those it trains on, and those that all sites are evaluated on.

Axes of tensors: N images of a set, B of a batch, C channels, H and W pixels.
"""

from __future__ import annotations

import io
from collections import Counter
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Protocol, TypeAlias

import numpy as np
import torch
from numpy.typing import NDArray
from PIL import Image
from torch import Tensor

from p2pcodistill.assembly.config.tasks.base import is_hub_source
from p2pcodistill.errors import DataError
from p2pcodistill.training.config.images import ImagesConfig
from p2pcodistill.training.data.entries import distinct_entries
from p2pcodistill.training.data.examples import (
    ExampleSplit,
    half_of,
    sample_examples,
    split_examples,
    spread_evenly,
)
from p2pcodistill.training.data.folders import portable_name
from p2pcodistill.training.data.hub import HubSource, load_hub_dataset
from p2pcodistill.training.data.kept_split import NEW_SPLIT, KeptSplit
from p2pcodistill.training.data.overlap import copied_texts, keep_apart
from p2pcodistill.training.data.overlap import shared as shared_keys
from p2pcodistill.training.data.tables import is_table
from p2pcodistill.training.data.validation import key_of, split_validation
from p2pcodistill.training.tasks.images.pictures import (
    MAX_EDGE_PIXELS,
    MAX_PICTURE_FILE_BYTES,
    MIN_EDGE_PIXELS,
    PictureFormat,
    PictureSource,
    decode_picture,
    digits,
    file_source,
    folder_source,
    open_file,
    picture_size,
    sample_of_content,
    sample_of_file,
    table_source,
)

MAX_HELD_BYTES = 256 << 20
"""A set that would take more memory when decoded is decoded batch by batch, as are all
for a pretrained model."""
_PICTURES_AT_ONCE = 8
"""Decoded per task of a thread: handing out small pictures one by one would take longer than decoding them."""
_NUM_CHECKED_IMAGES = 16
_MAX_SHOWN_CLASSES = 10
_COMPARED_BYTES = 0, 4096, MAX_PICTURE_FILE_BYTES
"""Pictures are compared by their sizes, then by a part, and only then as a whole, so that few have to be read."""
_HELD_OUT_SHARE = 4
"""One image in this many is held out, unless held-out files are given."""
_Example: TypeAlias = tuple[PictureSource, int, int]
"""(source, index of the picture in it, label)"""


class Images(Protocol):
    """A set of images, read by index."""

    def read(self, indices_B: Tensor) -> Tensor:
        """Return images_BCHW as uint8, or as a model's processor makes them. Raises DataError for an unreadable one."""


@dataclass(frozen=True, slots=True)
class LabelledImages:
    """A set of images and their classes."""

    images: Images
    labels_N: Tensor
    """With several labels an image, this has a second axis: whether it has each class."""
    groups: Sequence[int] = ()
    """Of the images that tables list, `PictureSource.identities`."""


@dataclass(frozen=True, slots=True)
class SiteImages:
    """What one site trains on, what it is evaluated on, and what all sites know, in one format."""

    train: LabelledImages
    held_out: LabelledImages
    shared: LabelledImages
    class_names: tuple[str, ...]
    format: PictureFormat


@dataclass(frozen=True, slots=True)
class ImagesInMemory:
    """Images that were decoded once and are kept in memory."""

    images_NCHW: Tensor

    def read(self, indices_B: Tensor) -> Tensor:
        """See `Images`."""
        return self.images_NCHW[indices_B]


@dataclass(frozen=True, slots=True)
class ImagesInPlace:
    """Images that are read and decoded whenever they are needed, on as many threads as torch has."""

    examples: Sequence[_Example]
    format: PictureFormat

    def read(self, indices_B: Tensor) -> Tensor:
        """See `Images`."""
        wanted = self.format
        shape = (len(indices_B), wanted.num_channels, wanted.height, wanted.width)
        images_BCHW = np.empty(shape, np.uint8 if wanted.process is None else np.float32)

        def decode(rows: range) -> None:
            for row in rows:
                source, index, _ = self.examples[numbers[row]]
                images_BCHW[row] = decode_picture(source, index, wanted).numpy()

        numbers = indices_B.tolist()
        starts = range(0, len(numbers), _PICTURES_AT_ONCE)
        parts = [range(len(numbers))[start : start + _PICTURES_AT_ONCE] for start in starts]
        # Pillow releases the interpreter's lock while it decodes. The first error, in the order of rows, is raised.
        with ThreadPoolExecutor(torch.get_num_threads()) as threads:
            for _ in threads.map(decode, parts):
                pass
        return torch.from_numpy(images_BCHW)


def load_site_images(
    task: ImagesConfig,
    format: PictureFormat | None = None,
    *,
    may_hold: bool = True,
    split: KeptSplit = NEW_SPLIT,
) -> SiteImages:
    """Load the images of one site as `task` describes, or in the `format` of a pretrained model.

    Without `task.data`, these are scikit-learn's digits; without `task.held_out`, a part of the data is held out. Unless it
    `may_hold` them, none is decoded yet. Raises DataError for data that is missing, malformed, too small or of
    a single class.
    """
    if task.multi_label and not task.data:
        raise DataError(
            "each of the digits has one class, but task.multi_label is set: list a table in task.data"
        )
    # Distinct, because a picture that is listed twice could end up in both parts.
    sources = [open_source(entry, task) for entry in distinct_entries(task.data)] or [digits()]
    held_out_sources = [open_source(entry, task) for entry in distinct_entries(task.held_out)]
    class_names = _class_names(task, [*sources, *held_out_sources])
    train, held_out, shared = _choose_images(task, sources, held_out_sources, class_names, split)
    wanted = format or _common_format(task, [*sources, *held_out_sources])
    num_classes = len(class_names) if task.multi_label else None
    may_hold = may_hold and format is None
    parts = [_labelled(part, wanted, num_classes, may_hold=may_hold) for part in (train, held_out, shared)]
    return SiteImages(parts[0], parts[1], parts[2], class_names, wanted)


def open_images(
    entries: Sequence[Path], task: ImagesConfig, classes: Sequence[str], format: PictureFormat
) -> LabelledImages:
    """All labelled images in `entries`, none of which is decoded yet. Raises DataError."""
    examples = _examples([open_source(entry, task) for entry in distinct_entries(entries)], classes)
    return _labelled(examples, format, len(classes) if task.multi_label else None, may_hold=False)


def summarise(images: SiteImages) -> str:
    """Count the images, after decoding some of them. Raises DataError."""
    train, held_out, names = images.train, images.held_out, images.class_names
    for part in (train, held_out):
        part.images.read(spread_evenly(_NUM_CHECKED_IMAGES, len(part.labels_N)))
    labels = train.labels_N if train.labels_N.ndim == 1 else train.labels_N.nonzero()[:, 1]
    counts = Counter(names[label] for label in labels.tolist())
    shown = ", ".join(f"{name}: {count}" for name, count in counts.most_common(_MAX_SHOWN_CLASSES))
    num_train, num_held_out = len(train.labels_N), len(held_out.labels_N)
    return f"{num_train} images to train on ({shown}), {num_held_out} to evaluate on, {len(names)} classes"


def _choose_images(
    task: ImagesConfig,
    sources: Sequence[PictureSource],
    held_out_sources: Sequence[PictureSource],
    class_names: Sequence[str],
    kept: KeptSplit,
) -> tuple[list[_Example], list[_Example], list[_Example]]:
    """What a site trains on, what it is evaluated on, and what all sites know."""
    examples = _examples(sources, class_names)
    if not task.classes and len({label for _, _, label in examples}) == 1:
        where = ", ".join(source.place for source in sources)
        raise DataError(
            f"{where}: all images belong to one class: add others, or list the classes of all sites in task.classes"
        )
    given = _examples(held_out_sources, class_names) if held_out_sources else []
    if task.group_column and (groups := _identities(given)):
        rows, _ = keep_apart(shared_keys, _keys_of(examples), groups, task.held_out, by=task.group_column)
        examples = [examples[index] for index in rows]
    split = _split(task, examples, None if held_out_sources else kept)
    train, held_out, shared = (
        [examples[index] for index in part] for part in (split.train, split.held_out, split.shared)
    )
    held_out = given or held_out
    keys_N, held_keys_N = _content_keys(train, held_out)
    if given or not shared_keys(keys_N, held_keys_N).all():  # else the same few pictures just recur
        rows, held = keep_apart(
            copied_texts, keys_N, held_keys_N, task.held_out or task.data, is_private=kept.is_private
        )
        train, held_out = [train[index] for index in rows], [held_out[index] for index in held]
    if task.shared is not None and task.shared.data:
        known = [open_source(entry, task) for entry in distinct_entries(task.shared.data)]
        pictures = [(source, index, 0) for source in known for index in range(len(source.labels))]
        shared = pictures[: task.shared.max_examples]
    if held_out_sources:
        held_out = [held_out[index] for index in sample_examples(len(held_out), task.max_held_out_examples)]
    groups = _identities(held_out) if task.group_column else []
    half = half_of(len(held_out), task.held_out_half, groups if len(groups) == len(held_out) else None)
    return train, [held_out[index] for index in half], shared


def _split(task: ImagesConfig, examples: Sequence[_Example], kept: KeptSplit | None) -> ExampleSplit:
    """Without `kept`, nothing is held out."""
    labels_N, rest = np.array([label for _, _, label in examples]), np.arange(len(examples))
    if kept is None:
        return split_examples(task, rest, labels=labels_N)
    if task.group_column:
        if len(identities := _identities(examples)) < len(examples):
            raise DataError(
                "task.group_column is for tables of pictures: list only tables in task.data, or remove it"
            )
        share, max_rows = 1 / _HELD_OUT_SHARE, task.max_held_out_examples
        held_out = kept.held_out(
            identities, split_validation(identities, labels_N, share=share, max_rows=max_rows)[1]
        )
    else:
        split = split_examples(task, rest, held_out_share=_HELD_OUT_SHARE, labels=labels_N)
        if np.array_equal(held_out := kept.held_out(_keys_of(examples), split.held_out), split.held_out):
            return split
    return replace(split_examples(task, np.delete(rest, held_out), labels=labels_N), held_out=held_out)


def _keys_of(examples: Sequence[_Example]) -> list[int]:
    """A source is known by its last name, so that it may be moved."""
    return [
        key_of(f"{source.place.rpartition('/')[2]} {source.keys[index]}")
        if source.identities is None
        else source.identities[index]
        for source, index, _ in examples
    ]


def _content_keys(*sides: Sequence[_Example]) -> list[NDArray[np.uint64]]:
    """For the pictures of two `sides`: `key_of` the content of those that may be on both, and a number of its own for each
    other. Raises DataError."""
    numbers = np.split(np.arange(sum(map(len, sides)), dtype=np.uint64), [len(sides[0])])
    keys, is_alike = [each.copy() for each in numbers], [np.ones(len(side), bool) for side in sides]
    for num_bytes in _COMPARED_BYTES:
        for side, keys_N, is_alike_N in zip(sides, keys, is_alike, strict=True):
            for row in np.flatnonzero(is_alike_N).tolist():
                source, index, _ = side[row]
                if source.sample is not None:
                    keys_N[row] = key_of(source.sample(index, num_bytes))
        is_alike = [shared_keys(*keys), shared_keys(*keys[::-1])]
        keys = [*map(np.where, is_alike, keys, numbers, strict=True)]
    return keys


def _identities(examples: Sequence[_Example]) -> list[int]:
    return [source.identities[index] for source, index, _ in examples if source.identities is not None]


def open_source(entry: Path, task: ImagesConfig) -> PictureSource:
    """Open the pictures that an entry of `data` or `held_out` names. Raises DataError."""
    if entry.is_file() and is_table(entry):
        return table_source(entry, task)
    if task.multi_label and (entry.exists() or is_hub_source(entry)):
        raise DataError(
            f"{entry} has one class for each picture, but task.multi_label is set: name a table of them"
        )
    if is_hub_source(entry):
        return _hub_source(HubSource.parse(entry), task.label_column)
    if entry.is_dir():
        return folder_source(entry)
    if entry.is_file():
        return file_source(entry)
    raise DataError(f"no such file or folder: {entry}")


def _hub_source(hub: HubSource, label_column: str | None) -> PictureSource:
    dataset = load_hub_dataset(hub)
    import datasets

    columns = dataset.features
    images = [name for name, kind in columns.items() if isinstance(kind, datasets.Image)]
    if len(images) != 1:
        raise DataError(
            f"{hub} has {len(images)} columns of images, not one: choose another data set (columns: {', '.join(columns)})"
        )
    classes = [name for name, kind in columns.items() if isinstance(kind, datasets.ClassLabel)]
    label = label_column or (classes[0] if len(classes) == 1 else None)
    if label not in classes:
        raise DataError(
            f"{hub}: set task.label_column to one of its columns of classes ({', '.join(classes) or 'it has none'})"
        )
    labels = list(dataset[label])
    # Test sets with secret labels have -1.
    if not labels or min(labels) < 0:
        raise DataError(f"{hub} is empty or has images without a label: choose another split")
    folders = hub.folders()
    pictures = dataset.select_columns(images).cast_column(images[0], datasets.Image(decode=False))

    def open_picture(index: int) -> Image.Image:
        encoded = pictures[index][images[0]]
        return open_file(io.BytesIO(encoded["bytes"] or _read_below(folders, Path(encoded["path"]))))

    # Arrow maps its files, so only the bytes that are compared are read.
    stored = pictures.with_format("arrow")[:].column(images[0])

    def sample(index: int, num_bytes: int) -> bytes:
        encoded = stored[index]
        if encoded.is_valid and (content := encoded["bytes"].as_buffer()):
            return sample_of_content(memoryview(content), num_bytes)
        try:
            return sample_of_file(_file_below(folders, Path(encoded["path"].as_py())), num_bytes)
        except KeyError, TypeError, ValueError:  # to open the picture tells what is wrong with it
            return f"{hub} {index}".encode()

    return PictureSource(
        str(hub),
        tuple(map(portable_name, columns[label].names)),
        labels=labels,
        keys=range(len(labels)),
        is_grey=False,
        open_picture=open_picture,
        sample=sample,
    )


def _file_below(folders: Sequence[Path], path: Path) -> Path:
    """The file that a row of a data set names. Rows are not trusted: they may only name files of the data set itself.

    Raises ValueError.
    """
    resolved = path.resolve()
    if not any(resolved.is_relative_to(folder.resolve()) for folder in folders):
        raise ValueError(f"{path} is outside the data set")
    if not resolved.is_file():
        raise ValueError(f"{path} is not a file")
    return resolved


def _read_below(folders: Sequence[Path], path: Path) -> bytes:
    """Read the `_file_below` these `folders`. Raises ValueError."""
    with _file_below(folders, path).open("rb") as file:
        content = file.read(MAX_PICTURE_FILE_BYTES + 1)
    if len(content) > MAX_PICTURE_FILE_BYTES:
        raise ValueError(f"{path} is larger than {MAX_PICTURE_FILE_BYTES >> 20} MiB")
    return content


# --- classes, parts, format


def _class_names(task: ImagesConfig, sources: Sequence[PictureSource]) -> tuple[str, ...]:
    """The classes that `task` lists, or else all in the data, in an order that does not depend on that of the sources:
    numbers by value, then names."""
    if task.classes:
        return tuple(map(portable_name, task.classes))
    names = {name for source in sources for name in source.class_names}
    return tuple(sorted(names, key=lambda name: (not name.isdecimal(), len(name) * name.isdecimal(), name)))


def _examples(sources: Sequence[PictureSource], class_names: Sequence[str]) -> list[_Example]:
    label_of = {name: label for label, name in enumerate(class_names)}
    for source in sources:
        for name in source.class_names:
            if name not in label_of:
                raise DataError(f"{source.place}: the class {name!r} is not listed in task.classes")
    return [
        (source, index, label_of[source.class_names[label]])
        for source in sources
        for index, label in enumerate(source.labels)
    ]


def _common_format(task: ImagesConfig, sources: Sequence[PictureSource]) -> PictureFormat:
    num_channels = task.channels or (1 if all(source.is_grey for source in sources) else 3)
    for key, values in (("mean", task.mean), ("std", task.std)):
        if len(values) not in (1, num_channels):
            raise DataError(
                f"task.{key} has {len(values)} numbers, but images have {num_channels} channel(s)"
            )
    if task.image_pixels is not None:
        height = width = task.image_pixels
    else:
        height, width = picture_size(sources[0], 0)
    if min(height, width) < MIN_EDGE_PIXELS or max(height, width) > MAX_EDGE_PIXELS:
        raise DataError(
            f"{sources[0].place}: images of {width} x {height} pixels: set task.image_pixels to resize them "
            f"({MIN_EDGE_PIXELS} to {MAX_EDGE_PIXELS})"
        )
    return PictureFormat(
        num_channels, height, width, may_resize=task.image_pixels is not None, grey_range=task.grey_range
    )


def _labelled(
    examples: list[_Example], wanted: PictureFormat, num_classes: int | None, *, may_hold: bool
) -> LabelledImages:
    """With `num_classes`, an image has any number of them."""
    labels_N = torch.tensor([label for _, _, label in examples])
    if num_classes is not None:
        has_class_NK = np.zeros((len(examples), num_classes), bool)
        for has_class_K, (source, index, _) in zip(has_class_NK, examples, strict=True):
            assert source.label_sets is not None
            has_class_K[list(source.label_sets[index])] = True
        labels_N = torch.from_numpy(has_class_NK)
    images: Images = ImagesInPlace(examples, wanted)
    if may_hold and len(examples) * wanted.num_bytes <= MAX_HELD_BYTES:
        images = ImagesInMemory(images.read(torch.arange(len(examples))))
    return LabelledImages(images, labels_N, _identities(examples))
