"""examples/cifar10.py, and the benchmark that trains its learner, on a small archive in CIFAR-10's format."""

from __future__ import annotations

import hashlib
import json
import re
import tarfile
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest
import torch

from benchmarks.learning import photos
from benchmarks.learning.photo_site import PhotoSite
from benchmarks.traffic import graphs
from examples import cifar10


@pytest.fixture
def archive(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """What the example downloads. The red of a photo tells its class."""
    folder, rng = tmp_path / "cifar-10-batches-bin", np.random.default_rng(0)
    folder.mkdir()
    for name in ("test_batch", *(f"data_batch_{number}" for number in range(1, 6))):
        rows = rng.integers(20, size=(300, cifar10.ROW_BYTES), dtype=np.uint8)
        rows[:, 0] = np.arange(300) % 10
        rows[:, 1:1025] = 25 * rows[:, :1]
        rows.tofile(folder / f"{name}.bin")
    file = tmp_path / "photos.tar.gz"
    with tarfile.open(file, "w:gz", compresslevel=1) as tar:
        tar.add(folder, folder.name)
    monkeypatch.setenv("TORCH_HOME", str(tmp_path / "cache"))
    monkeypatch.setattr(cifar10, "URL", file.as_uri())
    monkeypatch.setattr(cifar10, "SHA256", hashlib.sha256(file.read_bytes()).hexdigest())
    num_threads = torch.get_num_threads()
    yield file
    torch.set_flush_denormal(False)
    torch.set_num_threads(num_threads)


@pytest.mark.usefixtures("warns_of_nothing")
def test_the_example_downloads_once_and_learns(
    archive: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    cifar10.download()
    archive.unlink()
    monkeypatch.setattr("sys.argv", ["cifar10.py", "--photos", "300", "--steps", "60"])
    cifar10.main()
    assert float(re.findall(r"([\d.]+)% on all", capsys.readouterr().out)[0]) > 50


def test_a_download_with_other_bytes_is_not_kept(archive: Path, tmp_path: Path) -> None:
    archive.write_bytes(b"<html>Log in to this network</html>")
    with pytest.raises(SystemExit, match="save that file as"):
        cifar10.download()
    assert not [*(tmp_path / "cache").rglob("*.gz")]


def test_the_archive_and_its_folder_give_the_same_photos_unless_they_are_cut(archive: Path) -> None:
    folder = archive.with_name("cifar-10-batches-bin")
    data = cifar10.read(archive)
    np.testing.assert_equal(cifar10.read(folder), data)
    assert (data["train_x"][..., 0] == 25 * data["train_y"][:, None, None]).all()

    for path, cut in ((archive, archive), (folder, folder / "data_batch_3.bin")):
        cut.write_bytes(cut.read_bytes()[:100_000])
        with pytest.raises(SystemExit, match="or the folder that it unpacks to"):
            cifar10.read(path)


def test_an_archive_with_a_damaged_block_is_refused(archive: Path) -> None:
    whole = archive.read_bytes()
    for start in range(5000, len(whole) - 5000, len(whole) // 20):
        archive.write_bytes(whole[:start] + bytes(4096) + whole[start + 4096 :])
        with pytest.raises(SystemExit, match="cannot read"):
            cifar10.read(archive)


@pytest.mark.parametrize("alpha", [None, 0.5])
def test_sites_share_no_photo_and_only_differ_with_alpha(alpha: float | None) -> None:
    labels = np.arange(50_000) % 10
    hands = cifar10.partition(labels, 4, 2000, alpha, seed=0)
    assert len({*np.concatenate(hands)}) == sum(map(len, hands)) == 4 * 2200
    largest = min(np.bincount(labels[hand]).max() / len(hand) for hand in hands)
    assert (largest > 0.15) == (len({*map(len, hands)}) > 1) == (alpha is not None)


@pytest.mark.parametrize("job", [photos.Job(50), photos.Job(150, num_pixels=32, alpha=5.0)])
def test_the_pooled_model_trains_on_the_sites_photos_and_is_scored_on_their_classes(
    archive: Path, tmp_path: Path, job: photos.Job
) -> None:
    counts, scores = [], []
    for pools in (False, True):
        folder = tmp_path / str(pools)
        folder.mkdir()
        photos.deal(folder, cifar10.read(archive), job, 0, pools=pools)
        sites = [PhotoSite(file.with_suffix(".json")) for file in folder.glob("*.npz")]
        for site in sites:
            site.test()
        counts.append(torch.cat([site.labels for site in sites]).bincount().tolist())
        scores.append(np.mean([json.loads(file.read_text())["own"] for file in folder.glob("*.json")]))
    assert counts[0] == counts[1]
    assert scores[0] == pytest.approx(scores[1])  # all models are still the same


def test_sites_on_a_ring_send_twice_as_much_as_in_pairs(archive: Path) -> None:
    data, job = cifar10.read(archive), photos.Job(40, num_sites=4, num_steps=3)
    alone, pairs, ring = (graphs.on_photos(data, graph, 0, job) for graph in ("alone", "pair", "ring"))
    assert alone["bytes"] == [0] and len(alone["own"]) == len(pairs["bytes"]) == 4
    assert np.mean(ring["bytes"]) / np.mean(pairs["bytes"]) == pytest.approx(2, rel=0.2)
