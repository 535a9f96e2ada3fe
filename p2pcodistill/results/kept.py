"""Writes the model that a site has kept into its run folder.

The script may have yet to save its own file, which must not fail for ours. So if the disk is short, ours waits for the exit.
"""

from __future__ import annotations

import atexit
import contextlib
import os
import shutil
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path

from torch import Tensor, nn

from p2pcodistill.core.checkpoint.snapshot import own_tensors
from p2pcodistill.core.codistill.attempt import TrainingAttempt
from p2pcodistill.core.codistill.write_retries import WriteRetries
from p2pcodistill.core.distributed.barriers import try_barrier
from p2pcodistill.core.distributed.full_tensors import LazyFullTensor, require_disk_space
from p2pcodistill.core.group.host_memory import spare_bytes
from p2pcodistill.core.models.copying import in_training_mode
from p2pcodistill.core.models.sharding import has_shards
from p2pcodistill.core.runfolder import KEPT_MODEL_FILE
from p2pcodistill.core.strategies.base import Context
from p2pcodistill.errors import MalformedError, NonFiniteError
from p2pcodistill.results import weights
from p2pcodistill.results.changes import Changes, is_plain, transient_buffers
from p2pcodistill.results.events import ModelNotSaved, ModelSaved, ResultSpec
from p2pcodistill.results.model_file import SAVING_ERRORS, Contents, ModelReader, UnwritableError
from p2pcodistill.results.unkept import UnkeptWeights
from p2pcodistill.results.writing import require_room_for_another, retire, write_result

_COPY_SHARE = 0.25
"""Of the host's spare memory, for weights that wait for the exit. The script's own save may need copies, too."""
_TOPIC = "kept model"
_WAITING: dict[KeptModel, None] = {}
"""Those whose files wait for the exit, in that order."""


@dataclass(frozen=True, slots=True)
class _Deferred:
    """What the process `pid` has yet to write: the `copies`, or else the tensors of `model` with these `names`."""

    header: weights.WeightsHeader
    model: nn.Module
    names: list[str]
    copies: dict[str, Tensor] | None
    saved: ModelSaved
    pid: int


