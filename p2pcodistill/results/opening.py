"""Finds the file of a result, shows that it is intact, and tells what it says of each tensor of the model.

A consensus only holds what the members have averaged, and was tested with the rest of the site's own model. So it is
completed from the kept model beside it.
"""

from __future__ import annotations

import contextlib
import hashlib
import re
from collections.abc import Iterator
from pathlib import Path

from blake3 import blake3

from p2pcodistill.core.diagnostics import warn
from p2pcodistill.core.runfolder import BASELINE_FOLDER, CONSENSUS_FILE, KEPT_MODEL_FILE
from p2pcodistill.core.words import some_of
from p2pcodistill.errors import ConfigError, MalformedError, RunFolderError
from p2pcodistill.results.events import EARLIER_MODEL_FILE
from p2pcodistill.results.weights import WeightsFile, digest_of
from p2pcodistill.results.writing import earlier_results

_FILES = {
    "kept": (KEPT_MODEL_FILE, "whose script has called finish()"),
    "alone": (f"{BASELINE_FOLDER}/{KEPT_MODEL_FILE}", "with --baseline"),
    "consensus": (CONSENSUS_FILE, "with --average and --cross-site"),
}
_OF_A_MEMBER = re.compile(r".+\.([0-9a-f]{32})\.safetensors")
_OFFERED = "kept.safetensors"


def open_result(path: Path, which: str) -> tuple[WeightsFile, WeightsFile | None]:
    """The file at or below `path` and, for a consensus, the kept model of the same ending if that is there. Raises
    UserError and MalformedError."""
    if which not in _FILES:
        raise ConfigError(f"load_weights knows no model {which!r}: choose one of {some_of(_FILES)}")
    name, condition = _FILES[which]
    found = path if path.is_file() else path / name
    if not found.is_file():
        folder = (path if path.name == KEPT_MODEL_FILE else found).parent
        names = (found.name, EARLIER_MODEL_FILE) if which != "consensus" else (found.name,)
        if earlier := [each for each in earlier_results(folder) if each.name in names]:
            raise RunFolderError(
                f"the last finish() has left no {found.name}: for the model of an earlier one, give {earlier[-1]}"
            )
        if below := [Path(*each.relative_to(path).parts[:2]).as_posix() for each in path.glob(f"*/*/{name}")]:
            raise RunFolderError(
                f"there is no {found}: give a site's folder below it, such as {some_of(below)}"
            )
        raise RunFolderError(f"there is no {found}: give the run folder of a finished run {condition}")
    file = WeightsFile(found)
    if which != "kept" and file.header.kind not in ("", which):
        raise RunFolderError(f"{found} is not the {which!r} model: give the run folder")
    _verify(file)
    if not file.header.members:
        return file, None
    if not found.with_name(KEPT_MODEL_FILE).is_file():
        if found != path and _is_of_earlier_ending(file):
            raise RunFolderError(f"{found} is of an earlier ending: to load it anyway, give that file")
        return file, None
    kept, told = WeightsFile(found.with_name(KEPT_MODEL_FILE)), file.header
    if kept.header.run == told.run and all(
        told.steps.get(site, at) == at for site, at in kept.header.steps.items()
    ):
        _verify(kept)
        return file, kept
    if found != path:
        raise RunFolderError(
            f"{found} is of another ending than the kept model: to load it anyway, give that file"
        )
    return file, None


def _is_of_earlier_ending(consensus: WeightsFile) -> bool:
    """As after a full disk under 0.12.0, which has taken neither the last kept model nor the last consensus."""
    told = consensus.header
    with contextlib.suppress(MalformedError):
        earlier = WeightsFile(consensus.path.with_name(EARLIER_MODEL_FILE)).header
        return earlier.run == told.run and any(
            told.steps[site] <= at for site, at in earlier.steps.items() if site in told.steps
        )
    return False


def _verify(file: WeightsFile) -> None:
    """Raise MalformedError unless the tensors are those that were written. The files of `cross_site` have the digest of the
    model that they stand for, which may be unrounded, global, or without local tensors."""
    header, path = file.header, file.path
    if named := _OF_A_MEMBER.fullmatch(path.name):
        with path.open("rb") as data:
            if hashlib.file_digest(data, blake3).hexdigest().startswith(named[1]):  # type: ignore[type-var]
                return
    if digest_of(file.tensors.items()) == header.digest:
        return
    if path.name == _OFFERED and not header.is_global:
        parts = ([(name, file.tensors[name]) for name in names] for names in _sent_names(file))
        if any(digest_of(part) == header.digest for part in parts):
            return
    elif not named and (header.start or path.name == _OFFERED):
        warn(f"{path} has no digest of its own tensors, so damage to it would go unnoticed")
        return
    raise MalformedError(f"{path} is damaged: its tensors are not those that were written")


def _sent_names(kept: WeightsFile) -> Iterator[list[str]]:
    for path in kept.path.with_name("members").glob("*.safetensors"):
        with contextlib.suppress(MalformedError):
            sent = WeightsFile(path)
            if sent.header.digest == kept.header.digest and sent.tensors.keys() < kept.tensors.keys():
                yield sent.names
