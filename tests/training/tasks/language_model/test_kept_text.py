"""No text validates a model that was trained on it, and a verdict knows how little the held-out text tells."""

from __future__ import annotations

from functools import partial
from pathlib import Path

import numpy as np
import pytest
import torch
from helpers.lone_sites import spec_of
from helpers.texts import held_out_of, train_of

from p2pcodistill.assembly.config.tasks.language_model import LanguageModelConfig
from p2pcodistill.metrics.paired import RowLosses, paired_loss_difference
from p2pcodistill.training.data.kept_split import SPLIT_FILE, KeptSplit
from p2pcodistill.training.tasks.language_model.site_text import load_site_text
from p2pcodistill.training.tasks.language_model.task import LanguageModelTask
from p2pcodistill.training.tasks.language_model.token_corpus import split_corpus_of_ids
from p2pcodistill.training.tasks.language_model.token_files import find_site_shards


@pytest.mark.parametrize(("num_files", "num_lines"), [(1, 800), (5, 77), (30, 3), (64, 50)])
def test_text_stays_on_its_side_while_files_grow_and_go(
    tmp_path: Path, num_files: int, num_lines: int
) -> None:
    (folder := tmp_path / "text").mkdir()
    task, keep = LanguageModelConfig(data=(folder,)), partial(KeptSplit(tmp_path).pieces, "text")

    def launch(files: range, lines: range) -> tuple[bytes, bytes]:
        for file in files:
            (folder / f"{file}.txt").write_text("".join(f"{file}-{line}\n" for line in lines))
        text = load_site_text(task, keep)
        (tmp_path / "step-00000001").mkdir(exist_ok=True)
        return train_of(text), held_out_of(text)

    train, held_out = launch(range(num_files), range(num_lines))
    assert (train, held_out) == launch(range(0), range(0)) and train == train_of(load_site_text(task))
    grown, same = launch(range(2 * num_files + 7), range(-9, 2 * num_lines))
    assert same == held_out != held_out_of(load_site_text(task))
    assert {*grown.split()}.isdisjoint(held_out.split())
    assert len(grown + same) == sum(file.stat().st_size for file in folder.iterdir())
    (folder / "0.txt").unlink()
    left = launch(range(0), range(0))[1]
    assert b"\n0-" not in b"\n" + left and (num_files == 1 or set(left.split()[:-1]) <= set(held_out.split()))


@pytest.mark.parametrize(("num_files", "num_lines"), [(1, 4000), (5, 800), (64, 50), (900, 2)])
def test_text_stays_on_its_side_if_its_files_are_renamed(
    tmp_path: Path, num_files: int, num_lines: int
) -> None:
    (folder := tmp_path / "text").mkdir()
    task, keep = LanguageModelConfig(data=(folder,)), partial(KeptSplit(tmp_path).pieces, "text")
    for file in range(num_files):
        (folder / f"{file}.txt").write_text("".join(f"<{file}-{line}>\n" for line in range(num_lines)))
    held_out = held_out_of(load_site_text(task, keep))
    (tmp_path / "step-00000001").mkdir()
    for file in reversed(range(num_files)):  # each gets the name of another
        (folder / f"{file}.txt").rename(folder / f"{file + 1}.txt")
    with (folder / "1.txt").open("a") as first:
        first.write("".join(f"<new-{line}>\n" for line in range(num_lines)) * (num_lines > 2))
    now = load_site_text(task, keep)
    assert held_out_of(now) == held_out and {*train_of(now).split()}.isdisjoint(held_out.split())
    assert load_site_text(task, keep) == now


@pytest.mark.parametrize("change", ["corrected", "replaced"])
def test_text_that_is_not_found_again_validates_no_more(tmp_path: Path, change: str) -> None:
    (folder := tmp_path / "text").mkdir()
    task, keep = LanguageModelConfig(data=(folder,)), partial(KeptSplit(tmp_path).pieces, "text")
    (file := folder / "a.txt").write_bytes(text := b"".join(b"<%d>\n" % line for line in range(4000)))
    line = held_out_of(load_site_text(task, keep)).split()[3]
    (tmp_path / "step-00000001").mkdir()
    file.write_bytes(text.replace(line if change == "corrected" else b"<", b"["))
    now = load_site_text(task, keep)
    assert sorted((train_of(now) + held_out_of(now)).split()) == sorted(file.read_bytes().split())
    assert line not in (tmp_path / SPLIT_FILE).read_bytes()
    assert load_site_text(task, keep) == now


def test_token_ids_stay_on_their_side_while_shards_grow(tmp_path: Path) -> None:
    (folder := tmp_path / "ids").mkdir()
    task, keep, parts = LanguageModelConfig(data=(folder,)), partial(KeptSplit(tmp_path).pieces, "ids"), []
    for shards, size in (((2, 4), 1001), (range(6), 1500)):
        for shard in shards:
            np.save(folder / f"{shard}.npy", 1500 * shard + np.arange(size))
        split = split_corpus_of_ids(find_site_shards(task), task, 9000, None, keep)
        parts.append([part.read(0, len(part)).tolist() for part in split])
        (tmp_path / "step-00000001").mkdir(exist_ok=True)
    (_, held_out), (grown, same) = parts
    assert same == held_out and sorted(grown + same) == [*range(9000)]
    for file in folder.iterdir():  # as after a change of the tokenizer, or of the shards' size
        np.save(file, np.load(file)[::-1])
    split = split_corpus_of_ids(find_site_shards(task), task, 9000, None, keep)
    assert sorted(id for part in split for id in part.read(0, len(part)).tolist()) == [*range(9000)]


def test_stored_pieces_are_read(tmp_path: Path) -> None:
    (tmp_path / "step-00000001").mkdir()
    (tmp_path / SPLIT_FILE).write_bytes(Path(__file__).with_name("stored-pieces.safetensors").read_bytes())
    assert KeptSplit(tmp_path).pieces("text", [(1, b"new")], list) == [(2**63, b"held "), (7, b"out")]


def test_a_model_that_only_leads_on_some_documents_is_not_clearly_better(tmp_path: Path) -> None:
    (tmp_path / "all.txt").write_text("ab" * 500)
    (tmp_path / "test.txt").write_text("a" * 5000 + "b" * 4000)
    files = {"data": [str(tmp_path / "all.txt")], "held_out": [str(tmp_path / "test.txt")]}
    spec = spec_of({"name": "language-model", "window_tokens": 8, **files}, tmp_path, batch_size=2)
    task = LanguageModelTask(spec, rank=0, num_ranks=1, device=torch.device("cpu"))

    def fond_of(letter: str) -> RowLosses:
        logits_V = torch.eye(256)[ord(letter)]

        def model(tokens_BT: torch.Tensor, state: None) -> tuple[torch.Tensor, None]:
            return logits_V.expand(*tokens_BT.shape, -1), state

        losses = task.row_losses(model)
        assert losses.mean == pytest.approx(task.evaluate(model).loss)
        return losses

    low, high = paired_loss_difference(fond_of("a"), fond_of("b")).interval
    assert low < 0 < high
