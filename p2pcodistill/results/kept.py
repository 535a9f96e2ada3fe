"""Writes the model that a site has kept into its run folder.

The file holds all that has changed since `join`, and the persistent buffers. Of the rest, such as the base of adapters, it
has `fingerprints`, by which `loading` notices a model that was built otherwise.

The script may have yet to save its own file, which must not fail for ours. So if the disk is short, ours waits for the exit.
"""

from __future__ import annotations

import atexit
import contextlib
import functools
import os
import shutil
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, replace
from pathlib import Path

from torch import Tensor, nn

from p2pcodistill.core.checkpoint.snapshot import own_tensors
from p2pcodistill.core.codistill.attempt import Attempt
from p2pcodistill.core.distributed.meeting import have_all_met
from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.distributed.whole import Whole, gathered, require_room
from p2pcodistill.core.group.host_memory import spare_bytes
from p2pcodistill.core.models.copying import in_training_mode
from p2pcodistill.core.models.garbage import without_collections
from p2pcodistill.core.models.local import SMALL_BUFFER_BYTES
from p2pcodistill.core.models.sharding import has_shards
from p2pcodistill.core.runfolder import INTERRUPTED_MODEL_FILE, KEPT_MODEL_FILE
from p2pcodistill.core.strategies.base import Context
from p2pcodistill.errors import MalformedError, NonFiniteError
from p2pcodistill.results import weights
from p2pcodistill.results.changes import Changes, checksum_of, is_plain, is_writable, transient_buffers
from p2pcodistill.results.events import ModelNotSaved, ModelSaved, ResultSpec
from p2pcodistill.results.fingerprints import are_same, fingerprint_of
from p2pcodistill.results.writing import require_room_for_another, retire, write_result

_BASE_BYTES = 1 << 25
"""Unchanged buffers count as a base if together they have more than this, and more than the rest of the file."""
_COPY_SHARE = 0.25
"""Of the host's spare memory, for weights that wait for the exit. The script's own save may need copies, too."""
_TOPIC = "kept model"
_WAITING: dict[KeptModel, None] = {}
"""Those whose files wait for the exit, in that order."""


class _UnwritableError(OSError):
    """See `ModelNotSaved.is_unwritable`."""


