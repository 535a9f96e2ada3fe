"""All members as one of them sees them, in words: what `status --all`, the node's page and the report show."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Any

from p2pcodistill.assembly.state import SiteState
from p2pcodistill.cards.advice import Advice, difference_in_words
from p2pcodistill.cards.card import Card, CardScores, Gain, full_card, rounded
from p2pcodistill.cards.model_table import ModelTable
from p2pcodistill.cards.notices import failure_in_words
from p2pcodistill.core.telemetry.state.ending import tell_endings
from p2pcodistill.core.telemetry.state.scores import MAIN_METRICS
from p2pcodistill.core.telemetry.state.waits import wait_in_words
from p2pcodistill.core.words import duration, named, printable
from p2pcodistill.metrics.scores import Estimate, few_rows_caveat, proportion, show
from p2pcodistill.own_model.events import BaselineAdvanced
from p2pcodistill.results.events import LONE
from p2pcodistill.results.status import result_news

if TYPE_CHECKING:
    from p2pcodistill.federated.cross_site.events import ConsensusSaved

OLD_CARD_S = 180.0
"""A site that runs renews its card more often than this, so that its age is only shown from then on."""
UNCLEAR, UNTESTED = "no clear difference", "cannot tell"
_IN_JSON = {
    "better": "gained",
    "probably better": "probably gained",
    "seems better": "seems to have gained",
    "tie": UNCLEAR,
    "seems worse": "seems to have lost",
    "probably worse": "probably lost",
    "worse": "lost",
}
_AT_REST = ("finished", "stopped", "failed", "killed")


def metric_in_words(metric: str) -> str:
    """The name of a metric for people."""
    return printable({"auc": "AUC", "f1": "F1", "rmse": "RMSE"}.get(metric, metric.replace("_", " ")))


def estimate_in_words(metric: str, value: float, num_rows: int | None) -> str:
    """A figure with the caveat for few rows, and with its interval if it is a share of rows."""
    if num_rows is None:
        return show(value)
    if metric == "accuracy" and 0 <= value <= 1:
        return str(proportion(value * num_rows, num_rows))
    return str(Estimate(value, None, None, num_rows))


def verdict_of(gain: Gain) -> str:
    """How the site has ended against training alone. Without an interval, chance cannot be ruled out."""
    if gain.verdict is not None:
        return gain.verdict if gain.verdict in _IN_JSON else UNTESTED
    if gain.interval is None and gain.loss_name is not None:
        return UNTESTED
    sign = 1 if MAIN_METRICS.get(gain.metric, True) else -1
    changes = [sign * end for end in gain.interval or [gain.difference]]
    doubt = "" if gain.interval else "seems "
    return f"{doubt}better" if min(changes) > 0 else f"{doubt}worse" if max(changes) < 0 else UNCLEAR


def verdict_in_json(verdict: str) -> str:
    """The word that programs know for this result of `verdict_of`."""
    return _IN_JSON.get(verdict, verdict)


def evidence_of(gain: Gain) -> str:
    """As in `log loss 0.410 against 0.500 alone, a difference of -0.090 (-0.120 to -0.050)`."""
    caveat = few_rows_caveat(gain.num_rows) if gain.num_rows else None
    difference = difference_in_words([gain.difference, *(gain.interval or ())], caveat=caveat)
    name, alone = metric_in_words(gain.loss_name or gain.metric), show(gain.alone)
    if gain.loss_name is None:  # of an earlier release, whose difference may be of other rows
        return f"{name} {difference} against {alone} alone"
    return f"{name} {show(gain.alone + gain.difference)} against {alone} alone, a difference of {difference}"


@dataclass(frozen=True, slots=True)
class MemberOverview:
    """One member. Without a `card`, or without progress on it, there is only what this site has `seen` of it."""

    name: str
    is_here: bool
    card: Card | None
    seen: str
    age_s: float
    """Of the card, by the clocks of two machines."""
    is_cut_off: bool = False
    """Whether it has lost its links since it made its card, as when its node has died."""
    is_followed: bool = True
    """Whether this site's node still receives its cards."""

    @property
    def state(self) -> str:
        """What it is doing."""
        if self.card is None or self.card.progress is None:
            return "failed" if self.failure else self.seen
        state = printable(self.card.progress.state)
        if self.age_s >= OLD_CARD_S and state not in _AT_REST:
            return f"silent for {self.age_s / 60:,.0f} min"
        return "out of reach" if self.is_cut_off else state

    @property
    def is_current(self) -> bool:
        """Whether its card can be taken to hold now."""
        return self.is_followed and not self.is_cut_off and self.age_s < OLD_CARD_S

    @property
    def staleness(self) -> str:
        """The age of a card that is not current, unless it is the member's last; otherwise empty."""
        progress = self.card and self.card.progress
        if self.is_current or not progress or progress.state in _AT_REST:
            return ""
        why = "" if self.is_followed else "; this site's node no longer receives cards"
        return f"{duration(max(0.0, self.age_s))} old{why}"

    @property
    def is_blocked(self) -> bool:
        """Whether its card says so, and is current."""
        return bool(self.waiting) and self.is_current

    @property
    def state_in_words(self) -> str:
        """Its `state`, unless it is blocked."""
        return "blocked" if self.is_blocked else self.state

    @property
    def failure(self) -> str:
        """See `failure_in_words`."""
        return failure_in_words(self.card)

    @property
    def script(self) -> str:
        """The digest of its script; empty if it is not told."""
        return printable(self.card.script or "") if self.card else ""

    @property
    def trains_baseline(self) -> bool:
        """Whether its card says that it is training alone, for comparison."""
        progress = None if self.card is None else self.card.progress
        return progress is not None and progress.state == "baseline"

    @property
    def num_steps(self) -> int | None:
        """The length of its training; None if it is not on its card."""
        parts = (self.card.time_left, self.card.progress) if self.card else ()
        return next((part.num_steps for part in parts if part and part.num_steps), None)

    @property
    def time_left(self) -> str:
        """As in `12:30 left`; empty if it is not on its card, or if that card is out of date."""
        seconds = self.card.time_left.seconds if self.card and self.card.time_left else None
        if seconds is None or not self.is_current:
            return ""
        return f"{duration(max(0.0, seconds - max(0.0, self.age_s)))} left"

    @property
    def share_done(self) -> float | None:
        """Of its steps, from 0 to 1."""
        progress = self.card and self.card.progress
        if progress and progress.state == "finished":
            return 1.0
        return min(1.0, progress.step / self.num_steps) if progress and self.num_steps else None

    @property
    def step(self) -> str:
        """As in `120/500`; empty if it is not told."""
        if not (progress := self.card and self.card.progress):
            return f"?/{self.num_steps}" if self.num_steps else ""
        return f"{progress.step}/{self.num_steps}" if self.num_steps else str(progress.step or "")

    @property
    def waiting(self) -> str:
        """For whom it waits and why; empty if it does not, or does not tell."""
        waiting = self.card and self.card.waiting
        return (
            printable(wait_in_words(waiting.members, waiting.reason)) if waiting and waiting.members else ""
        )

    @property
    def scores(self) -> CardScores | None:
        """Those on its card."""
        return self.card.scores if self.card else None

    @property
    def score(self) -> str:
        """How good the model is there; empty if it is not told."""
        if (scores := self.scores) is None:
            return ""
        return f"{metric_in_words(scores.metric)} {estimate_in_words(scores.metric, scores.value, scores.num_rows)}"

    @property
    def has_score_interval(self) -> bool:
        """Whether its `score` ends with a confidence interval."""
        return re.search(r"\(\S+ to \S+", self.score) is not None

    @property
    def own_score(self) -> str:
        """The same metric of its own model; empty if it is not told."""
        scores = self.scores
        return (
            ""
            if scores is None or scores.own is None
            else f"{metric_in_words(scores.metric)} {show(scores.own)}"
        )

    @property
    def verdict(self) -> str:
        """See `verdict_of`; empty if it is not told."""
        return verdict_of(self.card.gain) if self.card and self.card.gain else ""

    @property
    def against_alone(self) -> str:
        """Its `verdict`, or what is known in its place. Only a script knows whether a higher test figure is better."""
        cells = self.card.test.cells() if self.card and self.card.test else ()
        if any(cell.kind == LONE for cell in cells):
            return self.verdict or "see the test metrics"
        return self.verdict or ("still training its baseline" if self.trains_baseline else "")

    @property
    def evidence(self) -> str:
        """What the verdict rests on."""
        return evidence_of(self.card.gain) if self.card and self.card.gain else ""


