"""Pretrained image classifiers, tables of pictures, several labels, and 16-bit greyscale."""

from __future__ import annotations

import shutil
import threading
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from helpers.tiny_models import (
    CPU,
    columns_of,
    run_card,
    save_image_model,
    spec_of,
    train_and_load,
    write_rows,
)
from PIL import Image

from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.errors import ConfigError, DataError
from p2pcodistill.training.tasks.base import load_task
from p2pcodistill.training.tasks.images import data as image_data
from p2pcodistill.training.tasks.images.data import load_site_images, open_source
from p2pcodistill.training.tasks.images.pictures import PictureFormat, decode_picture
from p2pcodistill.training.tasks.images.saved import load

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::FutureWarning")
COLOURS = {"black": (0, 0, 0), "green": (0, 200, 0), "red": (200, 0, 0), "yellow": (200, 200, 0)}
LABELS = {"black": "", "green": "green", "red": "red", "yellow": "red|green"}


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Has `pictures`, with a folder for each colour, and the models."""
    folder, draw = tmp_path_factory.mktemp("images"), np.random.default_rng(0)
    for name, colour in COLOURS.items():
        (folder / "pictures" / name).mkdir(parents=True)
        for index in range(8):
            pixels_HWC = draw.integers(50, size=(20, 24 + index, 3)) + colour
            Image.fromarray(pixels_HWC.astype(np.uint8)).save(folder / "pictures" / name / f"{index}.png")
    for kind in ("resnet", "dinov2", "vit"):
        save_image_model(folder / kind, kind)
    return folder


def keys_of(folder: Path, kind: str | None = "resnet", **more: Any) -> dict[str, Any]:
    return {
        "name": "images",
        "pretrained": kind and str(folder / kind),
        "data": [folder / "pictures"],
        **more,
    }


def table_of(folder: Path, path: Path, cells: Any) -> dict[str, Any]:
    rows = [
        {"file": f"{name}\\{index}", "patient": index, **cells(name)}
        for name in COLOURS
        for index in range(8)
    ]
    return {"data": [write_rows(path, rows)], "pictures_folder": folder / "pictures"}


@pytest.mark.parametrize(
    ("kind", "more"),
    [
        ("resnet", {"image_pixels": 12}),
        ("resnet", {"adapter_rank": 0}),
        ("dinov2", {"adapter_rank": 0}),
        ("dinov2", {"head_only": True}),
        ("vit", {}),
    ],
)
def test_the_saved_model_is_the_trained_one_in_its_pipeline(
    folder: Path, tmp_path: Path, kind: str, more: Any
) -> None:
    task, model, saved = train_and_load(
        keys_of(folder, kind, **more), tmp_path, num_steps=30, learning_rate=2e-2
    )
    assert task.evaluate(model).metrics["accuracy"] == 1
    naming = [file for file in (tmp_path / "model").iterdir() if str(folder).encode() in file.read_bytes()]
    assert bool(naming) == (tmp_path / "model/adapter_config.json").exists(), (
        "a whole model has no path of the site"
    )
    assert saved.evaluate([folder / "pictures"], lambda _: None).metrics["accuracy"].value == 1
    found = columns_of(saved.predict([folder / "pictures/red"]))
    assert found["prediction"] == ["red"] * 8
    classify = run_card(tmp_path / "model", **{"picture.png": found["path"][0]})["classify"]
    best = classify(found["path"][0])[0]
    assert best["label"] == "red" and best["score"] == pytest.approx(found["probability_red"][0], abs=1e-4)
    pixels = classify.image_processor([Image.open(found["path"][0])], return_tensors="pt")["pixel_values"]
    assert pixels.shape[-1] == more.get("image_pixels", 16)
    assert float(model(pixels).detach().softmax(1).max()) == pytest.approx(best["score"], abs=1e-4)


@pytest.mark.parametrize(
    ("kind", "more", "travelling"),
    [
        ("resnet", {"head_only": True}, ("classifier",)),
        ("resnet", {}, ("lora_", "classifier")),
        ("dinov2", {"adapter_rank": 0}, ("",)),
    ],
)
def test_only_what_trains_changes_and_travels(
    folder: Path, kind: str, more: Any, travelling: tuple[str, ...]
) -> None:
    task = load_task(spec_of(keys_of(folder, kind, **more), batch_size=4), rank=0, num_ranks=1, device=CPU)
    model = task.make_model()
    before = {name: buffer.clone() for name, buffer in model.named_buffers()}
    images_BCHW, labels_B = task.next_batch()
    task.loss(model(images_BCHW), labels_B).backward()
    assert all(torch.equal(buffer, before[name]) for name, buffer in model.named_buffers()), (
        "batch norm is frozen"
    )
    assert all((weight.grad is not None) == weight.requires_grad for weight in model.parameters()), (
        "as DDP needs"
    )
    names = ModelPart.of(model, "trained").state()
    assert {next((part for part in travelling if part in name), None) for name in names} == set(travelling)


def test_pictures_are_decoded_when_they_are_needed(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    decoded = []

    def decode(*given: Any) -> Any:
        decoded.append(threading.current_thread())
        return decode_picture(*given)

    earlier = {*threading.enumerate()} - {threading.current_thread()}  # another test's may still read ahead
    monkeypatch.setattr(image_data, "_NUM_CHECKED_IMAGES", 1)
    monkeypatch.setattr(image_data, "decode_picture", decode)
    load_task(spec_of(keys_of(folder), batch_size=4), rank=0, num_ranks=1, device=CPU)
    assert sum(thread not in earlier for thread in decoded) == 2


@pytest.mark.parametrize("has_flags", [False, True])
def test_a_picture_can_have_several_labels(folder: Path, tmp_path: Path, has_flags: bool) -> None:
    def cells(name: str) -> dict[str, Any]:
        return (
            {label: int(label in LABELS[name]) for label in ("red", "green")}
            if has_flags
            else {"labels": LABELS[name]}
        )

    table = table_of(folder, tmp_path / "a.jsonl", cells)
    for name in COLOURS:  # a model does not know the site's pictures_folder
        (tmp_path / name).symlink_to(folder / "pictures" / name)
    keys = keys_of(folder, "vit", classes=["red", "green"], multi_label=True, **table)
    task, model, saved = train_and_load(keys, tmp_path, num_steps=30, learning_rate=2e-2)
    assert task.outputs == "multi-label" and task.evaluate(model).metrics["micro_f1"] == 1
    assert saved.evaluate(table["data"], lambda _: None).metrics["accuracy"].value == 1
    asked = write_rows(
        tmp_path / "b.jsonl", [{"file": file, "id": 1} for file in ("yellow/0.png", "", "black/0.png")]
    )
    assert columns_of(saved.predict([asked]))["prediction"] == ["red; green", None, ""]
    scores = run_card(tmp_path / "model", **{"picture.png": str(folder / "pictures/red/0.png")})["classify"]
    assert all(each["score"] > 0.5 for each in scores(str(folder / "pictures/yellow/0.png")))


def test_a_patients_pictures_are_on_one_side(folder: Path, tmp_path: Path) -> None:
    table = table_of(folder, tmp_path / "a.jsonl", lambda name: {"label": name})
    images = load_site_images(
        spec_of(keys_of(folder, None, group_column="patient", **table)).task, may_hold=False
    )
    train, held_out = (
        {Path(source.keys[i]).stem for source, i, _ in part.images.examples}
        for part in (images.train, images.held_out)
    )
    assert images.class_names == tuple(COLOURS) and len(held_out) == 2 and train.isdisjoint(held_out)


@pytest.mark.parametrize(
    ("rows", "more", "message"),
    [
        (
            [{"path": "red/9.png", "label": "a"}],
            {},
            r"line 1: .* has no picture 'red/9.png'.*task\.pictures_folder",
        ),
        ([{"path": "red/0.png", "label": label} for label in "ab"], {}, "line 2 lists the same picture as"),
        ([{"path": "red/0.png", "label": "a|b"}], {}, r"set task\.multi_label"),
        (
            [{"path": "red/0.png", "a": -1}],
            {"multi_label": True, "classes": ["a"]},
            "line 1: 'a' is neither 0 nor 1",
        ),
    ],
)
def test_bad_rows_are_named(folder: Path, tmp_path: Path, rows: Any, more: Any, message: str) -> None:
    path = write_rows(tmp_path / "a.jsonl", rows)
    with pytest.raises(DataError, match=message):
        open_source(path, spec_of(keys_of(folder, pictures_folder=folder / "pictures", **more)).task)


@pytest.mark.parametrize("suffix", ["png", "tiff", "pgm"])
def test_16_bits_are_neither_black_nor_white(folder: Path, tmp_path: Path, suffix: str) -> None:
    (tmp_path / "a").mkdir()
    Image.fromarray(np.array([[1000, 1200, 1800, 2000]], np.uint16)).save(tmp_path / f"a/scan.{suffix}")
    source = open_source(tmp_path, spec_of(keys_of(folder)).task)
    for grey_range, expected in ((None, [0, 51, 204, 255]), ((1100, 1610), [0, 50, 255, 255])):
        wanted = PictureFormat(3, 1, 4, may_resize=False, grey_range=grey_range)
        assert decode_picture(source, 0, wanted)[:, 0].tolist() == [expected] * 3


def test_keys_and_models_that_do_not_fit_are_refused(folder: Path, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"mean .* new model"):
        spec_of(keys_of(folder, mean=[0.1]))
    with pytest.raises(ConfigError, match="head_only needs pretrained"):
        spec_of(keys_of(folder, None, head_only=True))
    task = load_task(spec_of(keys_of(folder, "vit", image_pixels=32)), rank=0, num_ranks=1, device=CPU)
    with pytest.raises(ConfigError, match=r"32 x 32 .* task\.image_pixels"):
        task.make_model()
    shutil.copy(folder / "vit/config.json", tmp_path)
    with pytest.raises(ConfigError, match="has no image processor"):
        load_task(spec_of(keys_of(folder, pretrained=str(tmp_path))), rank=0, num_ranks=1, device=CPU)


def test_a_new_model_is_evaluated_from_its_file(folder: Path, tmp_path: Path) -> None:
    keys = keys_of(folder, None, image_pixels=8, width=4)
    *_, saved = train_and_load(keys, tmp_path, num_steps=40, learning_rate=2e-2)
    assert columns_of(saved.predict([folder / "pictures/red/0.png"]))["prediction"] == ["red"]
    elsewhere = keys | {"data": [tmp_path / "gone"]}
    for more, message in (
        ({}, r"set task\.classes and"),
        ({"classes": list(COLOURS)[::-1]}, "other classes"),
    ):
        with pytest.raises(ConfigError, match=message):
            load(spec_of(elsewhere | more).task, tmp_path / "model.safetensors", CPU)
    moved = load(spec_of(elsewhere | {"classes": list(COLOURS)}).task, tmp_path / "model.safetensors", CPU)
    assert moved.evaluate([folder / "pictures"], lambda _: None).metrics["accuracy"].value == 1
