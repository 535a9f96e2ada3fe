"""Shards the teachers in the same way as a student that is sharded over its ranks, as by FSDP2.

So a rank holds the same shard of each teacher as of the student, and weights are loaded and averaged shard by shard,
without any collective. FSDP2 has no public way to copy a model or to ask how it was sharded: all that is private to it is
used in this file, and `join(make_teacher=...)` does without most of it.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import gc
import inspect
import sys
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from p2pcodistill.core.checkpoint.snapshot import own_state, own_tensors, unwrap
from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.distributed.shards import is_sharded, to_local
from p2pcodistill.core.models.copying import copy_frozen, same_random_numbers
from p2pcodistill.errors import ConfigError

_FSDP = "torch.distributed.fsdp"
_COMPOSABLE_KEYS = "__composable_api_"
"""Begins the names under which a module keeps the state of `fully_shard`."""


def has_shards(model: nn.Module) -> bool:
    """Whether the ranks have to run `model`, and read its weights, together."""
    return bool(_fsdp_modules(model)) or any(
        is_sharded(weight) for module in model.modules() for weight in module._parameters.values()
    )


def reshard(model: nn.Module) -> None:
    """Let the parameters of `model` be this rank's parts again: after a forward pass, FSDP2 keeps some of them gathered."""
    for module in _fsdp_modules(model):
        module.reshard()


def replicated_by_ddp(weights: dict[str, Tensor]) -> set[str]:
    """Those that are within a wrapper of DDP."""
    wrapped = {id(weight) for wrapper in _ddp_wrappers() for weight in wrapper.parameters()}
    return {name for name, weight in weights.items() if id(weight) in wrapped}


def ignored_by_ddp(model: nn.Module, names: Collection[str], ranks: Ranks) -> set[str]:
    """On all ranks, with the same `names`: those of these weights of which each rank may train its own. DDP has been set
    to ignore them at some rank, or only wraps other parts of `model`. A script may arrange both after `join`."""
    weights = dict(own_tensors(model))
    wrappers = _ddp_wrappers()
    ids = {id(weight) for weight in model.parameters()}
    wrapped = {id(weight) for wrapper in wrappers for weight in wrapper.parameters()}
    ignored = ids - wrapped if ids & wrapped else set()
    for module in (*model.modules(), *(wrapper.module for wrapper in wrappers)):
        # DDP's reducer calls the weights of the outermost module ".weight".
        if listed := {name.lstrip(".") for name in getattr(module, "_ddp_params_and_buffers_to_ignore", ())}:
            ignored |= {
                id(each) for name, each in module.named_parameters(remove_duplicate=False) if name in listed
            }
    flags = [id(each) in ignored or getattr(each, "_ddp_ignored", False) for each in map(weights.get, names)]
    counts = torch.tensor(flags, dtype=torch.int64, device="cpu")
    ranks.all_reduce(counts)
    return {name for name, count in zip(names, counts.tolist(), strict=True) if count}


def _ddp_wrappers() -> list[DistributedDataParallel]:
    """Nothing leads from a model to its wrapper, so all objects are searched."""
    found = (each for each in gc.get_objects() if issubclass(type(each), DistributedDataParallel))
    return [each for each in found if "module" in vars(each).get("_modules", ())]


def sharded_root(model: nn.Module) -> nn.Module:
    """What has to be called to run `model`: its wrapper, if that gathers some of its weights."""
    return next(iter(_wrappers_of(model)), model)


