"""Hashes what sites must have in common although it is never sent: frozen weights, and the settings of adapters."""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Iterator, Mapping
from typing import Any

import msgpack
import torch
from torch import Tensor, nn

from p2pcodistill.core.checkpoint.base_tag import BaseTag
from p2pcodistill.core.checkpoint.codec.measure import checksum_tensor
from p2pcodistill.core.checkpoint.snapshot import own_names
from p2pcodistill.core.distributed.shards import full_tensor, to_local
from p2pcodistill.errors import ConfigError

_PEFT_SETTINGS = (
    "alora_invocation_tokens",
    "coft",
    "proj_seed",
    "projection_prng_key",
    "projection_seed",
    "random_loc_seed",
    "use_cayley_neumann",
)
"""Keys of PEFT's configurations that change what the same trained tensors compute, other than by a factor."""


def describe_frozen(
    module: nn.Module, frozen: Mapping[str, Tensor], local: Collection[str] = ()
) -> tuple[str, BaseTag | None]:
    """The digest of the `frozen` tensors of `module` ("" without any), and its tag, if it has frozen weights or adapters.

    The digest is of names and shapes, and of the parameters' values. These count as bfloat16, so that one site may hold in
    float32 what another has in bfloat16. Those of packed weights do not count: packing may differ between processors, as may
    buffers that are computed. Adapters that are `local` may have any factor.
    """
    unused = _unused_copies(module)
    by_value, by_sign, is_half = [], [], False
    for name, tensor in sorted(frozen.items()):
        if name.startswith(unused):
            continue
        values = signs = 0
        if isinstance(tensor, nn.Parameter) and _has_plain_floats(name, tensor):
            rounded = full_tensor(tensor.detach()).to(torch.bfloat16).contiguous()
            values, signs = checksum_tensor(rounded), checksum_tensor(rounded.signbit().view(torch.uint8))
            is_half |= tensor.dtype == torch.float16
        by_value.append((name, tuple(tensor.shape), values))
        by_sign.append((name, tuple(tensor.shape), signs))
    settings = sorted(set(_adapter_settings(module, local)))
    if not frozen and not settings:
        return "", None
    digest = _hash(by_value).hex()[:32] if frozen else ""
    return digest, BaseTag(is_half, _hash(settings)[:2], _hash(by_sign)[:2])


def _hash(described: Any) -> bytes:
    return hashlib.sha256(msgpack.packb(described)).digest()


def _adapter_settings(module: nn.Module, local: Collection[str]) -> Iterator[tuple[str, str]]:
    """(where, value) of each factor and setting. Factors are read from the layers, so it does not matter whether they come
    from `lora_alpha`, `use_rslora` or `alpha_pattern`."""
    own_name = own_names(module)
    for path, part in module.named_modules():
        attributes = vars(part)
        for key in (key for key in attributes if key.endswith("scaling")):
            factors = attributes[key]
            # Outside of PEFT, only layers that are named as in the paper's code: attention has a `scaling`, too.
            if not hasattr(type(part), "adapter_layer_names"):
                factors = {"": factors} if "lora_A" in (*part._parameters, *part._modules) else {}
            for adapter, factor in factors.items() if isinstance(factors, dict) else ():
                weights = {
                    own_name(name)
                    for name, _ in (part.named_parameters(path) if local else ())
                    if "lora_" in name and (not adapter or adapter in name.split("."))
                }
                if isinstance(factor, int | float) and not (weights and weights.issubset(local)):
                    yield own_name(f"{path}.{adapter}"), f"{factor:.6g}"
        configs = attributes.get("peft_config", attributes.get("_peft_config"))
        for adapter, config in configs.items() if isinstance(configs, dict) else ():
            for key in _PEFT_SETTINGS:
                if value := getattr(config, key, None):
                    yield f"{adapter}.{key}", str(value)


def _unused_copies(module: nn.Module) -> tuple[str, ...]:
    """The paths of what PEFT keeps of modules that it has copied to train them. New heads are random there."""
    own_name = own_names(module)
    return tuple(
        own_name(f"{path}.original_module.".lstrip("."))
        for path, part in module.named_modules()
        if hasattr(part, "original_module") and hasattr(part, "modules_to_save")
    )


def _has_plain_floats(name: str, tensor: Tensor) -> bool:
    if tensor.is_meta:
        raise ConfigError(
            f"the weights {name!r} are not in memory, but offloaded: load the model without device_map or offloading"
        )
    is_plain = type(to_local(tensor).data) is Tensor and tensor.layout == torch.strided
    return is_plain and tensor.is_floating_point() and tensor.element_size() >= 2