@dataclass(frozen=True, slots=True)
class _Deferred:
    """What the process `pid` has yet to write: the `copies`, or else the tensors of `model` with these `names`."""

    header: weights.Header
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
        attempt: Attempt,
        planned_steps: Callable[[], int],
        *,
        has_consensus: bool,
    ) -> None:
        self._context, self._spec, self.attempt, self._planned_steps = context, spec, attempt, planned_steps
        self.changes = Changes(context.model if spec or has_consensus else nn.Module(), context.ranks)
        buffers = {} if context.ranks.rank or spec is None else transient_buffers(context.model)
        self._transient = {
            name: (each.dtype, checksum_of(each), fingerprint_of(each)) for name, each in buffers.items()
        }
        self._found: weights.Header | None = None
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
    def _earlier(self) -> weights.Header | None:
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

    def restore(self, step: int, global_digest: str | None) -> bool:
        """On every rank: load the file if it `is_given_again`. Another ending would take another mean."""
        context, ranks = self._context, self._context.ranks
        # Without a global model, a script may call `finish` on rank 0 alone.
        if self._spec is None or (
            global_digest is None
            and not (self.attempt.is_resumed and have_all_met(ranks, context.teachers.device))
        ):
            return False
        if not ranks.broadcast_object(self.is_given_again(step, global_digest)):
            return False
        if not ranks.min_max(int((self._spec.run_folder / KEPT_MODEL_FILE).is_file()))[0]:
            return False  # some ranks of a job do not see the run folder
        from p2pcodistill.results.loading import load_weights  # late: few endings need it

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
            with in_training_mode(model):
                self._write(model, header, Path(saved.path), saved)
        except (OSError, RuntimeError, MemoryError, NonFiniteError) as error:
            if has_shards(model) and isinstance(error, RuntimeError | MemoryError):
                raise  # the other ranks may be in a collective
            if not context.ranks.rank:
                with contextlib.suppress(OSError):
                    retire(Path(saved.path))
            self._tell_failure(saved, error)
        else:
            self._tell_success(saved)

    def save_interrupted(self, step: int) -> None:
        """Write the student under a name of its own, since it is no result. A sharded one needs all ranks."""
        context, model, spec = self._context, self._context.model, self._spec
        if spec is None or not step or (context.ranks.rank and not has_shards(model)):
            return
        path = spec.run_folder / INTERRUPTED_MODEL_FILE
        try:
            if has_shards(model) and not have_all_met(context.ranks, context.teachers.device):
                raise OSError("the model is sharded, and not all ranks have been interrupted")
            with in_training_mode(model):
                self._write(model, self._describe(spec, step), path, None)
            told = f"its weights are in {path}, which p2pcodistill.load_weights takes"
        except (OSError, RuntimeError, MemoryError, NonFiniteError) as error:
            told = f"its weights were not saved: {error}"
        if not context.ranks.rank:
            context.warn(f"the script was interrupted after step {step}, so the run has not finished; {told}")

    def _describe(self, spec: ResultSpec, step: int) -> weights.Header:
        return weights.Header(
            digest="0",
            kind="alone" if spec.is_alone else "kept",
            run=spec.run,
            steps={spec.site: step},
            attempt=self.attempt.number,
            program=self.attempt.program,
            planned_steps=self._planned_steps(),
            local=tuple(sorted(self._context.teachers.student.local)),
        )

    def _has_changed(self, name: str, buffer: Tensor) -> bool:
        """Whether this non-persistent `buffer` has changed since `join`, other than by a cast."""
        if name not in self._transient:
            return self._spec is not None
        dtype, checksum, told = self._transient[name]
        if buffer.dtype == dtype:
            return checksum_of(buffer) != checksum
        return told is not None and (now := fingerprint_of(buffer)) is not None and not are_same(told, now)

    @without_collections()
    def _write(self, model: nn.Module, header: weights.Header, path: Path, saved: ModelSaved | None) -> None:
        """The result, which is then `saved`, may wait for the exit."""
        tensors = dict(own_tensors(model))
        left_out, first_names = _to_leave_out(tensors, self.changes.unchanged(model)), dict[int, str]()
        firsts = {name: first_names.setdefault(id(each), name) for name, each in tensors.items()}
        held = {firsts[name] for name in tensors.keys() - left_out}
        left_out = {name for name in left_out if firsts[name] not in held}  # it may have been tied since
        if odd := [name for name in held if not is_plain(tensors[name])]:
            raise _UnwritableError(f"{min(odd)!r} is no plain tensor")
        plain = {name: tensors[name] for name in first_names.values() if is_plain(tensors[name])}
        with gathered(self._context.ranks if has_shards(model) else Ranks(), plain) as wholes:
            if wholes is None:
                return
            if not os.access(path.parent, os.W_OK | os.X_OK):  # a job may run under another account
                raise _UnwritableError("rank 0 does not see the node's run folder, or may not write to it")
            described = {firsts[name] for name in left_out}
            prints = {name: fingerprint_of(tensors[name], wholes.get(name)) for name in sorted(described)}
            transient = transient_buffers(model)
            buffers = [
                name for name, each in transient.items() if is_plain(each) and self._has_changed(name, each)
            ]
            found = {
                "buffers": tuple(buffers),
                "aliases": {name: to for name, to in firsts.items() if name != to and name not in left_out},
                "left_out": {name: prints[firsts[name]] for name in sorted(left_out)},
                "transient": {
                    name: fingerprint_of(each) for name, each in transient.items() if name not in buffers
                },
            }
            header = header.model_copy(update=found)
            stored = {name: _checked(name, tensors[name], wholes[name]) for name in sorted(held)}
            stored = dict(sorted((stored | {name: Whole.of(transient[name]) for name in buffers}).items()))
            if saved is None:
                _store(stored, header, path, num_files=1)
                return
            try:
                self._is_new = _store(stored, header, path, num_files=2, replaces_draft=self._is_new)
            except OSError:
                header = header.model_copy(update={"digest": weights.digest_of(stored.items())})
                with contextlib.suppress(MalformedError):
                    if _holds(path, header):  # as after a restart at the last step
                        return
                self._defer(model, stored, header, saved)
                raise

    def _defer(
        self, model: nn.Module, stored: Mapping[str, Whole], header: weights.Header, saved: ModelSaved
    ) -> None:
        """A copy outlasts whatever the script does to its model, and the ranks that have the shards."""
        has_memory = sum(each.nbytes for each in stored.values()) <= _COPY_SHARE * spare_bytes()
        if has_memory or not has_shards(model):
            copies = {name: each.tensor() for name, each in stored.items()} if has_memory else None
            self._deferred = _Deferred(header, model, [*stored], copies, saved, os.getpid())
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
                stored = {name: Whole.of(tensors[name]) for name in names}
                if weights.digest_of(stored.items()) != deferred.header.digest:
                    raise OSError(
                        "the disk was short at finish(), and the script has changed the weights since"
                    )
                _store(stored, deferred.header, Path(deferred.saved.path), num_files=1)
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
        elif isinstance(error, _UnwritableError):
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


def _to_leave_out(tensors: Mapping[str, Tensor], unchanged: Collection[str]) -> set[str]:
    """The `unchanged` weights, what could not be loaded, and large buffers that amount to a base."""
    left_out = {
        name
        for name in unchanged
        if isinstance(tensors[name], nn.Parameter) or not is_writable(tensors[name])
    }
    sizes = {
        name: each.numel() * each.itemsize
        for name, each in tensors.items()
        if name not in left_out and is_plain(each)
    }
    large = {name for name in sizes if name in unchanged and sizes[name] >= SMALL_BUFFER_BYTES}
    num_bytes = sum(sizes[name] for name in large)
    return left_out | large if num_bytes > max(_BASE_BYTES, sum(sizes.values()) - num_bytes) else left_out


def _checked(name: str, tensor: Tensor, whole: Whole) -> Whole:
    """A buffer may be infinite by design, as a mask is."""
    is_learnt = isinstance(tensor, nn.Parameter) or name.endswith(("running_mean", "running_var"))
    return whole.finite(name) if is_learnt else whole


def _store(
    tensors: Mapping[str, Whole],
    header: weights.Header,
    path: Path,
    *,
    num_files: int,
    replaces_draft: bool = False,
) -> bool:
    """`write_result`, if the disk has room for so many such files."""
    for left in (*path.parent.glob(".*.part"), *path.parent.glob("cross-site/.*.part")):  # by a kill
        shutil.rmtree(left, ignore_errors=True)
    require_room(path.parent, num_files * sum(each.nbytes for each in tensors.values()))
    write = functools.partial(weights.save, tensors, header, with_digest=True)
    return write_result(path, write, replaces_draft=replaces_draft)


def _holds(path: Path, header: weights.Header) -> bool:
    """Whether the file has this `header`, and is intact. Raises MalformedError."""
    file = weights.WeightsFile(path)
    return file.header == header and weights.digest_of(file.tensors.items()) == header.digest
