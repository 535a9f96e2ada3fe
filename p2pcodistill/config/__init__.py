"""A site's file: `site` has its tables, `tasks` those of the tasks, and `strict` reads and checks them.

The names of `site` can also be imported from this package.
"""

import importlib
import importlib.util
from typing import Any


def __getattr__(name: str) -> Any:
    # Imported late, since `site` itself imports other modules of this package.
    if name.startswith("__") or importlib.util.find_spec(f"{__name__}.{name}"):
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(importlib.import_module(f"{__name__}.site"), name)
