"""Makes frozen copies of the student's module, for its teachers and for the moving average of its weights."""

from __future__ import annotations

import contextlib
import copy
import inspect
import random
from collections import OrderedDict
from collections.abc import Callable, Collection, Container, Iterable, Iterator, Mapping
from types import MappingProxyType, MethodType
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.modules.dropout import _DropoutNd

from p2pcodistill.core.checkpoint.codec.rate import NUM_SAMPLES, sample_places
from p2pcodistill.core.checkpoint.snapshot import all_inherit, inherits, own_names
from p2pcodistill.core.models.recurrent_dropout import without_cudnn_dropout, without_reseeding_cudnn
from p2pcodistill.core.models.subclasses import has_metadata, strip_metadata
from p2pcodistill.errors import ConfigError

_HOOKS = ("_forward_pre_hooks", "_forward_hooks", "_backward_pre_hooks", "_backward_hooks")
_IMMUTABLE = {type(None), bool, int, float, str}
_TABLES = {OrderedDict, dict, set}
_COPYING = (
    "__new__",
    "__slots__",
    "__deepcopy__",
    "__reduce__",
    "__reduce_ex__",
    "__getstate__",
    "__setstate__",
)


def copy_frozen(
    model: nn.Module, *, shared: Iterable[Tensor] = (), replaced: Mapping[int, Tensor] = MappingProxyType({})
) -> nn.Module:
    """A copy of `model` whose parameters need no gradient, and that has only the `shared` tensors in common with it. It has
    other tensors in the place of those whose ids are in `replaced`.

    Hooks that the user's script has registered are not copied: they are not meant to log, steer or clip the copy. Raises
    ConfigError if the model holds something that cannot be copied.
    """
    modules = [*model.modules()]
    # The older weight and spectral norms store what they compute in the module, with an autograd history that cannot be
    # copied.
    memo: dict[int, Any] = {
        id(value): value.detach().clone()
        for _, _, value in _attributes(modules)
        if isinstance(value, Tensor) and not value.is_leaf
    }
    # PyTorch cannot deep-copy all of these.
    memo |= {
        id(buffer): strip_metadata(buffer).clone()
        for part in modules
        for buffer in part._buffers.values()
        if buffer is not None and (has_metadata(buffer) or buffer.layout != torch.strided)
    }
    # Nor can the objects that hooks belong to be copied, such as an open log.
    foreign = {id(hook): hook for _, _, hook in _foreign_hooks(modules)}
    common: dict[int, Any] = {id(tensor): tensor for tensor in shared}
    if common:
        common |= _packed_state(model, common)
        for parameter in merged_by_eval(model):
            common.pop(id(parameter), None)
    # Lightning's note of how it has compiled a module.
    memo |= {id(note): None for part in modules if (note := vars(part).get("_compiler_ctx"))}
    memo |= common | foreign | dict(replaced)
    usual = {kind for kind in {*map(type, modules)} if inherits(kind, _COPYING)}
    try:
        copied: nn.Module = _deep_copy(model, memo, usual).requires_grad_(False)
    except TypeError as error:  # "cannot pickle '_io.TextIOWrapper' object"
        raise ConfigError(
            f"the model cannot be copied for its teachers ({error}): keep files, loggers and locks out of it"
        ) from error
    modules = [*copied.modules()]
    for table, key, hook in _hooks(modules) if foreign else ():
        if id(hook) in foreign:
            del table[key]
    # Functions are not copied, so a compiled method would go on running the original.
    for part, name, value in _attributes(modules):
        if (method := _compiled_method(value)) is not None and id(method.__self__) in memo:
            vars(part)[name] = MethodType(method.__func__, memo[id(method.__self__)])
    for part in modules:
        # `transformers` adds hooks with the first pass, to return hidden states or router logits: let it do so again.
        vars(part).pop("_output_capturing_hooks_installed", None)
        # After copying, the weights are no longer in the single chunk that cuDNN asks for.
        if isinstance(part, nn.RNNBase) and not replaced:
            part.flatten_parameters()
    return copied


def _deep_copy(value: Any, memo: dict[int, Any], usual: Container[type]) -> Any:
    """`copy.deepcopy`, which would spend most of its time on finding out how to copy each module and its dozen empty tables
    of hooks. Copies of the `usual` classes of modules only get their attributes."""
    kind = type(value)
    if kind in _IMMUTABLE:
        return value
    if id(value) in memo:
        return memo[id(value)]
    if kind in _TABLES and not value:
        return memo.setdefault(id(value), kind())
    if kind is dict:
        copied = filled = memo[id(value)] = {}
    elif kind in usual and "__deepcopy__" not in vars(value):
        copied = memo[id(value)] = object.__new__(kind)
        filled, value = vars(copied), value.__getstate__()
    else:
        return copy.deepcopy(value, memo)
    for key, each in value.items():
        filled[key if type(key) is str else copy.deepcopy(key, memo)] = _deep_copy(each, memo, usual)
    return copied