def with_own_backward(loss: Tensor, model: nn.Module) -> Tensor:
    """The `loss` of a second forward pass of `model`, to be added to that of the first.

    Autograd holds a weight's gradient back until both passes have added to it, so FSDP2 could shard none of the second
    pass's. Under FSDP2, that pass therefore gets a backward pass of its own, within that of the script and with its scale.
    """
    states = [module._get_fsdp_state() for module in _fsdp_modules(model)]
    if not states:
        return loss

    def backward(gradient: Tensor) -> None:
        for state in states:
            if state._is_root:  # FSDP2 must not free the outermost weights before the script's pass has ended
                state._register_root_post_backward_final_callback()
        phases = [state._training_state for state in states]
        keeps_graph = torch._C._autograd._get_current_graph_task_keep_graph()
        torch.autograd.backward(loss, gradient, retain_graph=keeps_graph)
        # Otherwise, a block that reentrant checkpointing runs again would not share its gradients a second time.
        for state, phase in zip(states, phases, strict=True):
            state._training_state = phase

    leaf = loss.detach().requires_grad_()
    leaf.register_hook(backward)  # type: ignore[no-untyped-call]
    return leaf.clone()  # the script may change it in place


def copy_sharded(model: nn.Module, *, shared: Collection[Tensor], dtype: torch.dtype | None) -> nn.Module:
    """A frozen copy of `model`, to which `fully_shard` has been applied, sharded over the same ranks. No rank ever holds
    more than its own part of it.

    It has the `shared` tensors in common with `model`. With a `dtype`, it keeps its other matrices in that, and computes
    like `model` all the same. Raises ConfigError if `model` is also sharded in another way.
    """
    from torch.distributed.fsdp import fully_shard

    reshard(model)
    units = _units(model)
    sharded: list[Any] = [parameter for parameter in model.parameters() if is_sharded(parameter)]
    if {id(parameter) for parameter in sharded} != {id(own) for unit in units for own in unit.parameters}:
        raise _needs_maker()
    shared_ids = {id(tensor) for tensor in shared}
    dtypes = {id(parameter): parameter.dtype for parameter in sharded}
    if dtype is not None:
        dtypes |= {id(own): dtype for unit in units for own in unit.matrices if id(own) not in shared_ids}
    blanks = {
        id(parameter): nn.Parameter(
            torch.empty(parameter.shape, dtype=dtypes[id(parameter)], device="meta"), requires_grad=False
        )
        for parameter in sharded
    }
    with _as_plain_modules(model):
        copied = copy_frozen(model, shared=[t for t in shared if not is_sharded(t)], replaced=blanks)
    _forget_hooks_of_fsdp(copied)
    twins = dict(zip(model.modules(), copied.modules(), strict=True))
    placements = {id(blanks[id(own)]): own.placements[-1] for unit in units for own in unit.parameters}
    ignored = {parameter for parameter in copied.parameters() if id(parameter) not in placements}
    for unit in units:
        fully_shard(
            [twins.get(module, copied) for module in unit.modules],  # a copy has no wrapper
            mesh=unit.parameters[0].device_mesh if unit.parameters else sharded[0].device_mesh,
            reshard_after_forward=True,  # otherwise, the outermost stays gathered until a backward pass
            shard_placement_fn=lambda blank: placements[id(blank)],
            mp_policy=unit.policy_of_copy(blanks, casts_matrices=dtype is not None),
            offload_policy=unit.offload_policy,
            ignored_params=ignored,
        )
    values = {
        id(parameter): nn.Parameter(
            parameter.detach().to(dtypes[id(parameter)], copy=id(parameter) not in shared_ids),
            requires_grad=False,
        )
        for parameter in sharded
    }
    for module, twin in twins.items():  # FSDP2 takes these over before its first pass
        twin._parameters |= {
            name: values[id(own)] for name, own in module._parameters.items() if id(own) in values
        }
    return _for_inference(copied)


def replace_shards(copied: nn.Module, values: Mapping[int, Tensor]) -> None:
    """Give a frozen, sharded copy these `values` in place of the parameters with these ids."""
    parameters = {key: nn.Parameter(value, requires_grad=False) for key, value in values.items()}
    for module in copied.modules():
        module._parameters |= {
            name: parameters[id(own)] for name, own in module._parameters.items() if id(own) in parameters
        }
    for module in _fsdp_modules(copied):
        for group in _groups_of(module._get_fsdp_state()):
            for own in group.fsdp_params:
                # FSDP2 would pad an uneven shard in new memory, unless it knows the padding that a student's has already.
                local = to_local(getattr(own._module_info.module, own._module_info.param_name).detach())
                size = own.padded_sharded_param_size.numel()
                is_padded = (
                    not local.storage_offset() and local.untyped_storage().nbytes() == size * local.itemsize
                )
                # With CPU offload, it moves a shard that is not pinned, but goes on gathering from the data that it knows.
                if is_padded and (not own.pin_memory or local.is_pinned()):
                    own._sharded_param_data = local.as_strided((size,), (1,))
                own.reset_sharded_param()


