"""Who opens a file: the script, a library on its behalf, or a library for itself."""

from __future__ import annotations

import re
import sys
import traceback

_CACHING = re.compile(
    r"(torch\.(hub|_inductor|_dynamo|utils\.cpp_extension)|triton|numba|torchvision\.datasets\.utils|sklearn\.datasets"
    r"|huggingface_hub\.(file_download|_snapshot_download)|datasets\.(load|builder)|joblib\.memory|filelock"
    r"|transformers\.dynamic_module_utils|tiktoken|nltk\.downloader|pooch|wandb|mlflow|coverage"
    r"|diskcache|requests_cache)\b"
)
_SAVING = re.compile(
    r"(numpy|scipy|pandas|pyarrow|joblib|dill|torch|safetensors|fsspec|h5py|tables|sqlalchemy|peewee"
    r"|p2pcodistill|transformers|peft|accelerate|\w*lightning\w*|ignite)\b"
)
_TRACKING = re.compile(r"(aim|clearml|codecarbon|comet_ml|dvclive|neptune|optuna|sacred|swanlab|trackio)\b")


def libraries() -> list[str]:
    """The installed modules through which the user's code has come here, the innermost first."""
    found = []
    for frame, _ in traceback.walk_stack(sys._getframe()):
        module = str(frame.f_globals.get("__name__"))
        package = module.partition(".")[0]
        if package in sys.stdlib_module_names or package in (__package__, "sitecustomize"):
            continue
        if package != "p2pcodistill" and "-packages/" not in frame.f_code.co_filename:
            break
        found.append(module)
    return found


def is_caching() -> bool:
    """Whether a library is at work that is known to keep a cache, a lock or a log of its own."""
    return any(map(_CACHING.match, libraries()))


def is_tracking() -> bool:
    """Whether an experiment tracker is at work, other than those that `is_caching` knows."""
    return any(map(_TRACKING.match, libraries()))


def is_script() -> bool:
    """Whether the user's code has chosen the file, be it for a function such as `numpy.save`, or for a trainer."""
    modules = libraries()
    return all(map(_SAVING.match, modules[:1] + modules[-1:]))


def is_node() -> bool:
    """Whether this package opens a file of its own, such as a site's key."""
    return any(module.startswith("p2pcodistill.") for module in libraries()[:1])


def is_logging() -> bool:
    """Whether a handler of `logging` is at work."""
    modules = (frame.f_globals.get("__name__") for frame, _ in traceback.walk_stack(sys._getframe()))
    return "logging" in modules
