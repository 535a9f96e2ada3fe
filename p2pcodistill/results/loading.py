"""`p2pcodistill.load_weights`: gives a user's model the weights of a result, all of them or none.

Each tensor of the model is loaded, shown to be what the run had, or named. Only what is packed passes in silence.
"""

from __future__ import annotations

import os
from collections.abc import Collection
from pathlib import Path
from typing import Literal

import torch
from torch import Tensor, nn

from p2pcodistill.core.checkpoint.snapshot import own_names, own_state, own_tensors, unwrap
from p2pcodistill.core.diagnostics import warn
from p2pcodistill.core.distributed.full_tensors import fill_local_shard
from p2pcodistill.core.models.copying import in_training_mode
from p2pcodistill.core.models.sharding import reshard
from p2pcodistill.core.words import some_of
from p2pcodistill.errors import ConfigError, MalformedError, RunFolderError
from p2pcodistill.results.changes import is_plain, is_writable, transient_buffers
from p2pcodistill.results.fingerprints import are_same, fingerprint_of, has_samples, is_packed
from p2pcodistill.results.opening import open_result
from p2pcodistill.results.weights import Fingerprint, WeightsFile, digest_of

_AS_AT_JOIN = "build the model as it was passed to join"


def load_weights[Model: nn.Module](
    model: Model, run_folder: str | os.PathLike[str], which: Literal["kept", "alone", "consensus"] = "kept"
) -> Model:
    """Load the final weights of a run into your model, in place. This needs no node.

    Args:
        model: A model built like the one passed to `join`, with the same frozen weights. It may be compiled, wrapped
            in DDP or sharded with FSDP2; then call this on every rank.
        run_folder: The site's run folder, or the path of a weights file in it.
        which: `"kept"` is the site's final model, `"alone"` the local-only baseline of `--baseline`, and
            `"consensus"` the mean of the members' models from `--cross-site`.

    Returns:
        `model`, on the same device and in the same train or eval mode as before.

    Raises:
        RunFolderError: The file is missing or damaged.
        ConfigError: The model's tensors do not match the file, or its frozen weights differ from those of the run.
            The model is then left unchanged.

    Examples:
        ```python
        model = p2pcodistill.load_weights(make_model(), "runs/run-berlin").eval()
        ```
    """
    if not isinstance(model, nn.Module):
        raise ConfigError(
            f"load_weights got a {type(model).__name__}: pass the torch.nn.Module that was passed to join"
        )
    reshard(module := unwrap(model))
    try:
        files = open_result(Path(run_folder).expanduser(), which)
        with in_training_mode(module):
            _Loading(module, *files).run()
    except MalformedError as error:
        raise RunFolderError(f"{error}: give a file that a run has written, and that you may read") from None
    return model


