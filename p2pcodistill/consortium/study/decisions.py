"""What state a run is in, and what a site does next. These are pure functions of what the members have signed.

A site takes its runs in the order of the queue, and stays with each until it has ended there, is cancelled, or has failed
somewhere.

A standing outlives its signer, so "ready" alone could be the word of a dead machine. Instead, there is a roll call. A site
draws a new *call* whenever it begins to wait, and *answers* with a digest of the calls of all who are at its run. It starts
once all members give its own answer, or one that is running does. They have then been alive since the last of them came.
No clock is involved.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import Literal, NamedTuple, TypeAlias

from p2pcodistill.assembly.config.study import StudyConfig
from p2pcodistill.consortium.members import short_digest
from p2pcodistill.consortium.study.documents import ERRORS, FAILURES, Entry, Mark, Queue, Stage, Standing
from p2pcodistill.errors import ConfigError

RunState: TypeAlias = Literal["queued", "waiting", "running", "complete", "incomplete", "cancelled"]
OVER: tuple[RunState, ...] = ("complete", "incomplete", "cancelled")


@dataclass(frozen=True, slots=True)
class Board:
    """What a site knows of the study. The lead has removed the members that are `gone`."""

    queue: Queue
    standings: Mapping[str, Standing]
    gone: Collection[str] = ()
    causes: Mapping[str, Mapping[int, str]] = field(default_factory=dict, kw_only=True)

    def _in_words(self, number: int, site: str, stage: Stage) -> str:
        """Why a run has failed at `site`."""
        return ERRORS.get(self.causes.get(site, {}).get(number, ""), FAILURES[stage])

    def standing(self, site: str) -> Standing:
        """An empty one if nothing has been heard of `site`."""
        return self.standings.get(site) or Standing()

    def stages(self, number: int) -> dict[str, Stage | None]:
        """How far each member of a run has come. One that has used this number for another run refuses it."""
        entry = self.queue.numbered[number]
        marks = {site: self.standing(site).marks.get(number) for site in entry.members}
        return {
            site: None if mark is None else mark.stage if mark.digest == entry.digest else "refused"
            for site, mark in marks.items()
        }

    def failures(self, number: int) -> dict[str, str]:
        """The members because of which a run cannot become complete, and why."""
        stages = self.stages(number)
        found = {
            site: self._in_words(number, site, stage)
            for site, stage in stages.items()
            if stage and stage in FAILURES
        }
        gone = [site for site in stages if site in self.gone and stages[site] != "finished"]
        return dict.fromkeys(gone, "it is no member any more") | found

    def state(self, number: int) -> RunState:
        """A run is only complete if each of its members says that it has finished."""
        stages = self.stages(number)
        if all(stage == "finished" for stage in stages.values()):
            return "complete"
        if self.failures(number):
            return "incomplete"
        if number in self.queue.cancelled:
            return "cancelled"
        if "stopped" in stages.values():  # the reason has yet to arrive
            return "incomplete"
        if any(stages.values()):
            return "running"
        return "waiting" if any(self.standing(site).at == number for site in stages) else "queued"

    def awaited(self, number: int, site: str) -> dict[str, str]:
        """The members that hold up a run, as `site` sees it, and why."""
        if self.state(number) not in ("waiting", "running"):
            return {}
        found, own = {}, self.standing(site)
        for name, stage in self.stages(number).items():
            if stage == "finished":
                continue
            if (standing := self.standing(name)).has_left:
                found[name] = "its node was stopped"
            elif name not in self.standings:
                found[name] = "it has not followed the study so far"
            elif standing.at is None:
                found[name] = "it has not answered, or has yet to accept the newest settings or members"
            elif standing.at != number:
                found[name] = f"it was last heard of at run {standing.at}"
            elif own.at == number and standing.answer != own.answer:
                found[name] = "it does not answer, or has another run's file or list of members"
        return found

    def num_used(self) -> int:
        """How many runs count against `study.max_runs`: all but those that were over before anybody began them."""
        begun = {number for standing in self.standings.values() for number in standing.begun}
        return sum(number in begun or self.state(number) not in OVER for number in self.queue.numbered)


def outcome_in_words(run: str, state: RunState, failures: Mapping[str, str]) -> str:
    """How the `run` of this name has ended."""
    return f"{run} is {state}" + "".join(f" ({site}: {why})" for site, why in failures.items())


@dataclass(frozen=True, slots=True)
class Terms:
    """What `site` has agreed to. `digest` stands for its settings and its list of `members`, of which the `trainers` train.

    It is None while the site has yet to be admitted, or to accept the lead's newest file. If the site `keeps_pace`, the
    others cannot have finished training before it unless they have given it up."""

    site: str
    study: StudyConfig
    digest: str | None
    members: Collection[str]
    trainers: Collection[str]
    keeps_pace: bool = False


class Step(NamedTuple):
    """What a site does about the run of this `number`: `wait`, have its node `run`, or `conclude` it without a node."""

    action: Literal["wait", "run", "conclude"]
    number: int | None = None


def decide(board: Board, terms: Terms, running: int | None) -> tuple[Standing, Step]:
    """The next standing of the site, which has to be on its disk first, and what it does then.

    `running` is the number of the run whose node it has now."""
    own = board.standing(terms.site)
    marks, step, answer = dict(own.marks), Step("wait"), None
    for number, entry in board.queue.numbered.items():
        if terms.site not in entry.members or (number in marks and marks[number].is_final):
            continue
        others, is_over = board.stages(number), board.state(number) in OVER
        stage = others.pop(terms.site)
        if stage == "trained" and (is_over or {*others.values()} <= {"trained", "finished"}):
            step = Step("conclude", number)
            break
        if is_over:
            if number in marks:
                marks[number] = Mark(digest=marks[number].digest, stage="stopped")
            continue
        if running not in (None, number):
            break  # its workers have yet to stop
        is_running = own.is_running and own.at == number
        if not is_running:
            if terms.digest is None or any(site not in terms.members for site in entry.members):
                break  # a newer file or list may allow it
            if why := _objection(entry, terms, {*others.values()}, len(own.begun - {number})):
                marks[number] = Mark(digest=entry.digest, stage="stopped" if stage and why != "away" else why)
                break  # the next decision counts with this mark
        present = {site: one for site in entry.members if (one := board.standing(site)).at == number}
        calls = {site: one.call for site, one in present.items()} | {terms.site: own.call}
        answer = short_digest([number, entry.digest, terms.digest, calls])
        answering = {site for site in others if site in present and present[site].answer == answer}
        is_complete = all(site in answering or others[site] == "finished" for site in others)
        if is_running or is_complete or any(present[site].is_running for site in answering):
            marks.setdefault(number, Mark(digest=entry.digest, stage="begun"))
            step = Step("run", number)
        else:
            step = Step("wait", number)
        break
    runs = step.action == "run"
    return Standing(marks=marks, at=step.number, is_running=runs, call=own.call, answer=answer), step


def _objection(entry: Entry, terms: Terms, others: set[Stage | None], num_begun: int) -> Stage | None:
    """Why the site neither begins nor resumes a run, whose other members are at these stages."""
    try:
        terms.study.checked(entry.values)
    except ConfigError:
        return "refused"
    if len({*entry.members}.intersection(terms.trainers)) < 2:
        return "refused"
    if num_begun >= terms.study.max_runs:
        return "spent"
    return "away" if others <= ({"trained", "finished"} if terms.keeps_pace else {"finished"}) else None
