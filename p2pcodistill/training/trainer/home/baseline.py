"""The baseline: after its run, a site trains the same task alone, for as long as that helps on its validation data."""

from __future__ import annotations

import contextlib
import functools
import hashlib
import math
from pathlib import Path
from typing import Any

import numpy as np
from safetensors import SafetensorError
from safetensors.numpy import load_file, save
from torch import nn

from p2pcodistill.assembly.config import GroupSpec
from p2pcodistill.assembly.joining import make_codistiller
from p2pcodistill.codistiller import Codistiller
from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.core.files.atomic import write_durably
from p2pcodistill.core.files.private import make_folder
from p2pcodistill.core.runfolder import BASELINE_FOLDER, CONFIG_FILE
from p2pcodistill.metrics.paired import RowLosses
from p2pcodistill.migrations.run_folder import MOVED_FOLDERS
from p2pcodistill.own_model.events import BaselineAdvanced
from p2pcodistill.own_model.own_training import Measured
from p2pcodistill.own_model.recommendation import forget
from p2pcodistill.results.writing import retire
from p2pcodistill.training.data.inventory import digest_of_data
from p2pcodistill.training.tasks.base import pinned
from p2pcodistill.training.trainer.home.verdict import measure
from p2pcodistill.training.trainer.learner import Learner
from p2pcodistill.training.trainer.loop import Training
from p2pcodistill.training.trainer.model_file import save_model

_NUM_LENGTHS = 10
_BEST_FILE = "best.safetensors"
_ROWS_FILE = "baseline-rows.sha256"
_ROW_FIELDS = ("losses_N", "probabilities_NK", "labels_N", "groups_N", "counts_N")


def train_baseline(finished: Training) -> Measured | None:
    """On every rank: train what `finished` has trained, without peers, and save it as it was at its best.

    The baseline has the same seeds, steps and batches, and resumes after a stop. A small site overfits alone, so the model
    is evaluated after each tenth of the steps, and at shorter lengths before the first; with `[sums]`, also with nothing but
    the head from its own rows. That these are the rows on which it is then compared favours the baseline a little. Returns
    its figures on rank 0; None if it was stopped or has diverged.
    """
    spec = finished.learner.spec
    num_steps, folder = spec.training.num_steps, spec.model_path.parent / BASELINE_FOLDER
    finished.report(BaselineAdvanced(0, num_steps))
    if finished.is_rank_zero:
        _forget_if_of_other_rows(finished.learner)
    finished.codistiller.context.ranks.barrier()  # no rank reads a checkpoint before that
    alone = lone_training(finished)
    best = _Best(alone, folder / spec.model_path.name)
    tenth = num_steps / _NUM_LENGTHS
    lengths = {math.ceil(tenth * times) for times in (0, 0.25, 0.5, *range(1, _NUM_LENGTHS))}
    alone.begin()
    if alone.num_steps in lengths - {0} and alone.is_under_way:  # a kill may have come after its checkpoint
        best.try_model()
    while alone.is_under_way and not finished.codistiller.votes_to_stop():
        alone.advance()
        if alone.num_steps in lengths and alone.is_under_way and not alone.is_summing:
            best.try_model()
            finished.report(BaselineAdvanced(alone.num_steps, num_steps))
    alone.end()
    if alone.is_under_way:
        return None
    best.try_model()
    return best.measured


def lone_training(finished: Training) -> Training:
    """On every rank: the training of the baseline of `finished`, as far as it has come. It saves no model."""
    spec = finished.learner.spec
    folder = spec.model_path.parent / BASELINE_FOLDER
    lone = _lone_spec(spec, folder, is_rank_zero=finished.is_rank_zero)
    alone = finished.another(lone, functools.partial(_join_nobody, result=lone.result))
    alone.saves_model = False
    return alone


def finished_baseline(learner: Learner) -> Measured | None:
    """What `train_baseline` has returned for the run and the rows of `learner`; None if it has not come to its end."""
    spec = learner.spec
    folder = spec.training_folder / BASELINE_FOLDER
    is_done = (folder / f"step-{spec.training.num_steps:08}").exists()
    return (
        _read(folder / _BEST_FILE)
        if is_done and _are_same(_noted_rows(spec), _digest_of_rows(learner))
        else None
    )


