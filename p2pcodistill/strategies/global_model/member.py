"""A site as a member of the global model: what it contributes, what it takes in, and when it waits. Rank 0 runs this."""

from __future__ import annotations

import math
import statistics
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

import torch
from torch import Tensor

from p2pcodistill.checkpoint.initial_weights import Start
from p2pcodistill.checkpoint.offer import Offer
from p2pcodistill.config.global_model import GlobalModelConfig
from p2pcodistill.errors import ConfigError, RefusedError, SchemaMismatchError
from p2pcodistill.strategies.global_model.arrivals import Arrivals, OtherStartError
from p2pcodistill.strategies.global_model.contribution import Contribution, Layout, Note, rms
from p2pcodistill.strategies.global_model.pace import Waiting, leads
from p2pcodistill.strategies.global_model.shares import MAX_PROGRESS_RATIO, importance_of, share_of
from p2pcodistill.strategies.global_model.total import Total
from p2pcodistill.telemetry.training_events import (
    ContributionLeftOut,
    TeacherRefused,
    TeacherSwapped,
    WorkerWarned,
)

if TYPE_CHECKING:
    from p2pcodistill.codistill.exchange import Exchange

FAR_AHEAD_INTERVALS = 2
"""Members that are farther ahead than this do not train along with this site, so it has to keep what they have taught."""
IMPORTANCE_INTERVALS = 3
REPAIR_WAIT_S = 30.0
"""How long a member is still awaited once its model has been refused: the frames may be outdated, and newer ones fit."""
SAVED_FIELDS = ("step", "num_exchanges", "largest_progress")
"""What a training checkpoint keeps of the site's note."""
_MAX_AMOUNT = torch.finfo(torch.float16).max


@dataclass(frozen=True, slots=True)
class Roster:
    """The name of this `site`, and those of the `others` that contribute."""

    site: str
    others: Sequence[str]


@dataclass(frozen=True, slots=True)
class Origin:
    """What all members began with: the trained weights, and the samples of them that travel for comparison."""

    layout: Layout
    weights_N: Tensor
    samples: Start


@dataclass(frozen=True, slots=True)
class Unpublished:
    """What a site had learnt in the `num_steps` updates between its last exchange and a training checkpoint."""

    progress_N: Tensor
    num_steps: int
    buffers: Mapping[str, Tensor]


