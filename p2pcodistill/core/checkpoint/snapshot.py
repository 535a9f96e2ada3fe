"""Snapshots: copies of a model's state dict after one step, usually on the CPU. Every published checkpoint starts as one.

Names are those of the user's own module, without the prefixes that DDP (`module.`) or `torch.compile` (`_orig_mod.`) add,
so that sites may wrap the same model differently. Persistent buffers are included, because a teacher runs in eval mode,
with the statistics it was trained with. Tied tensors are recognised by identity and sent once.
"""

from __future__ import annotations

import functools
import glob
import hashlib
import itertools
import math
import re
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Literal, TypeAlias
from urllib.parse import unquote

import msgpack
import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from p2pcodistill.core.checkpoint.base_tag import BaseTag
from p2pcodistill.core.checkpoint.slabs import host_copy, specs_of
from p2pcodistill.core.checkpoint.staging import CopyStream, DeviceToHostCopy
from p2pcodistill.core.distributed.devices import record_event
from p2pcodistill.core.distributed.shards import full_tensor, is_sharded, to_local
from p2pcodistill.errors import ConfigError, OtherArchitectureError, OtherColumnsError, SchemaMismatchError

START = "p2pcodistill.start"
"""Name of the tensor with the fingerprint of the model's initial weights (see `checkpoint.initial_weights`). It is no part
of the schema."""
MAX_TOLD_SAMPLES = 4
"""Values of each tensor that travel in it."""
METADATA = "p2pcodistill.note"
"""Name of the bytes that describe a contribution to a global model. They are no part of the schema either."""
MAX_METADATA_BYTES = 1 << 18
DRAFT_ROUNDING = 2.0**-11
"""The relative error of a weight in fp16, at most, unless it is below 6e-5."""
FROZEN = "p2pcodistill.frozen."
"""Begins the name of an empty tensor. The rest is the digest of the frozen weights, which do not travel."""
PREDICTIONS = "shared_predictions_"
"""Begins the name of a table of predictions. The rest is the digest of the examples that they are for."""
_DIGESTS = {
    PREDICTIONS: "exchange predictions on the same shared examples, in the same order and with the same classes",
    "classes_": "use the same classes, in the same order",
    "feature_names_": "pass join the same names as features=, or keep their first layer at home with local=",
    "feature_order_": "have their features in the same order: the names agree, so sort the columns alike",
    "columns_": "have the same columns, and the same task.categories and task.scales",
    FROZEN: "freeze the same weights of the same pretrained model, in the same revision and quantisation, "
    "and publish the same part of it",
    "tokenizer_": "use the same tokenizer",
    "vocabulary_": "use the same vocabulary",
}
"""What sites must have in common if a tensor is missing whose name holds a digest of it. If several are, the first is the
cause: a model for other classes also has other frozen weights, and another model often another tokenizer."""
_KEYWORDS = {"classes_": "classes", "feature_names_": "features", "tokenizer_": "vocabulary"}
"""Those of `join` that add such a tensor."""
_COLUMN_MARK = re.compile(r"column:(numbers|categories):(.*)", re.DOTALL)
_MAX_SHOWN_CHARS = 60
_MAX_PROPOSED = 4
_ADDED = "p2pcodistill."
"""Begins the names of the tensors that are not the model's."""
_RECOMPUTED = "_checkpoint_wrapped_module."
"""What activation checkpointing adds to the names of parameters, though not to those in a state dict."""
_SAVING_METHODS = ("state_dict", "_save_to_state_dict", "get_extra_state")
_USUAL_TYPES = {nn.Parameter, Tensor}
_SCHEMA_DOMAIN = b"p2pcodistill schema 1\0"


