"""The part of a model that sites exchange: all its tensors or only the trainable ones, in either case without the site's
local tensors.

The trained tensors, the exchanged tensors and the teacher's model are separate things. If only the trainable tensors are
exchanged, frozen weights are not sent: a teacher is a copy of the model that shares them with the student, and the
model's schema has a hash of them instead. Local tensors are not sent either, but may be trained, and no hash covers them
(see `local`). Teachers, publishers and moving averages all work on a part, so each may have a model of its own.
"""

from __future__ import annotations

import contextlib
import functools
import glob
import hashlib
import unicodedata
from collections.abc import Callable, Collection, Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from numbers import Integral
from typing import Any, Literal, TypeAlias

import msgpack
import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _NormBase
from torch.nn.utils.parametrize import ParametrizationList

from p2pcodistill.core.checkpoint.base_tag import BaseTag
from p2pcodistill.core.checkpoint.codec.decoder import can_decode_shard
from p2pcodistill.core.checkpoint.snapshot import (
    FROZEN,
    ModuleIndex,
    Schema,
    Snapshot,
    copy_state,
    own_names,
    own_state,
    own_tensors,
    read_state,
    unwrap,
)
from p2pcodistill.core.distributed.full_tensors import LazyFullTensor, gather_to_rank0
from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.distributed.shards import Cut, full_tensor, local_shard_like, shard_slices, to_local
from p2pcodistill.core.models.copying import copy_frozen, in_training_mode
from p2pcodistill.core.models.frozen import describe_frozen
from p2pcodistill.core.models.garbage import without_collections
from p2pcodistill.core.models.local import (
    find_local,
    has_local_head,
    has_local_inputs,
    has_local_tokens,
    is_small_buffer,
)
from p2pcodistill.core.models.sharding import copy_sharded, has_shards, make_like, reshard
from p2pcodistill.core.models.subclasses import strip_metadata
from p2pcodistill.core.words import some_of
from p2pcodistill.errors import ConfigError

Published: TypeAlias = Literal["all", "trained"]
"""What of a model travels."""


def feature_names(given: Iterable[str] | None) -> list[str]:
    """The `features` of `join`, without what a file's encoding or padding adds to a name. Raises ConfigError."""
    if given is None:
        return []
    is_list = isinstance(given, Iterable) and not isinstance(given, str | bytes | set | frozenset | Tensor)
    names = [*given] if is_list else []
    if not is_list or not all(isinstance(name, str | Integral | tuple) for name in names):
        raise ConfigError(
            "features= takes the names of the inputs, in their order: pass a list, such as list(frame.columns)"
        )
    return [unicodedata.normalize("NFC", str(name)).removeprefix("\ufeff").strip() for name in names]


@dataclass(slots=True)
class _Found:
    """What is known of a part, as long as it `is_open`."""

    is_open: bool = False
    modules: ModuleIndex | None = None
    snapshot: Snapshot | None = None


