"""examples/speakers.py and the benchmark `natural_sites`, on tiny generated data in the formats of their sources."""

from __future__ import annotations

import io
import json
import re
import wave
import zipfile
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from helpers import tiny_models
from PIL import Image

from benchmarks import kept_runs
from benchmarks.learning import natural_arms, natural_jobs, natural_sites
from benchmarks.learning.late_links import TABLES
from benchmarks.learning.natural_jobs import JOBS, Hand, deal, read
from benchmarks.summary import Run
from examples import speakers
from tools import natural_sites as page

TINY = replace(JOBS["speakers"], num_rows=(48, 16), num_epochs=12, rate=1e-2)


def tone(digit: int, rng: Any, rate_hz: int = 8000) -> bytes:
    """Its pitch tells the digit."""
    times_s = np.arange(rng.integers(2000, 8000)) / 8000
    samples = 8000 * np.sin(2 * np.pi * 300 * (digit + 1) * times_s) + rng.normal(0, 200, len(times_s))
    with wave.open(file := io.BytesIO(), "wb") as sound:
        sound.setparams((1, 2, rate_hz, 0, "NONE", ""))
        sound.writeframes(samples.astype("<i2").tobytes())
    return file.getvalue()


@pytest.fixture(scope="module")
def archive(tmp_path_factory: pytest.TempPathFactory) -> Path:
    file, rng = tmp_path_factory.mktemp("speakers") / "digits.zip", np.random.default_rng(0)
    with zipfile.ZipFile(file, "w") as packed:
        packed.writestr("digits/README.md", "no recording")
        for speaker, digit, take in np.ndindex(5, 10, 8):
            packed.writestr(f"digits/recordings/{digit}_s{speaker}_{18 + take}.wav", tone(digit, rng))
    return file


@pytest.fixture(scope="module")
def hands(archive: Path) -> list[Hand]:
    return deal(TINY, speakers.read(archive), seed=0)


@pytest.fixture(autouse=True)
def cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setenv("TORCH_HOME", str(tmp_path / "cache"))
    num_threads = torch.get_num_threads()
    yield
    torch.set_num_threads(num_threads)


