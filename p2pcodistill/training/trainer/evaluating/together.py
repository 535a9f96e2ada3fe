"""Loads the model, scores it, runs the sums, and writes their result."""

from __future__ import annotations

import hashlib
import json
import time
from pathlib import Path

import numpy as np

from p2pcodistill.assembly.config import GroupSpec
from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.distributed.stopping import StopVote
from p2pcodistill.core.files.atomic import write_durably
from p2pcodistill.core.group.exchange import GroupExchange
from p2pcodistill.core.runfolder import GLOBAL_MODEL_FILE
from p2pcodistill.errors import ConfigError, DataError
from p2pcodistill.federated.sums.asking import connect_sums
from p2pcodistill.federated.sums.config import EVALUATION_FILE
from p2pcodistill.federated.sums.events import SCORES_SUM, RowsLacking
from p2pcodistill.federated.sums.summing import Steps, Sums, SumSetup
from p2pcodistill.metrics.scores import Scores
from p2pcodistill.training.config.common_keys import HasLabels, ReadsTables
from p2pcodistill.training.regression.columns import Columns
from p2pcodistill.training.regression.summing import Summing
from p2pcodistill.training.tasks.device import choose_device
from p2pcodistill.training.tasks.folder import saved_module
from p2pcodistill.training.tasks.model_folder import find_model
from p2pcodistill.training.trainer.evaluating.rows import EvaluatedRows, Layout, read_rows
from p2pcodistill.training.trainer.evaluating.summing import SummedScores, sum_scores
from p2pcodistill.training.trainer.exact.summing import Summed, SumSeries

_LAYOUT = {"text_column", "label_column", "format"}


def evaluate_together(spec: GroupSpec, model: Path, data: list[Path]) -> None:
    """On rank 0: write EVALUATION_FILE into the run folder, unless the node is stopped first. Raises UserError."""
    assert spec.sums is not None, "the command has checked that"
    config, path = find_model(model, [])
    if (load := saved_module(config.name).load) is None:
        raise ConfigError(
            f"{model} has a model of the task {config.name}: name one of a built-in task with labels"
        )
    if config.name == spec.task.name:  # how this site's files are laid out
        config = config.model_copy(
            update={key: getattr(spec.task, key) for key in spec.task.local_keys & _LAYOUT}
        )
    saved = load(config, path, choose_device(spec.group, num_local_ranks=1, local_rank=0))
    exchange = GroupExchange(spec, is_rank_zero=True, max_frame_bytes=0)
    try:
        setup = SumSetup(spec.sums, connect_sums(exchange), spec.privacy is not None)
        sums = Sums(setup, Ranks(), StopVote(Ranks(), lambda: exchange.inbox().stop_requested), time.sleep)
        scores, digest = saved.evaluate(data, lambda _num_rows: _go_on(sums)), _digest_of(path)
        layout = Layout(
            config.format if isinstance(config, ReadsTables) else None,
            config.label_column if isinstance(config, HasLabels) else None,
            spec.task.group_column if isinstance(spec.task, ReadsTables) else None,
        )
        rows = read_rows(data, layout, scores, lambda: _go_on(sums))
        if layout.group_column and rows.rows.groups_N is None:
            raise DataError(
                f"the data lack {layout.group_column!r} (task.group_column), so the thresholds cannot count people: add "
                "that column"
            )
        summed = sums.wait(sum_with_members(sums, spec, digest, scores, rows))
        gone = (*spec.former.revoked, *spec.former.retired)
        if lacking := {name: why for name, why in summed.why_lacking.items() if why and name not in gone}:
            exchange.report(RowsLacking(lacking, []))
    except SystemExit:
        return
    finally:
        exchange.close()
    pooled = summed.result.pooled
    result = {
        "model": digest,
        "members": summed.members,
        "within_sites": pooled.within_sites,
        "has_earlier_part": summed.is_from_lost_disk,
        "min_rows": summed.result.min_rows,
        "has_classes": summed.result.have_classes,
        "has_accuracy": summed.result.have_accuracy,
        **{
            key: {
                "num_rows": of.num_rows,
                "metrics": {name: each.as_json() for name, each in of.metrics.items()},
            }
            for key, of in (("all_sites", pooled), ("this_site", scores))
        },
    }
    write_durably(spec.model_path.with_name(EVALUATION_FILE), json.dumps(result, indent=2).encode())


def sum_with_members(
    sums: Sums, spec: GroupSpec, model: str, scores: Scores, rows: EvaluatedRows
) -> Steps[Summed[SummedScores]]:
    """The scores of all members for the `model` with this digest. Raises DataError, also if only a few of any member's
    `rows` have changed since it evaluated any model."""
    assert spec.sums is not None, "the command has checked that"
    members = spec.place.members
    min_rows = spec.sums.min_rows if len(members) > 1 else 1  # a lone site discloses nothing
    if rows.fewest_people(np.array(scores.num_rows)) < min_rows:
        rows = EvaluatedRows(Columns({}, {}, np.zeros(0, np.int64)))

    def work(own: Columns, secret: bytes) -> Summing[SummedScores]:
        return sum_scores(scores, rows.fewest_people, adds=len(own) > 0, min_rows=min_rows, secret=secret)

    series = SumSeries(sums, spec, members, rows, f"{SCORES_SUM} {model}", heeds_privacy=False, kind="scores")
    return series.run(work)


def _go_on(sums: Sums) -> None:
    if sums.has_stop_request():
        raise SystemExit(0)


def _digest_of(path: Path) -> str:
    """The same at all sites with this model. The files of a global one may differ in what is a site's own."""
    digest, described = hashlib.sha256(), path / GLOBAL_MODEL_FILE
    if described.is_file():
        try:
            return str(json.loads(described.read_bytes())["digest"])[:32]
        except ValueError, LookupError, TypeError:
            raise ConfigError(f"{described} is damaged: copy the model's folder again") from None
    for file in (
        [path] if path.is_file() else sorted(path.rglob("*.safetensors")) or sorted(path.glob("*.json"))
    ):
        with file.open("rb") as opened:
            digest.update(hashlib.file_digest(opened, "sha256").digest())
    return digest.hexdigest()[:12]
