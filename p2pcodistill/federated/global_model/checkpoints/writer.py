"""Decides when a site saves a checkpoint of the global model, and writes it. Rank 0 runs this, on the thread that runs
the outer steps.

That thread only copies the model. Another one writes the copy, since the other ranks would run into the timeout of their
next collective while rank 0 waits for a disk.
"""

from __future__ import annotations

import functools
import shutil
import threading
from collections import deque
from collections.abc import Callable, Mapping
from concurrent.futures import Future, ThreadPoolExecutor, wait

from torch import Tensor

from p2pcodistill.core.distributed.devices import thread_initializer
from p2pcodistill.core.files.private import make_folder
from p2pcodistill.errors import MachineError
from p2pcodistill.federated.global_model.checkpoints.retention import (
    checkpoints_to_prune,
    find_loss_regression,
)
from p2pcodistill.federated.global_model.checkpoints.store import (
    Checkpoint,
    CheckpointManifest,
    CheckpointPosition,
    CheckpointStore,
    LocalNotes,
    MemberVersion,
)
from p2pcodistill.federated.global_model.checkpoints.tensors import can_stage, staged, write_tensors
from p2pcodistill.federated.global_model.contribution import ContributionMetadata
from p2pcodistill.federated.global_model.contribution_sum import ModelSum
from p2pcodistill.federated.global_model.events import SetbackFound
from p2pcodistill.federated.global_model.member import LocalMember
from p2pcodistill.federated.global_model.vectors import is_large

MAX_GAP_S = 1800.0
"""The longest regular gap between two checkpoints, which limits how much good training a rollback discards."""
GAP_SHARE = 0.1
"""A young launch writes a checkpoint whenever it has become older by this share."""
MAX_TIME_SHARE = 0.02
"""Of the time, for the regular checkpoints, and again for those that come with a validation loss."""
DISK_SHARE = 0.2
"""The default cap, as a share of what would be free without checkpoints."""
_SPARE_SIZES = 8
"""The disk has to have room for so many checkpoints, so that one training checkpoint still fits afterwards."""
_ASSUMED_BYTES_PER_S = 2e8
PATIENCE_S = 2.0
"""Training waits this long for the checkpoint of a small model, which is then usually on the disk."""
_NUM_REMEMBERED = 32
_UNWRITTEN = "unwritten checkpoint"


