"""Tracks which members' training is in a site's weights, and whether any of that training has since been aborted.

An *attempt* begins when ranks train from step 0, and continues in every launch that resumes from it. For each member
whose training has reached the weights, directly or through others, the site keeps a `ProvenanceEntry`. All numbers in it
are launch numbers (*incarnations*) of that member, so no clocks are compared. A new run folder counts from 1 again, so
each folder also has a random id, its *mark*.
"""

from __future__ import annotations

import secrets
from collections.abc import Collection, Mapping
from types import MappingProxyType
from typing import Any, NamedTuple

import msgpack

from p2pcodistill.core.checkpoint.manifest import MAX_COUNTER, MAX_NAME_CHARS
from p2pcodistill.core.gossip.messages import MAX_SIGNERS
from p2pcodistill.core.run_state import LastAttempt
from p2pcodistill.core.telemetry.node_events import EarlierTrainingFound
from p2pcodistill.core.telemetry.training_events import AttemptBegun
from p2pcodistill.errors import MalformedError

MAX_EARLIER_ATTEMPTS = 8
"""A script may resume from a checkpoint that is older than its last attempt."""
_MARK_CHARS = 8


class ProvenanceEntry(NamedTuple):
    """The `oldest` incarnation of a member that has trained the weights. As far as is known, its present attempt has
    `begun` with this incarnation, and it has last `changed` its script or arguments with that one (0: never). Starting
    again after Ctrl-C counts as such a change, since the node sees neither data nor imported files."""

    oldest: int
    begun: int = 0
    changed: int = 0


class AttemptStatement(NamedTuple):
    """A site's signed statement of its attempt: the checkpoints of the incarnations from `first` to `last` belong to it."""

    first: int
    last: int
    has_finished: bool
    sources: Mapping[str, ProvenanceEntry]
    folders: Mapping[str, str] = MappingProxyType({})
    """The mark of the run folder from which each source has first come, as far as it has sent one."""

    def encode(self) -> bytes:
        """The body of an `Attempt`."""
        folders = [sorted(self.folders.items())] if self.folders else []
        return bytes(msgpack.packb((*self[:3], sorted(self.sources.items()), *folders)))

    @classmethod
    def decode(cls, body: bytes) -> AttemptStatement:
        """The standing in a peer's bytes, to which later releases may add fields. Raises MalformedError."""
        try:
            first, last, has_finished, pairs, *more = msgpack.unpackb(
                body, max_array_len=MAX_SIGNERS, max_str_len=4 * MAX_NAME_CHARS, max_map_len=0, max_ext_len=0
            )
            sources = {name: ProvenanceEntry(*numbers) for name, numbers in pairs}
        except (ValueError, TypeError, msgpack.UnpackException) as error:
            raise MalformedError(f"an attempt does not parse: {str(error) or type(error).__name__}") from None
        numbers = [first, last, *(number for source in sources.values() for number in source)]
        if type(has_finished) is not bool or not all(
            type(n) is int and 0 <= n <= MAX_COUNTER for n in numbers
        ):
            raise MalformedError(f"an attempt has a flag, and incarnations between 0 and {MAX_COUNTER}")
        return cls(first, last, has_finished, sources, _read_folders(more[0] if more else None))


def _read_folders(pairs: Any) -> dict[str, str]:
    """What is no list of names and marks is ignored."""
    try:
        return {
            name: mark for name, mark in pairs if type(name) is type(mark) is str and len(mark) == _MARK_CHARS
        }
    except ValueError, TypeError:
        return {}


