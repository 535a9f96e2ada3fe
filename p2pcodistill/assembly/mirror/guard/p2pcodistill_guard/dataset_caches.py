"""The caches of Hugging Face's `datasets`. It names them by the paths of their files, so each mirror would leave another
copy in the user's home. And it names a transformation's result by the function's code, which is the same at all sites."""

from __future__ import annotations

import os
import re
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

from .wrapping import Wrapper

if TYPE_CHECKING:
    from .hooks import Guard

CACHE_FOLDER = "datasets-cache"
"""In a run's folder, as long as its mirror."""
_ASKS_FOR_SITE = re.compile(
    rb"\x0cp2pcodistill|p2pcodistill\.assembly\.this_site|P2PCODISTILL_(SITE|SEED|NUM_SITES)"
)
"""In a pickled function: this package, which follows the length of its name, its function `site`, or its variables."""
_OF_SITE = ("P2PCODISTILL_SITE_NUMBER", "P2PCODISTILL_NUM_SITES", "P2PCODISTILL_SEED")
_OFFLINE_BUILDER = "datasets.packaged_modules.cache.cache"
"""It only reads what an earlier download has left in the cache."""

_of_mirror: set[str] = set()
"""The common names of the files that this process has found in its mirror, and the folders of their caches."""


def _resolve(guard: Guard, resolve: Callable[..., list[str]], /, *given: Any, **options: Any) -> list[str]:
    """All runs name an unchanged file alike, and share its cache."""
    found = resolve(*given, **options)
    common = [guard.common_name(name) for name in found]
    _of_mirror.update({*common} - {*found})
    return common


def _make_builder(
    guard: Guard, make: Callable[..., None], /, builder: Any, *given: Any, **options: Any
) -> None:
    """The cache of a file that only this run has stays with the run. So does one that is named by no file, wherever the
    script wants it: a generator or a query is the same at all sites, and gives each other rows."""
    splits = files.values() if isinstance(files := options.get("data_files"), dict) else ()
    names = [name for split in splits if isinstance(split, list) for name in split]
    folder = given[0] if given else options.get("cache_dir")
    if files or any(config.data_files for config in builder.BUILDER_CONFIGS):
        is_own = folder is None and any(guard.run.is_private(Path(name)) for name in names)
    else:
        is_own = type(builder).__module__ != _OFFLINE_BUILDER
    if is_own:
        own = str(guard.run.folder / CACHE_FOLDER)
        given, options = ((own, *given[1:]), options) if given else (given, options | {"cache_dir": own})
    make(builder, *given, **options)
    if any(not _of_mirror.isdisjoint(split) for split in (builder.config.data_files or {}).values()):
        _of_mirror.add(builder.cache_dir)


def _place_result(guard: Guard, place: Callable[..., str], /, *given: Any, **options: Any) -> str:
    """What a run derives from the mirror's files is its own: the function may read others of them."""
    if str((path := Path(place(*given, **options))).parent) not in _of_mirror:
        return str(path)
    (folder := guard.run.folder / CACHE_FOLDER).mkdir(exist_ok=True)
    return str(folder / path.name)


def _pickle_for_hash(_guard: Guard, dumps: Callable[..., bytes], /, *given: Any, **options: Any) -> bytes:
    """A function that asks for its site has another result at each."""
    data = dumps(*given, **options)
    return data + repr([*map(os.environ.get, _OF_SITE)]).encode() if _ASKS_FOR_SITE.search(data) else data


WRAPPERS = [
    Wrapper("datasets.data_files", "resolve_pattern", _resolve),
    Wrapper("datasets.builder", "DatasetBuilder.__init__", _make_builder),
    Wrapper("datasets.arrow_dataset", "Dataset._get_cache_file_path", _place_result),
    Wrapper("datasets.utils._dill", "dumps", _pickle_for_hash),
]
