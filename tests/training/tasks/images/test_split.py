"""No picture validates a model that was trained on it."""

from pathlib import Path

import torch
from PIL import Image

from p2pcodistill.assembly.config.tasks import ImagesConfig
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
