"""Python runs this first in all processes that tests start. It spares the cores what no test is about."""

import atexit
import gc
import importlib
import os
import sys
from types import ModuleType, SimpleNamespace
from typing import Any


class _IdleCompiler(ModuleType):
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

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__") and name != "__path__":  # which importing one of its modules begins with
            raise AttributeError(name)
        if sys.modules[self.__name__] is self:
            del sys.modules[self.__name__]
        return getattr(importlib.import_module(self.__name__), name)


sys.modules["torch._dynamo"] = _IdleCompiler("torch._dynamo")
# peft imports this if it is installed, and with it the compiler's back end. Only the tests themselves quantise.
sys.modules["bitsandbytes"] = None  # type: ignore[assignment]

# No test cuts the power: what a killed process has written is there without this.
os.fsync = os.fstat  # type: ignore[assignment]

# At its end, Python looks through all objects several times, and PyTorch brings 170,000. Frozen ones are left out.
atexit.register(gc.freeze)
# While they are imported, it would look through them again and again.
gc.set_threshold(10_000)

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