@dataclass(frozen=True, slots=True)
class Schema:
    """The names, shapes, dtypes and ties of a model's tensors. Two models need the same schema to load each other's
    weights."""

    tensors: Mapping[str, tuple[str, tuple[int, ...]]]
    """The dtype (as in `dtype_name`) and shape of each tensor, by name."""
    aliases: Mapping[str, str]
    """As in `Snapshot`."""
    base_tag: BaseTag | None = field(default=None, compare=False)
    """As in `Snapshot`. It is no part of the hash, and a frame's header does not show it."""

    @classmethod
    def of(
        cls,
        specs: Iterable[tuple[str, str, tuple[int, ...]]],
        aliases: Mapping[str, str],
        base_tag: BaseTag | None = None,
    ) -> Schema:
        """The schema of tensors with these names, dtypes and shapes. Raises SchemaMismatchError for a `START` or `METADATA`
        that no site could have."""
        tensors = {name: (dtype, shape) for name, dtype, shape in specs}
        said = tensors.pop(METADATA, None)
        if said is not None and (said[0] != "uint8" or math.prod(said[1]) > MAX_METADATA_BYTES):
            raise SchemaMismatchError(f"the tensor {METADATA!r} is not a contribution's metadata")
        told = tensors.pop(START, None)
        if told is not None and (
            told[0] != "float32" or math.prod(told[1]) > MAX_TOLD_SAMPLES * len(tensors)
        ):
            raise SchemaMismatchError(f"the tensor {START!r} is not one that tells the start of this model")
        return cls(tensors, aliases, base_tag)

    @property
    def num_elements(self) -> int:
        """Of all tensors."""
        return sum(math.prod(shape) for _, shape in self.tensors.values())

    @property
    def hash(self) -> bytes:
        """SHA-256 of the schema; the order of the tensors does not matter."""
        specs = sorted((name, dtype, shape) for name, (dtype, shape) in self.tensors.items())
        canonical: bytes = msgpack.packb((specs, sorted(self.aliases.items())))
        return hashlib.sha256(_SCHEMA_DOMAIN + canonical).digest()

    def check(self, theirs: Schema, *, is_header: bool = False) -> None:
        """Raise SchemaMismatchError unless `theirs` is the same, naming the first tensor that differs.

        With `is_header`, `theirs` comes from a frame's header, which lacks the `base_tag`. The frozen weights then have
        to be checked again once that tag is known.
        """
        tags = (self.base_tag, theirs.base_tag) if self.base_tag and theirs.base_tag else None
        if (is_header and self.base_tag) or (tags and BaseTag.has_base_of(*tags)):
            theirs = theirs._with_base_of(self)
        self._check_tensors(theirs)
        if tags and tags[0].settings != tags[1].settings:
            raise SchemaMismatchError(
                "the same adapters compute something else there: all sites must give them the same scaling (lora_alpha, "
                "use_rslora, alpha_pattern) and the same other settings"
            )

    def _with_base_of(self, other: Schema) -> Schema:
        """This schema with the digest of the frozen weights that `other` has, if both have one."""
        own, theirs = (
            [name for name in schema.tensors if name.startswith(FROZEN)] for schema in (self, other)
        )
        if len(own) != 1 or len(theirs) != 1:
            return self
        return replace(
            self, tensors={theirs[0] if name == own[0] else name: spec for name, spec in self.tensors.items()}
        )

    def _check_tensors(self, theirs: Schema) -> None:
        if theirs == self:
            return
        _check_columns(self, theirs)
        theirs_and_own = theirs.tensors.keys() | self.tensors.keys()
        for name in sorted(theirs_and_own, key=lambda name: (_rank_of(name), name.startswith(_ADDED), name)):
            there: tuple[Any, ...] | None = theirs.tensors.get(name)
            here: tuple[Any, ...] | None = self.tensors.get(name)
            if there == here:
                continue
            if (rank := _rank_of(name)) < len(_DIGESTS):
                kind, needed = [*_DIGESTS.items()][rank]
                is_here, is_there = (rank in map(_rank_of, each.tensors) for each in (self, theirs))
                if kind in _KEYWORDS and is_here != is_there:
                    told, untold = ("here", "there") if is_here else ("there", "here")
                    raise SchemaMismatchError(
                        f"{_KEYWORDS[kind]}= is declared {told}, but not {untold}: all sites must pass join the same, and "
                        "keep the same tensors local. A Trainer or a built-in task may declare it by itself"
                    )
                if kind == "classes_":
                    needed += self._propose_local(theirs) or ", or keep their heads at home with local="
                raise SchemaMismatchError(f"all sites must {needed}")
            needed = "train the same architecture" + self._propose_local(theirs)
            error: type[SchemaMismatchError] = OtherArchitectureError
            if there is None or here is None:
                needed = "train the same architecture, and keep the same tensors local"
            elif there[1] == here[1]:
                there, here, needed = (there[0],), (here[0],), "keep their weights in the same dtype"
                error = SchemaMismatchError
            raise error(
                f"the tensor {name!r} is {_describe(there)} there and {_describe(here)} here: all sites must {needed}"
            )
        raise OtherArchitectureError(
            "the tensors' ties differ from this site's model: all sites must train the same architecture"
        )

    def _propose_local(self, theirs: Schema) -> str:
        """How the sites could declare the tensors local whose shapes differ; "" if those are many, or leave no matrix."""
        shapes = {name: shape for name, (_, shape) in self.tensors.items() if not name.startswith(_ADDED)}
        unlike = [name for name, shape in shapes.items() if theirs.tensors.get(name, ("", shape))[1] != shape]
        paths = sorted({name.rpartition(".")[0] + "." if "." in name else name for name in unlike})
        has_rest = any(len(shape) > 1 and not name.startswith(tuple(paths)) for name, shape in shapes.items())
        if not (has_rest and 0 < len(paths) <= _MAX_PROPOSED):
            return ""
        patterns = ", ".join(f'"{glob.escape(path)}{"*" * path.endswith(".")}"' for path in paths)
        return f", or keep what differs at home with local=[{patterns}], in join or under [codistillation]"


