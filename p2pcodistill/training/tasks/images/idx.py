"""Reads MNIST's file format, IDX, plain or gzipped: a file of images, and next to it a file of their labels.

A file has a big-endian header (two zero bytes, the code for unsigned bytes, the number of dimensions, the size of each) and
then the data. Files are not trusted: memory is only allocated for what has actually been read.
"""

from __future__ import annotations

import math
import struct
from pathlib import Path
from typing import Any, TypeAlias

import numpy as np

from p2pcodistill.errors import DataError
from p2pcodistill.training.data.unpacking import Content, opened

MAX_IDX_BYTES = 4 << 30
"""Files that claim to hold more are refused."""
MAX_IDX_IMAGES = 1 << 23
"""More images are refused, however small they are, because each also takes a label and entries in lists."""
MIN_IDX_EDGE_PIXELS = 4
_UNSIGNED_BYTES = 0x08
_PIECE_BYTES = 1 << 20

Bytes: TypeAlias = np.ndarray[Any, np.dtype[np.uint8]]


def read_idx_pair(images_path: Path) -> tuple[Bytes, Bytes]:
    """Read (images_NHW, labels_N) from a file of images and the file of labels next to it. Raises DataError."""
    # Check the headers before reading the data: there can be very many tiny images.
    num_images, height, width = read_idx_shape(images_path, num_dimensions=3, what="images")
    labels_path = labels_beside(images_path)
    (num_labels,) = read_idx_shape(labels_path, num_dimensions=1, what="labels")
    if num_images != num_labels:
        raise DataError(
            f"{images_path} has {num_images} images, but {labels_path} has {num_labels} labels: "
            "do they belong together?"
        )
    if num_images > MAX_IDX_IMAGES:
        raise DataError(
            f"{images_path} claims to hold {num_images} images: at most {MAX_IDX_IMAGES} are supported"
        )
    if min(height, width) < MIN_IDX_EDGE_PIXELS:
        raise DataError(
            f"{images_path} has images of {width} x {height} pixels: they must have at least "
            f"{MIN_IDX_EDGE_PIXELS} x {MIN_IDX_EDGE_PIXELS}"
        )
    images_NHW = read_idx(images_path, num_dimensions=3, what="images")
    return images_NHW, read_idx(labels_path, num_dimensions=1, what="labels")


def labels_beside(images_path: Path) -> Path:
    """The path of `x-labels-idx1-ubyte` for `x-images-idx3-ubyte`, gzipped or not. Raises DataError if there is none."""
    name = images_path.name.removesuffix(".gz").replace("images", "labels").replace("idx3", "idx1")
    for candidate in (f"{name}.gz", name) if images_path.suffix == ".gz" else (name, f"{name}.gz"):
        path = images_path.with_name(candidate)
        if path != images_path and path.is_file():
            return path
    raise DataError(
        f"{images_path}: there is no file of labels {name} next to it: name the files as MNIST does, "
        "x-images-idx3-ubyte and x-labels-idx1-ubyte"
    )


def read_idx(path: Path, *, num_dimensions: int, what: str) -> Bytes:
    """Read an IDX file of `what` as an array with the shape in its header. Raises DataError, which names the file."""
    with opened(path) as file:
        shape = _parse_shape(file, path, num_dimensions, what)
        content = _read_at_most(file, (num_bytes := math.prod(shape)) + 1)
    if len(content) != num_bytes:
        more = "more" if len(content) > num_bytes else "fewer"
        raise DataError(f"{path} has {more} bytes than the {num_bytes} in its header: download it again")
    return np.frombuffer(content, np.uint8).reshape(shape)


def read_idx_shape(path: Path, *, num_dimensions: int, what: str) -> tuple[int, ...]:
    """Read the shape in the header of an IDX file of `what`. Raises DataError like `read_idx`."""
    with opened(path) as file:
        return _parse_shape(file, path, num_dimensions, what)


def _parse_shape(file: Content, path: Path, num_dimensions: int, what: str) -> tuple[int, ...]:
    header = file.read(4)
    if len(header) < 4 or header[:2] != b"\0\0" or header[2] != _UNSIGNED_BYTES:
        raise DataError(f"{path} is not a file of {what} in MNIST's format (IDX, unsigned bytes)")
    if header[3] != num_dimensions:
        raise DataError(
            f"{path} has {header[3]} dimensions, but {what} have {num_dimensions}: name the file of images; "
            "the labels next to it are found by themselves"
        )
    sizes = file.read(4 * num_dimensions)
    if len(sizes) < 4 * num_dimensions:
        raise DataError(f"{path} ends within its header: download it again")
    shape = struct.unpack(f">{num_dimensions}I", sizes)
    num_bytes = math.prod(shape)
    if num_bytes == 0:
        raise DataError(f"{path} holds no {what}")
    if num_bytes > MAX_IDX_BYTES:
        raise DataError(
            f"{path} claims to hold {num_bytes} bytes of {what}: at most {MAX_IDX_BYTES >> 30} GiB are supported"
        )
    return shape


def _read_at_most(file: Content, num_bytes: int) -> bytearray:
    """Read in pieces: a single `read` would allocate whatever a header claims, even if the file is shorter."""
    content = bytearray()
    while len(content) < num_bytes:
        piece = file.read(min(_PIECE_BYTES, num_bytes - len(content)))
        if not piece:
            break
        content += piece
    return content
