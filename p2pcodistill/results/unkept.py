"""Saves trained weights that do not become the run's result, under a name that `load_weights` does not take for one.

interrupted-model.safetensors   an exception or a stop has come first; only the newest stays, as restarts are automatic
replaced-model.safetensors      `finish` has replaced them by an earlier result, or by a global model that lacks their last
                                changes; older files move to `earlier-results/`
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable
from pathlib import Path

from p2pcodistill.core.codistill.write_retries import WriteRetries
from p2pcodistill.core.config.site import GROUP_SPEC_VARIABLE
from p2pcodistill.core.diagnostics import note
from p2pcodistill.core.distributed.full_tensors import require_disk_space
from p2pcodistill.core.models.sharding import has_shards
from p2pcodistill.core.runfolder import INTERRUPTED_MODEL_FILE, KEPT_MODEL_FILE, REPLACED_MODEL_FILE
from p2pcodistill.core.strategies.base import Context
from p2pcodistill.errors import MalformedError
from p2pcodistill.results import weights
from p2pcodistill.results.events import ResultSpec, WeightsSetAside
from p2pcodistill.results.model_file import SAVING_ERRORS, Contents, ModelReader
from p2pcodistill.results.writing import write_result


class UnkeptWeights:
    """Those of the student of `context`; without a `spec`, nothing is written. `describe` makes the header of a step."""

    def __init__(
        self,
        context: Context,
        spec: ResultSpec | None,
        reader: ModelReader,
        describe: Callable[[ResultSpec, int], weights.WeightsHeader],
        retries: WriteRetries,
    ) -> None:
        self._context, self._spec, self._reader = context, spec, reader
        self._describe, self._retries = describe, retries

    def save_after_error(self, step: int, error: str) -> None:
        """An exception of the type `error` has ended the script's training. The other ranks may be anywhere, so this makes
        no collective. It raises nothing that would hide that exception."""
        if (spec := self._spec) is None or self._context.ranks.rank:
            return
        told = WeightsSetAside(step, str(spec.run_folder / INTERRUPTED_MODEL_FILE), "error", error)
        try:
            if has_shards(self._context.model) and self._context.ranks.world_size > 1:
                raise OSError("a sharded model cannot be gathered after an exception")
            self._save(spec, told, self._replace)
        except Exception as failure:  # such as that of a GPU which has failed
            self._tell(told.failed(failure))

    def save_after_stop(self, step: int) -> None:
        """On every rank, which have agreed to stop before the end."""
        if (spec := self._spec) is not None:
            path = spec.run_folder / INTERRUPTED_MODEL_FILE
            self._save(spec, WeightsSetAside(step, str(path), "stop"), self._replace)

    def save_replaced(self, step: int, cause: str = "replaced") -> None:
        """On every rank, before an earlier result or the global model takes their place."""
        if (spec := self._spec) is not None:
            path = spec.run_folder / REPLACED_MODEL_FILE
            self._save(spec, WeightsSetAside(step, str(path), cause), self._add)

    def _save(self, spec: ResultSpec, told: WeightsSetAside, store: Callable[[Contents, Path], bool]) -> None:
        context, path = self._context, Path(told.path)
        if context.ranks.rank and not has_shards(context.model):
            return
        try:
            with self._reader.read(context.model, self._describe(spec, told.step), path.parent) as contents:
                if contents is not None and store(contents, path):
                    self._tell(told)
        except SAVING_ERRORS as failure:
            if has_shards(context.model) and isinstance(failure, RuntimeError | MemoryError):
                raise  # the other ranks may be in a collective
            self._tell(told.failed(failure))

    def _tell(self, told: WeightsSetAside) -> None:
        """The user of a job may only see its output. A node quotes the last line of that, which should stay the error."""
        self._context.report(told)
        if not self._context.ranks.rank and GROUP_SPEC_VARIABLE not in os.environ:
            where = f"could not be saved: {told.failure}" if told.failure else f"are in {told.path}"
            note(f"the weights of step {told.step} are not the run's result, and {where}")

    def _replace(self, contents: Contents, path: Path) -> bool:
        """It does not wait for the disk: the script has yet to save its own checkpoint, or to show its exception."""
        require_disk_space(path.parent, contents.num_bytes)
        contents.save(path)
        return True

    def _add(self, contents: Contents, path: Path) -> bool:
        """Returns False if they are the result's own, as after a training that is deterministic."""
        with contextlib.suppress(MalformedError):
            if weights.WeightsFile(path.with_name(KEPT_MODEL_FILE)).header.digest == contents.digest():
                return False

        def write() -> None:
            require_disk_space(path.parent, contents.num_bytes)
            write_result(path, contents.save)

        self._retries(path, write)
        return True
