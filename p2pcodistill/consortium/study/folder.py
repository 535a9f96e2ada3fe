"""What a site keeps of a study.

<study folder>/      the site's `run_folder`; locked while its node follows
  study.json         what `status` needs besides the statements
  statements/        the queue, and each member's standing and last cards
  store/             the newest list of members
  idle/              the run folder of the node between two runs
  STUDY-001/ ...     an ordinary run folder for each run

Run folders get deleted. So the queue and the standings are also beside the site's key, in `.SITE.studies/STUDY/`.
"""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

from pydantic import Field

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.cards.card import TOPIC_NAME, read_card
from p2pcodistill.consortium.members import MemberList
from p2pcodistill.consortium.study.config import StudyConfig
from p2pcodistill.consortium.study.documents import CARDS, QUEUE, Document, LastCards, Names, run_name
from p2pcodistill.consortium.study.follower import Follower
from p2pcodistill.core.config.site import identity_file_of, run_folder_of
from p2pcodistill.core.config.strict import RunName, SiteName
from p2pcodistill.core.files.atomic import write_durably
from p2pcodistill.core.gossip.messages import Statement
from p2pcodistill.core.gossip.statements import verify_statement
from p2pcodistill.core.identity import Identity
from p2pcodistill.core.runfolder import STUDY_FILE, RunPaths
from p2pcodistill.core.statement_store import StatementStore
from p2pcodistill.errors import ConfigError, RefusedError


class Description(Document):
    """The content of `study.json`. A run stays `complete` if a member later loses its key and with it its standing."""

    name: RunName
    site: SiteName
    study: StudyConfig
    lead_file: str | None = None
    """The site's own file, if the site leads."""
    gone: Names = ()
    testers: Names = ()
    complete: dict[int, str] = Field(default_factory=dict)
    """The digests of their entries, by their numbers."""


class StudyFolder:
    """The `StatementFiles` of the site whose `file` has this `config`, with a `[study]`. Its methods raise OSError."""

    def __init__(self, config: NodeConfig, file: Path) -> None:
        assert config.study is not None, "other sites have a single run"
        self._config, self._study = config, config.study
        self._file, base_folder = file.absolute(), file.parent
        self.path = run_folder_of(config, base_folder)
        self.idle = self.path / "idle"
        self._store = StatementStore(self.path)
        key = identity_file_of(config, base_folder)
        self._beside_key = key.with_name(f".{config.name}.studies") / config.run
        self._lasting = StatementStore(self._beside_key)

    def follower(self, identity: Identity, listed: MemberList) -> Follower:
        """The site with all that it remembers. Raises ConfigError if that is of another lead's study of the same name,
        whose runs would pass for those of this one."""
        follower = Follower(self._config.run, self._config.name, identity, listed, self)
        has_first_queue = any((one.topic, one.signer) == (QUEUE, "0") for one in self.load())
        if has_first_queue and not follower.held.serial(QUEUE, "0"):
            folders = " and ".join(str(one) for one in (self.path, self._beside_key) if one.exists())
            raise ConfigError(
                f"this site has followed another study named {self._config.run}, whose lead had another key: move "
                f"{folders} away, or ask the lead for a study with another name"
            )
        return follower

    def run_folder(self, number: int) -> Path:
        """The folder of one run."""
        return self.path / run_name(self._config.run, number)

    def load(self) -> list[Statement]:
        """See `StatementFiles`."""
        return [*self._lasting.load(), *self._store.load()]

    def keep(self, statement: Statement) -> None:
        """See `StatementFiles`."""
        self.path.mkdir(parents=True, exist_ok=True, mode=0o700)
        if statement.topic != CARDS:
            with contextlib.suppress(OSError):  # a service may only read the folder of its key
                self._lasting.keep(statement)
        self._store.keep(statement)

    def queues(self) -> list[Statement]:
        """Those on the disk now, where `submit` puts them."""
        return self._store.load(QUEUE)

    def restore(self, follower: Follower) -> None:
        """Write what the study's folder lacks, as after it was deleted."""
        there = {(one.topic, one.signer): one.serial for one in self._store.load()}
        for place, statement in follower.held.statements.items():
            if there.get(place, 0) < statement.serial:
                self.keep(statement)
            if statement.topic == CARDS:
                self.file_cards(statement, follower)
        self.describe(follower)

    def describe(self, follower: Follower) -> None:
        """Bring `study.json` up to date."""
        path, board, before = self.path / STUDY_FILE, follower.board, None
        with contextlib.suppress(FileNotFoundError, RefusedError):
            before = Description.decode(path.read_bytes())
        entries = board.queue.numbered
        complete = {number: entries[number].digest for number in entries if board.state(number) == "complete"}
        now = Description(
            name=follower.study,
            site=follower.site,
            study=self._study,
            lead_file=os.fsencode(self._file).decode(errors="replace") if follower.is_lead else None,
            gone=tuple(board.gone),
            testers=tuple(board.testers),
            complete=(before.complete if before else {}) | complete,
        )
        if before is None or now.encode() != before.encode():
            write_durably(path, now.encode())

    def file_cards(self, statement: Statement, follower: Follower) -> None:
        """Put a member's last cards into the folders of their runs, unless newer ones are there."""
        member, entries = follower.listed.find(statement.signer), follower.held.queue.numbered
        for last in LastCards.decode(statement.body).cards:
            if (
                member is None
                or last.number not in entries
                or member.name not in entries[last.number].members
            ):
                continue
            folder = self.run_folder(last.number)
            if (held := cards_in(folder).get(member.name)) is None or held.serial < last.serial:
                with contextlib.suppress(RefusedError):
                    card = Statement(TOPIC_NAME, member.name, last.serial, last.body, last.signature)
                    verify_statement(card, folder.name, member.identity)
                    read_card(card)
                    StatementStore(RunPaths(folder).store).keep(card)


def cards_in(run_folder: Path) -> dict[str, Statement]:
    """The signed cards that a run folder holds, by their signers."""
    return {one.signer: one for one in StatementStore(RunPaths(run_folder).store).load(TOPIC_NAME)}