class Member:
    """Begins with `own`: an empty contribution, or that of a training checkpoint. If the node holds a later one from an
    earlier launch, it goes on from that."""

    def __init__(
        self,
        roster: Roster,
        config: GlobalModelConfig,
        origin: Origin,
        own: Contribution,
        exchange: Exchange,
        clock: Callable[[], float],
    ) -> None:
        self.roster, self.config, self.clock = roster, config, clock
        self._origin, self._exchange = origin, exchange
        self.own = own
        """This site's contribution. Its amounts are exact; the others hold what its frames decode to."""
        self.unpublished: Unpublished | None = None
        """What the training checkpoint holds besides `own`, until `catch_up` has contributed it."""
        self.echo: Contribution | None = None
        """What the newest of this site's own frames decode to."""
        self.total = Total(origin.weights_N)
        self.waiting = Waiting(config.wait_s, exchange.report)
        self.arrivals = Arrivals(exchange, [roster.site, *roster.others], origin.layout, origin.samples)
        self.refused: dict[str, str] = {}
        """The members whose newest frames do not fit, each with the reason."""
        self.stop_requested = False
        self.has_greeted = False
        """Whether this launch has published anything."""
        self._has_started = self._has_read_own = False
        self._own_refusal: RefusedError | None = None
        self._refused_s: dict[str, float] = {}
        self._told_left_out: set[str] = set()
        self._last_frame_step = -1
        self._told_start = origin.samples.describe()

    @property
    def others(self) -> dict[str, Note]:
        """The notes of the other members whose contributions count."""
        return {name: each.note for name, each in self.total.counted.items() if name != self.roster.site}

    @property
    def trusted(self) -> list[str]:
        """The other members, without revoked ones."""
        return [name for name in self.roster.others if name not in self.arrivals.revoked]

    def worth_awaiting(self, members: Iterable[str]) -> list[str]:
        """These `members`, without those whose models have been refused for a while."""
        since_s = self.clock() - REPAIR_WAIT_S
        return [name for name in members if self._refused_s.get(name, math.inf) > since_s]

    def listen(self) -> set[str]:
        """Take in what has arrived. Returns the members that have changed the global model. Never waits.

        Raises ConfigError if this site's earlier contribution belongs to another model.
        """
        inbox, now_s, site = self._exchange.inbox(), self.clock(), self.roster.site
        self.stop_requested |= inbox.stop_requested
        changed = set()
        self._has_read_own |= site not in inbox.offers
        for offer, arrived in self.arrivals.take(inbox, now_s):
            if offer.teacher == site:
                self._take_own(offer, arrived)
            elif self._take(offer, arrived, now_s):
                changed.add(offer.teacher)
        for name in self.arrivals.revoked & self.total.held.keys():
            self.total.put(name, None)
            changed.add(name)
        if not self.has_greeted and self._has_read_own and self._may_greet():
            self.total.put(site, self.own)
            self.repeat()
            changed.add(site)
        if changed or self.total.left_out.keys() != self._told_left_out:
            self._tell_left_out()
        return changed

    def _take_own(self, offer: Offer, arrived: Contribution | RefusedError) -> None:
        self._has_read_own = True
        self._last_frame_step = max(self._last_frame_step, offer.step)  # no two frames have the same number
        self._own_refusal = None if isinstance(arrived, Contribution) else arrived
        if isinstance(arrived, Contribution):
            self.echo = arrived
            if not self.has_greeted:
                earlier, note = arrived.note, self.own.note
                told = {
                    key: getattr(note, key)
                    for key in ("num_steps", "interval_steps", "weight", "class_rarities")
                }
                amounts_N = arrived.amounts_N.float()
                if note.step > earlier.step:  # the training checkpoint was written, and its frame was not
                    told |= {key: getattr(note, key) for key in (*SAVED_FIELDS, "is_final")}
                    amounts_N = self.own.amounts_N
                elif note.step < earlier.step:  # the frame has those steps
                    self.unpublished = None
                has_importance = earlier.has_importance and self.config.uses_importance
                note = replace(earlier, **told, has_importance=has_importance, digest="")
                self.own = replace(arrived, note=note, amounts_N=amounts_N)

    def _may_greet(self) -> bool:
        """Whether this launch may replace what the site has published before. If that is lost thereby, it says so."""
        refusal, step = self._own_refusal, self.own.note.step
        if refusal is None or (isinstance(refusal, OtherStartError) and not refusal.has_trained):
            return True
        why = f"cannot be read ({refusal})"
        if isinstance(refusal, OtherStartError):
            why = "began with other weights than the members"
            if not self.total.held:  # no member shows that the start is right this time
                if any(map(self.arrivals.is_decoding, self.roster.others)):
                    return False
                raise ConfigError(
                    "this site has contributed to the global model before, from other initial weights: build the model as "
                    "in the first launch and load checkpoints only after p2pcodistill.join, or save and load "
                    "codistiller.state_dict() with them, or start a new run"
                )
        step += self.unpublished.num_steps if self.unpublished else 0
        kept = (
            f"has its training up to step {step}, from a training checkpoint" if step else "loses all of that"
        )
        self._exchange.report(
            WorkerWarned(f"what this site has contributed before {why}: the global model {kept}")
        )
        return True

    def _take(self, offer: Offer, arrived: Contribution | RefusedError, now_s: float) -> bool:
        name, step = offer.teacher, self.own.note.step
        if isinstance(arrived, RefusedError):
            self.refused[name] = str(arrived)
            if isinstance(
                arrived, SchemaMismatchError
            ):  # damaged frames are fetched again, however long that takes
                self._refused_s.setdefault(name, now_s)
            self._exchange.report(TeacherRefused(step, name, *offer.version, arrived.reason, str(arrived)))
            return False
        self.refused.pop(name, None)
        self._refused_s.pop(name, None)
        has_changed = self.total.put(name, arrived)
        self.waiting.hear(name, now_s, is_behind=name in self._behind())
        self._exchange.report(TeacherSwapped(step, name, *offer.version))
        return has_changed

    def _tell_left_out(self) -> None:
        for name, why in self.total.left_out.items():
            if name not in self._told_left_out:
                self._exchange.report(ContributionLeftOut(self.own.note.step, name, why))
        self._told_left_out = set(self.total.left_out)

    def _behind(self, num_new_steps: int = 0) -> list[str]:
        """The members whose next contribution is overdue once this site has made `num_new_steps` since its last."""
        others = self.others
        return [
            name
            for name, lead in leads(self.own.note, others, num_new_steps).items()
            if lead >= 1 + self.config.max_lead_intervals and not others[name].is_final
        ]

    def must_wait(self, num_new_steps: int) -> bool:
        """Whether the next update has to wait: for all members at the start, and later for those that are behind."""
        if self.stop_requested:
            return False
        step, now_s = self.own.note.step + num_new_steps, self.clock()
        if not self._has_started:
            if not self.has_greeted:
                return True
            unheard = self.worth_awaiting(name for name in self.trusted if name not in self.total.held)
            is_coming = any(map(self.arrivals.is_decoding, unheard))
            if is_coming or self.waiting.goes_on(unheard, "start", step=step, now_s=now_s):
                return True
            self._has_started = True
        # No update follows the last. Its exchange is left to the end, so members in lockstep would wait for each other's.
        is_last = num_new_steps > 0 and step == self.own.note.num_steps
        behind = [] if is_last else self.worth_awaiting(self._behind(num_new_steps))
        return self.waiting.goes_on(behind, "pace", step=step, now_s=now_s)

    def catch_up(self) -> bool:
        """Contribute what is `unpublished`, once the members are known with whom it is shared. Returns whether it did."""
        if self.unpublished is None or not self._has_started:
            return False
        saved, self.unpublished = self.unpublished, None
        self.contribute(saved.progress_N, saved.num_steps, saved.buffers, None, is_final=False)
        return True

    def far_ahead(self, before: Sequence[str]) -> list[str]:
        """The members that do not train along with this site. Those of `before` that have finished stay among them,
        and so do all that have finished if this site does not know how long it will go on."""
        others = self.others
        return [
            name
            for name, lead in leads(self.own.note, others).items()
            if -lead > max(FAR_AHEAD_INTERVALS, 1 + self.config.max_lead_intervals)
            or (others[name].is_final and (name in before or not self.own.note.num_steps))
        ]

    @property
    def wants_importance(self) -> bool:
        """Whether the next exchange tells the others this site's importance anew. It changes slowly, and costs bytes."""
        return self.config.uses_importance and self.own.note.num_exchanges % IMPORTANCE_INTERVALS == 0

    def contribute(
        self,
        progress_N: Tensor,
        num_steps: int,
        buffers: Mapping[str, Tensor],
        second_moments_N: Tensor | None,
        *,
        is_final: bool,
    ) -> None:
        """Add this site's share of what it has learnt in `num_steps` updates to its contribution, and publish that."""
        own, site = self.own, self.roster.site
        note = replace(own.note, step=own.note.step + num_steps, is_final=is_final)
        if num_steps:
            others = [each for name, each in self.total.counted.items() if name != site]
            amounts_N = own.amounts_N + share_of(own, others) * progress_N
            size = rms(progress_N)
            if why := self._why_unsound(size, amounts_N, buffers):
                self._exchange.report(ContributionLeftOut(note.step, site, why))
                note = replace(note, discarded_progress=size if math.isfinite(size) else 0.0)
            else:
                importance_N = None if second_moments_N is None else importance_of(second_moments_N)
                note = replace(
                    note,
                    num_exchanges=note.num_exchanges + 1,
                    largest_progress=max(note.largest_progress, size),
                    discarded_progress=0.0,
                    has_importance=note.has_importance or importance_N is not None,
                )
                own = Contribution(
                    note, amounts_N, own.importance_N if importance_N is None else importance_N, buffers
                )
        self.own = replace(own, note=note)
        self.total.put(site, self.own)
        self._tell_left_out()
        self._publish(is_exact=not num_steps)

    def _why_unsound(self, size: float, amounts_N: Tensor, buffers: Mapping[str, Tensor]) -> str | None:
        """Why an interval must not go into the contribution; None if it may."""
        is_finite = all(bool(buffer.isfinite().all()) for buffer in buffers.values())
        if not (is_finite and math.isfinite(size) and float(amounts_N.abs().max()) < _MAX_AMOUNT):
            return "its weights are no longer finite, or huge"
        note = self.own.note
        if 0 < note.step < note.interval_steps:  # the first steps before a stop say nothing about an interval
            return None
        usual = self.total.usual_progress(self.roster.site, note.num_exchanges + 1)
        if note.largest_progress:
            usual = note.largest_progress if usual == math.inf else max(usual, note.largest_progress)
        if self.others:  # if most have speeded up, as by a schedule, then that is usual now
            usual = max(
                usual,
                statistics.median_low(
                    max(each.discarded_progress, each.largest_progress) for each in self.others.values()
                ),
            )
        if size > MAX_PROGRESS_RATIO * usual:
            return f"its weights moved {size / usual:.0f} times as far as usual"
        return None

    def repeat(self, digest: str = "") -> None:
        """Publish the contribution again without compression, with the `digest` of the model that this site ends with."""
        self.own = replace(self.own, note=replace(self.own.note, digest=digest))
        self._publish(is_exact=True)

    def _publish(self, *, is_exact: bool) -> None:
        self.own = replace(self.own, note=replace(self.own.note, serial=self.own.note.serial + 1))
        self._last_frame_step = max(self._last_frame_step + 1, self.own.note.step)
        self._exchange.publish(
            self._origin.layout.to_snapshot(
                self.own, step=self._last_frame_step, start=self._told_start, is_exact=is_exact
            )
        )
        self.has_greeted = True
