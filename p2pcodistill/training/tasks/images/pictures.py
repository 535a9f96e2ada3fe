"""Labelled pictures from any source, and how to decode them to tensors.

Every source opens its pictures one by one as Pillow images, so that resizing, colours, limits and errors are the same for
folders of files, data sets of the hub, the formats of MNIST and CIFAR-100, and the digits.

Axes of tensors: B pictures, C channels, H and W pixels.
"""

from __future__ import annotations

import io
from array import array
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import torch
from numpy.typing import NDArray
from PIL import Image, ImageOps
from torch import Tensor

from p2pcodistill.errors import DataError
from p2pcodistill.training.config.images import ImagesConfig
from p2pcodistill.training.data.folders import files_in, portable_name, portable_parts, reading
from p2pcodistill.training.data.hub import first_line
from p2pcodistill.training.data.left_out import LeftOutRows, warn_of_left_out
from p2pcodistill.training.data.validation import group_key, key_of
from p2pcodistill.training.tasks.images.cifar import CIFAR_FILES, read_cifar
from p2pcodistill.training.tasks.images.idx import MIN_IDX_EDGE_PIXELS, Bytes, read_idx_pair
from p2pcodistill.training.tasks.images.table import PictureLabels, PictureTable

MAX_PICTURE_PIXELS = 1 << 26
"""Before resizing; larger pictures are refused before they are decoded."""
MAX_PICTURE_FILE_BYTES = 1 << 28
MIN_EDGE_PIXELS = MIN_IDX_EDGE_PIXELS
MAX_EDGE_PIXELS = 2048
# Only these, because Pillow starts other programs for some formats.
_FORMATS = ("BMP", "GIF", "JPEG", "PNG", "PPM", "TIFF", "WEBP")
_SUFFIXES = frozenset(
    (".bmp", ".gif", ".jfif", ".jpe", ".jpeg", ".jpg", ".pgm", ".png", ".ppm", ".tif", ".tiff", ".webp")
)
_OTHER_PICTURES = frozenset({".avif", ".dcm", ".dng", ".heic", ".heif", ".jp2", ".jxl", ".psd", ".svg"})
_SYSTEM_FILES = frozenset({"desktop.ini", "thumbs.db"})  # Windows puts them into folders of pictures
# Folders with these names are parts of a data set, not classes, if there is one of each kind and no other.
_TRAINING_PARTS = frozenset({"train", "training"})
_EVALUATION_PARTS = frozenset({"dev", "eval", "test", "testing", "val", "valid", "validation"})
_MODES = frozenset({"1", "L", "LA", "P", "PA", "RGB", "RGBA", "CMYK", "YCbCr"})  # of at most 8 bits a channel
_DEEP_GREY_MODES = frozenset({"I;16", "I;16L", "I;16B", "I;16N", "I"})
_MAX_ASPECT_RATIO = 64
"""Processors resize by the shorter edge, which makes a strip of pixels larger than the memory."""


@dataclass(frozen=True, slots=True)
class PictureSource:
    """The labelled pictures of one folder, file or data set."""

    place: str
    """Where they are from, for error messages."""
    class_names: tuple[str, ...]
    labels: Sequence[int]
    """The class of each picture, as an index of `class_names`."""
    keys: Sequence[str | int]
    """Identifies each picture within this source, in the same way on every machine."""
    is_grey: bool
    """Whether the pictures have a single channel by nature."""
    open_picture: Callable[[int], Image.Image]
    """Opens the picture with this index, without decoding it yet."""
    label_sets: Sequence[Sequence[int]] | None = None
    """All classes of each picture, if the source can have several; `labels` then has the first."""
    identities: Sequence[int] | None = None
    """Of a table: `data.validation.key_of` each picture's group, or else of its file."""
    sample: Callable[[int, int], bytes] | None = None
    """Given an index and a number of bytes: what is the same for copies of that picture, from a look at about so many."""