@pytest.mark.usefixtures("warns_of_nothing")
def test_the_example_downloads_once_and_learns(
    archive: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(speakers, "URL", archive.as_uri())
    speakers.download()
    monkeypatch.setattr(speakers, "URL", archive.with_name("gone.zip").as_uri())
    monkeypatch.setattr(speakers, "NUM_RECORDINGS", TINY.num_rows)
    monkeypatch.setattr("sys.argv", ["speakers.py", "--epochs", "20"])
    speakers.main()
    own, new = map(float, re.findall(r"([\d.]+)%", capsys.readouterr().out))
    assert max(own, new) < 20


def test_a_download_that_is_no_archive_is_not_kept(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "page").write_text("<html>Log in to this network</html>")
    monkeypatch.setattr(speakers, "URL", (tmp_path / "page").as_uri())
    with pytest.raises(SystemExit, match="save that file as"):
        speakers.download()
    assert not [*(tmp_path / "cache").rglob("*.zip")]


def test_the_archive_and_its_folder_give_the_same_rows_unless_a_file_is_bad(
    archive: Path, tmp_path: Path
) -> None:
    with zipfile.ZipFile(archive) as packed:
        packed.extractall(tmp_path)
    sources = speakers.read(tmp_path)
    np.testing.assert_equal(sources, speakers.read(archive))
    assert [(len(each.train.targets), len(each.test.targets)) for each in sources] == [(60, 20)] * 5

    rng = np.random.default_rng(0)
    for bad in (b"", tone(0, rng)[:500], tone(0, rng, rate_hz=16000)):
        (tmp_path / "digits/recordings/0_s0_18.wav").write_bytes(bad)
        with pytest.raises(SystemExit, match="or the folder that it unpacks to"):
            speakers.read(tmp_path)


@pytest.mark.parametrize("name", ["speakers", "air", "reviews"])
def test_a_folder_without_the_data_gets_one_line(name: str, tmp_path: Path) -> None:
    with pytest.raises(SystemExit, match=re.escape(str(tmp_path))):
        read(JOBS[name], str(tmp_path))


def test_no_row_serves_two_purposes(hands: list[Hand]) -> None:
    parts = [*hands[0][:3], *hands[1]]
    assert [len(part.targets) for part in parts] == [48, 12, 20, 16, 10, 20, 60]
    assert len({row.tobytes() for part in parts for row in part.inputs}) == 186


def test_air_windows_have_no_gap_and_no_hour_of_the_test_is_trained_on(tmp_path: Path) -> None:
    for station in "ABCDE":
        lines = ['"No","PM2.5","PM10","SO2","NO2","CO","O3","TEMP","wd","WSPM"']
        lines += [f'{hour},{hour},1,NA,1,1,{"NA" if hour == 10 else 1},-3.5,"N",1' for hour in range(200)]
        (tmp_path / f"PRSA_Data_{station}_20130301-20170228.csv").write_text("\r\n".join(lines))
    train, test = read(JOBS["air"], str(tmp_path))[0]

    def hours(scaled: Any) -> list[int]:
        return np.expm1(scaled + 4).round().astype(int).tolist()

    assert hours(train.inputs[0, 0]) == [*range(11, 35)]
    assert hours(train.targets[:, 0]) == [*range(40, 150)]
    assert hours(test.inputs[:, 0, 0]) == [*range(150, 171)]


def test_the_server_weighs_its_clients() -> None:
    clients = [[torch.tensor([0.0, 4.0])], [torch.tensor([8.0, 0.0])]]
    natural_arms.average(clients, [30, 10])
    assert [client[0].tolist() for client in clients] == [[2.0, 3.0]] * 2


@pytest.mark.parametrize("arm", natural_sites.ARMS)
def test_each_arm_learns_and_only_some_end_with_one_model(
    arm: str, hands: list[Hand], monkeypatch: pytest.MonkeyPatch
) -> None:
    states = []

    def recorded(function: Any, learner: Any, hand: Hand) -> dict[str, float]:
        states.append(torch.cat([each.flatten() for each in natural_jobs.travelling(learner.model)]))
        return function(learner, hand)

    for name in ("errors_of", "figures_of"):
        monkeypatch.setattr(natural_arms, name, partial(recorded, getattr(natural_jobs, name)))
    found = natural_sites.measure(TINY, hands, 0, arm, at_nodes=False)
    assert found["own"][0] < 0.4
    assert torch.equal(*states) == (arm in ("global", "fedavg", "pooled"))
    assert (min(found.get("bytes", [0])) > 0) == (arm not in ("alone", "pooled"))
    work = found["passes"][0] / (3 * TINY.num_epochs * TINY.num_rows[0])
    if arm in TABLES:
        assert 1 <= work < 2
    else:
        assert work == pytest.approx(17 / 12 if arm in ("tuned", "best_server") else 1)
    if arm == "averaged":
        assert found["consensus_new"][0] == found["consensus_new"][1] < 0.4


def test_of_a_pretrained_resnet_only_the_norms_and_the_head_travel(tmp_path: Path) -> None:
    for source, label, number in np.ndindex(4, 2, 15):
        folder = tmp_path / ("amazon", "caltech", "dslr", "webcam")[source] / str(label)
        folder.mkdir(parents=True, exist_ok=True)
        Image.new("L" if number else "RGB", (20, 30), "white" if label else "black").save(
            folder / f"{number}.jpg"
        )
    pretrained = str(tiny_models.save_image_model(tmp_path / "model"))
    job = replace(JOBS["office"], num_rows=(10, 6), num_epochs=30, rate=0.05, pretrained=pretrained)
    found = natural_sites.measure(job, deal(job, read(job, str(tmp_path)), 0), 0, "fedavg", at_nodes=False)
    assert found["new"] == [0, 0]
    assert found["bytes"] == [30 * 4 * (3 * 4 * 16 + 17 * 10)] * 2


def test_the_trainer_goes_on_from_round_to_round(tmp_path: Path) -> None:
    for source in ("amazon_cells", "imdb", "yelp"):
        lines = [
            f'"{"good" if number % 4 > 1 else "bad"}\x85  \t{number % 4 // 2}\n' for number in range(120)
        ]
        (tmp_path / f"{source}_labelled.txt").write_text("".join(lines), encoding="utf-8")
    pretrained = str(tiny_models.save_encoder(tmp_path / "model"))
    job = replace(JOBS["reviews"], num_rows=(48, 16), num_epochs=12, rate=1e-2, pretrained=pretrained)
    found = natural_sites.measure(job, deal(job, read(job, str(tmp_path)), 0), 0, "fedavg", at_nodes=False)
    assert found["new"] == [0, 0] and found["passes"] == [3 * 12 * 48, 3 * 12 * 16]


@pytest.mark.parametrize(
    ("changed", "num_runs"), [("benchmarks/summaries/a.json", 3), ("simulations/a.toml", 4)]
)
def test_a_command_resumes_unless_the_code_has_changed(
    changed: str,
    num_runs: int,
    archive: Path,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    made: list[int] = []
    monkeypatch.setitem(JOBS, "speakers", TINY)
    monkeypatch.setattr(kept_runs, "FOLDER", tmp_path)
    monkeypatch.setattr(kept_runs, "ROOT", tmp_path)
    monkeypatch.setattr(natural_arms, "alone", lambda *given: made.append(1) or [{"own": given[2], "new": 0}])
    natural_sites.main(["speakers", str(archive), "alone", "1"])
    (tmp_path / changed).parent.mkdir(parents=True)
    (tmp_path / changed).write_text("new")
    natural_sites.main(["speakers", str(archive), "alone"])
    assert [json.loads(line)["value"] for line in capsys.readouterr().out.splitlines()] == [1, 0, 1, 2]
    assert len(made) == num_runs


def test_the_table_compares_each_site_with_itself() -> None:
    def line(*own: float, **more: Any) -> dict[str, Any]:
        return {"own": own, "new": [0.5, 0.7], "passes": [10, 30]} | more

    figures = {
        "natural_sites air-alone seed 0": line(0.1, 0.5),
        "natural_sites air-alone seed 1": line(0.2, 0.6),
        "natural_sites air-codistilled seed 0": line(0.3, 0.1),
        "natural_sites air-averaged seed 0": line(0.1, 0.3, bytes=[1e5, 3e5], passes=[15, 33]),
        "natural_sites air-averaged-nodes seed 0": line(0.9, 0.9, bytes=[1e6, 1e6]),
        "natural_sites air-global-nodes seed 1": line(0.25, 0.35),
        "natural_sites air-fedavg seed 1": line(0.25, 0.35, bytes=[1e6, 2e6]),
    }
    assert page.table(page.results_of([Run("", "", "", figures)]))[1:] == [
        ["alone", "35.0", "", "1.00", ""],
        ["codistilled", "20.0", "+20.0", "1.00", ""],
        ["`--average --wait`", "20.0", "+0.0", "1.30", "0.2 MB"],
        ["global model", "30.0", "+5.0", "1.00", ""],
        ["FedAvg", "30.0", "+5.0", "1.00", "1.5 MB"],
    ]
