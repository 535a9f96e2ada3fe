"""`p2pcodistill.load_weights`: gives a user's model the weights of a result, all of them or none."""

from __future__ import annotations

import math
import os
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Literal, TypeVar

import torch
from torch import Tensor, nn

from p2pcodistill.core.checkpoint.snapshot import own_state, own_tensors, unwrap
from p2pcodistill.core.diagnostics import warn
from p2pcodistill.core.distributed.shards import cut_like, to_local
from p2pcodistill.core.runfolder import BASELINE_FOLDER, CONSENSUS_FILE, KEPT_MODEL_FILE
from p2pcodistill.core.teachers.copying import in_training_mode
from p2pcodistill.core.teachers.sharding import reshard
from p2pcodistill.core.words import some_of
from p2pcodistill.errors import ConfigError, MalformedError, RunFolderError
from p2pcodistill.federated.results.changes import is_plain
from p2pcodistill.federated.results.kept import sample_of
from p2pcodistill.federated.results.weights import WeightsFile

_FILES = {
    "kept": (KEPT_MODEL_FILE, "whose script has called finish()"),
    "alone": (f"{BASELINE_FOLDER}/{KEPT_MODEL_FILE}", "with --baseline"),
    "consensus": (CONSENSUS_FILE, "with --average and --cross-site"),
}
_AS_AT_JOIN = "build the model as it was passed to join"
_ROUNDING = 0.01
"""One of the two models may have its frozen weights in bfloat16."""

Model = TypeVar("Model", bound=nn.Module)


def load_weights(
    model: Model, run_folder: str | os.PathLike[str], which: Literal["kept", "alone", "consensus"] = "kept"
) -> Model:
    """Load a result of a run into your model. It needs no node.

    Args:
        model: Built like the one that was passed to `join`, with the same frozen weights. It may be compiled, wrapped by
            DDP, or sharded by FSDP2; then call this on every rank.
        run_folder: The site's run folder, or the file itself.
        which: `"kept"` is the model that the site has ended with, `"alone"` the lone model of `--baseline`, and
            `"consensus"` the mean of `--cross-site`.

    Returns:
        `model`, in the mode and on the device that it had.

    Raises:
        RunFolderError: The file is missing or damaged.
        ConfigError: The model cannot take all that the file holds, or has other frozen weights. It is then unchanged.
    """
    if not isinstance(model, nn.Module):
        raise ConfigError(
            f"load_weights got a {type(model).__name__}: pass the torch.nn.Module that was passed to join"
        )
    file, module = _open(Path(run_folder).expanduser(), which), unwrap(model)
    reshard(module)
    with in_training_mode(module):
        own = dict(own_tensors(module))
        sources = {name: name for name in file.names} | file.header.aliases
        # A `state_dict` may have names of its own, which the consensus uses.
        if not sources.keys() <= own.keys():
            known = {*map(id, own.values())}
            own |= {
                name: each for name, each in own_state(module, keep_vars=True).items() if id(each) in known
            }
        _require_places(file, sources, own)
        _check_rest(file, sources, own)
        with torch.inference_mode():
            for name, source in sources.items():
                to_local(own[name]).copy_(cut_like(file.tensor(source), own[name]))
    return model


def _open(path: Path, which: str) -> WeightsFile:
    if which not in _FILES:
        raise ConfigError(f"load_weights knows no model {which!r}: choose one of {some_of(_FILES)}")
    name, condition = _FILES[which]
    if not (path.is_file() or (path / name).is_file()):
        raise RunFolderError(f"there is no {path / name}: give the run folder of a finished run {condition}")
    try:
        file = WeightsFile(path if path.is_file() else path / name)
    except MalformedError as error:
        raise RunFolderError(f"{error}: give a file that a run has written, and that you may read") from None
    if which != "kept" and file.header.kind not in ("", which):
        raise RunFolderError(f"{file.path} is not the {which!r} model: give the run folder")
    return file


def _require_places(file: WeightsFile, sources: Mapping[str, str], own: Mapping[str, Tensor]) -> None:
    frozen = [name for name, sample in file.header.unchanged.items() if sample]
    if unknown := {*sources, *frozen} - own.keys():
        advice = _AS_AT_JOIN
        if inner := _prefix(sources, own):
            advice = f"pass its submodule {inner!r}"
        elif outer := _prefix(own, [*sources, *file.header.unchanged]):
            advice = f"pass the module that has this one as {outer!r}"
        raise ConfigError(f"the model has no {some_of(unknown)} of {file.path}: {advice}")
    first_names = {id(own[name]): name for name in frozen}
    for name, source in sources.items():
        tensor, saved = own[name], file.tensor(source)
        first = first_names.setdefault(id(tensor), name)
        if isinstance(tensor, nn.Parameter) and sources.get(first) != source:
            raise ConfigError(
                f"the model ties {name!r} to {first!r}, but {file.path} does not: {_AS_AT_JOIN}"
            )
        if not is_plain(tensor):
            raise ConfigError(f"the model's {name!r} is lazy, packed or not in memory: {_AS_AT_JOIN}")
        if tensor.shape != saved.shape or not torch.can_cast(saved.dtype, tensor.dtype):
            raise ConfigError(
                f"{name!r} is {saved.dtype} {[*saved.shape]} in {file.path}, and {tensor.dtype} {[*tensor.shape]} in the "
                f"model: {_AS_AT_JOIN}, and run a batch through it if its buffers grow"
            )


def _prefix(short: Collection[str], long: Collection[str]) -> str | None:
    """The first path below which the `long` names have all the `short` ones."""
    first, names = next(iter(short), ""), {*long}
    paths = (name.removesuffix(f".{first}") for name in long if name.endswith(f".{first}"))
    return next((path for path in paths if all(f"{path}.{name}" in names for name in short)), None)


def _check_rest(file: WeightsFile, sources: Collection[str], own: Mapping[str, Tensor]) -> None:
    """The tensors that the file lacks have to be as they were in the run."""
    unchanged = file.header.unchanged
    covered = {id(own[name]) for name in (*sources, *unchanged) if name in own}
    if further := [name for name, each in own.items() if each.requires_grad and id(each) not in covered]:
        why = f"{file.path} has no {some_of(further)}"
        if not file.header.members:
            raise ConfigError(f"{why}: {_AS_AT_JOIN}")
        warn(f"{why}, so these stay as they are: they were local or frozen")
    for name, sample in unchanged.items():
        pairs = zip(sample, sample_of(own[name]) if name in own else (), strict=False)
        if not all(math.isclose(*pair, rel_tol=_ROUNDING, abs_tol=1e-6) for pair in pairs):
            raise ConfigError(
                f"{file.path} leaves out the frozen {name!r}, which had other values in the run: {_AS_AT_JOIN}, with "
                "the same pretrained weights or seed"
            )
