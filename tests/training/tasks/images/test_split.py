"""No picture validates a model that was trained on it."""

import shutil
from pathlib import Path

import pytest
import torch
from PIL import Image

from p2pcodistill.training.config.images import ImagesConfig
from p2pcodistill.training.data.kept_split import KeptSplit
from p2pcodistill.training.tasks.images.data import LabelledImages, load_site_images


def draw(folder: Path, shades: range) -> list[str]:
    """Each picture is known by its shade. Returns their rows for a table."""
    for shade in shades:
        (path := folder / "ab"[shade % 2] / f"{shade}.png").parent.mkdir(parents=True, exist_ok=True)
        Image.new("L", (8, 8), shade).save(path)
    return [f"{'ab'[shade % 2]}/{shade}.png,{'ab'[shade % 2]}" for shade in shades]


def shades_of(part: LabelledImages) -> set[int]:
    return {*part.images.read(torch.arange(len(part.labels_N)))[:, 0, 0, 0].tolist()}


def test_pictures_stay_on_their_side_while_a_folder_grows(tmp_path: Path) -> None:
    task, parts = ImagesConfig(name="images", data=(tmp_path / "pictures",)), []
    for size in (64, 150):
        draw(tmp_path / "pictures", range(size))
        parts.append(load_site_images(task, split=KeptSplit(tmp_path)))
        (tmp_path / "step-00000001").mkdir(exist_ok=True)
    before, after = parts
    assert shades_of(before.held_out) < shades_of(after.held_out)
    assert shades_of(after.held_out).isdisjoint(shades_of(before.train) | shades_of(after.train))


def test_pictures_that_a_held_out_table_lists_are_not_trained_on(tmp_path: Path) -> None:
    rows = draw(tmp_path, range(20))
    for name, part in (("all.csv", rows), ("test.csv", rows[:6])):
        (tmp_path / name).write_text("\n".join(["path,label", *part]))
    task = ImagesConfig(name="images", data=(tmp_path / "all.csv",), held_out=(tmp_path / "test.csv",))
    assert shades_of(load_site_images(task).train) == {*range(6, 20)}


@pytest.mark.parametrize("is_private", [False, True])
def test_copies_in_folders_are_only_on_one_side(tmp_path: Path, is_private: bool) -> None:
    draw(tmp_path / "all", range(20))
    draw(tmp_path / "test", range(14, 24))
    (tmp_path / "test/a/14.png").rename(tmp_path / "test/b/other.png")
    task = ImagesConfig(name="images", data=(tmp_path / "all",), held_out=(tmp_path / "test",))
    images = load_site_images(task, split=KeptSplit(is_private=is_private))
    border = 20 if is_private else 14
    assert (shades_of(images.train), shades_of(images.held_out)) == ({*range(border)}, {*range(border, 24)})


def test_a_picture_that_a_folder_has_twice_is_only_on_one_side(tmp_path: Path) -> None:
    draw(tmp_path, range(40))
    for file in [*tmp_path.rglob("*.png")]:
        shutil.copy(file, file.with_stem(f"{file.stem} (copy)"))
    images = load_site_images(ImagesConfig(name="images", data=(tmp_path,)))
    assert shades_of(images.train) == {*range(40)} - shades_of(images.held_out)


def test_pictures_of_one_size_that_differ_in_a_corner_are_no_copies(tmp_path: Path) -> None:
    for shade in range(8):
        (folder := tmp_path / ("all", "test")[shade // 6] / "ab"[shade % 2]).mkdir(
            parents=True, exist_ok=True
        )
        picture = Image.new("L", (128, 128))
        picture.putpixel((0, 0), shade)
        picture.save(folder / f"{shade}.bmp")
    task = ImagesConfig(name="images", data=(tmp_path / "all",), held_out=(tmp_path / "test",))
    assert shades_of(load_site_images(task).train) == {*range(6)}