class Provenance:
    """The provenance of the weights of `site`. It resumes from what `to_record` has returned, and only tracks the
    `members`."""

    def __init__(self, site: str, members: Collection[str], record: Mapping[str, Any]) -> None:
        self._site, self._members = site, members
        self._program: str = record.get("program", "")
        self._marks: list[str] = [*record.get("marks", ())] or [secrets.token_hex(_MARK_CHARS // 2)]
        """That of this folder, and those of lost folders whose run it carries on."""
        self.was_stopped = bool(record.get("was_stopped"))
        self.was_interrupted = bool(record.get("was_interrupted"))
        self._attempts = {
            number: AttemptStatement.decode(bytes.fromhex(body)) for number, body in record.get("own", ())
        }
        self._loaded: set[tuple[str, int]] = set()  # in this launch: teachers and their incarnations
        self.has_begun = False
        """Whether the ranks of this launch have trained."""

    def to_record(self) -> dict[str, Any]:
        """Plain data for the store."""
        attempts = [[number, standing.encode().hex()] for number, standing in self._attempts.items()]
        endings = {"was_stopped": self.was_stopped, "was_interrupted": self.was_interrupted}
        record = {"program": self._program, "own": attempts, "marks": [*self._marks]}
        return record | {key: True for key, holds in endings.items() if holds}

    @property
    def last(self) -> LastAttempt | None:
        """Of the last launch that has trained."""
        if not self._attempts:
            return None
        return LastAttempt(
            next(reversed(self._attempts)), self._program, self.was_stopped, self.was_interrupted
        )

    @property
    def standing(self) -> AttemptStatement | None:
        """That of the last attempt that has trained."""
        return next(reversed(self._attempts.values()), None)

    def _restate(self, **fields: Any) -> None:
        number = next(reversed(self._attempts))
        self._attempts[number] = self._attempts[number]._replace(**fields)

    def launch(self) -> None:
        """New ranks are about to start."""
        self._loaded, self.has_begun = set(), False

    def begin(self, attempt: AttemptBegun, incarnation: int) -> None:
        """The ranks, which publish under `incarnation`, have begun to train."""
        last, site = self.standing, self._site
        changed = 0 if last is None else last.sources[site].changed
        is_correction = attempt.program != self._program or (self.was_interrupted and not attempt.is_resumed)
        if last is not None and is_correction:
            changed = incarnation
        resumed = self._attempts.pop(attempt.number, None)
        if resumed is None or not attempt.is_resumed:
            begun = max(1, min(attempt.number, incarnation)) if attempt.is_resumed else incarnation
            resumed = AttemptStatement(incarnation, incarnation, False, {site: ProvenanceEntry(begun, begun)})
        sources = {**resumed.sources, site: resumed.sources[site]._replace(changed=changed)}
        self._attempts = dict([*self._attempts.items()][-MAX_EARLIER_ATTEMPTS:])
        first = resumed.first if resumed is last else incarnation
        self._attempts[attempt.number] = AttemptStatement(
            first, incarnation, False, sources, {**resumed.folders, site: self._marks[0]}
        )
        self._program, self.has_begun = attempt.program, True
        self.was_stopped = self.was_interrupted = False

    def renumber(self, incarnation: int) -> bool:
        """Returns whether this launch has changed to `incarnation`, as it does if peers remember those of a lost store."""
        if (standing := self.standing) is None or not self.has_begun or standing.last == incarnation:
            return False
        own = standing.sources[self._site]
        own = ProvenanceEntry(incarnation, incarnation) if own.oldest == standing.last else own
        self._restate(first=incarnation, last=incarnation, sources={**standing.sources, self._site: own})
        return True

    def finish(self) -> None:
        """Training is over."""
        if self.has_begun:
            self._restate(has_finished=True)

    def load(self, teacher: str, incarnation: int) -> bool:
        """The ranks have loaded a checkpoint. Returns whether that is news, which counts at the next `absorb`."""
        is_new = (teacher, incarnation) not in self._loaded
        self._loaded.add((teacher, incarnation))
        return is_new

    def meets_other_folder(self, theirs: AttemptStatement, *, is_running: bool) -> bool:
        """Whether a teacher's weights contain training of this site that this folder knows nothing of. If the teacher
        `is_running`, the folder carries that on."""
        mark = theirs.folders.get(self._site, self._marks[0])
        if (is_other := mark not in self._marks) and is_running:
            self._marks = [self._marks[0], *self._marks[1:][-MAX_EARLIER_ATTEMPTS:], mark]
        return is_other

    def absorb(self, teachers: Mapping[str, AttemptStatement]) -> None:
        """Add the sources of what has been loaded, and what the `teachers` know of all sources."""
        if (standing := self.standing) is None or not self.has_begun:
            return
        sources, folders = dict(standing.sources), dict(standing.folders)
        for teacher, incarnation in () if standing.has_finished else self._loaded:
            theirs = teachers.get(teacher)
            behind = theirs.sources if theirs and theirs.first <= incarnation <= theirs.last else {}
            for name, (oldest, *_) in ((teacher, ProvenanceEntry(incarnation)), *behind.items()):
                if name in sources:
                    sources[name] = sources[name]._replace(oldest=min(sources[name].oldest, oldest))
                elif name in self._members and len(sources) < MAX_SIGNERS:
                    sources[name] = ProvenanceEntry(oldest)
                if theirs and name in behind and name in sources and name in theirs.folders:
                    folders.setdefault(name, theirs.folders[name])
        for theirs in teachers.values():
            for name in theirs.sources.keys() & sources.keys() - {self._site}:
                own, told = sources[name], theirs.sources[name]
                sources[name] = ProvenanceEntry(
                    own.oldest, max(own.begun, told.begun), max(own.changed, told.changed)
                )
        self._restate(sources=sources, folders=folders)

    @property
    def finding(self) -> EarlierTrainingFound:
        """What the user has to know of the weights."""
        sources = {} if self.standing is None else self.standing.sources
        return EarlierTrainingFound(
            sorted(name for name, each in sources.items() if each.oldest < each.changed),
            is_abandoned=bool(sources) and all(each.oldest < each.begun for each in sources.values()),
        )