def _forget_if_of_other_rows(learner: Learner) -> None:
    """Its length was chosen on the validation rows, and its losses on these are paired with those of the other models."""
    spec, digest = learner.spec, _digest_of_rows(learner)
    if _are_same(noted := _noted_rows(spec), digest):
        return
    if noted is not None:  # earlier releases noted neither rows nor losses
        retire(spec.model_path.parent / BASELINE_FOLDER)
        forget(spec.training_folder / BASELINE_FOLDER)
    write_durably(spec.training_folder / _ROWS_FILE, digest.encode())


def _digest_of_rows(learner: Learner) -> str:
    """Of what decides on the rows of the site, wherever its files are."""
    task = learner.spec.task
    entries = [*task.data, *task.held_out]
    keys = task.model_dump_json(exclude={"data", "held_out"}, exclude_defaults=True)
    of_hub = [str(entry) for entry in entries if not entry.exists()]
    of_beginnings, of_rest = digest_of_data(entries, is_corpus=task.name == "language-model")
    told = keys, of_hub, of_beginnings, learner.offers.num_held_out
    return hashlib.sha256(ascii(told).encode()).hexdigest() + of_rest


def _are_same(noted: str | None, digest: str) -> bool:
    return noted is not None and noted != "" and digest.startswith(noted)


def _noted_rows(spec: GroupSpec) -> str | None:
    try:
        return (spec.training_folder / _ROWS_FILE).read_text(encoding="ascii", errors="replace")
    except FileNotFoundError:
        return None


def _lone_spec(spec: GroupSpec, folder: Path, *, is_rank_zero: bool) -> GroupSpec:
    """Its checkpoints are among those of the run, and go with them."""
    for former, present in MOVED_FOLDERS.items():
        with contextlib.suppress(OSError):  # usually there is nothing to move
            if not (folder.parent / present).exists():
                (folder.parent / former).rename(folder.parent / present)
    training_folder = spec.training_folder / BASELINE_FOLDER
    for path in (folder, training_folder):
        make_folder(path)
    if is_rank_zero and (described := spec.model_path.with_name(CONFIG_FILE)).exists():
        write_durably(folder / CONFIG_FILE, described.read_bytes())  # so that `evaluate` takes the folder
    rarely = {"evaluation_interval_steps": max(1, spec.training.num_steps)}
    lone: dict[str, Any] = {
        "training_folder": training_folder,
        "result": spec.result and spec.result.model_copy(update={"run_folder": folder, "is_alone": True}),
        "model_path": folder / spec.model_path.name,
        "training": spec.training.model_copy(update=rarely),
        "codistillation": CodistillationConfig(),
        "global_model": None,
        "teacher_tasks": {},
    }
    return pinned(spec).model_copy(update=lone)


def _join_nobody(model: nn.Module, **options: Any) -> Codistiller:
    return make_codistiller(model, CodistillationConfig(), exchange=None, teachers=[], **options)


class _Best:
    """Keeps the best model so far at `path`, and its figures beside the checkpoints. Only rank 0 does anything."""

    def __init__(self, alone: Training, path: Path) -> None:
        self._alone, self._path, self._has_draft = alone, path, False
        self._file = alone.learner.spec.training_folder / _BEST_FILE
        self.measured = _read(self._file) if path.exists() or path.with_suffix("").exists() else None

    def try_model(self) -> None:
        if not self._alone.is_rank_zero:
            return
        learner, model = self._alone.learner, self._alone.state.kept_model
        measured = measure(learner, model)
        if measured.loss < (math.inf if self.measured is None else self.measured.loss):
            self._file.unlink(missing_ok=True)  # a kill must not leave it with another model
            self._has_draft = save_model(
                model, self._path, learner.offers.save_folder, replaces_draft=self._has_draft
            )
            self._alone.write_kept_model(replaces_draft=self._has_draft)
            self._write(measured)
            self.measured = measured

    def _write(self, measured: Measured) -> None:
        arrays = {f"metric.{name}": np.array([value]) for name, value in measured.metrics.items()}
        arrays["loss"] = np.array([measured.loss])
        for name in _ROW_FIELDS:
            if (array := getattr(measured.losses, name, None)) is not None:
                arrays[name] = np.ascontiguousarray(array)
        write_durably(self._file, save(arrays))


def _read(path: Path) -> Measured | None:
    try:
        arrays = load_file(path)
    except SafetensorError, OSError:
        return None
    rows: dict[str, Any] = {name: arrays.pop(name) for name in _ROW_FIELDS if name in arrays}
    loss = float(arrays.pop("loss")[0])
    metrics = {name.removeprefix("metric."): float(value[0]) for name, value in arrays.items()}
    return Measured(RowLosses(**rows) if rows else loss, metrics)