@dataclass(frozen=True)
class Snapshot:
    """A copy of a model's tensors after `step` updates.

    `tensors` are contiguous copies, on the CPU by default, in the order of the model's state dict. `aliases` maps the
    name of a tied tensor to the name under which its values are sent. `buffers` are the names in `tensors` that are not
    parameters. `tolerances` has the rms error that receivers' copies of a parameter may have, where that is limited.
    `copied` are the CUDA events that end the asynchronous copies from GPUs: see `wait`. The snapshot is encoded on the
    `gpu` that has the weights, if any. `base_tag` is embedded in the tensor `START`, if that is added.

    If it `fits_links`, it is quantised as coarsely as slow links need. If it `is_draft`, the model has hardly trained, so
    the tolerances only apply to later frames: its keyframe may have `DRAFT_ROUNDING`.
    """

    step: int
    tensors: dict[str, Tensor]
    aliases: dict[str, str]
    buffers: frozenset[str] = frozenset()
    tolerances: Mapping[str, float] = field(default_factory=dict)
    copied: tuple[torch.cuda.Event, ...] = ()
    base_tag: BaseTag | None = None
    fits_links: bool = True
    is_draft: bool = False
    is_last: bool = False
    gpu: torch.device | None = None

    def wait(self) -> None:
        """Wait until the tensors have their values."""
        for event in self.copied:
            event.synchronize()

    def for_training(self) -> dict[str, Tensor]:
        """On the training thread: the tensors, for work on the `gpu`. Only its stream waits for their values."""
        for event in self.copied:
            event.wait(torch.cuda.current_stream(self.gpu))
        return self.tensors

    @property
    def schema(self) -> Schema:
        """The model's schema."""
        return Schema.of(
            ((name, dtype_name(tensor.dtype), tuple(tensor.shape)) for name, tensor in self.tensors.items()),
            self.aliases,
            self.base_tag,
        )


