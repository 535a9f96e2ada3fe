"""Labelled pictures from any source, and how to decode them to tensors.

Every source opens its pictures one by one as Pillow images, so that resizing, colours, limits and errors are the same for
folders of files, data sets of the hub, MNIST's format and the digits.

Axes of tensors: B pictures, C channels, H and W pixels.
"""

from __future__ import annotations

import io
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import torch
from PIL import Image, ImageOps
from torch import Tensor

from p2pcodistill.data.folders import files_in, portable_name, portable_parts, unreadable
from p2pcodistill.data.left_out import warn_of_left_out
from p2pcodistill.errors import DataError
from p2pcodistill.tasks.images.idx import MIN_IDX_EDGE_PIXELS, Bytes, read_idx_pair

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
_OTHER_PICTURES = frozenset({".avif", ".dng", ".heic", ".heif", ".jp2", ".jxl", ".psd", ".svg"})
_SYSTEM_FILES = frozenset({"desktop.ini", "thumbs.db"})  # Windows puts them into folders of pictures
# Folders with these names are parts of a data set, not classes, if there is one of each kind and no other.
_TRAINING_PARTS = frozenset({"train", "training"})
_EVALUATION_PARTS = frozenset({"dev", "eval", "test", "testing", "val", "valid", "validation"})
_MODES = frozenset({"1", "L", "LA", "P", "PA", "RGB", "RGBA", "CMYK", "YCbCr"})  # of at most 8 bits a channel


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


@dataclass(frozen=True, slots=True)
class PictureFormat:
    """The format that every picture is converted to."""

    num_channels: int
    height: int
    width: int
    may_resize: bool
    """If not, pictures of other sizes are errors."""

    @property
    def num_bytes(self) -> int:
        """The size of one picture."""
        return self.num_channels * self.height * self.width


def decode_picture(source: PictureSource, index: int, wanted: PictureFormat) -> Tensor:
    """Decode a picture to an upright uint8 tensor with the axes CHW, resized and cropped to its centre if necessary.

    Raises DataError.
    """
    mode = "L" if wanted.num_channels == 1 else "RGB"
    size = (wanted.width, wanted.height)
    with _opened(source, index) as picture:
        if wanted.may_resize:
            # A JPEG can be decoded at a fraction of its size, in less time; a picture may yet have to be turned.
            picture.draft(None, (max(size), max(size)))
        _load(source, index, picture)
        if picture.size != size and not wanted.may_resize:
            raise DataError(
                f"{_name(source, index)} has {picture.width} x {picture.height} pixels, but others have "
                f"{wanted.width} x {wanted.height}: set task.image_pixels to resize all of them"
            )
        try:
            decoded = picture.convert(mode)
            if decoded.size != size:
                decoded = ImageOps.fit(decoded, size, Image.Resampling.BICUBIC)
        except Exception as error:  # decoders can raise anything
            raise _unreadable(source, index, error) from None
    pixels_HWC = np.array(decoded, np.uint8).reshape(wanted.height, wanted.width, wanted.num_channels)
    # With numpy, because torch would start its own threads in every decoding thread.
    return torch.from_numpy(np.ascontiguousarray(pixels_HWC.transpose(2, 0, 1)))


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
        if picture.mode not in _MODES:
            raise DataError(
                f"{_name(source, index)} has pixels of the kind {picture.mode!r}: save it with 8 bits per channel"
            )
        yield picture


def _name(source: PictureSource, index: int) -> str:
    return f"picture {source.keys[index]} of {source.place}"


def _unreadable(source: PictureSource, index: int, error: Exception) -> DataError:
    why = str(error).splitlines()[0] if str(error) else type(error).__name__
    return DataError(f"cannot read {_name(source, index)} ({why}): repair or remove it")


# --- sources


def digits() -> PictureSource:
    """The 1797 handwritten digits of 8 x 8 pixels that come with scikit-learn."""
    try:
        from sklearn.datasets import load_digits
    except ImportError:
        raise DataError(
            "the digits come with scikit-learn: pip install scikit-learn, or give pictures with --data"
        ) from None
    found = load_digits()
    pixels_NHW = np.rint(found.images * (255 / 16)).astype(np.uint8)
    return _source_of_arrays("scikit-learn's digits", pixels_NHW, found.target.astype(np.uint8))


def idx_source(path: Path) -> PictureSource:
    """A file of images in MNIST's format, with the file of labels next to it. Raises DataError."""
    images_NHW, labels_N = read_idx_pair(path)
    return _source_of_arrays(str(path), images_NHW, labels_N)


def _source_of_arrays(place: str, images_NHW: Bytes, labels_N: Bytes) -> PictureSource:
    return PictureSource(
        place,
        class_names=tuple(map(str, range(int(labels_N.max()) + 1))),
        labels=labels_N.tolist(),
        keys=range(len(labels_N)),
        is_grey=True,
        open_picture=lambda index: Image.fromarray(images_NHW[index]),
    )


def folder_source(folder: Path) -> PictureSource:
    """A folder with one subfolder per class and pictures at any depth. The log says which files are left out.

    Raises DataError, also if the subfolders are parts of a data set instead of classes.
    """
    try:
        class_folders = {
            portable_name(entry.name): entry
            for entry in folder.iterdir()
            if entry.is_dir() and not entry.name.startswith(".")
        }
    except OSError as error:
        raise unreadable(error, folder) from None
    if not class_folders:
        raise DataError(
            f"{folder} has no subfolders: put the pictures of each class into one, or name a file in MNIST's format"
        )
    _refuse_parts(folder, class_folders)
    labels: list[int] = []
    paths: list[Path] = []
    left_out: dict[Path, str] = {}
    for label, name in enumerate(sorted(class_folders)):
        files = [file for file in files_in(class_folders[name]) if file.name.lower() not in _SYSTEM_FILES]
        inside = [file for file in files if file.suffix.lower() in _SUFFIXES]
        left_out |= {file: _why_left_out(file) for file in files if file.suffix.lower() not in _SUFFIXES}
        if not inside:
            raise DataError(
                f"{class_folders[name]} has no pictures ({', '.join(sorted(_SUFFIXES))}): add some, or remove it"
            )
        labels += [label] * len(inside)
        paths += inside
    warn_of_left_out(folder, left_out)
    return PictureSource(
        str(folder),
        tuple(sorted(class_folders)),
        labels,
        ["/".join(portable_parts(path, folder)) for path in paths],
        is_grey=False,
        open_picture=lambda index: Image.open(paths[index], formats=_FORMATS),
    )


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


def open_encoded(content: bytes) -> Image.Image:
    """Open the content of a picture file, without decoding it yet."""
    return Image.open(io.BytesIO(content), formats=_FORMATS)
