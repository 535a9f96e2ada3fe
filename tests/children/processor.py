"""Hides that a CPU multiplies bfloat16 natively, so that `precision = "auto"` means float32 on every machine."""

import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import ModuleType

_MODULE = "torch.cpu"


def hide_bfloat16() -> None:
    """Takes effect when PyTorch is imported, which many processes must never do."""
    if _MODULE in sys.modules:
        _hide_in(sys.modules[_MODULE])
    else:
        sys.meta_path.insert(0, _Finder())


def _hide_in(module: ModuleType) -> None:
    real = getattr(module, "get_capabilities", dict)
    module.get_capabilities = lambda: {**real(), "avx512_bf16": False, "amx_bf16": False}


class _Finder:
    def find_spec(self, name: str, path: Sequence[str] | None, _target: object = None) -> ModuleSpec | None:
        if name != _MODULE:
            return None
        spec = PathFinder.find_spec(name, path)
        spec.loader = _Loader(name, spec.origin)
        return spec


class _Loader(SourceFileLoader):
    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        _hide_in(module)