@dataclass(frozen=True, slots=True)
class MemberContribution:
    """What a member has put into the global model: its steps, and its share of the weight of all."""

    name: str
    num_steps: int
    share: float


@dataclass(frozen=True, slots=True)
class Overview:
    """The run as `site` sees it."""

    run: str
    site: str
    members: tuple[MemberOverview, ...]
    contributions: tuple[MemberContribution, ...]
    """Empty until the site has ended with a global model."""
    problems: tuple[str, ...]
    advice: Advice | None = None
    """On this site's models, once it has compared them."""
    has_global_model: bool = False
    lacks_baseline: bool = False
    """Whether this site has ended without one, and could have one."""
    is_exact: bool = False
    """Whether the model is an exact regression. The steps on cards then count sums, and are not shown."""
    lacking: str = ""
    """Whose rows the result lacks, as a sentence."""
    examples: str = "examples"
    """What the task calls its examples."""
    consensus: ConsensusSaved | None = None
    testing_members: tuple[str, ...] = ()
    relays: tuple[str, ...] = ()
    """The members that only relay."""
    only_teaches: bool = False
    """Whether this site does."""

    @classmethod
    def of(
        cls, run: str, names: Iterable[str], state: SiteState, cards: Mapping[str, Card], now_unix_s: float
    ) -> Overview:
        """Of the members with these `names`, at the site that has this `state`, of which all is shown."""
        cards = {**cards, state.site: full_card(state, now_unix_s)}
        lost = cut_off(state, cards, now_unix_s)
        members = tuple(
            MemberOverview(
                name,
                name == state.site,
                card,
                _seen(state, name),
                now_unix_s - (made_s or now_unix_s),
                name in lost,
                name == state.site or state.state not in (*_AT_REST, "unresponsive"),
            )
            for name in dict.fromkeys([*names, state.site])
            for card in (cards.get(name),)
            for made_s in (card and card.made_unix_s,)
            if name
        )
        end = state.global_model.finished if state.global_model else None
        steps, weights = (end.steps, end.weights) if end else ({}, {})
        total = sum(weights.values()) or 1.0
        contributions = [
            MemberContribution(name, steps[name], weights.get(name, 0.0) / total) for name in weights
        ]
        return cls(
            run,
            state.site,
            members,
            tuple(contributions),
            tuple(_problems(state, members)),
            Advice.of(state),
            state.has_global_model,
            _lacks_baseline(state),
            state.is_exact,
            state.sums.lacking_in_words if state.sums else "",
            consensus=state.consensus,
            testing_members=state.testing_members,
            only_teaches=state.only_teaches,
        )

    @property
    def has_cards(self) -> bool:
        """Whether any other member has published a card."""
        return any(member.card for member in self.members if not member.is_here)

    @property
    def has_stale_view(self) -> bool:
        """Whether this site's node has stopped receiving cards while others went on."""
        return any(member.staleness and not member.is_followed for member in self.members)

    @property
    def links(self) -> list[tuple[str, str]]:
        """The pairs of members of which at least one says that they are connected."""
        names = {member.name for member in self.members if not member.is_cut_off}
        told = [(of.name, peer) for of in self.members if of.card for peer in of.card.links or ()]
        return sorted({(min(pair), max(pair)) for pair in told if {*pair} <= names and pair[0] != pair[1]})

    @property
    def gains(self) -> str:
        """Which sites have gained against training alone, in a sentence; empty while it is too early to tell."""
        if not any(member.against_alone for member in self.members):
            if not self.lacks_baseline:
                return ""
            return (
                "No site has published how the model compares with training alone. A node that is started with "
                "`--baseline` measures that after the run."
            )
        by_verdict: dict[str, list[str]] = {}
        for member in self.members:
            if member.name not in (*self.testing_members, *self.relays):
                by_verdict.setdefault(member.against_alone or "not known", []).append(member.name)
        parts = [f"{verdict}: {', '.join(names)}" for verdict, names in sorted(by_verdict.items())]
        return f"Against training alone, {'; '.join(parts)}."

    @property
    def common_model(self) -> str:
        """Which members have ended with one global model, in a sentence; empty unless several have, and none differs."""
        by_digest = _by_digest(self.members)
        if len(by_digest) != 1:
            return ""
        ((digest, names),) = by_digest.items()
        return f"Ended with the same global model, {digest}: {', '.join(names)}." if len(names) > 1 else ""

    @property
    def model_table(self) -> ModelTable | None:
        """Every model at every site, as far as the cards tell."""
        return ModelTable.of(
            {of.name: of.card.test.cells() if of.card and of.card.test else () for of in self.members}
        )

    @property
    def table_notes(self) -> list[str]:
        """Sentences on what the consensus model holds, and on what `model_table` lacks."""
        notes = []
        if (consensus := self.consensus) is not None:
            lacking = f", without {', '.join(consensus.missing)}" if consensus.missing else ""
            same = _by_consensus(self.members).get(consensus.digest, [])
            where = "all members" if len(same) == len(self.members) else ", ".join(same)
            notes.append(
                f"The consensus model {consensus.digest} is the average of "
                f"{', '.join(map(named, consensus.members))}{lacking}."
                + (f" It is the same at {where}." if len(same) > 1 else "")
            )
        tests = {of.name: of.card.test for of in self.members if of.card and of.card.test}
        if tests and (silent := [of.name for of in self.members if of.name not in (*tests, *self.relays)]):
            notes.append(
                f"No test metrics have arrived from {', '.join(map(named, silent))}. A site publishes "
                "them when it ends, if it has "
                '"test" in cards.fields and at least cards.min_rows test examples.'
            )
        if cut := [name for name, test in tests.items() if test.is_cut]:
            notes.append(
                f"Not all metrics fit on the cards of {', '.join(map(named, cut))}: their own reports have the rest."
            )
        return notes

    @property
    def scripts(self) -> str:
        """Who runs which script, in a sentence; empty unless they are known to differ."""
        by_script = _grouped(self.members, lambda card: card.script)
        return f"The scripts differ: {_groups_in_words(by_script)}." if len(by_script) > 1 else ""

    @property
    def outcome(self) -> str:
        """Whether this site has gained, and which model it should use; empty if it has compared none."""
        here = [member for member in self.members if member.is_here and member.verdict]
        if self.advice is None:  # a script
            return "".join(f"Against training alone: {of.verdict}, with {of.evidence}." for of in here)
        gain = "".join(f"Against training alone: {of.verdict}. " for of in here)
        return f"{gain}Use the {self.advice.name_of(self.advice.compared.recommended)} at {self.site}."

    def as_json(self) -> dict[str, Any]:
        """For programs. What is not told is null."""
        return {
            "run": self.run,
            "site": self.site,
            "members": {
                member.name: {
                    "state": member.state,
                    "is_blocked": member.is_blocked,
                    "verdict": verdict_in_json(member.verdict) or None,
                    "card": member.card and rounded(member.card).model_dump(mode="json"),
                }
                for member in self.members
            },
            "links": [list(pair) for pair in self.links],
            "contributions": {
                of.name: {"num_steps": of.num_steps, "share": of.share} for of in self.contributions
            },
            "cross_site": table.as_json() if (table := self.model_table) else [],
            "consensus": self.consensus and asdict(self.consensus),
            "problems": list(self.problems),
            "models": self.advice and asdict(self.advice.compared),
        }


