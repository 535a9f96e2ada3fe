"""Writes the model that a site has kept into its run folder.

The file holds all that has changed since `join`, and the buffers. Of the rest, such as the base of adapters, it has
`fingerprints`, by which `loading` notices a model that was built otherwise.

The script may have yet to save its own file, which must not fail for ours. So if the disk is short, ours waits for the exit.
"""

from __future__ import annotations

import atexit
import contextlib
import os
import shutil
from collections.abc import Collection, Mapping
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
from p2pcodistill.core.runfolder import KEPT_MODEL_FILE
from p2pcodistill.core.strategies.base import Context
from p2pcodistill.core.words import some_of
from p2pcodistill.errors import MalformedError, NonFiniteError
from p2pcodistill.results import weights
from p2pcodistill.results.changes import Changes, is_plain, is_writable, transient_buffers
from p2pcodistill.results.events import EARLIER_MODEL_FILE, ModelNotSaved, ModelSaved, ResultSpec
from p2pcodistill.results.fingerprints import fingerprint_of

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
        self, context: Context, spec: ResultSpec | None, attempt: Attempt, *, has_consensus: bool
    ) -> None:
        self._context, self._spec, self.attempt = context, spec, attempt
        self.changes = Changes(context.model if spec or has_consensus else nn.Module(), context.ranks)
        self.step: int | None = None
        """That of the last `save`."""
        self.path: Path | None = None
        """On rank 0: what it has written."""
        self._deferred: _Deferred | None = None

    @property
    def is_fixed(self) -> bool:
        """On rank 0: whether the last `save` has written its weights, or will write no others."""
        return self.path is not None or self._deferred is not None

    def has_earlier_file(self, step: int) -> bool:
        """Whether an earlier launch of this attempt has written the model after this `step`."""
        with contextlib.suppress(OSError, MalformedError):
            if (spec := self._spec) is not None and self.step != step:
                header = weights.WeightsFile(spec.run_folder / KEPT_MODEL_FILE).header
                return header.steps == {spec.site: step} and self.attempt.has_made(header.attempt)
        return False

    def spares_trained(self, step: int) -> bool:
        """Whether the file stays, since it is the result of a training, and this launch has made no step."""
        if step or (spec := self._spec) is None:
            return False
        path, is_trained = spec.run_folder / KEPT_MODEL_FILE, False
        with contextlib.suppress(OSError, MalformedError):
            is_trained = weights.WeightsFile(path).header.steps.get(spec.site, 0) > 0
        if has_shards(self._context.model):
            is_trained = self._context.ranks.broadcast_object(is_trained)
        if is_trained:
            self.step, self.path = step, None if self._context.ranks.rank else path
        return is_trained

    def restore(self, step: int, *, has_updated: bool) -> bool:
        """On every rank: load the result of a finished run, unless this launch `has_updated` the model in another way.
        Another ending would take another mean."""
        context, attempt = self._context, self.attempt
        # A script may call `finish` on rank 0 alone.
        if self._spec is None or not (
            attempt.is_resumed and have_all_met(context.ranks, context.teachers.device)
        ):
            return False
        is_final = (
            attempt.is_complete and not (has_updated and attempt.is_changed) and self.has_earlier_file(step)
        )
        if not context.ranks.broadcast_object(is_final):
            return False
        from p2pcodistill.results.loading import load_weights  # late: few endings need it

        load_weights(context.model, self._spec.run_folder)
        return True

    def save(
        self,
        step: int,
        *,
        has_changed: bool = False,
        is_global: bool = False,
        model: nn.Module | None = None,
        spec: ResultSpec | None = None,
    ) -> None:
        """Write the student, or another `model` like it. If that fails, the node says so, and an earlier file stays under
        another name."""
        context, spec = self._context, spec or self._spec
        model = context.model if model is None else model
        self.step, self.path, self._deferred = step, None, None
        self._stop_waiting()
        if spec is None or (context.ranks.rank and not has_shards(model)):
            return
        path = spec.run_folder / KEPT_MODEL_FILE
        if not context.ranks.rank:
            with contextlib.suppress(OSError):
                path.replace(path.with_name(EARLIER_MODEL_FILE))
            if changed := self.changes.changed_transients(model):
                context.warn(
                    f"training has changed the non-persistent {some_of(changed)}, which {KEPT_MODEL_FILE} lacks: if "
                    "predictions depend on them, save them yourself"
                )
        header = weights.Header(
            digest="0",
            kind="alone" if spec.is_alone else "kept",
            run=spec.run,
            steps={spec.site: step},
            attempt=self.attempt.number,
            is_global=is_global,
            local=tuple(sorted(context.teachers.student.local)),
        )
        saved = ModelSaved(step, str(path), has_changed)
        try:
            with in_training_mode(model):
                self._write(model, header, saved)
        except (OSError, RuntimeError, MemoryError, NonFiniteError) as error:
            if has_shards(model) and isinstance(error, RuntimeError | MemoryError):
                raise  # the other ranks may be in a collective
            self._tell_failure(saved, error)
        else:
            self._tell_success(saved)

    @without_collections()
    def _write(self, model: nn.Module, header: weights.Header, saved: ModelSaved) -> None:
        tensors, path = dict(own_tensors(model)), Path(saved.path)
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
            found = {
                "aliases": {name: to for name, to in firsts.items() if name != to and name not in left_out},
                "left_out": {name: prints[firsts[name]] for name in sorted(left_out)},
                "transient": {name: fingerprint_of(each) for name, each in transient_buffers(model).items()},
            }
            header = header.model_copy(update=found)
            stored = {name: _checked(name, tensors[name], wholes[name]) for name in sorted(held)}
            try:
                _store(stored, header, path, num_files=2)
            except OSError:
                header = header.model_copy(update={"digest": weights.digest_of(stored.items())})
                if not _take_back(header, path):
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
                tensors = deferred.copies or dict(own_tensors(deferred.model))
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
        self.path = path = Path(saved.path)
        self._context.warn.withdraw(_TOPIC)
        self._context.report(saved)
        if not self._context.ranks.rank:
            with contextlib.suppress(OSError):
                path.with_name(EARLIER_MODEL_FILE).unlink()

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


def _store(tensors: Mapping[str, Whole], header: weights.Header, path: Path, *, num_files: int) -> None:
    """If the disk has room for so many such files. Raises OSError."""
    for left in (*path.parent.glob(".*.part"), *path.parent.glob("cross-site/.*.part")):  # by a kill
        shutil.rmtree(left, ignore_errors=True)
    require_room(path.parent, num_files * sum(each.nbytes for each in tensors.values()))
    weights.save(tensors, header, path, with_digest=True)


def _take_back(header: weights.Header, path: Path) -> bool:
    """After a restart at the last step, the earlier file may be this very one, and needs no room."""
    with contextlib.suppress(OSError, MalformedError):
        earlier = weights.WeightsFile(path.with_name(EARLIER_MODEL_FILE))
        if earlier.header == header and weights.digest_of(earlier.tensors.items()) == header.digest:
            earlier.path.replace(path)
            return True
    return False
