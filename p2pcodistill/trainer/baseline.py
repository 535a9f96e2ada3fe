"""The baseline: after its run, a site trains the same task alone, and compares the two models on its validation data."""

from __future__ import annotations

from typing import Any

from torch import nn

from p2pcodistill.codistill.codistiller import Codistiller
from p2pcodistill.config.site import CodistillationConfig, GroupSpec
from p2pcodistill.files.atomic import write_durably
from p2pcodistill.group.joining import make_codistiller
from p2pcodistill.runfolder import BASELINE_FOLDER, CONFIG_FILE
from p2pcodistill.tasks.base import pinned
from p2pcodistill.telemetry.training_events import BaselineAdvanced, BaselineCompared
from p2pcodistill.trainer.loop import Training


def train_baseline(finished: Training, spec: GroupSpec) -> None:
    """On every rank: train what `finished` has trained with `spec`, without peers, and report the comparison.

    The baseline has the same seeds, steps and batches, and a folder of its own, from which it resumes after a stop.
    """
    config, is_lead = spec.training, finished.is_lead
    folder = spec.model_path.parent / BASELINE_FOLDER
    own = {"training_folder": folder / "training", "model_path": folder / spec.model_path.name}
    own["training_folder"].mkdir(parents=True, exist_ok=True)
    if is_lead and (described := spec.model_path.with_name(CONFIG_FILE)).exists():
        write_durably(folder / CONFIG_FILE, described.read_bytes())  # so that `evaluate` takes the folder
    lone: dict[str, Any] = {
        "codistillation": CodistillationConfig(),
        "global_model": None,
        "teacher_tasks": {},
    }
    alone = finished.another(pinned(spec).model_copy(update=own | lone), _join_nobody)
    finished.report(BaselineAdvanced(alone.num_steps, config.num_steps))
    alone.begin()
    while alone.is_under_way and not finished.is_told_to_stop():
        alone.advance()
        if alone.num_steps % config.evaluation_interval_steps == 0:
            finished.report(BaselineAdvanced(alone.num_steps, config.num_steps))
    alone.end()
    if is_lead and not alone.is_under_way:
        finished.report(_compare(finished, alone))


def _join_nobody(model: nn.Module, **options: Any) -> Codistiller:
    return make_codistiller(model, CodistillationConfig(), exchange=None, teachers=[], **options)


def _compare(finished: Training, alone: Training) -> BaselineCompared:
    evaluation = alone.evaluate(alone.kept_model)
    metrics = {name: float(value) for name, value in evaluation.metrics.items()}
    if "accuracy" not in metrics or not finished.learner.offers.predicts_classes:
        return BaselineCompared(float(evaluation.loss), metrics)
    together_N, alone_N = (
        predicted.probabilities_NC.argmax(1) == predicted.labels_N
        for predicted in (training.predict(training.kept_model) for training in (finished, alone))
    )
    num_won, num_lost = int((together_N & ~alone_N).sum()), int((alone_N & ~together_N).sum())
    return BaselineCompared(float(evaluation.loss), metrics, len(alone_N), num_won, num_lost)
