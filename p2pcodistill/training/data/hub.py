"""Data sets of the Hugging Face hub, as entries of a task's `data` and `held_out`: `hf:OWNER/NAME:SUBSET#SPLIT`.

`:SUBSET` can be left out if the data set has only one; `#SPLIT` is `train` by default. Instead of OWNER/NAME, the entry can
name a folder with files that the `datasets` library reads. This library is optional and only imported when it is needed.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from p2pcodistill.assembly.config.tasks.base import HUB_PREFIX
from p2pcodistill.errors import DataError, MachineError, UserError, install_command

_MAX_SHOWN_CHARS = 200
_TOO_MANY_REQUESTS = 429
_HTTP_CLIENTS = ("httpx", "httpcore", "requests", "urllib3", "aiohttp")
"""Modules whose errors mean an outage, although not all of them are OSErrors."""


@dataclass(frozen=True, slots=True)
class HubSource:
    """One split of a data set."""

    name: str
    subset: str | None
    split: str

    @classmethod
    def parse(cls, entry: Path) -> HubSource:
        """Parse an entry of `data`. Raises DataError."""
        rest, _, split = str(entry).removeprefix(HUB_PREFIX).partition("#")
        name, _, subset = rest.partition(":")
        if not name:
            raise DataError(f"{entry}: write {HUB_PREFIX}OWNER/NAME, with #SPLIT if it is not train")
        return cls(name, subset or None, split or "train")

    def folders(self) -> tuple[Path, ...]:
        """The folders that may hold files of the data set: its own, or the download caches.

        The `datasets` library must be installed.
        """
        own = Path(self.name)
        if own.is_dir():
            return (own,)
        import datasets
        import huggingface_hub

        return Path(datasets.config.HF_DATASETS_CACHE), Path(huggingface_hub.constants.HF_HUB_CACHE)

    def __str__(self) -> str:
        subset = f":{self.subset}" if self.subset else ""
        return f"{HUB_PREFIX}{self.name}{subset}#{self.split}"


def load_hub_dataset(source: HubSource, *, streaming: bool = False) -> Any:
    """Load a source as a `datasets.Dataset` (an `IterableDataset` if `streaming`), downloading it to the cache if necessary.

    Raises DataError if the library is missing, or cannot find or read the data set, and MachineError if the hub cannot be
    reached.
    """
    try:
        import datasets
    except ImportError:
        raise DataError(f"{source} needs the datasets library: {install_command('datasets')}") from None
    try:
        return datasets.load_dataset(source.name, source.subset, split=source.split, streaming=streaming)
    except Exception as error:  # the library passes on errors of everything that it uses
        raise _explained(error, f"cannot load {source}: {first_line(error)}") from None


def rows_of(dataset: Any, source: HubSource) -> Iterator[Any]:
    """Yield the rows of a data set from `load_hub_dataset`. Raises DataError if one cannot be read, and MachineError if the
    hub can no longer be reached."""
    try:
        yield from dataset
    except Exception as error:  # malformed files, broken archives, the network
        raise _explained(error, f"cannot read {source}: {first_line(error)}") from None


def _explained(error: BaseException, what: str) -> UserError:
    """A network may come back by itself, but somebody has to fix a data set."""
    if is_outage(error):
        return MachineError(f"{what}: is the network up?")
    return DataError(f"{what}: fix its files, or name another data set")


def causes_of(error: BaseException | None) -> Iterator[BaseException]:
    """`error`, and then those that have led to it."""
    while error is not None:
        yield error
        error = error.__cause__ or error.__context__


def is_outage(error: BaseException) -> bool:
    """Whether a request failed because the network or the hub is down, which may pass."""
    for cause in causes_of(error):
        status = getattr(getattr(cause, "response", None), "status_code", None)
        if status is not None:
            return bool(status >= 500 or status == _TOO_MANY_REQUESTS)
        is_of_client = type(cause).__module__.startswith(_HTTP_CLIENTS)
        if is_of_client or isinstance(cause, ConnectionError | TimeoutError):
            return True
    return False


def first_line(error: Exception) -> str:
    """The first line of a library's error message, cut if it is long; the error's type if there is no message."""
    text = str(error).strip()
    return text.splitlines()[0][:_MAX_SHOWN_CHARS] if text else type(error).__name__
