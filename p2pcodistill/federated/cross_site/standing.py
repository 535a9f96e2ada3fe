"""What each member with `cross_site` states of itself, and for whom a site therefore waits.

Only such members subscribe to these statements. Each names the neighbours that it expects, so all wait for the same
members, also for distant ones that have yet to start. A member is given up once its statement stays the same for too long.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Annotated

from pydantic import Field

from p2pcodistill.core.config.strict import NonNegativeInt, StrictModel
from p2pcodistill.errors import MalformedError
from p2pcodistill.federated.cross_site.folder import FileHash, KeptFile
from p2pcodistill.results.events import DIGEST_CHARS

MAX_MEMBERS = 256


class Standing(StrictModel, extra="ignore"):
    """The body of a member's statement."""

    kept: KeptFile | None = None
    holds: Annotated[tuple[FileHash, ...], Field(max_length=MAX_MEMBERS)] = ()
    """The files that its peers can fetch there."""
    change: KeptFile | None = None
    """From which members with the same start can rebuild the `kept` file."""
    changes: Annotated[tuple[FileHash, ...], Field(max_length=MAX_MEMBERS)] = ()
    """The changes that its peers can fetch there."""
    expects: Annotated[tuple[str, ...], Field(max_length=MAX_MEMBERS)] = ()
    """Its neighbours and the members that only test, but for those that have turned out to lack `cross_site`."""
    consensus: Annotated[str, Field(pattern=f"^[0-9a-f]{{0,{DIGEST_CHARS}}}$")] = ""
    """The digest of the consensus model that it has saved."""
    has_ended: bool = False
    heartbeat: NonNegativeInt = 0
    """Rises while the member's ranks are there."""
    num_fetched: NonNegativeInt = 0
    """The pieces that have arrived there."""

    @property
    def transfers(self) -> object:
        """What changes while any file is on its way to the member."""
        return self.kept, self.holds, self.changes, self.num_fetched

    @classmethod
    def decode(cls, body: bytes) -> Standing:
        """Raises MalformedError."""
        try:
            return cls.model_validate_json(body)
        except ValueError:
            raise MalformedError("it does not say which kept weights its signer has") from None


class Standings:
    """The newest statement of each member, and when it came. A member without any has been silent since `now_s`."""

    def __init__(self, now_s: float) -> None:
        self.of: dict[str, Standing] = {}
        self._bodies: Mapping[str, bytes] = {}
        self._heard_s: dict[str, float] = {}
        self._first: dict[str, Standing] = {}  # of each member in this launch
        self._begun_s = self.moved_s = now_s

    def update(self, bodies: Mapping[str, bytes], now_s: float) -> None:
        """These valid statements, by signer, are all that count now."""
        news = {
            name: Standing.decode(body) for name, body in bodies.items() if body != self._bodies.get(name)
        }
        self._heard_s |= dict.fromkeys(news, now_s)
        if any(each.transfers != self.of.get(name, Standing()).transfers for name, each in news.items()):
            self.moved_s = now_s
        self.of = {name: news.get(name) or self.of[name] for name in bodies}
        self._bodies, self._first = bodies, self.of | self._first

    def begin_launch(self) -> None:
        """The members may have aborted since they have made their statements."""
        self._first = dict(self.of)

    def is_proven(self, member: str) -> bool:
        """Whether the attempt that has offered the `member`'s weights has finished, or has been running in this launch."""
        now, first = self.of[member], self._first[member]
        return now.has_ended or now.heartbeat > first.heartbeat or now.kept != first.kept

    def _expected(self, members: Collection[str]) -> dict[str, Standing]:
        named = {*self.of}.union(*(each.expects for each in self.of.values()))
        return {name: self.of.get(name, Standing()) for name in members if name in named}

    def unfinished(self, members: Collection[str], since_s: float) -> list[str]:
        """Those of the `members` that take part, have not ended, and have been heard of after `since_s`."""
        return [
            name
            for name, standing in self._expected(members).items()
            if not standing.has_ended and self._heard_s.get(name, self._begun_s) > since_s
        ]

    def awaited(self, lacking: Collection[str], since_s: float) -> list[str]:
        """Those of the `lacking` members whose weights may still come. A file that has been offered may be on its way
        through any other member, so it is awaited until no file moves anywhere."""
        is_moving = self.moved_s > since_s
        training = self.unfinished(lacking, since_s)
        expected = self._expected(lacking).items()
        return [name for name, standing in expected if (is_moving if standing.kept else name in training)]
