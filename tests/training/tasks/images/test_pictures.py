"""Pictures: folders of them, and how each is decoded to a tensor, or causes a one-line error."""

from __future__ import annotations

import io
import struct
import unicodedata
import zlib
from pathlib import Path

import numpy as np
import pytest
import torch
from helpers.wording import Naming
from hypothesis import given
from hypothesis import strategies as st
from PIL import ExifTags, Image, ImageOps

from p2pcodistill.errors import DataError
from p2pcodistill.training.tasks.images.pictures import (
    PictureFormat,
    decode_picture,
    digits,
    folder_source,
    open_file,
    picture_size,
)


def save(path: Path, *, size: tuple[int, int] = (6, 5), color: object = 0, mode: str = "RGB") -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    Image.new(mode, size, color).save(path)
    return path


def png_header(width: int, height: int) -> bytes:
    """The start of a PNG file with this size."""
    header = b"IHDR" + struct.pack(">IIBBBBB", width, height, 8, 2, 0, 0, 0)
    chunk = struct.pack(">I", 13) + header + struct.pack(">I", zlib.crc32(header))
    return b"\x89PNG\r\n\x1a\n" + chunk + struct.pack(">I", 1000) + b"IDAT"


def as_they_are(channels: int = 3) -> PictureFormat:
    return PictureFormat(channels, height=5, width=6, may_resize=False)


# --- folders


def test_a_folder_has_one_folder_a_class(tmp_path: Path) -> None:
    save(tmp_path / "dog" / "b.PNG")
    save(tmp_path / "cat" / "deeper" / "c.jpg")
    save(tmp_path / "cat" / "a.png")
    (tmp_path / "cat" / "notes.txt").write_text("no picture")
    (tmp_path / "labels.csv").write_text("no class")
    save(tmp_path / "cat" / ".hidden.png")
    save(tmp_path / ".hidden" / "a.png")
    source = folder_source(tmp_path)
    assert source.class_names == ("cat", "dog")
    assert list(zip(source.keys, source.labels, strict=True)) == [
        ("cat/a.png", 0),
        ("cat/deeper/c.jpg", 0),
        ("dog/b.PNG", 1),
    ]
    assert [picture_size(source, index) for index in range(3)] == [(5, 6)] * 3


