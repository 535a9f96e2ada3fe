"""Every rank's side of the global model. Rank 0 decides as the `Coordinator`, and all ranks change their weights as it says.

An outer step begins in `GlobalModel.step`, and passes through one flat vector on the host, the *correction*. It holds:

    the weights                          after `_exchange` has copied them
    weights - global model               after `Coordinator.contribute` has subtracted that: the pseudo-gradient
    weights - new global model           after `Member` has added its own outer step, and those of the others

`_sync` then subtracts this *excess* from the weights, which keep the updates that they have had meanwhile.

A *turn* is a group of fragments that are synced together; a small model has one. Of a vector whose name ends in `_N`, each
rank holds the fragments that it owns. With `owners.each` and `owners.make`, rank 0 runs a function at all owning ranks.
"""

from __future__ import annotations

import contextlib
import functools
import sys
import tempfile
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar, cast

import torch
import torch.distributed as dist
from torch import Tensor

from p2pcodistill.core.checkpoint.follower import ChainFollower
from p2pcodistill.core.checkpoint.fragments import turns_between
from p2pcodistill.core.codistill.attempt import Attempt
from p2pcodistill.core.codistill.collaboration import Collaboration
from p2pcodistill.core.codistill.selection import Predictions
from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.core.distributed.calls import remote
from p2pcodistill.core.distributed.meeting import await_all_ranks
from p2pcodistill.core.distributed.rpc import RankRpc
from p2pcodistill.core.models.local import has_local_head
from p2pcodistill.core.strategies.base import Context, Evaluate, Strategy, unmeasured
from p2pcodistill.core.strategies.counts import UNCOUNTED_TOKENS, steps_of
from p2pcodistill.core.strategies.optimizers import Optimizers
from p2pcodistill.errors import ConfigError
from p2pcodistill.federated.global_model.background import Background, background_for
from p2pcodistill.federated.global_model.checkpoints.keeper import Keeper
from p2pcodistill.federated.global_model.checkpoints.start import RunStart
from p2pcodistill.federated.global_model.checkpoints.store import Notes
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.federated.global_model.contribution import Layout, Metadata
from p2pcodistill.federated.global_model.coordinator import Coordinator, Orders
from p2pcodistill.federated.global_model.correction import CorrectionVector
from p2pcodistill.federated.global_model.ending import Ending, Result
from p2pcodistill.federated.global_model.events import GlobalModelFinished, GlobalModelJoined
from p2pcodistill.federated.global_model.guards.harm import find_harmful, suspects_of
from p2pcodistill.federated.global_model.history import History, Roster
from p2pcodistill.federated.global_model.interim import Interim, global_model_in, in_place, interim_of
from p2pcodistill.federated.global_model.member import Member
from p2pcodistill.federated.global_model.mismatches import (
    DIRECTION_STEPS,
    Mismatches,
    last_linear_of,
    read_direction,
)
from p2pcodistill.federated.global_model.origin import Origin
from p2pcodistill.federated.global_model.owners import Owners
from p2pcodistill.federated.global_model.resuming import Saved, Unpublished
from p2pcodistill.federated.global_model.series import SeriesFollower
from p2pcodistill.federated.global_model.shares import class_rarities
from p2pcodistill.federated.global_model.training.constants import Constants
from p2pcodistill.federated.global_model.training.final_weights import FinalWeights
from p2pcodistill.federated.global_model.training.frozen_teacher import FrozenTeacher
from p2pcodistill.federated.global_model.training.local_training import (
    LocalTraining,
    budget_of,
    counts_of,
    weight_of,
)
from p2pcodistill.federated.global_model.training.optimizer_state import forget_moments
from p2pcodistill.federated.global_model.training.saving import Saving
from p2pcodistill.federated.global_model.training.site_state import SiteState
from p2pcodistill.federated.global_model.training.start import EarlierLaunch, StartWeights
from p2pcodistill.federated.global_model.training.weights import Weights
from p2pcodistill.federated.global_model.unequal_steps import wrong_length_warning
from p2pcodistill.federated.global_model.work import Interval, Work

if TYPE_CHECKING:
    from p2pcodistill.core.codistill.exchange import MemberExchange

T = TypeVar("T")