@dataclass(frozen=True, slots=True)
class PictureFormat:
    """The format that every picture is converted to."""

    num_channels: int
    height: int
    width: int
    may_resize: bool
    """If not, pictures of other sizes are errors."""
    grey_range: tuple[int, int] | None = None
    """The values of 16-bit pictures that become black and white; None: the lowest and the highest of each."""
    process: Callable[[Image.Image], NDArray[np.float32]] | None = None
    """A pretrained model's own way to resize and normalise a picture."""

    @property
    def num_bytes(self) -> int:
        """The size of one picture."""
        return self.num_channels * self.height * self.width


def decode_picture(source: PictureSource, index: int, wanted: PictureFormat) -> Tensor:
    """Decode a picture to an upright uint8 tensor with the axes CHW, resized and cropped to its centre if necessary.

    With `wanted.process`, it is what that makes of it. Raises DataError.
    """
    mode = "L" if wanted.num_channels == 1 else "RGB"
    size = (wanted.width, wanted.height)
    with _opened(source, index) as picture:
        if wanted.may_resize:
            # A JPEG can be decoded at a fraction of its size, in less time; a picture may yet have to be turned.
            # A processor crops, and has its own filter.
            edge = max(size) * (1 if wanted.process is None else 4)
            picture.draft(None, (edge, edge))
        _load(source, index, picture)
        if picture.size != size and not wanted.may_resize:
            raise DataError(
                f"{_name(source, index)} has {picture.width} x {picture.height} pixels, but others have "
                f"{wanted.width} x {wanted.height}: set task.image_pixels to resize all of them"
            )
        if wanted.process is not None and max(picture.size) > _MAX_ASPECT_RATIO * min(picture.size):
            raise DataError(
                f"{_name(source, index)} has {picture.width} x {picture.height} pixels, but one edge may be at most "
                f"{_MAX_ASPECT_RATIO} times the other: crop or remove it"
            )
        try:
            decoded = _with_8_bits(picture, wanted.grey_range).convert(mode)
            if wanted.process is not None:
                return torch.from_numpy(wanted.process(decoded))
            if decoded.size != size:
                decoded = ImageOps.fit(decoded, size, Image.Resampling.BICUBIC)
        except Exception as error:  # decoders can raise anything
            raise _unreadable(source, index, error) from None
    pixels_HWC = np.array(decoded, np.uint8).reshape(wanted.height, wanted.width, wanted.num_channels)
    # With numpy, because torch would start its own threads in every decoding thread.
    return torch.from_numpy(np.ascontiguousarray(pixels_HWC.transpose(2, 0, 1)))


def _with_8_bits(picture: Image.Image, grey_range: tuple[int, int] | None) -> Image.Image:
    """Pillow would make all values above 255 white. Dividing would make scans dark: they use 10 to 14 bits."""
    if picture.mode not in _DEEP_GREY_MODES:
        return picture
    values_HW = np.asarray(picture).astype(np.float32)
    low, high = grey_range or (float(values_HW.min()), float(values_HW.max()))
    return Image.fromarray(
        np.rint((values_HW - low) * (255 / max(1, high - low))).clip(0, 255).astype(np.uint8)
    )


def picture_size(source: PictureSource, index: int) -> tuple[int, int]:
    """The (height, width) of a picture, when upright. Raises DataError."""
    with _opened(source, index) as picture:
        _load(source, index, picture)
        return picture.height, picture.width


def _load(source: PictureSource, index: int, picture: Image.Image) -> None:
    """Decode all pixels, and turn the picture upright if it is a photograph. Raises DataError.

    The Exif data must be read after the pixels, which they can follow in a PNG: reading them first would hide errors in the
    pixels.
    """
    try:
        picture.load()
    except Exception as error:  # decoders can raise anything
        raise _unreadable(source, index, error) from None
    with suppress(Exception):  # the metadata may be damaged in any way while the pixels are fine
        ImageOps.exif_transpose(picture, in_place=True)