class KeptModel:
    """The file of the student of `context`; without a `spec`, there is none. Only the ranks of a sharded model meet."""

    def __init__(
        self,
        context: Context,
        spec: ResultSpec | None,
        attempt: TrainingAttempt,
        planned_steps: Callable[[], int],
        retries: WriteRetries,
        *,
        has_consensus: bool,
    ) -> None:
        self._context, self._spec, self.attempt, self._planned_steps = context, spec, attempt, planned_steps
        self.changes = Changes(context.model if spec or has_consensus else nn.Module(), context.ranks)
        self.retries = retries
        self._reader = ModelReader(
            context.model, context.ranks, self.changes, watches_buffers=spec is not None
        )
        self.unkept = UnkeptWeights(context, spec, self._reader, self._describe, retries)
        """Saves trained weights that do not go into this file."""
        self._found: weights.WeightsHeader | None = None
        self._first_update: int | None = None
        self._has_room = self._is_new = self._has_saved = False
        self._is_intact: bool | None = None
        self.step: int | None = None
        """That of the last `save`."""
        self.path: Path | None = None
        """On rank 0: what it has written."""
        self._deferred: _Deferred | None = None

    @property
    def is_fixed(self) -> bool:
        """On rank 0: whether the last `save` has written its weights, or will write no others."""
        return self.path is not None or self._deferred is not None

    # --- the result of an earlier launch -------------------------------------------------------------------------------

    @property
    def _earlier(self) -> weights.WeightsHeader | None:
        """On rank 0: the header of that file, until this launch saves its own."""
        if self._has_saved or self._spec is None or self._context.ranks.rank:
            return None
        with contextlib.suppress(OSError, MalformedError):
            self._found = self._found or weights.WeightsFile(self._spec.run_folder / KEPT_MODEL_FILE).header
        return self._found

    @property
    def earlier_step(self) -> int:
        """On rank 0: the step after which an earlier launch has written the file; 0 without one."""
        return self._earlier.steps.get(self._spec.site, 0) if self._earlier and self._spec else 0

    def note_update(self, step: int, *, may_repeat: bool) -> None:
        """The update `step` counts. Unless it `may_repeat` a finished training and does, it leads to another result.

        Raises RunFolderError on rank 0 if there is no room for that."""
        self._first_update = self._first_update or step
        if self._has_room or self._spec is None or self._context.ranks.rank:
            return
        if not (may_repeat and self._is_final(step)):
            self._has_room = True
            trained = (each for each in self._context.model.parameters() if each.requires_grad)
            require_room_for_another(
                self._spec.run_folder, sum(each.numel() * each.itemsize for each in trained)
            )

    def has_earlier_file(self, step: int) -> bool:
        """On rank 0: whether an earlier launch of this attempt has written the model after this `step`."""
        return (
            self._earlier is not None
            and self.earlier_step == step
            and self.attempt.has_made(self._earlier.attempt)
        )

    def _is_final(self, step: int) -> bool:
        """On rank 0 of a site without a global model: whether the run has finished with the earlier file, and the launch has
        only repeated its training up to `step`. With the same plan, a script may stop early at another step this time."""
        earlier, attempt, last = self._earlier, self.attempt, self.earlier_step
        if earlier is None or not last or not attempt.has_made(earlier.attempt):
            return False
        is_changed = earlier.program != attempt.program if earlier.program else attempt.is_changed
        if not (attempt.is_complete or not (self._context.teachers.teachers or is_changed)):
            return False
        if self._first_update is None:
            return step <= last
        if is_changed or self._first_update > last:
            return False
        return earlier.planned_steps == self._planned_steps() if earlier.planned_steps else step <= last

    def is_given_again(self, step: int, global_digest: str | None) -> bool:
        """On rank 0: whether the earlier file is intact, and also the result of this launch. The `global_digest` is None
        without a global model, and empty if a stop has come before that."""
        if self._earlier is None or self._spec is None:
            return False
        if global_digest is None:
            is_final = self._is_final(step)
        elif global_digest:
            is_final = self._earlier.global_digest == global_digest
        else:
            is_final = self._earlier.is_global and self._first_update is None
        with contextlib.suppress(MalformedError):
            if is_final and self._is_intact is None:
                self._is_intact = False
                self._is_intact = _holds(self._spec.run_folder / KEPT_MODEL_FILE, self._earlier)
        return is_final and bool(self._is_intact)

    def restore(self, step: int, global_digest: str | None, before: Callable[[], None]) -> bool:
        """On every rank: load the file if it `is_given_again`, after a call of `before`. Another ending would take another
        mean."""
        context, ranks = self._context, self._context.ranks
        # Without a global model, a script may call `finish` on rank 0 alone.
        if self._spec is None or (
            global_digest is None
            and not (self.attempt.is_resumed and try_barrier(ranks, context.teachers.device))
        ):
            return False
        if not ranks.broadcast_object(self.is_given_again(step, global_digest)):
            return False
        if not ranks.min_max(int((self._spec.run_folder / KEPT_MODEL_FILE).is_file()))[0]:
            return False  # some ranks of a job do not see the run folder
        from p2pcodistill.results.loading import load_weights  # late: few endings need it

        before()
        load_weights(context.model, self._spec.run_folder)
        return True

    def spares(self, step: int, global_digest: str | None, *, has_changed: bool) -> bool:
        """In place of `save`: whether the earlier file stays, since it `is_given_again`, or since it is the result of a
        training, and this launch has made no step or is a second training."""
        if (spec := self._spec) is None:
            return False
        stays = is_again = self.is_given_again(step, global_digest)
        if self.earlier_step and not global_digest:
            stays |= not step or (
                global_digest is None and self.attempt.has_finished and not self.attempt.is_resumed
            )
        if has_shards(self._context.model):
            stays = self._context.ranks.broadcast_object(stays)
        if stays:
            self.step, self.path = (
                step,
                None if self._context.ranks.rank else spec.run_folder / KEPT_MODEL_FILE,
            )
        if is_again:
            self._context.report(ModelSaved(step, str(self.path), has_changed))
        return stays

    # --- writing -------------------------------------------------------------------------------------------------------

    def save(
        self,
        step: int,
        *,
        has_changed: bool = False,
        is_global: bool = False,
        global_digest: str = "",
        model: nn.Module | None = None,
        spec: ResultSpec | None = None,
        replaces_draft: bool = False,
    ) -> None:
        """Write the student, or another `model` like it. If that fails, the node says so, and no earlier file passes for it.
        With `replaces_draft`, the last call has only written the best model so far."""
        context, spec = self._context, spec or self._spec
        model = context.model if model is None else model
        self.step, self.path, self._deferred, self._has_saved = step, None, None, True
        self._is_new &= replaces_draft
        self._stop_waiting()
        if spec is None or (context.ranks.rank and not has_shards(model)):
            return
        header = self._describe(spec, step).model_copy(
            update={"is_global": is_global, "global_digest": global_digest}
        )
        saved = ModelSaved(step, str(spec.run_folder / KEPT_MODEL_FILE), has_changed)
        try:
            with self._reader.read(model, header, spec.run_folder) as contents:
                if contents is not None:
                    self._write(model, contents, saved)
        except SAVING_ERRORS as error:
            if has_shards(model) and isinstance(error, RuntimeError | MemoryError):
                raise  # the other ranks may be in a collective
            if not context.ranks.rank:
                with contextlib.suppress(OSError):
                    retire(Path(saved.path))
            self._tell_failure(saved, error)
        else:
            self._tell_success(saved)

    def _describe(self, spec: ResultSpec, step: int) -> weights.WeightsHeader:
        return weights.WeightsHeader(
            digest="0",
            kind="alone" if spec.is_alone else "kept",
            run=spec.run,
            steps={spec.site: step},
            attempt=self.attempt.number,
            program=self.attempt.program,
            planned_steps=self._planned_steps(),
            local=tuple(sorted(self._context.teachers.student.local)),
        )

    def _write(self, model: nn.Module, contents: Contents, saved: ModelSaved) -> None:
        """If it fails, the result may wait for the exit."""
        path = Path(saved.path)

        def write() -> OSError | None:
            """Returns the error of a disk that only has room for the script's own file, which is no reason to wait."""
            try:
                self._is_new = _store(contents, path, num_files=2, replaces_draft=self._is_new)
            except OSError as error:
                with contextlib.suppress(MalformedError):  # as after a restart at the last step
                    if _holds(path, contents.header.model_copy(update={"digest": contents.digest()})):
                        return None
                if contents.num_bytes <= shutil.disk_usage(path.parent).free < 2 * contents.num_bytes:
                    return error
                raise
            return None

        try:
            if (shortage := self.retries(path, write)) is not None:
                raise shortage
        except OSError:
            self._defer(model, contents, saved)
            raise

    def _defer(self, model: nn.Module, contents: Contents, saved: ModelSaved) -> None:
        """A copy outlasts whatever the script does to its model, and the ranks that have the shards."""
        has_memory = contents.num_bytes <= _COPY_SHARE * spare_bytes()
        if has_memory or not has_shards(model):
            copies = {name: each.tensor() for name, each in contents.tensors.items()} if has_memory else None
            header = contents.header.model_copy(update={"digest": contents.digest()})
            self._deferred = _Deferred(header, model, [*contents.tensors], copies, saved, os.getpid())
            atexit.register(self.save_deferred)
            _WAITING[self] = None

    def _stop_waiting(self) -> None:
        atexit.unregister(self.save_deferred)
        _WAITING.pop(self, None)

    def save_deferred(self) -> None:
        """At the exit: write what `save` could not, if it fits by now, and the weights are still the same."""
        deferred, self._deferred = self._deferred, None
        self._stop_waiting()
        if deferred is None or deferred.pid != os.getpid():
            return
        try:
            with in_training_mode(deferred.model) if deferred.copies is None else contextlib.nullcontext():
                tensors = deferred.copies or transient_buffers(deferred.model) | dict(
                    own_tensors(deferred.model)
                )
                names = [name for name in deferred.names if name in tensors and is_plain(tensors[name])]
                contents = Contents(
                    {name: LazyFullTensor.of(tensors[name]) for name in names}, deferred.header
                )
                if contents.digest() != deferred.header.digest:
                    raise OSError(
                        "the disk was short at finish(), and the script has changed the weights since"
                    )
                path = Path(deferred.saved.path)
                self.retries(path, lambda: _store(contents, path, num_files=1))
        except (OSError, RuntimeError, MemoryError) as error:
            self._tell_failure(deferred.saved, error)
        else:
            self._tell_success(deferred.saved)

    def _tell_success(self, saved: ModelSaved) -> None:
        self.path = Path(saved.path)
        self._context.warn.withdraw(_TOPIC)
        self._context.report(saved)

    def _tell_failure(self, saved: ModelSaved, error: Exception) -> None:
        failure = ModelNotSaved(
            saved.step, saved.path, f"{saved.path} was not written: {error}", saved.has_changed
        )
        if isinstance(error, NonFiniteError):
            failure = replace(failure, why=f"training has diverged, so {failure.why}", has_diverged=True)
        elif isinstance(error, UnwritableError):
            failure = replace(failure, is_unwritable=True)
        elif self._deferred is not None:
            why = f"{saved.path} was not written by finish(), and is tried once more as the script exits: {error}"
            failure = replace(failure, why=why, may_follow=not Path(saved.path).exists())
        self._context.warn.withdraw(_TOPIC)
        self._context.warn(failure.why, topic=_TOPIC)
        self._context.report(failure)


def save_all_deferred() -> None:
    """For a process that ends by `os._exit`, which runs no `atexit` functions."""
    for each in [*_WAITING]:
        each.save_deferred()


def _store(contents: Contents, path: Path, *, num_files: int, replaces_draft: bool = False) -> bool:
    """`write_result`, if the disk has room for so many such files."""
    for left in (*path.parent.glob(".*.part"), *path.parent.glob("cross-site/.*.part")):  # by a kill
        shutil.rmtree(left, ignore_errors=True)
    require_disk_space(path.parent, num_files * contents.num_bytes)
    return write_result(path, contents.save, replaces_draft=replaces_draft)


def _holds(path: Path, header: weights.WeightsHeader) -> bool:
    """Whether the file has this `header`, and is intact. Raises MalformedError."""
    file = weights.WeightsFile(path)
    return file.header == header and weights.digest_of(file.tensors.items()) == header.digest
