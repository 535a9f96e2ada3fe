"""What `node --check` finds out about a built-in task: its data, its model, and whether disk and memory suffice."""

from __future__ import annotations

import shutil
from typing import Any

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.assembly.plan import SitePlan
from p2pcodistill.cli.hooks import Findings
from p2pcodistill.core.group.host_memory import require_memory
from p2pcodistill.core.runfolder import RunPaths, is_locked
from p2pcodistill.core.words import counted
from p2pcodistill.errors import RunFolderError
from p2pcodistill.training.commands.memory import ModelSize, needed_bytes
from p2pcodistill.training.config.sum_terms import what_is_missed, what_the_task_sums
from p2pcodistill.training.config.sums import fits_exactly
from p2pcodistill.training.tasks.data_summary import example_of, overview_of, summarise_data
from p2pcodistill.training.tasks.preflight import is_read_early, rehearse

_CHECKPOINT_BYTES = 3 * 12
"""Three training checkpoints, per parameter: with Adam, each has the weights and two moments in float32."""
_GLOBAL_MODEL_BYTES = 3 * 6 + 4
"""In each of those, the common start in float32 and the site's contribution in float16; and the start that is in use."""
_FRAME_BYTES = 4
"""Two keyframes of fp16 per parameter and site: a new one is stored before the old one is removed."""


def check_task(config: NodeConfig, plan: SitePlan) -> Findings:
    """Raises UserError or OSError if the workers could not start."""
    data, training = _check_workers(config, plan, is_running=is_locked(plan.run_folder))
    columns = overview_of(plan.task)
    summary = "; ".join(data[:1] + example_of(plan.task))
    in_order = "its settings and key are in order. Its data will only be read then."
    if columns.doubts:
        in_order = "its settings and key are in order, but see the warnings about its data."
    elif data or is_read_early(config.task):
        in_order = "its settings, key and data are in order."
    of_site = [*filter(None, [summary]), *data[1:], *columns.lines, *columns.warnings]
    summed = (f"sums: {line}" for line in what_the_task_sums(config))
    return Findings(
        of_site, [*filter(None, [training, _length(config), *summed, what_is_missed(config)])], in_order
    )


def _length(config: NodeConfig) -> str | None:
    """How the length of the run is found, if that goes by passes over the rows."""
    training = config.training
    if not training.num_passes:
        return None
    passes = "pass" if training.num_passes == 1 else "passes"
    return (
        f"length: {training.num_passes:g} {passes} over the training rows of all members, "
        f"which are summed at the start, and at least {training.num_steps} steps; training.num_steps sets another"
    )


def _check_workers(config: NodeConfig, plan: SitePlan, *, is_running: bool) -> tuple[list[str], str]:
    """What there is to know of the data, and what the workers will train on. (Of the latter nothing while they are running,
    because finding out would take memory that they need.) Raises UserError if they could not start, or if the disk or
    the memory is too small."""
    from p2pcodistill.assembly.joining import capacity_of
    from p2pcodistill.core.models.part import ModelPart
    from p2pcodistill.training.tasks.base import make_model
    from p2pcodistill.training.tasks.device import choose_device, choose_precision
    from p2pcodistill.training.tasks.offers import Offers

    is_exact = fits_exactly(config)
    task = _load_whole_task(config, plan) if config.task.starts_alike and not is_exact else None
    if is_exact:
        data = rehearse(config, plan.task, plan.run_folder)
    elif task is None:
        sizes = {"batch_size": config.training.batch_size, "num_ranks": config.group.num_ranks}
        data = summarise_data(plan.task, **sizes)
    else:
        data = list(Offers.of(task).description_lines)
    if is_running:
        return data, ""
    device = choose_device(config.group, num_local_ranks=config.group.num_ranks, local_rank=0)
    choose_precision(config.training, device)
    if is_exact:
        return data, ""
    num_ranks = config.group.num_ranks
    where = "the CPU" if device.type == "cpu" else counted(num_ranks, "GPU")
    model = make_model(plan.task) if task is None else task.make_model()
    if model is None:
        return data, f"trains on {where}"
    num_parameters = sum(parameter.numel() for parameter in model.parameters() if parameter.requires_grad)
    if num_parameters and config.training.num_steps and not plan.task.exchanges_predictions:
        published = "trained" if task is None else Offers.of(task).published
        capacity_of(ModelPart.of(model, published).read(), plan.exchange_spec()).require_frames_fit()
    _require_space(config, plan, num_parameters)
    num_others = 0 if plan.task.exchanges_predictions else len(plan.teachers)
    size = ModelSize.of(model)
    require_memory(
        needed_bytes(config, size, num_others=num_others, is_on_cpu=device.type == "cpu"), size.num_trained
    )
    return data, f"trains {num_parameters:,} parameters on {where}"


def _load_whole_task(config: NodeConfig, plan: SitePlan) -> Any:
    """The task of sites that start alike. This reads the data as the workers do, and gets the tokenizer from the hub."""
    import torch

    from p2pcodistill.training.tasks.base import load_task

    spec = plan.group_spec(RunPaths(plan.run_folder), link_address="", link_token="")
    return load_task(spec, rank=0, num_ranks=config.group.num_ranks, device=torch.device("cpu"))


def _require_space(config: NodeConfig, plan: SitePlan, num_parameters: int) -> None:
    """Raise RunFolderError if the disk has no room for the checkpoints of a model."""
    parent = next(folder for folder in (plan.run_folder, *plan.run_folder.parents) if folder.exists())
    held_bytes = sum(file.stat().st_size for file in plan.run_folder.rglob("*") if file.is_file())
    per_parameter = _CHECKPOINT_BYTES + _FRAME_BYTES * (1 + len(plan.teachers))
    if config.global_model is not None and config.training.num_steps:
        per_parameter += _GLOBAL_MODEL_BYTES
    needed_bytes = num_parameters * per_parameter - held_bytes
    free_bytes = shutil.disk_usage(parent).free
    if free_bytes < needed_bytes:
        raise RunFolderError(
            f"the disk with the run folder {plan.run_folder} has {free_bytes / 1e9:.2g} GB left, but checkpoints of "
            f"{num_parameters:,} parameters need about {needed_bytes / 1e9:.2g} GB: make room, or choose another run_folder"
        )
