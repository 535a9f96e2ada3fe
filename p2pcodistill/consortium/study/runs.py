"""The runs of a study, as the folder of one of its sites has them. The node may be running meanwhile."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

from p2pcodistill.cards.card import Card, read_cards
from p2pcodistill.consortium.study.config import Value
from p2pcodistill.consortium.study.decisions import Board, RunState
from p2pcodistill.consortium.study.documents import run_name
from p2pcodistill.consortium.study.folder import Description, cards_in
from p2pcodistill.consortium.study.follower import Held
from p2pcodistill.core.runfolder import STUDY_FILE, is_locked
from p2pcodistill.core.statement_store import StatementStore
from p2pcodistill.errors import RefusedError, RunFolderError


@dataclass(frozen=True, slots=True)
class StudyRun:
    """One run. Its `values` are the lead's text, also if the sites have refused them."""

    number: int
    name: str
    values: Mapping[str, Value]
    members: tuple[str, ...]
    without: tuple[str, ...]
    """The members that the lead has left out."""
    state: RunState
    failures: Mapping[str, str]
    """Why it is incomplete, as a sentence for each site at fault. Its card may tell more."""
    awaited: Mapping[str, str]
    """Likewise, the sites that hold it up."""
    repeats: int | None
    """The number of the run that it repeats."""
    folder: Path
    """It holds only cards, or is missing, unless this site has begun the run."""
    cards: Mapping[str, Card]
    testers: tuple[str, ...] = ()
    """Those of the `members` that only test."""
    untested: Mapping[str, str] = field(default_factory=dict)
    """Those of them that have not tested it so far, and why."""
    training: tuple[str, ...] = ()
    """The members whose last word is that they train it."""
    doubts: Mapping[str, str] = field(default_factory=dict)
    """The members whose scripts may have known another run, and why."""

    @property
    def trainers(self) -> tuple[str, ...]:
        """The `members` that train."""
        return tuple(name for name in self.members if name not in self.testers)


@dataclass(frozen=True, slots=True)
class Study:
    """A study as `site` knows it. The `replicates` are those of its `parameters` that number folds or seeds."""

    name: str
    site: str
    num_left: int
    """How many more runs the lead may submit."""
    parameters: tuple[str, ...]
    replicates: tuple[str, ...]
    is_following: bool
    """Whether the site's node is running. Otherwise, all of this may be out of date."""
    runs: tuple[StudyRun, ...]
    lead_file: Path | None = None
    """What to give `submit`; None if this site's key cannot sign."""
    pauses: Mapping[str, tuple[int, int]] = field(default_factory=dict)
    """The sites because of which the queue is paused, each with the two runs that have failed there."""


def is_study(folder: Path) -> bool:
    """Whether `folder` is a site's folder of a study."""
    return (folder / STUDY_FILE).is_file()


def read_study(folder: Path) -> Study:
    """The study in a site's `folder`. Raises RunFolderError and OSError."""
    try:
        described = Description.decode((folder / STUDY_FILE).read_bytes())
    except RefusedError as error:
        raise RunFolderError(
            f"{folder / STUDY_FILE} is damaged ({error}): the site's node writes it anew when it starts"
        ) from None
    held, study = Held(StatementStore(folder).load()), described.study
    board, runs = Board(held.queue, held.standings, described.gone, described.testers, causes=held.causes), []
    for number, entry in held.queue.numbered.items():
        name, was_complete = run_name(described.name, number), described.complete.get(number) == entry.digest
        runs.append(
            StudyRun(
                number=number,
                name=name,
                values=entry.values,
                members=entry.members,
                without=entry.without,
                state="complete" if was_complete else board.state(number),
                failures={} if was_complete else board.failures(number),
                awaited={} if was_complete else board.awaited(number, described.site),
                repeats=entry.repeats,
                folder=folder / name,
                cards=read_cards(cards_in(folder / name)),
                testers=tuple(site for site in entry.members if site in board.testers),
                untested=board.untested(number),
                doubts=board.doubts(number),
                training=tuple(site for site, stage in board.stages(number).items() if stage == "begun"),
            )
        )
    return Study(
        name=described.name,
        site=described.site,
        num_left=max(0, study.max_runs - board.num_used()),
        parameters=tuple(study.parameters),
        replicates=tuple(name for name in study.parameters if name in study.replicates),
        is_following=is_locked(folder),
        runs=tuple(runs),
        lead_file=None if described.lead_file is None else Path(described.lead_file),
        pauses=board.pauses(),
    )