def make_like(model: nn.Module, make_teacher: Callable[[], nn.Module]) -> nn.Module:
    """A frozen model from `make_teacher`, with the weights of `model`. Raises ConfigError unless both are laid out alike."""
    with contextlib.ExitStack() as rewinding:
        for device in {own.device for own in model.parameters()}:
            rewinding.enter_context(same_random_numbers(device))
        made = make_teacher()
    if not isinstance(made, nn.Module) or unwrap(made) is model:
        raise ConfigError("make_teacher= has to build and return a new model each time that it is called")
    made = unwrap(made).requires_grad_(False)
    own, theirs = own_state(model), own_state(made)
    for name in own | theirs:
        if (there := _layout(theirs.get(name))) != (here := _layout(own.get(name))):
            raise ConfigError(
                f"{name!r} is {there} in the model from make_teacher=, but {here} in the student: build and parallelise "
                "both in the same way"
            )
    with torch.no_grad():
        for name, tensor in theirs.items():
            to_local(tensor).copy_(to_local(own[name]))
    for module in _fsdp_modules(made):
        module.set_reshard_after_forward(True, recurse=False)
    return _for_inference(made)


@dataclasses.dataclass(frozen=True)
class _Unit:
    """What one call of `fully_shard` was given, and the parameters that it gathers together."""

    modules: list[nn.Module]
    parameters: list[Any]
    policy: Any
    offload_policy: Any
    uncast_ids: set[int]
    """Of the parameters that `param_dtype_override_fn` keeps in their own dtype. FSDP2 does not keep that function."""

    @property
    def compute_dtype(self) -> torch.dtype | None:
        """The one dtype in which all its parameters are gathered, if there is one."""
        dtypes = {self.policy.param_dtype or parameter.dtype for parameter in self.parameters}
        return dtypes.pop() if len(dtypes) == 1 else None

    @property
    def matrices(self) -> list[Tensor]:
        """The parameters that may be kept in fewer bytes, and cast when they are gathered."""
        wide = [
            own for own in self.parameters if own.ndim > 1 and own.is_floating_point() and own.itemsize > 2
        ]
        return [own for own in wide if self.compute_dtype is not None and id(own) not in self.uncast_ids]

    def policy_of_copy(self, blanks: dict[int, nn.Parameter], *, casts_matrices: bool) -> Any:
        """The policy with which a copy computes alike. `blanks` are its parameters, by the ids of the originals."""
        if uncast := {id(blanks[each]): blanks[each].dtype for each in self.uncast_ids}:
            return dataclasses.replace(self.policy, param_dtype_override_fn=lambda own: uncast.get(id(own)))
        if self.policy.param_dtype is not None or not casts_matrices:
            return self.policy
        return dataclasses.replace(self.policy, param_dtype=self.compute_dtype, cast_forward_inputs=False)


def _units(model: nn.Module) -> list[_Unit]:
    """In an order in which `fully_shard` can be applied: those within a module come before it."""
    from torch.distributed.fsdp import OffloadPolicy

    units: dict[int, _Unit] = {}
    for module in _fsdp_modules(model):
        state = module._get_fsdp_state()
        groups = _groups_of(state)
        if len(groups) > 1 or any(own.is_dtensor for group in groups for own in group.fsdp_params):
            raise _needs_maker()
        parameters = [own.sharded_param for group in groups for own in group.fsdp_params]
        offload_policy = groups[0].offload_policy if groups else OffloadPolicy()
        uncast_ids = {
            id(own.sharded_param)
            for group in groups
            for own in group.fsdp_params
            if state._mp_policy.param_dtype not in (None, own.mp_policy.param_dtype)
        }
        units[id(state)] = _Unit(
            list(state._modules), parameters, state._mp_policy, offload_policy, uncast_ids
        )
    return sorted(
        units.values(), key=lambda unit: len({part for own in unit.modules for part in own.modules()})
    )


