"""Python runs this first in all processes that tests start. It spares the cores what no test is about."""

import atexit
import gc
import glob
import importlib
import os
import sys
from types import ModuleType, SimpleNamespace
from typing import Any


class _PutOff(ModuleType):
    """Stands in for a module until something is asked of it."""

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__") and name != "__path__":  # which importing one of its modules begins with
            raise AttributeError(name)
        if sys.modules[self.__name__] is self:
            del sys.modules[self.__name__]
        return getattr(importlib.import_module(self.__name__), name)


class _IdleCompiler(_PutOff):
    """PyTorch imports its compiler for an optimizer's first step, which takes as long as importing PyTorch. This has what is
    asked of the compiler where nothing is compiled, and imports the real one for anything else."""

    trace_rules = SimpleNamespace(clear_lru_cache=lambda: None)
    utils = SimpleNamespace(get_optimize_ddp_mode=lambda: "ddp_optimizer")

    @staticmethod
    def graph_break() -> None:
        pass

    @staticmethod
    def disable(function: Any, *_: Any, **__: Any) -> Any:
        return function


class _TracingFinder:
    """A third of importing PyTorch goes to what tracing needs: `torch.export`, and the rules that tell the shape of each
    operation's result. This imports them ahead of the libraries that trace, or that make models without weights."""

    PUT_OFF = ("torch.export", "torch._meta_registrations")

    @staticmethod
    def knows_torch() -> bool:
        """It relies on how one release imports itself. Others are left as they are."""
        return any(glob.glob("torch-2.13.*.dist-info", root_dir=folder) for folder in sys.path)  # noqa: PTH207

    def find_spec(self, name: str, *_: Any) -> None:
        if name == "torch._native" and "torch._prims" not in sys.modules:  # at the end of `import torch`
            import torch._opaque_base

            # The rules do this on the side, and there is no `torch.Generator` without it.
            torch._C._set_generator_metaclass(torch._opaque_base.OpaqueBaseMeta)
        elif name in ("torch._dynamo", "torch.distributed.tensor", "transformers"):
            for module in self.PUT_OFF:
                if isinstance(sys.modules.get(module), _PutOff):
                    del sys.modules[module]
                    if "torch" in sys.modules:  # otherwise, it comes with PyTorch as usual
                        importlib.import_module(module)


sys.modules["torch._dynamo"] = _IdleCompiler("torch._dynamo")
if _TracingFinder.knows_torch():
    sys.modules.update({name: _PutOff(name) for name in _TracingFinder.PUT_OFF})
    sys.meta_path.insert(0, _TracingFinder())
# peft imports this if it is installed, and with it the compiler's back end. Only the tests themselves quantise.
sys.modules["bitsandbytes"] = None  # type: ignore[assignment]
# blosc2 imports httpx, and httpx its command line, if it can.
sys.modules["httpx._main"] = None  # type: ignore[assignment]

# No test cuts the power: what a killed process has written is there without this.
os.fsync = os.fstat  # type: ignore[assignment]

# At its end, Python looks through all objects several times, and PyTorch brings 170,000. Frozen ones are left out.
atexit.register(gc.freeze)
# While they are imported, it would look through them again and again.
gc.set_threshold(10_000, 50)

# Training that goes on until a test ends it takes its time. Only the rank itself does: the command lines of the processes
# above it end alike.
if "STEP_PAUSE_S" in os.environ and sys.orig_argv[1:] == ["-m", "p2pcodistill.trainer.main"]:
    import time

    from p2pcodistill.trainer.loop import Training

    _advance = Training.advance

    def _advance_and_rest(self: Training) -> None:
        _advance(self)
        time.sleep(float(os.environ["STEP_PAUSE_S"]))

    Training.advance = _advance_and_rest  # type: ignore[method-assign]