@contextmanager
def _opened(source: PictureSource, index: int) -> Iterator[Image.Image]:
    """Open a picture without decoding it, and check its header. Raises DataError."""
    try:
        picture = source.open_picture(index)
    except Exception as error:
        raise _unreadable(source, index, error) from None
    with picture:
        if picture.width * picture.height > MAX_PICTURE_PIXELS:
            raise DataError(
                f"{_name(source, index)} has {picture.width} x {picture.height} pixels: "
                f"at most {MAX_PICTURE_PIXELS} are supported"
            )
        if picture.mode not in _MODES | _DEEP_GREY_MODES:
            raise DataError(
                f"{_name(source, index)} has pixels of the kind {picture.mode!r}: save it with 8 bits per channel, or as "
                "16-bit greyscale"
            )
        yield picture


def _name(source: PictureSource, index: int) -> str:
    return f"picture {source.keys[index]} of {source.place}"


def _unreadable(source: PictureSource, index: int, error: Exception) -> DataError:
    return DataError(f"cannot read {_name(source, index)} ({first_line(error)}): repair or remove it")


# --- sources


def digits() -> PictureSource:
    """The 1797 handwritten digits of 8 x 8 pixels that come with scikit-learn."""
    from sklearn.datasets import load_digits

    found = load_digits()
    pixels_NHW = np.rint(found.images * (255 / 16)).astype(np.uint8)
    return _source_of_arrays("scikit-learn's digits", pixels_NHW, found.target.astype(np.uint8))


def table_source(path: Path, task: ImagesConfig) -> PictureSource:
    """The pictures of a table. Rows without a path or a label are left out and counted. Raises DataError."""
    pictures = PictureTable(path, task)
    table, labels = pictures.table, PictureLabels(pictures.table, task)
    groups = [table.find(task.group_column, "task.group_column")] if task.group_column else []
    left_out, identities = LeftOutRows(task.format), array("Q")
    rows_by_file: dict[str, int] = {}
    label_sets: list[Sequence[int]] = []
    with closing(table.rows([pictures.column, *labels.columns, *groups])) as rows:
        for row, (cell, *cells) in rows:
            found = labels.of(cells, row)
            if found is None or (file := pictures.file_of(cell, row)) is None:
                left_out.add(table, row, labels.lacking(cells) if found is None else pictures.column)
                continue
            if rows_by_file.setdefault(file, row) != row:
                raise DataError(
                    f"{table.place(row)} lists the same picture as {table.place(rows_by_file[file])}: give each picture one "
                    "row; with task.multi_label = true, that can have several labels"
                )
            label_sets.append(found)
            group = table.as_text(cells[-1], row, groups[0]) if groups else ""
            identities.append(group_key(group) if group else key_of(file))
    left_out.finish(len(label_sets))
    if not label_sets:
        raise DataError(f"{path} lists no pictures: add rows, or remove it from the data")
    files = list(rows_by_file)
    return PictureSource(
        str(path),
        tuple(labels.names),
        labels=[found[0] if found else 0 for found in label_sets],
        keys=files,
        is_grey=False,
        open_picture=lambda index: open_file(files[index]),
        sample=lambda index, num_bytes: sample_of_file(files[index], num_bytes),
        label_sets=label_sets,
        identities=identities,
    )


def file_source(path: Path) -> PictureSource:
    """A file of CIFAR-100, or one of images in MNIST's format with the file of labels next to it. Raises DataError."""
    read = read_cifar if path.name in CIFAR_FILES else read_idx_pair
    return _source_of_arrays(str(path), *read(path))


def _source_of_arrays(place: str, images: Bytes, labels_N: Bytes) -> PictureSource:
    """`images` has the axes NHW, or NHWC."""
    return PictureSource(
        place,
        class_names=tuple(map(str, range(int(labels_N.max()) + 1))),
        labels=labels_N.tolist(),
        keys=range(len(labels_N)),
        is_grey=images.ndim == 3,
        open_picture=lambda index: Image.fromarray(images[index]),
        sample=lambda index, _: images[index].tobytes(),
    )