def _groups_of(state: Any) -> list[Any]:
    if hasattr(state, "_fsdp_param_groups"):
        return list(state._fsdp_param_groups)
    return [state._fsdp_param_group] if state._fsdp_param_group else []  # torch 2.11


def _fsdp_modules(model: nn.Module) -> list[Any]:
    kind = getattr(sys.modules.get(_FSDP), "FSDPModule", ())
    if not kind:
        return []
    return [module for module in (*_wrappers_of(model), *model.modules()) if isinstance(module, kind)]


def _wrappers_of(model: nn.Module) -> list[nn.Module]:
    """The wrapper of `torch.compile` around `model`, if `fully_shard` was applied to the wrapper, as accelerate does.
    Nothing leads from a model to its wrapper, but PyTorch lists all modules that it has sharded."""
    from torch.distributed._composable_state import _module_state_mapping

    return [module for module in _module_state_mapping if module._modules.get("_orig_mod") is model]


@contextlib.contextmanager
def _as_plain_modules(model: nn.Module) -> Iterator[None]:
    """Meanwhile, modules are without the class and the state of FSDP2, which refuse to be copied."""
    wrappers = _wrappers_of(model)
    hidden = [
        (
            module,
            type(module),
            {key: value for key, value in vars(module).items() if key.startswith(_COMPOSABLE_KEYS)},
        )
        for module in _fsdp_modules(model)
        if module not in wrappers
    ]
    for module, kind, states in hidden:
        module.__class__ = kind.__bases__[-1]
        for key in states:
            del vars(module)[key]
    # Methods that were registered on the wrapper, as the `Trainer` does with `generate`, are kept by the model.
    methods = {
        key: vars(model).pop(key)
        for key, value in [*vars(model).items()]
        if inspect.ismethod(value) and value.__self__ in wrappers
    }
    try:
        yield
    finally:
        vars(model).update(methods)
        for module, kind, states in hidden:
            module.__class__ = kind
            vars(module).update(states)


def _forget_hooks_of_fsdp(copied: nn.Module) -> None:
    """With these, reading the copy's state would reshard the student."""
    for module in copied.modules():
        for table in (
            module._state_dict_pre_hooks,
            module._load_state_dict_pre_hooks,
            module._load_state_dict_post_hooks,
        ):
            for key, hook in list(table.items()):
                if getattr(hook, "hook", hook).__module__.startswith(_FSDP):
                    del table[key]


def _for_inference(model: nn.Module) -> nn.Module:
    """FSDP2 lists each forward pass for the backward pass to come. Without one, these lists would grow for ever."""
    groups = [group for module in _fsdp_modules(model) for group in _groups_of(module._get_fsdp_state())]
    if groups:
        model.register_forward_hook(functools.partial(_forget_passes, groups))
    return model


def _forget_passes(groups: list[Any], *_: Any) -> None:
    for group in groups:
        group._post_forward_indices.clear()
        group.comm_ctx.post_forward_order = []


def _layout(tensor: Any) -> str:
    if tensor is None:
        return "missing"
    shape = f"of the shape {tuple(tensor.shape)}"
    return (
        f"{shape} with {tensor.placements} on {tensor.device_mesh.mesh.tolist()}"
        if is_sharded(tensor)
        else shape
    )


def _needs_maker() -> ConfigError:
    return ConfigError(
        "the model is sharded in another way than by fully_shard alone, and cannot be copied for its teachers: give "
        "p2pcodistill.join a make_teacher= that builds and parallelises such a model"
    )