class _Loading:
    """Of `file` into `module`. A consensus takes the place of its tensors in the `kept` model, if there is that."""

    def __init__(self, module: nn.Module, file: WeightsFile, kept: WeightsFile | None) -> None:
        self._own = own = dict(own_tensors(module))
        self._module, self._transient, self._path = module, transient_buffers(module), file.path
        self._header = header = (kept or file).header
        renamed: dict[str, str] = {}
        if not file.tensors.keys() <= own.keys():  # a `state_dict` may have names of its own
            names = {id(each): name for name, each in reversed(own.items())}
            state = own_state(module, keep_vars=True)
            renamed = {
                name: names[id(state[name])] for name in state.keys() - own if id(state[name]) in names
            }
        aliases = {renamed.get(name, name): renamed.get(to, to) for name, to in header.aliases.items()}
        given = {renamed.get(name, name): each for name, each in file.tensors.items()}
        given = {aliases.get(name, name): each for name, each in given.items()}
        self._stored = ({} if kept is None else kept.tensors) | given
        self._buffers = {name: self._stored.pop(name) for name in header.buffers if name in self._stored}
        self._sources = {name: name for name in self._stored} | aliases
        self._left_out: dict[str, Fingerprint | tuple[float, ...] | None] = header.unchanged | header.left_out
        if not {*aliases.values()} <= self._stored.keys():
            raise MalformedError(f"{file.path} is damaged: it ties tensors that it lacks")
        self._spared: set[str] = set()  # these stay as they are, without a refusal
        # Whether tensors are left out that no header describes.
        self._is_partial = kept is None and bool(header.members or header.marks)
        if kept is not None:
            # Another member may have trained what was frozen here.
            thawed = {id(own[name]) for name in given.keys() & self._left_out.keys() & own.keys()}
            self._left_out = {
                name: each for name, each in self._left_out.items() if id(own.get(name)) not in thawed
            }
            self._spare_local(given.keys())

    def _spare_local(self, averaged: Collection[str]) -> None:
        """A consensus is also for models with other local tensors. Files of 0.9.0 do not say which these are."""
        local = self._header.local
        for name in self._sources.keys() - averaged if local is None else local:
            own, stored = self._own.get(name), self._stored.get(self._sources.get(name, ""))
            self._is_partial |= own is None
            if stored is None:
                fits = own is not None and self._is_same(own, self._left_out.get(name))
            else:
                fits = own is not None and is_writable(own) and own.shape == stored.shape
            if not fits:
                self._spared.add(name)
                self._sources.pop(name, None)
                self._left_out.pop(name, None)

    def run(self) -> None:
        self._require_places()
        self._require_same_rest()
        with torch.inference_mode():
            for name, source in self._sources.items():
                fill_local_shard(self._own[name], self._stored[source])
        self._load_buffers()
        if spared := self._spared & self._own.keys():
            warn(
                f"{self._path} has no {some_of(spared)}, so these stay as they are: they were local or frozen, and may "
                "differ from those of the run"
            )
        told, own = self._header.transient, self._transient
        if other := [name for name in told.keys() & own if not self._is_same(own[name], told[name])]:
            warn(
                f"the non-persistent {some_of(other)} had other values throughout the run: if predictions depend on them, "
                f"{_AS_AT_JOIN}"
            )

    def _load_buffers(self) -> None:
        """Those that are not persistent may have grown in training, or have been made there."""
        own_name = own_names(self._module)
        parts = {own_name(f"{path}._".lstrip("."))[:-1]: part for path, part in self._module.named_modules()}
        for name, stored in self._buffers.items():
            own, last = self._transient.get(name), name.rpartition(".")[2]
            if own is not None and is_writable(own) and own.shape == stored.shape:
                with torch.inference_mode():
                    fill_local_shard(own, stored)
            elif (part := parts.get(name.removesuffix(last))) is not None and name not in self._own:
                like = next(iter(self._own.values()), None) if own is None else own
                values = stored.tensor().to("cpu" if like is None or like.is_meta else like.device)
                vars(part).pop(last, None)  # such as a None in its place
                part.register_buffer(last, values, persistent=False)

    def _require_places(self) -> None:
        own, path, sources = self._own, self._path, self._sources
        frozen = [name for name, told in self._left_out.items() if told]
        if unknown := {*sources, *frozen} - own.keys():
            advice = _AS_AT_JOIN
            if inner := _prefix(sources, own):
                advice = f"pass its submodule {inner!r}"
            elif outer := _prefix(own, [*sources, *self._left_out]):
                advice = f"pass the module that has this one as {outer!r}"
            raise ConfigError(f"the model has no {some_of(unknown)} of {path}: {advice}")
        first_names = {id(own[name]): name for name in frozen}
        for name, source in sources.items():
            tensor, saved = own[name], self._stored[source]
            first = first_names.setdefault(id(tensor), name)
            # Moving a model to a GPU separates shared buffers.
            if sources.get(first) != source and (
                isinstance(tensor, nn.Parameter)
                or first not in sources
                or digest_of([("", saved)]) != digest_of([("", self._stored[sources[first]])])
            ):
                raise ConfigError(f"the model ties {name!r} to {first!r}, but {path} does not: {_AS_AT_JOIN}")
            if not is_writable(tensor):
                raise ConfigError(
                    f"the model's {name!r} is lazy, packed, an expanded view or not in memory: {_AS_AT_JOIN}"
                )
            if tensor.shape != saved.shape or not torch.can_cast(saved.dtype, tensor.dtype):
                raise ConfigError(
                    f"{name!r} is {saved.dtype} {[*saved.shape]} in {path}, and {tensor.dtype} {[*tensor.shape]} in the "
                    f"model: {_AS_AT_JOIN}, and run a batch through it if its buffers grow"
                )

    def _require_same_rest(self) -> None:
        """The tensors that the file lacks have to be as they were in the run."""
        own, left_out = self._own, self._left_out
        covered = {id(own[name]) for name in (*self._sources, *left_out, *self._spared) if name in own}
        further = {name for name, each in own.items() if id(each) not in covered and not is_packed(each)}
        if further and not self._is_partial:
            raise ConfigError(f"{self._path} has no {some_of(further)}: {_AS_AT_JOIN}")
        self._spared |= further
        self._spared |= {name for name, told in left_out.items() if told and own[name].is_meta}  # offloaded
        for name, told in left_out.items():
            if told and not self._is_same(own[name], told):
                raise ConfigError(
                    f"{self._path} leaves out the frozen {name!r}, which had other values in the run: {_AS_AT_JOIN}, with "
                    "the same pretrained weights or seed"
                )

    @staticmethod
    def _is_same(tensor: Tensor, told: Fingerprint | tuple[float, ...] | None) -> bool:
        """True also if the numbers of either cannot be read."""
        if not told or nn.parameter.is_lazy(tensor):
            return not told
        if isinstance(told, tuple):
            return is_packed(tensor) or not is_plain(tensor) or has_samples(tensor, told)
        return (found := fingerprint_of(tensor)) is None or are_same(told, found)


def _prefix(short: Collection[str], long: Collection[str]) -> str | None:
    """The first path below which the `long` names have all the `short` ones."""
    first, names = next(iter(short), ""), {*long}
    paths = (name.removesuffix(f".{first}") for name in long if name.endswith(f".{first}"))
    return next((path for path in paths if all(f"{path}.{name}" in names for name in short)), None)
