"""What state a run is in, and what a site does next. These are pure functions of what the members have signed.

A site takes its runs in the order of the queue, and stays with each until it has ended there, is cancelled, or has failed
somewhere. Only the members that train decide that. One that only tests joins a run if it is there in time.

A standing outlives its signer, so "ready" alone could be the word of a dead machine. Instead, there is a roll call. A site
draws a new *call* whenever it begins to wait, and *answers* with a digest of the calls of all who are at its run. It starts
once all who train give its own answer, or one that is running does. They have then been alive since the last of them came.
No clock is involved.
"""

from __future__ import annotations

import os
import shlex
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal, NamedTuple, TypeAlias

from p2pcodistill.consortium.members import short_digest
from p2pcodistill.consortium.study.config import StudyConfig
from p2pcodistill.consortium.study.documents import (
    DOUBTS,
    ERRORS,
    FAILURES,
    Mark,
    Queue,
    QueueEntry,
    Stage,
    StudyStanding,
)
from p2pcodistill.core.words import named
from p2pcodistill.errors import ConfigError

RunState: TypeAlias = Literal["queued", "waiting", "running", "complete", "incomplete", "cancelled"]
OVER: tuple[RunState, ...] = ("complete", "incomplete", "cancelled")
_MISHAPS: tuple[Stage, ...] = ("crashed", "error", "isolated")


@dataclass(frozen=True, slots=True)
class Board:
    """What a site knows of the study. The lead has removed the members that are `gone`. The `testers` only test."""

    queue: Queue
    standings: Mapping[str, StudyStanding]
    gone: Collection[str] = ()
    testers: Collection[str] = ()
    causes: Mapping[str, Mapping[int, str]] = field(default_factory=dict, kw_only=True)

    def standing(self, site: str) -> StudyStanding:
        """An empty one if nothing has been heard of `site`."""
        return self.standings.get(site) or StudyStanding()

    def stage(self, number: int, site: str) -> Stage | None:
        """How far a member of a run has come. One that has used this number for another run refuses it."""
        if (mark := self.standing(site).marks.get(number)) is None:
            return None
        return mark.stage if mark.digest == self.queue.numbered[number].digest else "refused"

    def stages(self, number: int) -> dict[str, Stage | None]:
        """Of the members that train."""
        members = self.queue.numbered[number].members
        return {site: self.stage(number, site) for site in members if site not in self.testers}

    def is_concluding(self, site: str) -> bool:
        """Whether `site` was last heard of after training in a run. It has no node while it trains that run's baseline."""
        return any(mark.stage == "trained" for mark in self.standing(site).marks.values())

    def _failure(self, number: int, site: str) -> str | None:
        if (stage := self.stage(number, site)) and stage in FAILURES:
            return ERRORS.get(self.causes.get(site, {}).get(number, ""), FAILURES[stage])
        return "it is no member any more" if site in self.gone and stage != "finished" else None

    def failures(self, number: int) -> dict[str, str]:
        """The members because of which a run cannot become complete, and why."""
        return {site: why for site in self.stages(number) if (why := self._failure(number, site))}

    def doubts(self, number: int) -> dict[str, str]:
        """The members whose scripts may have known another run, and why."""
        causes = {site: self.causes.get(site, {}).get(number) for site in self.queue.numbered[number].members}
        return {site: DOUBTS[cause] for site, cause in causes.items() if cause in DOUBTS}

    def untested(self, number: int) -> dict[str, str]:
        """The members that only test, and have not done so in a run, and why."""
        return {
            site: self._failure(number, site) or ("it has not finished" if stage else FAILURES["away"])
            for site in self.queue.numbered[number].members
            if site in self.testers and (stage := self.stage(number, site)) not in ("trained", "finished")
        }

    def failing(self) -> dict[str, tuple[int, int]]:
        """The sites at which two runs in a row have failed, with these runs. No further run with such a site begins until
        the lead has repeated or cancelled the second. Runs that ended for other reasons do not break the row."""
        tried: dict[str, list[int]] = {}
        for number in self.queue.numbered:
            for site, stage in self.stages(number).items():
                if stage in (*_MISHAPS, "finished") and site not in self.gone:
                    tried.setdefault(site, []).append(number)
        answered = {*self.queue.cancelled, *(entry.repeats for entry in self.queue.entries)}
        return {
            site: (runs[-2], runs[-1])
            for site, runs in tried.items()
            if sum(self.stage(one, site) in _MISHAPS for one in runs[-2:]) == 2 and runs[-1] not in answered
        }

    def pauses(self) -> dict[str, tuple[int, int]]:
        """Those of `failing` that are members of a run which has yet to begin."""
        ahead = [one for one in self.queue.numbered if self.state(one) in ("queued", "waiting")]
        needed = {site for number in ahead for site in self.stages(number)}
        return {site: runs for site, runs in self.failing().items() if site in needed}

    def state(self, number: int) -> RunState:
        """A run is only complete if each member that trains says that it has finished."""
        stages = self.stages(number)
        if stages and all(stage == "finished" for stage in stages.values()):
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
            elif stage is not None and standing.at == number and (standing.is_running or stage == "trained"):
                continue  # it is past the roll call
            elif standing.at is None:
                found[name] = "it is not ready yet; if that lasts, see what its node says"
            elif standing.at != number:
                found[name] = f"it was last heard of at run {standing.at}"
            elif own.at == number and own.answer not in (None, standing.answer):
                found[name] = "its answer has yet to come; if that lasts, see what its node says"
        return found

    def num_used(self) -> int:
        """How many runs count against `study.max_runs`: all but those that were over before anybody began them."""
        begun = {number for standing in self.standings.values() for number in standing.begun}
        return sum(number in begun or self.state(number) not in OVER for number in self.queue.numbered)