@dataclass(frozen=True)
class ModelPart:
    """A module, and the names of those of its tensors that are exchanged; None for all. `module` is not wrapped itself.

    `digest` describes the frozen weights; "" if all are exchanged. `make_copy` builds another such module, if it cannot
    be copied.
    """

    module: nn.Module
    names: frozenset[str] | None = None
    digest: str = ""
    _versions: dict[str, int] = field(default_factory=dict, repr=False)
    make_copy: Callable[[], nn.Module] | None = None
    marks: tuple[str, ...] = ()
    """Names of empty tensors in its snapshots, which hold digests of what else all sites must have in common."""
    base_tag: BaseTag | None = None
    """What the digest does not say of frozen weights and adapters."""
    local: frozenset[str] = frozenset()
    """The names of the site's own tensors. They are not among `names`, and do not count as frozen."""
    _found: _Found = field(default_factory=_Found, init=False, repr=False, compare=False)

    @classmethod
    def of(
        cls, model: nn.Module | ModelPart, published: Published = "all", patterns: Sequence[str] = ()
    ) -> ModelPart:
        """The exchanged part of `model`, whose local tensors match `patterns`. Raises ConfigError if it is empty."""
        if isinstance(model, ModelPart):
            return model
        module = unwrap(model)
        reshard(module)
        local = find_local(module, patterns)
        if local and published == "all":  # what the model's `state_dict` leaves out has never travelled
            local |= dict(own_tensors(module)).keys() - own_state(module).keys()
        tensors = {name: tensor for name, tensor in own_tensors(module) if name not in local}
        weights = {name: tensor for name, tensor in tensors.items() if isinstance(tensor, nn.Parameter)}
        is_whole = published == "all" or not any(map(_is_frozen_weight, weights.values()))
        if is_whole and not local:
            return cls(module, base_tag=describe_frozen(module, {})[1])
        names = frozenset(tensors)
        if not is_whole:
            names &= {*map(own_names(module), _trained_names(module))}
        if local and names.isdisjoint(weights):
            raise ConfigError(
                f"the local patterns ({', '.join(patterns)}) leave no trained weight to exchange: narrow them, or train "
                "other layers as well"
            )
        if not (local or any(parameter.requires_grad for parameter in module.parameters())):
            raise ConfigError(
                "no weight of the model is trained: let those that should be have requires_grad=True, and call "
                "p2pcodistill.join after that"
            )
        frozen = dict(_frozen_tensors(module, names | local))
        digest, base_tag = describe_frozen(module, frozen, local)
        part = cls(module, names, digest, _versions_of(frozen), base_tag=base_tag, local=local)
        part.schema()  # raises if the trained part cannot travel
        return part

    def of_teacher(self, model: nn.Module | ModelPart, published: Published) -> ModelPart:
        """The exchanged part of a teacher with another architecture. Its tensors are local where they have the name and
        shape of one of this site's local tensors."""
        if isinstance(model, ModelPart) or not self.local:
            return ModelPart.of(model, published)
        own = {name: tensor.shape for name, tensor in own_tensors(self.module) if name in self.local}
        fitting = [name for name, tensor in own_tensors(unwrap(model)) if own.get(name) == tensor.shape]
        return ModelPart.of(model, published, [*map(glob.escape, fitting)])

    def with_local(self) -> ModelPart:
        """For local use, which must never be published: a part that also has the local tensors that may change."""
        if self.names is None or not self.local:
            return self
        reshard(self.module)
        changing = {
            name
            for name, tensor in own_tensors(self.module)
            if tensor.layout == torch.strided and not _is_frozen_weight(tensor)
        }
        return replace(self, names=self.names | (self.local & changing), local=self.local - changing)

    def meaning(
        self,
        *,
        classes: Sequence[str] | None,
        vocabulary: Mapping[str, int] | None,
        features: Sequence[str] = (),
    ) -> ModelPart:
        """The same part, whose schema also says what the model's classes, tokens and features are, as far as they are
        known, and are not the site's own."""
        if classes and has_local_head(self.module, self.local, len(classes)):
            classes = None
        if vocabulary and has_local_tokens(self.module, self.local, len(vocabulary)):
            vocabulary = None
        if features and has_local_inputs(self.module, self.local, len(features)):
            features = ()
        known = {
            "feature_names": sorted(features),
            "feature_order": [*features],
            "classes": classes and [*map(str, classes)],
            "tokenizer": vocabulary and sorted(vocabulary.items()),
        }
        digests = {
            kind: hashlib.sha256(msgpack.packb(value)).hexdigest() for kind, value in known.items() if value
        }
        return replace(
            self, marks=tuple(f"p2pcodistill.{kind}_{digest[:32]}" for kind, digest in digests.items())
        )

    def with_digest_of(self, broadcast_object: Callable[[object], Any]) -> ModelPart:
        """The same part, with the digest of rank 0."""
        if not self.digest or self.base_tag is None:
            return self
        digest, tag = broadcast_object([self.digest, self.base_tag.to_bytes()])
        return replace(self, digest=digest, base_tag=BaseTag.from_bytes(tag))

    @functools.cached_property
    def is_sharded(self) -> bool:
        """Whether each rank only holds a part of the weights. Then all ranks have to run it, and take its snapshots."""
        return has_shards(self.module)

    @contextlib.contextmanager
    def opened(self) -> Iterator[None]:
        """For work on the weights: the module is `in_training_mode`, and is only searched once, however often it is read.
        So tensors may only change in place, and neither the module nor any code of the script may run."""
        if (found := self._found).is_open:
            yield
            return
        with without_collections(), in_training_mode(self.module):
            found.is_open = True
            try:
                yield
            finally:
                found.is_open, found.modules, found.snapshot = False, None, None

    def state(self, *, keep_vars: bool = False) -> dict[str, Any]:
        """The exchanged tensors, by name: the module's own, as they are now. Of sharded ones, this rank's parts.

        With `keep_vars`, other parameters are not detached, so they follow the module to another device or dtype.
        """
        return {name: to_local(tensor) for name, tensor in self._state(keep_vars=keep_vars).items()}

    def tensors(self) -> dict[str, Tensor]:
        """Like `state` with `keep_vars`, but DTensors remain DTensors. Do not call it between the forward and backward
        pass of a sharded module."""
        return self._state(keep_vars=True)

    def parameters(self) -> dict[str, Tensor]:
        """All parameters of the module, as its optimizer knows them. Do not call it between the forward and backward
        pass of a sharded module."""
        return self._modules().parameters()

    def integers(self) -> dict[str, Tensor]:
        """Those of `state` that hold whole numbers. Unlike the others, one rank of FSDP2 may read these alone."""
        tensors = self.state().items() if not self.is_sharded else own_tensors(self.module)
        return {
            name: to_local(tensor)
            for name, tensor in tensors
            if not (tensor.is_floating_point() or tensor.is_complex())
            and (self.names is None or name in self.names)
        }

    def cut(self, tensors: Mapping[str, Tensor], *, but: Container[str] = ()) -> Iterator[tuple[str, Tensor]]:
        """Of each of these whole tensors, the part that is this rank's. Those in `but` are such parts already."""
        own = self._state() if self.is_sharded else {}
        for name, tensor in tensors.items():
            yield name, tensor if name in but else local_shard_like(tensor, own.get(name))

    def cuts(self) -> dict[str, Cut]:
        """The slices of this rank's shards, for the large tensors of a checkpoint of which it only has to decode its
        shard."""
        tensors = self.read().tensors if self.is_sharded else {}
        cuts = {name: shard_slices(tensor) for name, tensor in tensors.items() if can_decode_shard(tensor)}
        return {name: cut for name, cut in cuts.items() if cut is not None}

    def _modules(self) -> ModuleIndex:
        if self.is_sharded:
            reshard(self.module)
        modules = self._found.modules or ModuleIndex(self.module)
        if self._found.is_open:
            self._found.modules = modules
        return modules

    def _state(self, modules: ModuleIndex | None = None, *, keep_vars: bool | None = False) -> dict[str, Any]:
        """See `ModuleIndex.state`."""
        modules = modules or self._modules()
        if self.names is None:
            state = modules.state(keep_vars=keep_vars)
        else:
            own = ((name, each) for name, each in modules.tensors() if name in self.names)
            state = {name: each if keep_vars else each.detach() for name, each in own}
        is_plain = {*map(type, state.values())} <= {Tensor, nn.Parameter}
        return state if is_plain else {name: strip_metadata(each) for name, each in state.items()}

    def read(self, step: int = 0) -> Snapshot:
        """A snapshot with the module's own tensors instead of copies. Raises like `checkpoint.snapshot.take_snapshot`."""
        modules = self._modules()
        snapshot = self._found.snapshot or read_state(self._state(modules, keep_vars=None), modules, step)
        if self._found.is_open:
            self._found.snapshot = snapshot
        names = (FROZEN + self.digest, *self.marks) if self.digest else self.marks
        marks = {name: torch.empty(0, dtype=torch.uint8, device="cpu") for name in names}
        return replace(
            snapshot,
            step=step,
            tensors=snapshot.tensors | marks,
            buffers=snapshot.buffers | frozenset(marks),
            base_tag=self.base_tag,
        )

    def take_snapshot(self, step: int, *, on_device: bool = False) -> Snapshot:
        """A snapshot of this part, whose copies may still be in progress (see `checkpoint.snapshot.copy_state`)."""
        return copy_state(self.read(step), on_device=on_device)

    @contextlib.contextmanager
    def gathered(self, ranks: Ranks) -> Iterator[dict[str, LazyFullTensor] | None]:
        """On every rank: the module's tensors of this part for rank 0, sorted by name; see `full_tensors.gather_to_rank0`.
        Tied ones come once."""
        with in_training_mode(self.module):
            tensors = {name: each for name, each in self.tensors().items() if isinstance(each, Tensor)}
            with contextlib.suppress(ConfigError):  # a model that cannot travel can still be tested
                tensors = {name: each for name, each in self.read().tensors.items() if name in tensors}
            with gather_to_rank0(ranks, {name: tensors[name] for name in sorted(tensors)}) as wholes:
                yield wholes

    def help_with_snapshot(self) -> None:
        """What the other ranks do while one takes a snapshot of a sharded model."""
        for tensor in self.read().tensors.values():
            full_tensor(tensor)

    @property
    def can_run_before_backward(self) -> bool:
        """Whether another pass leaves the weights as a backward pass expects them. `max_norm` writes to them."""
        return not (self.is_sharded or any(getattr(part, "max_norm", None) for part in self.module.modules()))

    def schema(self) -> Schema:
        """What another site's part must have in common with this one."""
        return self.read().schema

    def copy(self, shard_dtype: torch.dtype | None = None, *, lent: Collection[Tensor] = ()) -> ModelPart:
        """The same part of a frozen copy, which shares with this module what is frozen and does not travel. A sharded one
        keeps its own matrices in `shard_dtype`. `local.SharedLocalTensors` lets it follow the local tensors. It need not
        have memory of its own for those that are `lent`."""
        reshard(self.module)
        if self.make_copy is not None:
            return self._in(make_like(self.module, self.make_copy))
        if any(isinstance(module, torch.jit.ScriptModule) for module in self.module.modules()):
            raise ConfigError(
                "the model is a TorchScript module, which cannot be copied for teachers: use the Python module"
            )
        shared = [
            tensor
            for name, tensor in (() if self.names is None else _frozen_tensors(self.module, self.names))
            if (
                _is_frozen_weight(tensor)
                if name in self.local
                else isinstance(tensor, nn.Parameter) or not is_small_buffer(tensor)
            )
        ]
        if self.is_sharded:
            return self._in(copy_sharded(self.module, shared=[*shared, *lent], dtype=shard_dtype))
        empty = {
            id(each): nn.Parameter(each.new_empty(0), False)
            if isinstance(each, nn.Parameter)
            else each.new_empty(0)
            for each in lent
        }
        return self._in(copy_frozen(self.module, shared=shared, replaced=empty))

    def _in(self, copied: nn.Module) -> ModelPart:
        return ModelPart(
            copied, self.names, self.digest, marks=self.marks, base_tag=self.base_tag, local=self.local
        )

    def check_frozen(self) -> None:
        """Raise ConfigError if weights that do not travel have changed since `of`: teachers share them.

        Cheap, unless something has been written to them since the last call.
        """
        if self.names is None:
            return
        if self.is_sharded:
            reshard(self.module)
        frozen = dict(_frozen_tensors(self.module, self.names | self.local))
        if new := frozen.keys() - self._versions.keys():
            is_trained = any(frozen[name].requires_grad for name in new)
            if is_trained or describe_frozen(self.module, frozen)[0] != self.digest:
                raise ConfigError(
                    f"the model has got new tensors since p2pcodistill.join ({some_of(new)}): make such changes before "
                    "join, or after finish()"
                )
        if any(isinstance(tensor, nn.Parameter) and tensor.requires_grad for tensor in frozen.values()):
            why = "now train"
        elif (versions := _versions_of(frozen)) != self._versions and describe_frozen(self.module, frozen)[
            0
        ] != self.digest:
            why = "have changed"
        else:
            self._versions.update(versions)
            return
        raise ConfigError(
            f"weights that were frozen when p2pcodistill.join was called {why}: call it when the model is as it will be "
            'trained, or with published="all"'
        )


def _trained_names(module: nn.Module) -> Iterator[str]:
    """Parameters that need a gradient, and the buffers that may change with them: those of the same modules and of their
    parametrizations, and the statistics that any norm measures."""
    for path, part in module.named_modules(remove_duplicate=False):
        trained = [
            name
            for name, parameter in part._parameters.items()
            if parameter is not None and parameter.requires_grad
        ]
        if isinstance(part, ParametrizationList) and trained:
            trained += [name for name, _ in part.named_buffers()]
        elif trained or (isinstance(part, _NormBase) and part.track_running_stats):
            trained += part._buffers
        for name in trained:
            yield f"{path}.{name}".lstrip(".")


def _frozen_tensors(module: nn.Module, names: frozenset[str]) -> Iterator[tuple[str, Tensor]]:
    return ((name, tensor) for name, tensor in own_tensors(module) if name not in names)


def _is_frozen_weight(tensor: Tensor) -> bool:
    return isinstance(tensor, nn.Parameter) and not tensor.requires_grad


def _versions_of(tensors: Mapping[str, Tensor]) -> dict[str, int]:
    """How often each tensor has been written to, as far as PyTorch counts it."""
    return {name: 0 if tensor.is_inference() else tensor._version for name, tensor in tensors.items()}