def cut_off(state: SiteState, cards: Mapping[str, Card], now_unix_s: float) -> set[str]:
    """The members that have gone without a word, as the site with this `state` sees it. A dead node's last card says that it
    trains, and has links. So this goes by the links of the others, as far as they lead from here."""
    links = {
        name: card.links for name, card in cards.items() if card.links is not None and name != state.site
    }
    reached = {
        state.site,
        *state.peers.connected,
        *state.peers.last,
        *state.peers.finished,
        *state.peers.relays,
    }
    while further := {peer for name in reached for peer in links.get(name, ())} - reached:
        reached |= further
    lost = set(state.peers.known)
    for name, card in cards.items():
        is_old = now_unix_s - (card.made_unix_s or now_unix_s) >= OLD_CARD_S
        if card.progress and card.progress.state in (*_AT_REST, "baseline"):
            reached.add(name)
        elif is_old or (card.links and {*card.links} <= {state.site, *reached.intersection(links)}):
            lost.add(name)
    return lost - reached


def _seen(state: SiteState, name: str) -> str:
    if name in state.peers.finished:
        return "finished"
    if name in state.peers.relays:
        return f"through {state.peers.relays[name]}"
    if name in state.peers.last:
        return "was connected"
    return "connected" if name in state.peers.connected else "not connected"