class GlobalModel(Collaboration):
    """All members of `roster` train one model; the package's docstring has the formula."""

    writes_weights = True
    _tells_first_updates = True

    def __init__(self, config: GlobalModelConfig, roster: Roster, local: LocalTraining) -> None:
        """Raises ConfigError for a weight or class counts that no site can have."""
        self._config = config
        self._roster = roster
        self._local = local
        self._has_local_head = False
        self.describe_site()
        self._orders = Orders(is_held=True)
        self._coordinator: Coordinator | None = None
        self._background: Background | None = None
        self._earlier: EarlierLaunch | None = None
        self._ending: Ending | None = None
        self._teacher = FrozenTeacher(config, has_others=bool(roster.others))
        self.checkpoint_folder: Path | None = None
        """Where the node keeps the checkpoints of the global model; set it before `setup`."""
        self.rollback = config.rollback
        self._has_shown_global_model = False
        """Whether the model has held the global weights since the last update."""
        self.result: GlobalModelFinished | None = None
        """On rank 0, once `finish` is done: what went into the model."""
        self.logit_shift: Tensor | None = None
        """What turns the logits for all members' class frequencies into those for the site's."""
        self._is_launched = self._began_at_zero = False
        self.has_other_data = False
        """On rank 0: whether the site's data are known to differ from those that it has trained on."""
        self.repeats_from_zero = False
        """Whether a library's loop begins at step 0, whatever has been published; set it before the first `poll`."""
        self._has_begun = False
        """Whether the weights have been replaced by the global model, from which training begins."""
        self._has_published_last = self._has_stalled = False
        self._due: frozenset[int] = frozenset()
        """The turns that wait for their exchange."""
        self._has_rest = False
        """Whether the last exchange has left out fragments that have unsynced updates."""
        self._interval = Interval()
        self._first_step = 0
        """Of the training checkpoint from outside the run with which the loop has begun. The member counts from there."""

    @property
    def wants_class_counts(self) -> bool:
        """Whether it is worth counting the classes of the site's data. A local head is for its own classes."""
        return self._config.may_correct_label_shift and not self._has_local_head

    def describe_site(self, **known: Any) -> None:
        """Before the first `poll`: replace the `optimizer`, `weight`, `class_counts`, `num_steps` or `num_tokens` of `join`,
        which a library's loop may only know once training begins. Raises ConfigError like `join`."""
        self._local = local = replace(self._local, **known)
        self._optimizers = Optimizers.of(local.optimizer)
        self._weight = weight_of(self._config, local.weight)
        self._budget_tokens = budget_of(self._config, local.num_tokens)
        self._num_steps = 0 if self._budget_tokens else steps_of(local.num_steps)
        self._class_counts = counts_of(local.class_counts) if self.wants_class_counts else None

    def plan_steps(self, num_steps: int) -> None:
        """The others learn of it at the next exchange."""
        self._num_steps = num_steps or self._num_steps

    def note_stall(self) -> None:
        """See `Pace.has_stalled`."""
        self._has_stalled = True

    @property
    def rate_factor(self) -> float:
        """After a rollback: the learning rates of a step, as a multiple of those that the optimizers show."""
        return self._run_start.rate_factor

    def strategies(self, config: CodistillationConfig, shared: Predictions | None) -> list[Strategy]:
        if shared is not None:
            raise ConfigError(
                "with shared examples, no weights travel, but [global_model] needs them: remove one of the two"
            )
        return [self._teacher]

    def setup(self, context: Context, strategies: Sequence[Strategy]) -> Context:
        self._context = context
        self._ranks = context.ranks
        self._part = context.teachers.student
        num_classes = self._class_counts and len(self._class_counts)
        self._has_local_head = has_local_head(self._part.module, self._part.local, num_classes or None)
        if self._has_local_head:
            self.describe_site()  # without the counts of its classes
        self._constants = Constants(self._part, context.warn)
        assert context.exchange is not None, "a site on its own has no global model"
        self._link = cast("MemberExchange", context.exchange)
        self.attempt = Attempt(context.exchange)
        self._is_rank_zero = context.ranks.rank == 0
        self._layout = Layout(self._part.read(), 1 + len(self._roster.others))
        self._run_start = RunStart(self.checkpoint_folder, self._config, self._roster, context)
        self._owners = self._make_owners()
        self._weights = Weights(self._part, self._layout, self._owners, context.ranks)
        self._owners.pair(self._weights)
        self._saving = self._owners.pair(Saving(self._owners, context.ranks))
        self._weights.paired(self._weights.held)
        in_series = functools.partial(SeriesFollower, self._layout, self._weights.held, self._owners)
        self._link.follow_with(in_series if len(self._layout.fragments) > 1 else ChainFollower)
        self._reads_on_all_ranks = self._part.is_sharded or self._owners.is_spread
        self._state = SiteState(context, self._weights, self._owners)
        self._final = FinalWeights(self._part, self._optimizers)
        self.endings = [self.finish]
        self._num_updates = 0
        return context

    def _make_owners(self) -> Owners:
        num_ranks = self._ranks.world_size
        sizes = self._layout.fragment_sizes
        folder = self._link.folder
        if folder is not None and not folder.is_dir():  # of a job, only rank 0 has one
            folder = Path(tempfile.gettempdir())
        if len(sizes) == 1 or num_ranks == 1 or num_ranks != dist.get_world_size():
            owners = Owners(sizes, rank=self._ranks.rank, folder=folder)
        else:
            owners = Owners(sizes, RankRpc.of_all_ranks(), rank=self._ranks.rank, folder=folder)
            self._link.after_close(owners.close)
        return owners

    @property
    def takes_batches(self) -> bool:
        return self.distils

    @property
    def distils(self) -> bool:
        return self._config.distils

    @property
    def is_held(self) -> bool:
        return self._orders.is_held

    @property
    def published_steps(self) -> int:
        return self._first_step + self._orders.step

    @property
    def progress(self) -> float | None:
        return self._orders.progress if self._budget_tokens else None

    @property
    def corrects_labels(self) -> bool:
        """Whether the loss on labels has the `logit_shift` in the next update."""
        return not self._orders.omits_shift

    # --- an outer step -------------------------------------------------------------------------------------------------

    def step(self, step: int, num_tokens: int | None, *, is_last: bool) -> float:
        if self._budget_tokens and num_tokens is None:
            raise ConfigError(UNCOUNTED_TOKENS)
        start_s = time.perf_counter()
        step -= self._first_step
        self._began_at_zero |= step == 1
        if step == 1 and self._coordinator is not None:
            self._coordinator.collect()
            self._coordinator.greeting.began_at_zero = self._coordinator.greeting.starts_over = True
            self._coordinator.greeting.refuse_second_training()
        self._num_updates += 1
        self._saving.advance()
        self._constants.after_update(functools.partial(self._weights.read, None))
        self._has_shown_global_model = False
        self._weights.note_update(self._num_updates)
        if self._coordinator is not None:
            self._coordinator.has_batches = self._teacher.has_batches
        self._has_published_last = False
        self._interval = self._interval.after_update(num_tokens or 0)
        if self._has_begun:
            self._note_direction(step)
            self._exchange_if_due(self._turns_ending_at(step), step)
        else:  # this update was made without the others' contributions, and is replaced by them
            self.poll()
        self._exchange_if_stopped()
        return time.perf_counter() - start_s

    def _turns_ending_at(self, step: int) -> frozenset[int]:
        """The turns are spread evenly over an interval. With a budget, the member says when one ends."""
        if self._budget_tokens or self._first_step + step == self._num_steps:
            return frozenset()
        num_turns = self._owners.num_turns
        interval_steps = self._orders.interval_steps
        return turns_between(
            (step - 1) * num_turns // interval_steps, step * num_turns // interval_steps, num_turns
        )

    def _exchange_if_due(self, ending: frozenset[int], step: int) -> None:
        """An exchange that finds the background busy is put off until that is free, but by no more than an interval."""
        context = self._context
        is_overdue = bool(ending & self._due)
        self._due |= ending
        is_awaited = self._due or self._orders.is_busy or self._budget_tokens or self.stop_requested
        if is_awaited or context.ranks.world_size == 1 or step % context.config.agreement_interval_steps == 0:
            self._sync(waits=is_overdue)
        if self._due and not (self._orders.is_busy or self.stop_requested):
            self._exchange(self._due, in_background=self._background is not None)
            if self._background is None:
                self._sync()

    def _exchange(
        self, turns: frozenset[int] | None = None, *, is_final: bool = False, in_background: bool = False
    ) -> None:
        """Contribute what the fragments of these `turns` have learnt since their last time.

        Without `turns`, training stops or ends, and all are contributed. A script may ask for that on rank 0 alone, unless
        its model is sharded, so rank 0 then has the owning ranks read their weights.
        """
        coordinator = self._coordinator
        weights = self._weights
        owners = self._owners
        via_rpc = turns is None and owners.is_spread and not self._part.is_sharded
        is_collective = self._reads_on_all_ranks and not via_rpc
        turns = turns or owners.all_turns
        interval = self._interval
        self._interval = Interval()
        self._due = frozenset()
        self._has_rest = turns != owners.all_turns
        self._orders.is_busy |= in_background
        if coordinator is None and not is_collective:
            return

        def read(method: Callable[[Tensor, frozenset[int]], T], chosen: frozenset[int]) -> T:
            if via_rpc:
                owners.each(_without_result, method, self._correction_N, chosen)
                return method(self._correction_N, frozenset())
            result = method(self._correction_N, chosen)
            weights.barrier()
            return result

        if via_rpc:
            owners.each(weights.await_update, self._num_updates)
        self._part.check_frozen()
        wants_importance = False
        pending: list[int] = []
        if coordinator is not None:
            coordinator.collect()
            if interval.num_steps:
                coordinator.member.plan(max(0, self._num_steps - self._first_step))
            wants_importance = coordinator.member.wants_importance and not (is_final or via_rpc)
            pending = [*coordinator.correction.excess & turns]
        if is_collective:
            wants_importance, pending = self._ranks.broadcast_object([wants_importance, pending])
        excess = frozenset(pending)
        exponents_N = None
        if wants_importance and self._optimizers is not None:
            exponents_N = owners.pair(weights.new_vector(owners.size, torch.int8))
            weights.read_exponents(self._optimizers, exponents_N, turns)
        # Usually there is no excess. Early frames leave some, and so does the end, when other ranks can no longer sync.
        if excess:
            read(weights.read_minus, excess)
        buffers = read(weights.read, turns - excess)  # copies the weights, and returns the model's buffers
        if coordinator is not None:
            job = functools.partial(
                coordinator.contribute,
                interval,
                turns,
                buffers,
                exponents_N,
                is_final=is_final,
                measured_again=excess,
            )
            if in_background and self._background is not None:
                self._background.start(job)
            else:
                job()
        if excess:  # the weights still hold it, but the correction has lost it
            if is_collective:
                weights.barrier()
            read(weights.read, excess)
            if coordinator is not None and not coordinator.member.has_diverged:
                coordinator.correction.subtract_global_model(excess)

    def _sync(self, *, waits: bool = False) -> None:
        """Apply pending outer steps on all ranks. This is skipped while the background thread works, unless it `waits`."""
        coordinator = self._coordinator
        job = None
        if coordinator is not None:
            self._orders, job = self._decide(coordinator, waits=waits)
        self._orders = orders = self._orders.broadcast(self._ranks)
        weights = self._weights
        self._teacher.share = orders.teaching_share
        self._due |= orders.due
        if orders.drops_interval:
            self._interval = Interval()
            self._due = frozenset()
            self._has_rest = False
        if orders.replaces:
            if coordinator is not None:
                coordinator.correction.fill_base()
            with self._constants.writing():
                weights.write(self._filled_weights())
            if not self._has_begun:
                self._has_begun = True
                self._interval = Interval()
                self._has_rest = False
                self._tell_of_lost_local(orders.step)
                self._state.own = None
        if orders.resets_optimizer:
            self._recover()
        if orders.subtracts:  # here, the outer steps reach the weights
            with self._constants.writing():
                weights.subtract(weights.from_owners(self._correction_N, orders.subtracts, as_shards=True))
            weights.barrier()
        if coordinator is not None and (orders.replaces or orders.subtracts):
            coordinator.correction.clear(self._owners.all_turns if orders.replaces else orders.subtracts)
        if orders.loads_teacher:
            self._teacher.load(self._layout, self._global_model)
        if orders.logit_shift is not None and self._class_counts is not None:
            shift_K = torch.tensor(orders.logit_shift, dtype=torch.float32, device="cpu")
            self.logit_shift = shift_K.to(self._context.teachers.device)
        if job is not None and self._background is not None:
            self._background.start(job)

    def _tell_of_lost_local(self, step: int) -> None:
        """When training begins after `step` updates of the site, or from a checkpoint that holds some."""
        checkpoint = self._run_start.manifest
        is_late = step > 0 or (checkpoint is not None and bool(checkpoint.members))
        if is_late and self._is_rank_zero and self._state.own is None and self._part.local:
            weights = self._part.parameters()
            if lost := [name for name in weights if name in self._part.local and weights[name].requires_grad]:
                self._context.warn(
                    f"this site goes on from the global model, which lacks its local tensors, such as {lost[0]!r}: unless "
                    "the script has loaded them from a training checkpoint, they begin untrained"
                )

    def _recover(self) -> None:
        """On every rank, after a dropped interval: reset the optimizers, and restore the buffers of the last sound one.
        Counters go on."""
        if self._optimizers is not None:
            forget_moments(self._optimizers)
        coordinator = self._coordinator
        sound = self._state.start.buffers | (
            {} if coordinator is None else {**coordinator.member.own.buffers}
        )
        self._weights.write_with_buffers(
            (), {name: buffer.clone() for name, buffer in sound.items() if buffer.is_floating_point()}
        )
        if coordinator is not None:
            coordinator.pool_buffers()

    def _decide(self, coordinator: Coordinator, *, waits: bool) -> tuple[Orders, Callable[[], None] | None]:
        """The orders, and what the background is to do once they have been carried out."""
        before = self._orders
        member = coordinator.member
        if not (waits or self.stop_requested) and coordinator.is_busy():
            assert self._background is not None
            self._link.inbox()  # the node takes this for a sign of life
            if self._due:
                self._background.is_wanted.set()
            lasting = before.is_held, before.step, before.teaching_share, before.progress
            return Orders(*lasting, before.omits_shift, before.interval_steps, is_busy=True), None
        coordinator.collect()
        job = coordinator.listen(in_background=self._background is not None and self._has_begun)
        if not self._has_begun:
            coordinator.correction.replace()
        member.stop_requested = self.stop_requested
        coordinator.pace.has_stalled = self._has_stalled
        orders = coordinator.decide(
            self._interval if self._has_begun else Interval(),
            may_correct=not self._has_published_last,
            due=self._due,
        )
        if (
            not self._has_begun
            and member.has_greeted
            and orders.step > (self._state.own or {}).get("step", 0)
        ):
            # Its last frame is later than any checkpoint.
            self._weights.write_running_statistics(member.own.buffers)
        orders.is_busy = job is not None and not (orders.due or self.stop_requested)
        return orders, job if orders.is_busy else None

    def _global_model(self, without: str | None = None) -> Iterator[tuple[str, Tensor]]:
        """On every rank: its weights as rank 0 knows them, `without` the contribution of one member."""
        if self._coordinator is not None:
            self._coordinator.correction.fill(without)
        yield from self._filled_weights()

    def _filled_weights(self) -> Iterator[tuple[str, Tensor]]:
        """On every rank: the weights with which rank 0 has filled the correction."""
        self._weights.barrier()
        yield from self._weights.from_owners(self._correction_N)
        self._weights.barrier()

    def _exchange_if_stopped(self) -> None:
        """So that a restart loses nothing. The request may also come while the site waits for others."""
        if self.stop_requested and self._has_unsynced_updates:
            self._exchange()
        if self.stop_requested and (keeper := self._keeper()) is not None:
            keeper.save()

    @property
    def _has_unsynced_updates(self) -> bool:
        """Whether the weights have learnt something that the site has not contributed."""
        return self._has_begun and (self._interval.num_steps > 0 or self._has_rest)

    # --- the start -----------------------------------------------------------------------------------------------------

    def take_start(self, fitted_to: Collection[str] = ()) -> None:
        """Start from the model's present weights, which come from the members' data: training begins again whenever one
        of them is revoked. `fitted_to` names the members to whose rows the head has been fitted."""
        self._state.start = replace(self._state.start, fitted_to=[*fitted_to])
        self._read_start()

    def fix_start(self, *, has_changed: bool) -> None:
        self.has_start = True
        if has_changed:
            joined_with = self._state.start
            self._read_start()
            if joined_with.fitted_to is None:
                self._earlier = EarlierLaunch(joined_with, self._link, self._roster.site, self._layout)

    @property
    def distorts_late_start(self) -> bool:
        return self._config.has_outer_optimizer and not self._orders.step

    def _read_start(self) -> None:
        """Before the launch, on every rank: the model's present weights are the start, unless one was resumed."""
        assert self._coordinator is None, "nothing has been built on the start yet"
        self._saving.advance()
        start = StartWeights.read(self._context, self._weights, self._owners)
        if not self._state.start.is_resumed:
            self._state.start = replace(start, fitted_to=self._state.start.fitted_to)

    def poll(self) -> None:
        self._saving.advance()
        self.stop_vote.poll()
        if self._earlier is not None:
            if (start := self._earlier.choose_start(self._state.start, self._context)) is None:
                return
            self._state.start = start
            self._earlier = None
        if not self._is_launched:
            self._launch()
        self._sync()
        self._exchange_if_stopped()

    def _launch(self) -> None:
        """Once, on every rank: build on the start, and on the training checkpoint if one was loaded."""
        self._is_launched = True
        history = None if self._state.own is None else self._state.own.get("history", "{}")
        if self._run_start.enter(
            history,
            self._weights,
            self._optimizers,
            has_budget=bool(self._budget_tokens),
            but=self._constants.of_losses,
        ):
            own = self._state.start.buffers
            self._state.start = StartWeights.read(self._context, self._weights, self._owners)
            self._constants.note_replaced(own, self._state.start.buffers)
            self._state.own = None
            self._state.gone = []
        self._background = background_for(self._layout.num_weights, self._config, self._link)
        buffers, unpublished = self._state.read_resumed()
        weights = self._weights
        self._correction_N = self._owners.pair(weights.new_vector(self._owners.size))
        vector = weights.paired(
            CorrectionVector(weights.held, self._owners, self._correction_N, weights.wait)
        )
        if self._is_rank_zero:
            self._coordinator = self._make_coordinator(buffers, unpublished, vector)

    def _make_coordinator(
        self, buffers: Mapping[str, Tensor], unpublished: Unpublished | None, vector: CorrectionVector
    ) -> Coordinator:
        context = self._context
        layout = self._layout
        counts = self._class_counts
        config = self._config
        checkpoint = self._run_start.manifest
        alias = self._roster.alias(self._roster.site)
        metadata = Metadata(
            step=0 if checkpoint is None else checkpoint.step_in(config.stage, alias),
            num_steps=max(0, self._num_steps - self._first_step),
            interval_steps=context.config.exchange_interval_steps,
            weight=self._weight,
            class_rarities=b"" if counts is None else class_rarities(counts),
            history=History(
                config.stage, heard={}, rollback=config.rollback, checkpoint=config.checkpoint or ""
            ),
            work=Work(
                self._config.outer_optimizer,
                self._budget_tokens,
                density=config.density,
                serves_checkpoints=config.serves_checkpoints and config.density is not None,
            ),
        )
        empty = layout.nothing(metadata, self._state.start.buffers, self._owners)
        saved = None
        if self._state.own is not None:
            saved = Saved.of(self._state.own, replace(empty, buffers=buffers), unpublished, self._owners)
        context.report(GlobalModelJoined([*self._roster.others], self._weight, counts is not None))
        spread = layout, self._weights.held, self._owners
        origin = Origin(
            *spread,
            self._state.start.weights_N,
            self._state.start.samples,
            empty,
            self._num_spent(),
            self._state.start.fitted_to is not None,
            checkpoint,
            last_linear_of(self._part, layout),
        )
        member = Member(self._roster, self._config, origin, saved, vector, self._link, context.clock)
        coordinator = Coordinator(
            member, saved, self.attempt, self._background, context, counts, self._state.gone
        )
        coordinator.greeting.began_at_zero = self._began_at_zero
        coordinator.greeting.starts_over = self._began_at_zero or self.repeats_from_zero
        coordinator.head_members = frozenset(self._state.start.fitted_to or [])
        if self._run_start.store is not None:
            coordinator.keeper = Keeper(self._run_start.store, member)
        if self._tells_first_updates and not metadata.step:
            coordinator.mismatches = Mismatches(member)
        return coordinator

    def _num_spent(self) -> int:
        """How many of its planned steps the site cannot make any more, even if it has to begin again."""
        return 0

    def _note_direction(self, step: int) -> None:
        """Once in a run with a budget or with turns, on every rank; see `mismatches`."""
        is_due = self._budget_tokens and not self._orders.step and self._interval.num_steps == DIRECTION_STEPS
        if self._owners.num_turns > 1:
            is_due = step == DIRECTION_STEPS
        if not is_due or (self._coordinator is None and not self._reads_on_all_ranks):
            return
        coordinator = self._coordinator
        if coordinator is not None:
            coordinator.collect()
        sums = read_direction(self._weights, self._owners, coordinator.correction if coordinator else None)
        if coordinator is not None and coordinator.mismatches is not None:
            coordinator.mismatches.note_direction(sums, DIRECTION_STEPS)

    # --- evaluations and checkpoints of the global model ---------------------------------------------------------------

    def interim(self, step: int, *, is_urgent: bool) -> Interim | None:
        """On rank 0, between two updates of a model that is not sharded: the global model with all members' work up to
        `step`. None while some of that is missing, unless it `is_urgent`; also None if members are far ahead."""
        if self._coordinator is None or (self._coordinator.is_busy() and not is_urgent):
            return None
        self._coordinator.collect()
        return interim_of(
            self._coordinator.member,
            self._coordinator.pace,
            self._part,
            self._constants,
            step,
            is_urgent=is_urgent,
        )

    def global_weights(self) -> contextlib.AbstractContextManager[None]:
        """See `Codistiller.global_weights`."""
        if not self._has_begun:
            return contextlib.nullcontext()
        advice = "enter `with codistiller.global_weights():` on every rank, and put `if rank == 0:` inside it"
        await_all_ranks(self._ranks, advice, self._context.warn)
        if self._coordinator is not None:
            self._coordinator.collect()
        self._has_shown_global_model = True
        member = None if self._coordinator is None else self._coordinator.member
        return global_model_in(self._weights, member, self._constants, self._state.start.buffers)

    def _keeper(self, *, for_loss: bool = False) -> Keeper | None:
        """On rank 0, once the member is free: what writes checkpoints; `for_loss`, only if there is time for one."""
        if (
            self._coordinator is None
            or (keeper := self._coordinator.keeper) is None
            or (for_loss and not keeper.wants_loss)
        ):
            return None
        self._coordinator.collect()
        return keeper

    def note_held_out_loss(self, loss: float | None) -> None:
        """Write a checkpoint with this loss."""
        if (keeper := self._keeper(for_loss=self.result is None)) is not None:
            keeper.save(
                Notes(val_loss=loss, is_exact=self._has_shown_global_model or self.result is not None)
            )

    def measure_checkpoint(self, evaluate: Evaluate) -> None:
        """On rank 0 alone, if the model is not sharded: write a checkpoint with the loss of the global model."""
        if self._coordinator is not None and (keeper := self._keeper(for_loss=True)) is not None:
            with in_place(self._coordinator.member, self._part, self._constants):
                keeper.save(Notes(val_loss=evaluate(), is_exact=True))

    # --- the end -----------------------------------------------------------------------------------------------------

    def before_finish(self) -> None:
        if not self.stop_requested:
            self._final.settle_optimizers()
            self._ranks.barrier()  # before rank 0 has the others' weights read

    def publish_last(self, step: int, *, has_changed: bool) -> float:
        if self._has_begun and not self._has_published_last and not self.stop_requested:
            self._exchange(is_final=True)
            self._has_published_last = True
            if why := wrong_length_warning(step, self._num_steps):
                self._context.warn(why)
        return 0.0

    def finish(self, evaluate: Evaluate, step: int) -> bool | None:
        """Give the student the global model. With a real `evaluate`, also name the members that harm it at this site."""
        if not self._has_begun:
            self.poll()
            return None
        self.publish_last(step, has_changed=False)
        self._saving.advance()
        result = None
        if self._coordinator is not None:
            self._coordinator.collect()
            coordinator = self._coordinator
            self._ending = self._ending or Ending(
                coordinator.member, coordinator.pace, coordinator.listener, coordinator.publisher
            )
            result = self._ending.poll()
            self._coordinator.warn_of_unequal_steps()
        if not self._ranks.broadcast_object(result is not None):
            return None
        if (keeper := self._keeper()) is not None:
            assert self._ending is not None and result is not None, "rank 0 has both"
            keeper.save_final(is_confirmed=self._ending.has_majority(result))
        harmful = {} if evaluate is unmeasured else self._find_harmful(evaluate, result)
        self._adopt(result)
        if self._ending is not None and result is not None:
            self._constants.tell_of_frozen()
            self.result = replace(
                self._ending.describe(result), harmful=harmful, has_unseen_data=self._has_unseen_data()
            )
            self._context.report(self.result)
        return True

    def _has_unseen_data(self) -> bool:
        """Whether the site has other data than it has trained on, as far as their size and their digest show."""
        member = None if self._coordinator is None else self._coordinator.member
        if member is None or member.has_trained or not member.own.metadata.step:
            return False
        is_resized = self._config.weight is None and member.own.metadata.weight != self._weight
        return is_resized or self.has_other_data

    def _adopt(self, result: Result | None, without: str | None = None) -> None:
        """Give all ranks the global model that rank 0 has as its `result`, `without` the contribution of one member."""
        buffers = self._state.start.buffers | ({} if result is None else result.buffers)
        if self._coordinator is not None:
            buffers |= self._constants.own_buffers(self._coordinator.member)
        with self._constants.writing():
            self._weights.write_with_buffers(self._global_model(without), buffers)
            self._constants.put_back()
        if self._coordinator is not None:
            self._coordinator.correction.clear(self._owners.all_turns)

    def _find_harmful(self, evaluate: Evaluate, result: Result | None) -> dict[str, list[float]]:
        known = None if self._coordinator is None else self._coordinator.member.known
        suspects = self._ranks.broadcast_object(
            [] if known is None else suspects_of(self._roster.site, known)
        )
        if not suspects:
            return {}
        losses = []
        for without in [None, *suspects]:
            self._adopt(result, without)
            losses.append(evaluate())
        return find_harmful(losses[0], dict(zip(suspects, losses[1:], strict=True)))

    def after_finish(self) -> None:
        if not self.stop_requested:
            self._final.remember()

    def close(self) -> None:
        if sys.exception() is None and (warning := self._final.late_change()):
            self._context.warn(warning)
        if self._ending is not None and self.stop_requested and (keeper := self._keeper()) is not None:
            keeper.save()  # the stop came while the site waited for the others
        self._saving.close()
        if self._background is not None:
            try:
                self._background.collect()
            except Exception as error:  # raising it would hide any other, and leave the link to the node open
                why = str(error) or type(error).__name__
                self._context.warn(f"the exchange that was under way has failed: {why}")
            self._background.close()
        if (keeper := self._keeper()) is not None:
            keeper.close()

    # --- restarts ----------------------------------------------------------------------------------------------------

    def state_dict(self, *, sharded: bool) -> dict[str, Any]:
        has_start = self._earlier is None and (self.has_start or self._state.start.fitted_to is not None)
        described = None
        if has_start and self._is_rank_zero:
            unsynced = self._interval if self._has_unsynced_updates else None
            described = self._state.describe(self._coordinator, unsynced, sharded=sharded)
            described |= self._constants.state_dict()
        saved = self._saving.save(described, has_ended=self._has_published_last, sharded=sharded)
        return saved | {"first_step": self._first_step}

    def load_state_dict(self, state: Mapping[str, Any], *, is_same_run: bool) -> None:
        """The global model replaces the weights of a training checkpoint."""
        self._saving.advance()
        if not self._is_launched:
            if (saved := self._saving.load(state if is_same_run else {})) is not None:
                self._state.resume(saved)
            self._constants.load_state_dict(saved or {}, self._ranks)
        self.has_start |= self._ranks.broadcast_object(self._state.start.is_resumed)
        if self.has_start:
            self._first_step = state.get("first_step", 0)
        elif state["num_steps"] < self._num_steps:
            self._first_step = state["num_steps"]
        self._has_begun = False
        self._due = frozenset()
        self._orders.is_held = True


@remote
def _without_result(function: Callable[..., object], *arguments: object) -> None:
    function(*arguments)