def unwrap(model: nn.Module) -> nn.Module:
    """The user's own module inside DDP and `torch.compile`."""
    while (wrapped := _wrapped_by(model)) is not None:
        _, model = wrapped
    return model


def own_state(model: nn.Module, *, keep_vars: bool = False) -> dict[str, Any]:
    """The state dict of the user's own module, by its own names, even if it or parts of it are wrapped."""
    return ModuleIndex(unwrap(model)).state(keep_vars=keep_vars)


def own_tensors(model: nn.Module) -> Iterator[tuple[str, Tensor]]:
    """The parameters and persistent buffers of the unwrapped `model`, by their own names, tied ones under each name."""
    return ModuleIndex(model).tensors()


class ModuleIndex:
    """The present submodules of the unwrapped `model`. Traversing them takes longer than copying adapters, so one
    traversal serves several queries. Do not keep it, since a script may replace modules at any time."""

    def __init__(self, model: nn.Module) -> None:
        self._model, self._parts = model, dict(model.named_modules(remove_duplicate=False))
        self._own_name = _own_names_among(self._parts.items())

    def parameters(self) -> dict[str, Tensor]:
        """By their own names, tied ones under the first."""
        found = self._parameters()
        if len({*map(id, found.values())}) == len(found):
            return found
        firsts = {id(each): name for name, each in reversed(found.items())}
        return {name: each for name, each in found.items() if firsts[id(each)] == name}

    def tensors(self) -> Iterator[tuple[str, Tensor]]:
        """See `own_tensors`."""
        return itertools.chain(self._parameters().items(), self._listed[1].items())

    def state(self, *, keep_vars: bool | None = False) -> dict[str, Any]:
        """See `own_state`. With None for `keep_vars`, tensors are only detached if that could make a difference."""
        if self._save_as_usual():
            state = self._listed[0]
            if keep_vars or (keep_vars is None and {*map(type, state.values())} <= _USUAL_TYPES):
                return state.copy()
            return {name: each.detach() for name, each in state.items()}
        # `get_model_state_dict` of PyTorch does the same, but imports as much as PyTorch itself.
        state = self._model.state_dict(keep_vars=True) if keep_vars else self._model.state_dict()
        return {self._own_name(name): value for name, value in state.items()}

    def _parameters(self) -> dict[str, Tensor]:
        tensors, buffers = self._listed
        return {name: each for name, each in tensors.items() if name not in buffers}

    @functools.cached_property
    def _listed(self) -> tuple[dict[str, Tensor], dict[str, Tensor]]:
        """All tensors in the order of a state dict, and the buffers among them."""
        tensors: dict[str, Tensor] = {}
        buffers: dict[str, Tensor] = {}
        for path, part in self._parts.items():
            prefix = self._own_name(f"{path}.") if path else ""
            for name, parameter in part._parameters.items():
                if parameter is not None:
                    tensors[prefix + name] = parameter
            for name, buffer in part._buffers.items():
                if buffer is not None and name not in part._non_persistent_buffers_set:
                    tensors[prefix + name] = buffers[prefix + name] = buffer
        return tensors, buffers

    def _save_as_usual(self) -> bool:
        """Whether `state_dict` would only list the tensors, because no module has a hook or a method of its own for it."""
        parts = self._parts.values()
        return all_inherit(parts, _SAVING_METHODS) and not any(
            part._state_dict_hooks or part._state_dict_pre_hooks for part in parts
        )


def inherits(kind: type, methods: Iterable[str]) -> bool:
    """Whether this class of modules has replaced none of these `methods` of `nn.Module`."""
    return all(getattr(kind, name, None) == getattr(nn.Module, name, None) for name in methods)


def all_inherit(modules: Collection[nn.Module], methods: Collection[str]) -> bool:
    """Whether none of these `methods` of `nn.Module` is overridden, either on the `modules` or by their classes."""
    return all(inherits(kind, methods) for kind in {*map(type, modules)}) and all(
        vars(module).keys().isdisjoint(methods) for module in modules
    )


