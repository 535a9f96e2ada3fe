"""Keeps a site's split into training and validation rows while its files grow, so that no row validates a model that was
trained on it.

The file has the `validation.key_of` the rows that have been `held` out, and of all that have been `seen`, unless these are
very many. For running text, which has no rows, it has the held-out pieces themselves.
"""

from __future__ import annotations

import io
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import ArrayLike, NDArray
from safetensors import SafetensorError
from safetensors.numpy import load, save

from p2pcodistill.core.files.atomic import write_durably
from p2pcodistill.core.runfolder import ASIDE_FOLDER, BASELINE_FOLDER
from p2pcodistill.errors import DataError
from p2pcodistill.training.data.validation import Pieces

SPLIT_FILE = "split.safetensors"
_MAX_SEEN = 1 << 20
"""More rows than this have enough validation rows already, so all that are added later are trained on."""
_MIN_KEPT_SHARE = 0.25


@dataclass(frozen=True, slots=True)
class KeptSplit:
    """That of the run with this `training_folder`; None: every split is new."""

    training_folder: Path | None = None
    is_private: bool = False
    """Whether the site has `[privacy]`, so that no unit may decide whether another is trained on."""

    def held_out(self, keys_N: ArrayLike, chosen: NDArray[np.int64]) -> NDArray[np.int64]:
        """Ascending indices of the rows to validate on: those of earlier launches, and the new ones among those that a split
        has `chosen` now. All ranks get the same, whichever comes first. Raises DataError."""
        if self.training_folder is None:
            return chosen
        keys_N, nothing = np.asarray(keys_N, np.uint64), np.empty(0, np.uint64)
        earlier = self._read()
        held, seen = earlier.get("held", nothing), earlier.get("seen", nothing)
        is_held_N = np.isin(keys_N, held, kind="sort") if len(held) else np.zeros(len(keys_N), bool)
        if len(seen):
            is_held_N[chosen[~np.isin(keys_N[chosen], seen, kind="sort")]] = True
        if _MIN_KEPT_SHARE * len(chosen) <= np.count_nonzero(is_held_N) < len(keys_N):
            chosen = np.flatnonzero(is_held_N)
        else:  # these are other data
            held = seen = nothing
        has_all = len(keys_N) + len(seen) <= 2 * _MAX_SEEN and (len(seen) or not len(held))
        kept = {
            "held": np.union1d(held, keys_N[chosen]),
            "seen": np.union1d(seen, keys_N) if has_all else nothing,
        }
        if not all(np.array_equal(kept[name], earlier.get(name, ())) for name in kept):
            self._write(kept)
        return chosen

    def pieces(self, kind: str, chosen: Pieces, find: Callable[[Pieces], Pieces]) -> Pieces:
        """The text of this `kind` to validate on: what we still `find` of that of earlier launches, or else what a split has
        `chosen` now. A piece that is not found has been withdrawn, or is trained on in another form. Raises DataError."""
        earlier, index = self._read(), f"{kind}_index"
        if {kind, index} <= earlier.keys():
            content = io.BytesIO(earlier[kind].tobytes())
            held = [(place, content.read(size)) for place, size in earlier[index].reshape(-1, 2).tolist()]
            if held == chosen or held == (found := find(held)):
                return held
            if sum(len(piece) for _, piece in found) >= _MIN_KEPT_SHARE * len(earlier[kind]):
                chosen = found  # or else these are other data
        kept: dict[str, NDArray[Any]] = {
            kind: np.frombuffer(b"".join(piece for _, piece in chosen), np.uint8),
            index: np.array([(place, len(piece)) for place, piece in chosen], np.uint64),
        }
        self._write(earlier | kept)
        return chosen

    def _read(self) -> dict[str, NDArray[Any]]:
        """Nothing counts before a model has been trained. A baseline has to be judged on the rows of its run."""
        if (folder := self.training_folder) is None:
            return {}
        path = (folder.parent if folder.name == BASELINE_FOLDER else folder) / SPLIT_FILE
        if not path.exists() or not (
            any(path.parent.glob("step-*")) or path.with_name(ASIDE_FOLDER).exists()
        ):
            return {}
        try:
            return load(path.read_bytes())
        except SafetensorError, KeyError, ValueError:
            raise DataError(f"{path} is damaged: restore it, or delete it to split the data anew") from None

    def _write(self, arrays: dict[str, NDArray[Any]]) -> None:
        if (folder := self.training_folder) and folder.is_dir() and folder.name != BASELINE_FOLDER:
            write_durably(folder / SPLIT_FILE, save(arrays))


NEW_SPLIT = KeptSplit()