def folder_source(folder: Path) -> PictureSource:
    """A folder with one subfolder per class and pictures at any depth. The log says which files are left out.

    Raises DataError, also if the subfolders are parts of a data set instead of classes.
    """
    with reading(folder):
        class_folders = {
            portable_name(entry.name): entry
            for entry in folder.iterdir()
            if entry.is_dir() and not entry.name.startswith(".")
        }
    if not class_folders:
        raise DataError(
            f"{folder} has no subfolders: put the pictures of each class into one, or name a table of them, or a file "
            "in MNIST's format"
        )
    _refuse_parts(folder, class_folders)
    labels: list[int] = []
    paths: list[str] = []
    keys: list[str] = []
    left_out: dict[Path, str] = {}
    for label, name in enumerate(sorted(class_folders)):
        inside = pictures_in(class_folders[name], left_out)
        labels += [label] * len(inside)
        paths += map(str, inside)  # a text takes a fraction of the memory of a Path
        keys += ("/".join(portable_parts(path, folder)) for path in inside)
    warn_of_left_out(folder, left_out)
    return PictureSource(
        str(folder),
        tuple(sorted(class_folders)),
        labels,
        keys,
        is_grey=False,
        open_picture=lambda index: open_file(paths[index]),
        sample=lambda index, num_bytes: sample_of_file(paths[index], num_bytes),
    )


def pictures_in(folder: Path, left_out: dict[Path, str]) -> list[Path]:
    """The pictures at any depth. Adds the other files to `left_out`, with the reason. Raises DataError if there are none."""
    files = [file for file in files_in(folder) if file.name.lower() not in _SYSTEM_FILES]
    left_out |= {file: _why_left_out(file) for file in files if not is_picture(file)}
    if not (pictures := [file for file in files if is_picture(file)]):
        raise DataError(f"{folder} has no pictures ({', '.join(sorted(_SUFFIXES))}): add some, or remove it")
    return pictures


def is_picture(file: Path) -> bool:
    """Whether a file has the name of a picture that can be read."""
    return file.suffix.lower() in _SUFFIXES


def open_file(file: str | io.BytesIO) -> Image.Image:
    """Open a picture file, without decoding it yet."""
    return Image.open(file, formats=_FORMATS)


def sample_of_file(file: str | Path, num_bytes: int) -> bytes:
    """The size of a file, and up to `num_bytes` from its middle. Raises DataError."""
    path = Path(file)
    with reading(path):
        size = path.stat().st_size
        if not num_bytes:
            return b"%d " % size
        with path.open("rb") as content:
            content.seek(max(0, size - num_bytes) // 2)
            return b"%d " % size + content.read(min(size, num_bytes))


def sample_of_content(content: memoryview, num_bytes: int) -> bytes:
    """What `sample_of_file` gives for a file with this `content`."""
    start = max(0, len(content) - num_bytes) // 2
    return b"%d " % len(content) + content[start : start + num_bytes]


def _why_left_out(file: Path) -> str:
    return "save as JPEG or PNG to use" if file.suffix.lower() in _OTHER_PICTURES else "not a picture"


def _refuse_parts(folder: Path, class_folders: Mapping[str, Path]) -> None:
    """Raise DataError if the pictures are sorted into those to train on and those to evaluate on before their classes."""
    training, evaluation = (
        [path for name, path in sorted(class_folders.items()) if name.lower() in parts]
        for parts in (_TRAINING_PARTS, _EVALUATION_PARTS)
    )
    if training and evaluation and len(training) + len(evaluation) == len(class_folders):
        raise DataError(
            f"{folder} has parts of a data set, not classes ({', '.join(sorted(class_folders))}): list {training[0]} in "
            f"task.data, and {evaluation[-1]} in task.held_out"
        )