def own_names(model: nn.Module) -> Callable[[str], str]:
    """The function that takes the prefixes of wrappers within the unwrapped `model` out of a tensor's name."""
    return _own_names_among(model.named_modules(remove_duplicate=False))


def _own_names_among(parts: Iterable[tuple[str, nn.Module]]) -> Callable[[str], str]:
    added = {
        f"{path}.{wrapped[0]}".replace(_RECOMPUTED, "")
        for path, part in parts
        if (part._modules or "_orig_mod" in vars(part)) and (wrapped := _wrapped_by(part)) is not None
    }

    def own_name(name: str) -> str:
        parts = name.replace(_RECOMPUTED, "").split(".")
        return ".".join(part for end, part in enumerate(parts, 1) if ".".join(parts[:end]) not in added)

    return own_name if added else lambda name: name.replace(_RECOMPUTED, "")


def _wrapped_by(model: nn.Module) -> tuple[str, nn.Module] | None:
    """What DDP or `torch.compile` has wrapped, and the name under which it has it; None for any other module."""
    # The first test is only there for speed: this is asked of every module, at every exchange.
    if "module" in model._modules and isinstance(model, DistributedDataParallel):
        return "module", model.module
    # Not `getattr`: some modules, such as those of `peft`, pass on what the module inside of them has.
    inner = model._modules["_orig_mod"] if "_orig_mod" in model._modules else vars(model).get("_orig_mod")
    return ("_orig_mod", inner) if isinstance(inner, nn.Module) else None


def take_snapshot(model: nn.Module, step: int, *, on_device: bool = False) -> Snapshot:
    """Copy each of `model`'s parameters and persistent buffers once, after `step` updates.

    `model` may be plain, wrapped in DDP, compiled, or on an accelerator. With `on_device`, the copies stay on that device,
    and may still be in progress on its current stream. Later updates do not alter the snapshot. Raises ConfigError if
    the model's state holds anything but plain parameters and buffers, such as `get_extra_state`, which would be a pickle.
    """
    snapshot = copy_state(_read(model, step), on_device=on_device)
    if not on_device:
        snapshot.wait()
    return snapshot


def copy_state(
    state: Snapshot,
    *,
    on_device: bool = False,
    made: Sequence[Snapshot] = (),
    copy_stream: CopyStream | None = None,
    max_stand_in_bytes: float = math.inf,
    wholes: Iterable[Tensor] | None = None,
) -> Snapshot:
    """A snapshot with copies of the tensors of `state`, which are a model's own. From a GPU, they may still be in progress:
    `wait` before reading them. Training goes on meanwhile if they take the side stream of a `copy_stream`: see
    `StagingBuffers`.

    Sharded tensors are gathered one at a time, in which all ranks have to take part; or else `wholes` yields them. Some
    whole tensors may be in snapshots on the host that have just been `made`. These are used as they are, unless the
    snapshot is to lie elsewhere.
    """
    gpus = [*dict.fromkeys(each.device for each in state.tensors.values() if each.is_cuda)]
    shared = {
        name: each
        for other in made
        for name, each in other.tensors.items()
        if not on_device or state.tensors.get(name, each).is_cpu
    }
    streamed = {}
    if copy_stream is not None and not on_device:
        streamed = {
            name: each
            for name, each in state.tensors.items()
            if each.device == copy_stream.gpu and name not in shared
        }
    download, tensors = (
        DeviceToHostCopy(copy_stream, specs_of(streamed), max_stand_in_bytes)
        if copy_stream and streamed
        else None,
        {},
    )
    # Being strict, this also lets `wholes` run to its end, where other ranks may need it.
    for name, tensor in zip(state.tensors, wholes or map(full_tensor, state.tensors.values()), strict=True):
        if download is not None and name in streamed:
            tensors[name] = download.add(name, tensor)
        elif name in shared:
            tensors[name] = shared[name]
        elif on_device:
            tensors[name] = tensor.clone(memory_format=torch.contiguous_format)
        else:
            tensors[name] = host_copy(tensor)
        if tensor.is_cuda and tensor.device not in gpus:  # offloaded shards are gathered there
            gpus.append(tensor.device)
    copied = [record_event(torch.cuda.current_stream(gpu)) for gpu in gpus]
    copied += (event for other in made if shared for event in other.copied)
    if download is not None:
        copied.append(download.start())
    return replace(state, tensors=tensors, copied=tuple(copied), gpu=next(iter(gpus), None))