def _lacks_baseline(state: SiteState) -> bool:
    if not state.has_finished or state.privacy is not None or state.script_compared is not None:
        return False
    if state.only_teaches or state.site in state.testing_members:
        return False
    if (compared := state.scores.compared) is not None:
        return "lone" not in compared.losses
    # A site with a global model serves for a moment before it begins its own.
    return state.later_progress is None and (state.state in _AT_REST or not state.has_global_model)


def _grouped(
    members: Iterable[MemberOverview], digest_on: Callable[[Card], str | None]
) -> dict[str, list[str]]:
    names: dict[str, list[str]] = {}
    for member in members:
        if member.card and (digest := digest_on(member.card)):
            names.setdefault(printable(digest), []).append(member.name)
    return names


def _by_digest(members: Iterable[MemberOverview]) -> dict[str, list[str]]:
    return _grouped(members, lambda card: card.progress.digest if card.progress else None)


def _by_consensus(members: Iterable[MemberOverview]) -> dict[str, list[str]]:
    return _grouped(members, lambda card: card.progress.consensus if card.progress else None)


def _groups_in_words(groups: Mapping[str, Sequence[str]]) -> str:
    return "; ".join(f"{digest} at {', '.join(map(named, names))}" for digest, names in groups.items())


def _problems(state: SiteState, members: Sequence[MemberOverview]) -> Iterable[str]:
    site = state.site
    yield from tell_endings(site, state)
    yield from (f"{site} warns: {warning}" for warning in state.warnings)
    yield from (f"{site} {result_news(event)}" for event in state.untested.values())
    for kind in ("withheld", "scores"):
        if withheld := state.notices.get(f"{kind} {site}"):
            yield f"at {named(site)}, {withheld}"
    if state.state in ("stopped", "killed") and state.owes_comparison:
        what = "baseline" if isinstance(state.later_progress, BaselineAdvanced) else "personalised model"
        yield f"{site} was stopped before its {what} was done: run its node again"
    if state.last_crash is not None:
        yield printable(f"the workers of {named(site)} {state.last_crash.how}{state.last_crash.last_words}")
    if state.unpublished is not None:
        yield f"{site} could not publish {state.unpublished}"
    yield from (f"{site} has not reached a peer; {absence}" for absence in state.refusals.open_absences[-1:])
    if state.refusals.last_open:
        yield f"the last refusal at {named(site)}: {state.refusals.last_open}"
    for member in members:
        progress = member.card and member.card.progress
        if member.failure and not state.is_exact:
            yield f"{member.name} has not finished: {member.failure}"
        elif progress and progress.state in ("failed", "killed", "stopping", "stopped"):
            step = "" if state.is_exact else f" at step {progress.step}"
            yield f"{member.name} has not finished: {progress.state}{step}"
    for kind, digests in (("global", _by_digest(members)), ("consensus", _by_consensus(members))):
        if len(digests) > 1:
            yield f"members have ended with different {kind} models: {_groups_in_words(digests)}"