class CheckpointWriter:
    """Writes `member`'s copy of the global model into `store`. A failed write causes a warning, and never stops training."""

    def __init__(self, store: CheckpointStore, member: LocalMember) -> None:
        self._store = store
        self._member = member
        self._num_bytes = 4 * member.owners.num_weights
        self._took_s = [4 * member.owners.size / _ASSUMED_BYTES_PER_S]
        self._launched_s = member.clock()
        self._written_s = self._launched_s
        self._measured_s = self._launched_s
        self._last: CheckpointManifest | None = None
        self._writer = ThreadPoolExecutor(1, "p2pcodistill-writer", thread_initializer())
        self._jobs: deque[Future[None]] = deque()
        self._is_closed = self._is_confirmed = self._lacks_final = False
        self._digest = ""  # of the last checkpoint, unless that has failed
        self._final_digest = ""
        self._thinned: deque[Checkpoint] = deque(maxlen=_NUM_REMEMBERED)  # for their validation losses
        self._exactly_measured = ""
        self._setback = SetbackFound()
        member.before_taking = self._before_taking
        if member.config.shares_initial_weights and store.start_of(member.config) == "":
            self._share_start()

    def before_exchange(self) -> None:
        """Write a checkpoint if one is due. The others' last frames have had the longest time to arrive by now."""
        now_s = self._member.clock()
        gap_s = min(MAX_GAP_S, GAP_SHARE * (now_s - self._launched_s))
        if now_s - self._written_s >= max(gap_s, self._min_gap_s) and not self._num_pending():
            self.save()

    def _before_taking(self, name: str, metadata: ContributionMetadata) -> None:
        """Write the last checkpoint without a member, if this version of the contribution of `name` brings a new one."""
        if {self._member.roster.alias(name), *(metadata.history.heard or ())} - self._members().keys():
            self.save()

    @property
    def wants_loss(self) -> bool:
        """Whether there is time for a checkpoint with a validation loss. Validations often follow an exchange, so it may
        queue behind the checkpoint of that, if there is room for a second copy."""
        member = self._member
        if member.config.max_checkpoints_gb == 0 or member.clock() - self._measured_s < self._min_gap_s:
            return False
        num_pending = self._num_pending()
        return num_pending == 0 or (num_pending == 1 and can_stage(member.owners))

    def _num_pending(self) -> int:
        return sum(not job.done() for job in self._jobs.copy())

    @property
    def _min_gap_s(self) -> float:
        """By the shorter of the last two checkpoints: a disk may have hung once."""
        return min(self._took_s) / MAX_TIME_SHARE

    def save(self, notes: LocalNotes | None = None, *, is_final: bool = False) -> None:
        """Write a checkpoint, unless the last has the same model. Contributions cancel in large parts, so a sum that lacks
        one on which others have trained is no model, and is not written. Writing may go on until `close`."""
        member = self._member
        metadata_of = member.vetting.metadata_of
        is_trained = any(metadata.num_exchanges for metadata in metadata_of.values())
        if (
            (member.config.max_checkpoints_gb == 0 and not (is_final and self._is_confirmed))
            or not is_trained
            or member.vetting.lost()
            or member.unsettled
        ):
            return
        manifest = self._manifest()
        write = None
        waits = self._is_closed or not threading.main_thread().is_alive()  # at exit, executors take no jobs
        waits |= member.exchange.is_repeatable
        # At the end, the site's own contribution has become what its frames decode to.
        if is_final or manifest != self._last:
            self._last = manifest
            self._written_s = member.clock()
            copy = None if waits else staged(member.owners, member.known.sum())
            waits = copy is None
            write = self._prepare(manifest, copy or member.known.sum())
        while self._jobs and (waits or self._jobs[0].done()):
            self._jobs.popleft().result()
        if waits:
            self._keep(write, notes, is_final=is_final)
            return
        self._jobs.append(self._writer.submit(self._keep, write, notes, is_final=is_final))
        if not is_large(member.owners.num_weights):
            wait(self._jobs, PATIENCE_S)

    def save_final(self, *, is_confirmed: bool) -> None:
        """Write the model with which the site ends. If most members have confirmed it, it stays, whatever the cap and
        whatever later launches do."""
        self._is_confirmed = is_confirmed
        if replaced := self._replaced():
            self._member.warn(
                "the members had confirmed another model, which work from elsewhere has changed since. If that one was "
                f"better, go back to it with `p2pcodistill continue FILE --from {replaced}`"
            )
        self.save(is_final=True)

    def _replaced(self) -> str | None:
        """The last confirmed checkpoint of this stage, if the model has become another without this site's training."""
        now = self._manifest()
        alias = self._member.roster.alias(self._member.roster.site)
        for each in reversed(self._store.listed()):
            then = each.manifest
            if each.is_pinned and then.position[:3] == now.position[:3] and alias in then.members:
                has_trained = then.members[alias].step != now.members[alias].step
                return None if has_trained or _work_in(then) == _work_in(now) else each.digest
        return None

    def close(self) -> None:
        """Wait until all is written, and try the final checkpoint again if it has failed. From now on, `save` waits for
        the disk."""
        self._writer.shutdown()
        self._is_closed, lacks_final, self._lacks_final = True, self._lacks_final, False
        if lacks_final:
            self.save(is_final=True)

    def _keep(self, write: Callable[[], str] | None, notes: LocalNotes | None, *, is_final: bool) -> None:
        """All that `save` does on the disk. Without `write`, the `notes` belong to the last checkpoint."""
        try:
            if write is not None:
                self._digest = ""
                self._digest = write()
            if is_final:
                self._final_digest = self._digest
                self._member.warn.withdraw(_UNWRITTEN)
                if self._is_confirmed:
                    self._store.pin(self._digest)
            if notes is not None and self._digest not in ("", self._exactly_measured):
                self._measured_s = self._member.clock()
                self._exactly_measured = self._digest if notes.is_exact else ""
                self._store.note(self._digest, notes)
            self._review()
        except (OSError, MachineError) as error:
            self._last = None
            self._lacks_final |= is_final and not self._is_closed
            why = getattr(error, "strerror", None) or error
            self._member.warn(
                f"no checkpoint of the global model could be written to {self._store.folder}: {why}",
                topic=_UNWRITTEN,
            )

    def _share_start(self) -> None:
        """Before anything is contributed: write the site's initial weights for the others. Raises MachineError."""
        try:
            write = self._prepare(
                CheckpointManifest(position=CheckpointPosition(), members={}), self._member.known.sum()
            )
            digest = write()
            self._store.pin(digest)
            self._store.set_initial(digest)
        except OSError as error:
            raise MachineError(
                f"the initial weights cannot be written to {self._store.folder}: {error}"
            ) from None

    def _prepare(self, manifest: CheckpointManifest, model: ModelSum) -> Callable[[], str]:
        """What writes `model` with the present buffers, and returns its digest."""
        buffers = {**self._member.origin.empty.buffers, **self._member.known.buffers()}
        return functools.partial(self._write, manifest, model, buffers)

    def _write(self, manifest: CheckpointManifest, model: ModelSum, buffers: Mapping[str, Tensor]) -> str:
        member = self._member
        begun_s = member.clock()
        make_folder(self._store.folder)
        if shutil.disk_usage(self._store.folder).free < _SPARE_SIZES * self._num_bytes:
            self._review()  # the default cap has shrunk with the free space
        if shutil.disk_usage(self._store.folder).free < _SPARE_SIZES * self._num_bytes:
            raise OSError(f"make room for {_SPARE_SIZES * self._num_bytes / 1e9:.3g} GB on that disk")
        write = functools.partial(write_tensors, member.owners, member.origin.held, model, buffers)
        digest = self._store.add(manifest, write)
        self._took_s = [self._took_s[-1], member.clock() - min(begun_s, self._written_s)]
        return digest

    def _review(self) -> None:
        """Thin the checkpoints out, and report if the loss has moved far above its best, or has come back."""
        listed = self._store.listed()
        used_bytes = sum(each.manifest.num_bytes for each in listed)
        max_bytes = DISK_SHARE * (shutil.disk_usage(self._store.folder).free + used_bytes)
        if (max_gb := self._member.config.max_checkpoints_gb) is not None:
            max_bytes = 1e9 * max_gb
        found = SetbackFound()
        seen = sorted([*self._thinned, *listed], key=lambda each: (each.manifest.position, each.time_unix_s))
        if (pair := find_loss_regression(seen, self._final_digest)) is not None:
            best, last = (each.notes for each in pair)
            # The loss of the site's own weights says nothing of the checkpoint that was written with it.
            found = SetbackFound(pair[0].digest if best.is_exact else "", best.val_loss, last.val_loss)
        if found != self._setback:
            self._setback = found
            self._member.report(found)
        if max_gb == 0:  # this stops the writing, and erases nothing
            return
        for each in checkpoints_to_prune(listed, max_bytes):
            self._store.remove(each.digest)
            if each.notes.val_loss is not None:
                self._thinned.append(each)
            used_bytes -= each.manifest.num_bytes
        if used_bytes > max_bytes:
            self._member.warn(
                "the checkpoints of the global model that are always kept take more than their cap, so no others stay: "
                "raise global_model.max_checkpoints_gb, or see `p2pcodistill checkpoints --help`"
            )

    def _manifest(self) -> CheckpointManifest:
        member = self._member
        history = member.own.metadata.history
        start = member.origin.checkpoint
        members = self._members()
        num_steps = sum(version.step for version in members.values())
        num_tokens = sum(metadata.work.num_tokens for metadata in member.vetting.metadata_of.values())
        return CheckpointManifest(
            position=CheckpointPosition(history.rollback, len(history.without), history.stage, num_steps),
            ancestors=() if start is None else (*start.ancestors, start.position),
            num_tokens=num_tokens + (0 if start is None else start.tokens_in(history.stage)),
            members=dict(sorted(members.items())),
        )

    def _members(self) -> dict[str, MemberVersion]:
        """All to whom the model owes something, also through its start or through the others' training."""
        member = self._member
        roster = member.roster
        metadata_of = member.vetting.metadata_of
        owed = [alias for metadata in metadata_of.values() for alias in metadata.history.heard or ()]
        if member.origin.is_pooled or any(
            metadata.history.heard is None for metadata in metadata_of.values()
        ):
            owed += map(roster.alias, roster.others)
        members = dict.fromkeys(owed, MemberVersion())
        if (start := member.origin.checkpoint) is not None:
            members |= {
                alias: MemberVersion(start.step_in(member.config.stage, alias)) for alias in start.members
            }
        for name, metadata in metadata_of.items():
            members[roster.alias(name)] = MemberVersion(metadata.step, metadata.num_exchanges)
        return members


def _work_in(manifest: CheckpointManifest) -> int:
    """Steps stand in for tokens only where none are counted, since they include those that have been discarded."""
    return manifest.num_tokens or manifest.position.num_steps