def schema_of(model: nn.Module) -> Schema:
    """The schema of `model`'s snapshots, without taking one. Raises ConfigError like `take_snapshot`."""
    return _read(model, 0).schema


def _read(model: nn.Module, step: int) -> Snapshot:
    modules = ModuleIndex(unwrap(model))
    return read_state(modules.state(keep_vars=None), modules, step)


def read_state(state: Mapping[str, Any], modules: ModuleIndex, step: int) -> Snapshot:
    """A snapshot with the tensors of `state`, those of `modules`, instead of copies. They need not be detached."""
    detached = _plain_views(state)
    parameters = modules.parameters()
    for name, parameter in parameters.items():
        if state.get(name, parameter) is not parameter and identity(state[name]) != identity(parameter):
            raise ConfigError(
                f"the model's state_dict has a copy of {name!r} instead of the parameter itself, and no checkpoint could be "
                "loaded into that: leave state_dict as it is, and convert what you save elsewhere"
            )
    # Even shared buffers travel on their own: moving a model to a GPU separates them.
    buffers, aliases = state.keys() - parameters.keys(), dict[str, str]()
    for first, *others in _sharing(detached):
        if not (owners := [name for name in (first, *others) if name in parameters]):
            continue
        buffers.difference_update((first, *others))
        if not detached[first].numel():
            continue
        if len(owners) > 1:
            raise ConfigError(
                f"the parameters {owners[0]!r} and {owners[1]!r} share their memory, but are not one: tie them again, for "
                "example after loading with assign=True"
            )
        aliases |= dict.fromkeys(others, first)
    if aliases:
        aliases = {name: aliases[name] for name in state if name in aliases}
        detached = {name: each for name, each in detached.items() if name not in aliases}
    return Snapshot(step, detached, aliases, frozenset(buffers))


def _sharing(tensors: Mapping[str, Tensor]) -> list[list[str]]:
    """The groups of names whose tensors are tied, that is, have the same `identity`. Most tensors can be distinguished
    from all others by their address alone."""
    addresses = [tensor.data_ptr() if type(tensor) is Tensor else 0 for tensor in tensors.values()]
    counts, places = Counter(addresses), dict[Identity, list[str]]()
    for name, address in zip(tensors, addresses, strict=True) if len(counts) < len(addresses) else ():
        if counts[address] > 1:
            places.setdefault(identity(tensors[name]), []).append(name)
    return [names for names in places.values() if len(names) > 1]


def _plain_views(state: Mapping[str, Any]) -> dict[str, Tensor]:
    """The detached values of `state`. Raises like `_require_plain`, which is only called for unusual tensors."""
    views = {}
    for name, value in state.items():
        view = value.detach() if type(value) in _USUAL_TYPES else None
        if (
            type(view) is not Tensor
            or view.is_meta
            or view.layout is not torch.strided
            or not view.is_contiguous()
            or "_extra_state" in name
        ):
            _require_plain(name, value)
            view = value.detach()
        views[name] = view
    return views