def _attributes(modules: Iterable[nn.Module]) -> list[tuple[nn.Module, str, Any]]:
    """(module, name, value) of those that may be tensors or functions."""
    return [
        (part, name, value)
        for part in modules
        for name, value in vars(part).items()
        if type(value) not in _TABLES
    ]


def _compiled_method(value: object) -> MethodType | None:
    """The method of which `value` is the compiled form, as after `model.forward = torch.compile(model.forward)`."""
    if not inspect.isfunction(value) or not hasattr(value, "_torchdynamo_orig_callable"):
        return None
    from torch._dynamo.eval_frame import innermost_fn

    return method if isinstance(method := innermost_fn(value), MethodType) else None


def _packed_state(model: nn.Module, shared: Mapping[int, Any]) -> dict[int, Tensor]:
    """The tensors that 8-bit layers of bitsandbytes keep in an object of their own, by id, if their weights are shared."""
    found: dict[int, Tensor] = {}
    for part in model.modules():
        weight, state = getattr(part, "weight", None), vars(part).get("state")
        if id(weight) not in shared or not hasattr(part, "init_8bit_state"):
            continue
        if getattr(weight, "CB", None) is not None:
            part.init_8bit_state()  # type: ignore[operator] # otherwise, only the first to run would get them
        found |= {id(value): value for value in vars(state).values() if isinstance(value, Tensor)}
    return found


def merged_by_eval(model: nn.Module) -> list[nn.Parameter]:
    """The parameters that eval mode changes: some modules merge others into them (LoRA, LeViT)."""
    suspects = [
        parameter
        for part in model.modules()
        if type(part).train is not nn.Module.train
        for owner in (part, *part.children())
        for parameter in owner._parameters.values()
        if parameter is not None and type(parameter.data) is Tensor and not parameter.is_meta
    ]
    if not suspects:
        return []
    modes = {module: module.training for module in model.modules()}
    model.train()
    before = [sample_of(parameter) for parameter in suspects]
    model.eval()
    after = [sample_of(parameter) for parameter in suspects]
    restore_modes(modes)
    return [
        parameter for parameter, *both in zip(suspects, before, after, strict=True) if not torch.equal(*both)
    ]


def sample_of(tensor: Tensor) -> Tensor:
    """A copy of some of its numbers, always from the same places."""
    flat = tensor.detach().reshape(-1)
    return flat[sample_places(len(flat), NUM_SAMPLES).to(flat.device)]


def in_training_mode(model: nn.Module) -> contextlib.AbstractContextManager[None]:
    """Use this where weights are read or written: in eval mode, some modules have merged or cached theirs (LoRA, LeViT).

    Afterwards, each module returns to its previous mode.
    """
    return _in_mode(model, is_training=True)


def in_eval_mode(model: nn.Module) -> contextlib.AbstractContextManager[None]:
    """Put `model` into eval mode. Afterwards, each of its modules returns to its previous mode, as some may be frozen."""
    return _in_mode(model, is_training=False)


@contextlib.contextmanager
def _in_mode(model: nn.Module, *, is_training: bool) -> Iterator[None]:
    modes = {module: module.training for module in model.modules()}
    if not (is_training and all(modes.values())):
        set_mode(model, is_training=is_training)
    try:
        yield
    finally:
        restore_modes(modes)


def set_mode(model: nn.Module, *, is_training: bool) -> None:
    """`model.train()` or `model.eval()`."""
    if not _set_if_flags(dict.fromkeys(model.modules(), is_training)):
        (model.train if is_training else model.eval)()


def set_flags(model: nn.Module, *, is_training: bool) -> None:
    """Set `training` of all its modules, without calling their `train`. TorchScript keeps that flag elsewhere."""
    modes = dict.fromkeys(model.modules(), is_training)
    if not _set_if_flags(modes):
        for module in modes:
            module.training = is_training


def _set_if_flags(modes: Mapping[nn.Module, bool]) -> bool:
    """Put each module into its mode if that is no more than a flag at all of them, and return whether it is. Their methods
    would take ten times as long."""
    if are_flags := all_inherit(modes, ("train", "eval", "children", "__setattr__")):
        for module, is_training in modes.items():
            object.__setattr__(module, "training", is_training)
    return are_flags