def outcome_in_words(run: str, state: RunState, failures: Mapping[str, str]) -> str:
    """How the `run` of this name has ended."""
    return f"{run} is {state}" + "".join(f" ({site}: {why})" for site, why in failures.items())


def pause_in_words(pauses: Mapping[str, tuple[int, int]], lead_file: Path | None) -> str:
    """Why the queue is paused, and how to go on. Only the lead has a `lead_file`."""
    why = ", and ".join(
        f"runs {one} and {two} have failed at {named(site)}" for site, (one, two) in pauses.items()
    )
    if lead_file is None:
        return (
            f"The queue is paused, since {why}. Once that is mended, the lead goes on with `submit --resume`."
        )
    return (
        f"The queue is paused, since {why}. Once that is mended, go on with: p2pcodistill submit "
        f"{shlex.quote(os.path.relpath(lead_file))} --resume"
    )


@dataclass(frozen=True, slots=True)
class AgreedTerms:
    """What `site` has agreed to. `digest` stands for its settings and its list of `members`, of which the `trainers` train.

    It is None while the site has yet to be admitted, or to accept the lead's newest file. If the site `keeps_pace`, the
    others cannot have finished training before it unless they have given it up."""

    site: str
    study: StudyConfig
    digest: str | None
    members: Collection[str]
    trainers: Collection[str]
    keeps_pace: bool = False
    served: Collection[str] = ()
    """The members that only test, and are in touch with the node of the site's run. It stays for them after its training."""
    has_weights: bool = False
    """Whether that node has all weights that it is to test, and so needs the others no longer."""


class StudyAction(NamedTuple):
    """What a site does about the run of this `number`: `wait`, have its node `run`, or `conclude` it without a node."""

    action: Literal["wait", "run", "conclude"]
    number: int | None = None


def decide(board: Board, terms: AgreedTerms, running: int | None) -> tuple[StudyStanding, StudyAction]:
    """The next standing of the site, which has to be on its disk first, and what it does then.

    `running` is the number of the run whose node it has now."""
    own = board.standing(terms.site)
    marks, step, answer = dict(own.marks), StudyAction("wait"), None
    for number, entry in board.queue.numbered.items():
        if terms.site not in entry.members or (number in marks and marks[number].is_final):
            continue
        state, stage = board.state(number), board.stage(number, terms.site)
        others = {site: one for site, one in board.stages(number).items() if site != terms.site}
        is_needed = not {*others.values()} <= {"trained", "finished"} or any(
            board.stage(number, site) in (None, "begun") for site in terms.served
        )
        if stage == "trained" and (state in OVER or not is_needed):
            step = StudyAction("conclude", number)
            break
        is_still_testing = (state, stage, running) == ("complete", "begun", number) and terms.has_weights
        if state in OVER and not is_still_testing:
            if number in marks:
                marks[number] = Mark(digest=marks[number].digest, stage="stopped")
            continue
        if running not in (None, number):
            break  # its workers have yet to stop
        is_running = own.is_running and own.at == number
        if not is_running:
            if terms.digest is None or any(site not in terms.members for site in (terms.site, *others)):
                break  # a newer file or list may allow it
            if why := _objection(entry, terms, {*others.values()}, len(own.begun - {number})):
                marks[number] = Mark(digest=entry.digest, stage="stopped" if stage and why != "away" else why)
                break  # the next decision counts with this mark
            if state != "running" and any(site in entry.members for site in board.failing()):
                break  # the queue is paused
        members = [site for site in entry.members if site not in board.gone]
        present = {site: one for site in members if (one := board.standing(site)).at == number}
        calls = {site: one.call for site, one in present.items()} | {terms.site: own.call}
        answer = short_digest([number, entry.digest, terms.digest, calls])
        answering = {site for site in others if site in present and present[site].answer == answer}
        is_complete = all(site in answering or others[site] == "finished" for site in others)
        if is_running or is_complete or any(present[site].is_running for site in answering):
            marks.setdefault(number, Mark(digest=entry.digest, stage="begun"))
            step = StudyAction("run", number)
        else:
            step = StudyAction("wait", number)
        break
    runs = step.action == "run"
    return StudyStanding(marks=marks, at=step.number, is_running=runs, call=own.call, answer=answer), step


def _objection(
    entry: QueueEntry, terms: AgreedTerms, others: set[Stage | None], num_begun: int
) -> Stage | None:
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