def _require_plain(name: str, value: Any) -> None:
    """Raise ConfigError unless `value`, the model's state `name`, can travel and be loaded in place."""
    if name.rpartition(".")[2] == "_extra_state" or not isinstance(value, Tensor):
        why = "is neither a parameter nor a buffer, and only these can be published: keep it out of the state_dict"
    elif value.is_meta:
        why = "is not in memory, but offloaded: load the model without device_map or offloading"
    elif value.layout != torch.strided:
        why = "is sparse, and only dense tensors can be published: register it with persistent=False"
    elif hasattr(to_local(value), "fsdp_pre_all_gather") and "Float8" in type(to_local(value)).__name__:
        why = "is gathered in FP8, and only plain tensors can be published: set enable_fsdp_float8_all_gather=False"
    elif type(to_local(value).data) is not Tensor:
        why = (
            f"is packed as {type(to_local(value).data).__name__}, and only plain tensors can be published: freeze it, "
            'and call p2pcodistill.join with published="trained"'
        )
    elif any(size > 1 and stride == 0 for size, stride in zip(value.shape, value.stride(), strict=True)):
        why = "is an expanded view, into which no checkpoint can be loaded: register its .clone()"
    else:
        return
    raise ConfigError(f"the model's {name!r} {why}")


def column_mark(column: str, kind: Literal["numbers", "categories"]) -> str:
    """The name of an empty buffer which says that a model reads this column of a table, so that sites get an error if theirs
    differ."""
    return f"column:{kind}:{column[:_MAX_SHOWN_CHARS].replace('%', '%25').replace('.', '%2E')}"


def _check_columns(own: Schema, theirs: Schema) -> None:
    """Raise OtherColumnsError, naming the column, if both models have marks of their columns, and one differs."""
    here, there = (
        {found[2]: found[1] for found in map(_COLUMN_MARK.fullmatch, schema.tensors) if found}
        for schema in (own, theirs)
    )
    if here and there and (differing := sorted({*here.items()} ^ {*there.items()})):
        name = differing[0][0]
        is_there, is_here = (
            f"has {kinds[name]}" if name in kinds else "is not used" for kinds in (there, here)
        )
        fix = (
            "task.categories or task.scales, or map its values in task.format.values"
            if name in here and name in there
            else "task.ignored_columns, or add it"
        )
        raise OtherColumnsError(
            f"the column {unquote(name)[:_MAX_SHOWN_CHARS]!r} {is_there} there, but {is_here} here: all sites must have the "
            f"same columns, so list it in {fix}"
        )


def _rank_of(name: str) -> int:
    """The place of `name` in `_DIGESTS`, if it holds a digest."""
    matches = (re.search(rf"(^|\.){re.escape(part)}([0-9]+_)?[0-9a-f]{{16,}}$", name) for part in _DIGESTS)
    return next((rank for rank, match in enumerate(matches) if match), len(_DIGESTS))


def _describe(spec: tuple[Any, ...] | None) -> str:
    """What of a tensor's (dtype, shape) matters: the last part."""
    return "missing" if spec is None else str(spec[-1])


@functools.cache
def dtype_name(dtype: torch.dtype) -> str:
    """The name of a dtype in schemas and frames: `float32` for `torch.float32`."""
    return str(dtype).removeprefix("torch.")


Identity: TypeAlias = tuple[object, torch.dtype, torch.Size, tuple[int, ...]]


def identity(tensor: Tensor) -> Identity:
    """Equal for tensors that view the same memory in the same way; `state_dict` makes new tensor objects."""
    if is_sharded(tensor):  # an empty part has no address
        part = to_local(tensor)
        return (
            (part.untyped_storage()._cdata, int(part.storage_offset())),
            part.dtype,
            tensor.shape,
            # Views of the same shard may differ in the stride of an axis of length one.
            tuple(stride for size, stride in zip(part.shape, part.stride(), strict=True) if size > 1),
        )
    return tensor.data_ptr(), tensor.dtype, tensor.shape, tensor.stride()


def num_fp16_bytes(tensor: Tensor) -> int:
    """The size of a tensor with floating-point numbers as raw fp16: the baseline for compression."""
    if tensor.is_complex():
        return 4 * tensor.numel()
    return tensor.numel() * (2 if tensor.is_floating_point() else tensor.element_size())
