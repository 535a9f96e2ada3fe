"""The ranks' side of `node --evaluate`: they score a saved model on the site's data, and sum that with the others."""

from __future__ import annotations

import hashlib
import json
import time
from pathlib import Path

import torch

from p2pcodistill.codistill.consensus import Agreement
from p2pcodistill.config.site import GroupSpec
from p2pcodistill.config.sums import EVALUATION_FILE
from p2pcodistill.errors import ConfigError
from p2pcodistill.files.atomic import write_durably
from p2pcodistill.group.device import choose_device
from p2pcodistill.group.exchange import GroupExchange
from p2pcodistill.metrics.pooled import part_of, pool
from p2pcodistill.runfolder import GLOBAL_MODEL_FILE
from p2pcodistill.sums.summing import Sums, SumSetup
from p2pcodistill.tasks.folder import saved_module
from p2pcodistill.tasks.model_folder import find_model
from p2pcodistill.telemetry.sum_events import SCORES_SUM, RowsLacking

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
    exchange = GroupExchange(spec, is_lead=True, max_frame_bytes=0)
    try:
        setup = SumSetup(spec.sums, exchange.sums, spec.privacy is not None)
        sums = Sums(
            setup, Agreement([], None, num_columns=0), lambda: exchange.inbox().stop_requested, time.sleep
        )
        scores, digest = saved.evaluate(data, lambda _num_rows: _go_on(sums)), _digest_of(path)
        part = torch.tensor(part_of(scores), dtype=torch.float64)
        total = sums.wait(sums.add(f"{SCORES_SUM} {digest}", part, num_rows=scores.num_rows))
        lacking = {name: why for name in (*total.present, *total.absent) if (why := total.why_lacking(name))}
        if lacking and total.members:
            exchange.report(RowsLacking(lacking, []))
    except SystemExit:
        return
    finally:
        exchange.close()
    if not total.members:
        raise ConfigError(
            "too few members may add their scores: see sums.min_rows, sums.min_members and [privacy] in their files"
        )
    pooled = pool(total.tensor.tolist())
    result = {
        "model": digest,
        "members": total.members,
        "within_sites": pooled.within_sites,
        "has_earlier_part": total.has_changed,
        **{
            key: {
                "num_rows": of.num_rows,
                "metrics": {name: each.as_json() for name, each in of.metrics.items()},
            }
            for key, of in (("all_sites", pooled), ("this_site", scores))
        },
    }
    write_durably(spec.model_path.with_name(EVALUATION_FILE), json.dumps(result, indent=2).encode())


def _go_on(sums: Sums) -> None:
    if sums.hears_stop():
        raise SystemExit(0)


def _digest_of(path: Path) -> str:
    """The same at all sites with this model. The files of a global one may differ in what is a site's own."""
    digest, described = hashlib.sha256(), path / GLOBAL_MODEL_FILE
    if described.is_file():
        try:
            return str(json.loads(described.read_bytes())["digest"])[:32]
        except (ValueError, LookupError, TypeError):
            raise ConfigError(f"{described} is damaged: copy the model's folder again") from None
    for file in (
        [path] if path.is_file() else sorted(path.rglob("*.safetensors")) or sorted(path.glob("*.json"))
    ):
        with file.open("rb") as opened:
            digest.update(hashlib.file_digest(opened, "sha256").digest())
    return digest.hexdigest()[:12]