@contextlib.contextmanager
def isolated_eval(model: nn.Module, *, keeps_hooks: bool, keeps_mode: bool = False) -> Iterator[None]:
    """Let `model` run as its copies do: in eval mode, without gradients and without the script's hooks.

    The modules get copies of their attributes meanwhile, as they may keep auxiliary losses or caches there. `eval` is not
    called, because some adapters then merge their weights."""
    attributes = {module: vars(module) for module in model.modules()}
    try:
        for module, own in attributes.items():
            copies = {
                name: value.copy()
                for name, value in own.items()
                if (type(value) in (dict, list) and name != "_parameters")
                or (name in _HOOKS and not keeps_hooks)
            }
            module.__dict__ = (
                own | copies | {"training": keeps_mode and module.training, "_compiled_call_impl": None}
            )
            if module.training:  # it may update its statistics
                module._buffers.update(
                    {name: each.clone() for name, each in module.named_buffers(recurse=False)}
                )
            if not keeps_hooks:
                vars(module).pop("_output_capturing_hooks_installed", None)  # see `copy_frozen`
        for table, key, _ in [] if keeps_hooks else _foreign_hooks(attributes):
            del table[key]
        with torch.no_grad(), without_cudnn_dropout(attributes):
            yield
    finally:
        for module, own in attributes.items():
            module.__dict__ = own
        torch.clear_autocast_cache()  # a later pass would get no gradient through weights that were cast here


@contextlib.contextmanager
def same_random_numbers(device: torch.device) -> Iterator[Callable[[], None]]:
    """Rewind the global generators afterwards, so that training draws the numbers that it would have drawn. This yields
    the function that does so."""
    of_python, of_numpy, of_host = random.getstate(), np.random.get_state(), torch.get_rng_state()
    backend: Any = getattr(torch, device.type, None)  # such as `torch.cuda` or `torch.mps`
    of_gpu = backend.get_rng_state(device) if hasattr(backend, "get_rng_state") else None

    def rewind() -> None:
        random.setstate(of_python)
        np.random.set_state(of_numpy)
        torch.set_rng_state(of_host)
        if of_gpu is not None:
            backend.set_rng_state(of_gpu, device)

    with without_reseeding_cudnn():
        try:
            yield rewind
        finally:
            rewind()


def has_dropout(model: nn.Module) -> bool:
    """Whether a layer drops something in its present mode. Attention and recurrent layers only keep the rate."""
    return any(
        ("dropout" in name or isinstance(module, _DropoutNd)) and type(rate) is float and rate > 0
        for module in model.modules()
        if module.training
        for name, rate in vars(module).items()
    )


def restore_modes(modes: Mapping[nn.Module, bool]) -> None:
    """Put each module into its mode. `train` is called first, because some modules need the call."""
    if all(module.training == is_training for module, is_training in modes.items()) or _set_if_flags(modes):
        return
    for module, is_training in modes.items():
        if module.training != is_training:
            module.train(is_training)
    # `train` also changes submodules, which two modules may share.
    for module, is_training in modes.items():
        if module.training != is_training:
            module.training = is_training


def _hooks(modules: Iterable[nn.Module]) -> list[tuple[dict[int, Any], int, Any]]:
    """(table, key, hook) for each hook of these `modules`."""
    tables = (table for part in modules for name in _HOOKS if (table := getattr(part, name)))
    return [(table, key, hook) for table in tables for key, hook in table.items()]


def _foreign_hooks(modules: Collection[nn.Module]) -> list[tuple[dict[int, Any], int, Any]]:
    """Those of `_hooks` that the script has registered."""
    own = {*modules}
    return [each for each in _hooks(modules) if not _is_part_of(own, each[2])]


def _is_part_of(modules: Container[nn.Module], hook: Any) -> bool:
    """Whether teachers need the hook: methods of the model's modules, and PyTorch's older weight and spectral norms, which
    compute the weight before each pass."""
    owner = getattr(hook, "__self__", None)
    if isinstance(owner, nn.Module):
        return owner in modules
    return type(hook).__module__.startswith("torch.")


def to_device(tensor: Tensor, device: torch.device) -> Tensor:
    """Copy a batch to `device`. Training goes on meanwhile: from pageable memory, the copy would wait for all work that has
    been queued on a GPU."""
    if device.type != "cuda" or tensor.device.type != "cpu":
        return tensor.to(device)
    # Strided copies are not asynchronous.
    return tensor.contiguous().pin_memory().to(device, non_blocking=True)


def on_host(tensors: Mapping[str, Any]) -> dict[str, Tensor]:
    """Copies of these `tensors`, where there is more room than on a GPU. This waits for their devices."""
    return {
        name: each.detach().to("cpu", copy=True) for name, each in tensors.items() if isinstance(each, Tensor)
    }


def copy_into(tensors: Mapping[str, Tensor], values: Mapping[str, Tensor]) -> None:
    """Write each of the `values` into the tensor of its name."""
    for name, each in values.items():
        tensors[name].detach().copy_(each)


def buffers_of(model: nn.Module, kind: type[nn.Module]) -> frozenset[str]:
    """The names of the buffers that its modules of this `kind` hold themselves."""
    own_name = own_names(model)
    return frozenset(
        own_name(f"{path}.{name}".lstrip("."))
        for path, module in model.named_modules(remove_duplicate=False)
        if isinstance(module, kind)
        for name in module._buffers
    )


def device_of(model: nn.Module) -> torch.device:
    """That of its first parameter."""
    return next((parameter.device for parameter in model.parameters()), torch.device("cpu"))
