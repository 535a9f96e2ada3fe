"""What the members of a study sign: the lead its `Queue`, and each site its `StudyStanding`, its `Causes` and its
`LastCards`.

They travel as statements, whose bodies are JSON.
"""

from __future__ import annotations

from functools import cached_property
from typing import Annotated, Literal, Self, TypeAlias

from pydantic import BaseModel, ConfigDict, Field, ValidationError

from p2pcodistill.consortium.config import Digest
from p2pcodistill.consortium.members import MAX_MEMBERS, short_digest
from p2pcodistill.consortium.study.config import MAX_PARAMETERS, Value, as_argument
from p2pcodistill.core.config.strict import SiteName
from p2pcodistill.errors import MalformedError

QUEUE, STANDING, CARDS, CAUSES = "study-queue", "study-standing", "study-cards", "study-causes"
"""The topics."""
MAX_ENTRIES = 999
RunNumber: TypeAlias = Annotated[int, Field(ge=1, le=MAX_ENTRIES)]
Names: TypeAlias = Annotated[tuple[SiteName, ...], Field(max_length=MAX_MEMBERS)]
Stage: TypeAlias = Literal[
    "begun", "trained", "finished", "stopped", "crashed", "error", "isolated", "away", "refused", "spent"
]
"""How far a site has come with a run. Once it has `trained`, it still serves the others, and trains its baseline. It has
`stopped` if the run was cancelled, or has failed elsewhere."""
FAILURES: dict[Stage, str] = {
    "crashed": "its script kept crashing",
    "error": "its node has stopped the run with an error, which it shows only there",
    "isolated": "its script has ended, but the exchange with its neighbours has failed",
    "away": "it was away until the others had finished",
    "refused": "it has not agreed to such a run",
    "spent": "it has begun as many runs as it has agreed to",
}
ERRORS = {
    "resumed": "its script resumed from a checkpoint that this run has not written, which the site has to move away",
    "inherited": "its script reads what an earlier run has written, outside the site's group.shared_folders",
    "collided": "its script would change a file that this run has not written, and should save in site().folder, or "
    "cache in group.shared_folders",
}
"""By cause: what is said in place of the words for the stage `error`."""
DOUBTS = {
    "replaced": "its script has loaded weights and saved under their name, so they may be from a trial that knows the "
    "test examples",
    "changed": "its script has read a file that has changed during an earlier run, outside the site's "
    "group.shared_folders",
}
"""By cause: why a run that goes on may have wrong figures."""


class Document(BaseModel):
    """The body of a statement, or a part of it. Unknown keys are refused, as no site has agreed to what they mean."""

    model_config = ConfigDict(
        frozen=True, strict=True, extra="forbid", defer_build=True, ser_json_bytes="hex", val_json_bytes="hex"
    )

    def encode(self) -> bytes:
        """What is signed."""
        return self.model_dump_json(exclude_defaults=True).encode()

    @classmethod
    def decode(cls, body: bytes) -> Self:
        """Raises MalformedError."""
        try:
            return cls.model_validate_json(body)
        except ValidationError as error:
            first = error.errors(include_input=False)[0]
            where = ".".join(map(str, first["loc"]))[:80] or "its body"
            raise MalformedError(f"{where} is not valid, or of a newer release: {first['msg']}") from None


class QueueEntry(Document):
    """One run, among these `members`. The lead has left out those `without`, and may say which run this one `repeats`."""

    values: Annotated[dict[Annotated[str, Field(max_length=32)], Value], Field(max_length=MAX_PARAMETERS)]
    members: Annotated[Names, Field(min_length=2)]
    without: Names = ()
    repeats: RunNumber | None = None

    @cached_property
    def digest(self) -> str:
        """By this, a site notices if the lead signs another run under the same number."""
        return short_digest([self.values, self.members])

    def __str__(self) -> str:
        words = [f"{name}={as_argument(value)}" for name, value in self.values.items()]
        return " ".join([*words, *([f"without {', '.join(self.without)}"] if self.without else [])])


class Queue(Document):
    """All runs that the lead has ever submitted, in order. To cancel a run that has failed lifts the pause after it."""

    entries: Annotated[tuple[QueueEntry, ...], Field(max_length=MAX_ENTRIES)] = ()
    cancelled: Annotated[tuple[RunNumber, ...], Field(max_length=MAX_ENTRIES)] = ()

    @cached_property
    def numbered(self) -> dict[int, QueueEntry]:
        """The entries by their numbers, from 1."""
        return dict(enumerate(self.entries, 1))


class Mark(Document):
    """The `stage` of a site in the run whose entry has this `digest`."""

    digest: Digest
    stage: Stage

    @property
    def is_final(self) -> bool:
        """Whether the site will never start that run again."""
        return self.stage not in ("begun", "trained")


class StudyStanding(Document):
    """Where a site stands. It is `at` the run for which it is ready, or whose node `is_running`. See `decisions` for the
    roll `call` and its `answer`."""

    marks: dict[RunNumber, Mark] = Field(default_factory=dict)
    at: RunNumber | None = None
    is_running: bool = False
    has_left: bool = False
    call: Digest | None = None
    answer: Digest | None = None

    @property
    def begun(self) -> set[int]:
        """The runs that count against `study.max_runs`."""
        return {number for number, mark in self.marks.items() if mark.stage not in ("refused", "spent")}


class Causes(Document):
    """Why runs have an `error` at a site, or are in doubt."""

    of_runs: dict[RunNumber, Annotated[str, Field(max_length=32)]] = Field(default_factory=dict)


class LastCard(Document):
    """The statement with a site's last card of the run of this `number`."""

    number: RunNumber
    serial: Annotated[int, Field(ge=1, le=2**53)]
    body: bytes
    signature: Annotated[bytes, Field(min_length=64, max_length=64)]


class LastCards(Document):
    """A site's last cards of its latest runs. They reach members that have gone on already, or were left out."""

    cards: Annotated[tuple[LastCard, ...], Field(max_length=MAX_ENTRIES)] = ()


def run_name(study: str, number: int) -> str:
    """The name of a run, and of its folder in that of the study."""
    return f"{study[:59]}-{number:03}"