def test_what_is_left_out_of_a_folder_is_named(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    save(tmp_path / "cat" / "a.jpg").rename(tmp_path / "cat" / "saved.jfif")
    save(tmp_path / "dog" / "a.png")
    for name in ("IMG_1.HEIC", "notes.txt", "Thumbs.db"):
        (tmp_path / "dog" / name).write_bytes(b"...")
    assert folder_source(tmp_path).keys == ["cat/saved.jfif", "dog/a.png"]
    told = Naming("left out", tmp_path, "IMG_1.HEIC", "JPEG or PNG", "notes.txt", "not a picture")
    assert caplog.messages == [told]


def test_parts_of_a_data_set_are_no_classes(tmp_path: Path) -> None:
    for name in ("train/cat", "train/dog", "Val/cat"):
        save(tmp_path / name / "a.png")
    with pytest.raises(DataError, match=r"\(Val, train\).*/train in task.data.*/Val in"):
        folder_source(tmp_path)
    save(tmp_path / "car" / "a.png")
    assert folder_source(tmp_path).class_names == ("Val", "car", "train"), "trains are vehicles, too"


def test_names_are_the_same_however_their_accents_are_stored(tmp_path: Path) -> None:
    for form in ("NFC", "NFD"):
        for name in ("Pferd/é.png", "Pferd/f.png", "Äffchen/z.png", "Zebra/a.png"):
            save(tmp_path / form / unicodedata.normalize(form, name))  # type: ignore[arg-type]
    composed, decomposed = (folder_source(tmp_path / form) for form in ("NFC", "NFD"))
    assert composed.class_names == decomposed.class_names == ("Pferd", "Zebra", "Äffchen")
    assert composed.keys == decomposed.keys
    assert decode_picture(decomposed, 3, as_they_are()).shape == (3, 5, 6)


def test_folders_without_classes_or_pictures_are_named(tmp_path: Path) -> None:
    with pytest.raises(DataError, match="no subfolders"):
        folder_source(tmp_path)
    save(tmp_path / "cat" / "a.png")
    (tmp_path / "dog").mkdir()
    with pytest.raises(DataError, match=r"dog has no pictures \(\.bmp, "):
        folder_source(tmp_path)
    with pytest.raises(DataError, match="cannot read"):
        folder_source(tmp_path / "missing")


# --- decoding


@pytest.mark.parametrize(
    ("mode", "color", "rgb", "grey"),
    [
        ("RGB", (10, 20, 30), (10, 20, 30), 18),
        ("L", 77, (77, 77, 77), 77),
        ("1", 1, (255, 255, 255), 255),
        ("P", 5, None, None),
        ("RGBA", (10, 20, 30, 9), (10, 20, 30), 18),
    ],
)
def test_pictures_of_all_kinds_become_colours_or_grey(
    tmp_path: Path, mode: str, color: object, rgb: tuple[int, ...] | None, grey: int | None
) -> None:
    path = save(tmp_path / "a" / "a.png", mode=mode, color=color)
    source = folder_source(tmp_path)
    with Image.open(path) as picture:  # with a palette, the colour in it
        rgb, grey = (
            rgb or picture.convert("RGB").getpixel((0, 0)),
            grey or picture.convert("L").getpixel((0, 0)),
        )
    colours = decode_picture(source, 0, as_they_are())
    assert colours.dtype == torch.uint8 and colours.shape == (3, 5, 6)
    assert colours[:, 2, 3].tolist() == list(rgb)
    assert decode_picture(source, 0, as_they_are(1)).unique().tolist() == [grey]


def test_rows_and_columns_stay_where_they_are(tmp_path: Path) -> None:
    (tmp_path / "a").mkdir()
    pixels_HWC = np.random.default_rng(0).integers(256, size=(5, 6, 3), dtype=np.uint8)
    Image.fromarray(pixels_HWC).save(tmp_path / "a" / "a.png")
    tensor_CHW = decode_picture(folder_source(tmp_path), 0, as_they_are())
    assert torch.equal(tensor_CHW, torch.from_numpy(pixels_HWC).permute(2, 0, 1))


def test_a_resized_picture_is_cropped_about_its_middle(tmp_path: Path) -> None:
    (tmp_path / "a").mkdir()
    picture = Image.new("L", (40, 20), 0)
    picture.paste(200, (10, 0, 30, 20))  # the centre square
    picture.save(tmp_path / "a" / "a.png")
    wanted = PictureFormat(1, height=8, width=8, may_resize=True)
    tensor_CHW = decode_picture(folder_source(tmp_path), 0, wanted)
    assert tensor_CHW.min() > 150 and tensor_CHW[0, :, 2:6].unique().tolist() == [200]


@pytest.mark.parametrize("kind", ["png", "tiff", "webp"])
@pytest.mark.parametrize("orientation", range(10))
def test_photographs_are_turned_as_their_camera_was_held(orientation: int, kind: str, tmp_path: Path) -> None:
    (tmp_path / "a").mkdir()
    pixels_HWC = np.random.default_rng(0).integers(256, size=(5, 6, 3), dtype=np.uint8)
    picture = Image.fromarray(pixels_HWC)
    exif = picture.getexif()
    exif[ExifTags.Base.Orientation] = orientation
    picture.save(tmp_path / "a" / f"a.{kind}", exif=exif, lossless=True)
    with Image.open(tmp_path / "a" / f"a.{kind}") as saved:
        saved.load()
        upright = np.array(ImageOps.exif_transpose(saved))
    source = folder_source(tmp_path)
    height, width = picture_size(source, 0)
    assert (height, width, 3) == upright.shape
    tensor_CHW = decode_picture(source, 0, PictureFormat(3, height, width, may_resize=False))
    assert np.array_equal(tensor_CHW.permute(1, 2, 0), upright)


def test_a_picture_with_a_damaged_middle_is_refused(tmp_path: Path) -> None:
    (tmp_path / "a").mkdir()
    noise_HWC = np.random.default_rng(0).integers(256, size=(64, 64, 3), dtype=np.uint8)
    Image.fromarray(noise_HWC).save(tmp_path / "a" / "a.png")
    damaged = bytearray((tmp_path / "a" / "a.png").read_bytes())
    damaged[len(damaged) // 2] ^= 0xFF
    (tmp_path / "a" / "a.png").write_bytes(damaged)
    source = folder_source(tmp_path)
    for read in (picture_size, lambda *of: decode_picture(*of, PictureFormat(3, 64, 64, may_resize=False))):
        with pytest.raises(DataError, match=r"cannot read picture .*a/a\.png"):
            read(source, 0)


def test_damaged_exif_data_do_not_matter(tmp_path: Path) -> None:
    (tmp_path / "a").mkdir()
    Image.new("RGB", (6, 5), (9, 9, 9)).save(tmp_path / "a" / "a.png", exif=b"Exif\0\0damaged")
    with Image.open(tmp_path / "a" / "a.png") as picture, pytest.raises(SyntaxError):
        picture.getexif()
    assert decode_picture(folder_source(tmp_path), 0, as_they_are()).unique().tolist() == [9]


def test_pictures_of_other_sizes_are_refused_unless_they_may_be_resized(tmp_path: Path) -> None:
    save(tmp_path / "a" / "a.png", size=(7, 5))
    with pytest.raises(DataError, match=r"a/a\.png .* 7 x 5 .* 6 x 5.* task.image_pixels"):
        decode_picture(folder_source(tmp_path), 0, as_they_are())


UNREADABLE = {
    "no picture": (b"no picture", "cannot read picture"),
    "empty": (b"", "cannot read picture"),
    "torn": (None, "cannot read picture"),
    "too large": (png_header(9000, 9000), f"9000 x 9000 pixels: at most {1 << 26} are supported"),
    "a bomb": (png_header(2**31 - 1, 2**31 - 1), "cannot read picture"),
}


@pytest.mark.parametrize("name", UNREADABLE)
def test_unreadable_pictures_are_named_in_one_line(tmp_path: Path, name: str) -> None:
    path = save(tmp_path / "a" / "a.png", color=(1, 2, 3))
    content, sentence = UNREADABLE[name]
    path.write_bytes(path.read_bytes()[:50] if content is None else content)
    with pytest.raises(DataError, match=sentence) as refusal:
        decode_picture(folder_source(tmp_path), 0, as_they_are())
    assert f"picture a/a.png of {tmp_path}" in str(refusal.value) and "\n" not in str(refusal.value)


def test_a_picture_that_vanished_is_named(tmp_path: Path) -> None:
    path = save(tmp_path / "a" / "a.png")
    source = folder_source(tmp_path)
    path.unlink()
    with pytest.raises(DataError, match=r"cannot read picture a/a\.png"):
        decode_picture(source, 0, as_they_are())


def test_pixels_that_are_floats_are_refused(tmp_path: Path) -> None:
    (tmp_path / "a").mkdir()
    Image.fromarray(np.full((5, 6), 0.5, np.float32)).save(tmp_path / "a" / "a.tiff")
    with pytest.raises(DataError, match=r"'F'.* 8 bits"):
        decode_picture(folder_source(tmp_path), 0, as_they_are())


def test_formats_that_start_programs_are_no_pictures() -> None:
    postscript = b"%!PS-Adobe-3.0 EPSF-3.0\n%%BoundingBox: 0 0 10 10\n%%EndComments\n"
    with pytest.raises(OSError, match="cannot identify"):
        open_file(io.BytesIO(postscript))


@given(
    content=st.binary(max_size=200),
    kind=st.sampled_from([b"", b"BM", b"GIF89a", png_header(6, 5), b"P6 6 5 255 "]),
)
def test_arbitrary_files_are_decoded_or_refused(
    content: bytes, kind: bytes, tmp_path_factory: pytest.TempPathFactory
) -> None:
    folder = tmp_path_factory.mktemp("any")
    (folder / "a").mkdir()
    (folder / "a" / "a.png").write_bytes(kind + content)
    try:
        assert decode_picture(folder_source(folder), 0, as_they_are()).shape == (3, 5, 6)
    except DataError as error:
        assert "\n" not in str(error)


# --- the digits


def test_the_digits_are_there_without_a_download() -> None:
    source = digits()
    assert source.class_names == tuple("0123456789") and source.is_grey
    assert len(source.keys) == len(source.labels) == 1797
    tensors = [decode_picture(source, index, PictureFormat(1, 8, 8, may_resize=False)) for index in range(20)]
    values = torch.stack(tensors).unique()
    assert values[0] == 0 and values[-1] == 255 and len(values) == 17
