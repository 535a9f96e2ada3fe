"""Determines the weights from which a launch starts, on all ranks, and creates rank 0's `LocalMember` from them."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace
from pathlib import Path

import torch
from torch import Tensor

from p2pcodistill.core.codistill.attempt import TrainingAttempt
from p2pcodistill.federated.global_model.aggregation_weights import class_rarities
from p2pcodistill.federated.global_model.background import BackgroundWorker, background_for
from p2pcodistill.federated.global_model.checkpoints.start import RunStart
from p2pcodistill.federated.global_model.checkpoints.writer import CheckpointWriter
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.federated.global_model.contribution import Contribution, ContributionMetadata
from p2pcodistill.federated.global_model.coordinator import Coordinator
from p2pcodistill.federated.global_model.correction import CorrectionVector
from p2pcodistill.federated.global_model.events import GlobalModelJoined
from p2pcodistill.federated.global_model.history import ContributionHistory, ModelMembers
from p2pcodistill.federated.global_model.launch_state import LaunchState
from p2pcodistill.federated.global_model.member import LocalMember
from p2pcodistill.federated.global_model.mismatches import last_linear_of
from p2pcodistill.federated.global_model.resuming import SavedContribution, UnpublishedUpdate
from p2pcodistill.federated.global_model.training.local_training import LocalTrainingPlan
from p2pcodistill.federated.global_model.training.replica import Replica
from p2pcodistill.federated.global_model.training.start import EarlierLaunch, StartWeights
from p2pcodistill.federated.global_model.training_stats import TrainingStats
from p2pcodistill.federated.global_model.vectors import WeightDeltas
from p2pcodistill.federated.global_model.warm_up import warm_up_owners


class Launcher:
    """Prepares one launch. `folder` is where the node keeps the checkpoints of the global model. All ranks make the same
    calls."""

    def __init__(
        self,
        config: GlobalModelConfig,
        roster: ModelMembers,
        plan: LocalTrainingPlan,
        replica: Replica,
        folder: Path | None,
    ) -> None:
        self._config, self._roster, self._plan, self._replica = config, roster, plan, replica
        self.run_start = RunStart(folder, config, roster, replica.context)
        self.is_launched = False
        self.first_update: UnpublishedUpdate | None = None
        """What the script has trained before the launch, if its loop did not call `wait`."""
        self._earlier: EarlierLaunch | None = None

    def take_start(self, fitted_to: Collection[str] = ()) -> None:
        """Start from the model's present weights, which come from the members' data: training begins again whenever one
        of them is revoked. `fitted_to` names the members to whose rows the head has been fitted."""
        self._replica.state.start = replace(self._replica.state.start, fitted_to=[*fitted_to])
        self._read_start()

    def change_start(self) -> None:
        """The script has changed the weights since it joined. An earlier launch may have begun with either."""
        replica = self._replica
        joined_with = replica.state.start
        self._read_start()
        if joined_with.fitted_to is None:
            self._earlier = EarlierLaunch(joined_with, replica.link, self._roster.site, replica.layout)

    @property
    def is_in_doubt(self) -> bool:
        """Whether `settle_start` has yet to choose between these two."""
        return self._earlier is not None

    def settle_start(self) -> bool:
        """Returns whether the start is known."""
        state = self._replica.state
        if self._earlier is not None:
            if (start := self._earlier.choose_start(state.start, self._replica.context)) is None:
                return False
            state.start, self._earlier = start, None
        return True

    def _read_start(self) -> None:
        """Before the launch, on every rank: the model's present weights are the start, unless one was resumed."""
        replica = self._replica
        assert not self.is_launched, "nothing has been built on the start yet"
        replica.saving.advance()
        start = StartWeights.read(replica.context, replica.weights, replica.owners)
        if not replica.state.start.is_resumed:
            replica.state.start = replace(start, fitted_to=replica.state.start.fitted_to)

    def launch(
        self, attempt: TrainingAttempt, num_spent: int
    ) -> tuple[Tensor, BackgroundWorker | None, Coordinator | None]:
        """Once, on every rank: build on the start, and on the training checkpoint if one was loaded. Returns what
        `Syncer.connect` takes; see `LaunchState` for `num_spent`."""
        replica, state, weights = self._replica, self._replica.state, self._replica.weights
        self.is_launched, first, self.first_update = True, self.first_update, None
        history = None if state.own is None else state.own["history"]
        if self.run_start.enter(
            history,
            weights,
            self._plan.optimizers,
            has_budget=bool(self._plan.budget_tokens),
            but=replica.constants.of_losses,
        ):
            own = state.start.buffers
            state.start = StartWeights.read(replica.context, weights, replica.owners)
            replica.constants.note_replaced(own, state.start.buffers)
            state.own = None
            state.gone = []
        background = background_for(replica.layout.num_weights, self._config, replica.link)
        buffers, unpublished = state.read_resumed(first)
        correction_N = replica.owners.pair(weights.new_vector(replica.owners.size))
        vector = weights.paired(CorrectionVector(weights.held, replica.owners, correction_N, weights.wait))
        if replica.ranks.rank != 0:
            return correction_N, background, None
        if replica.owners.is_spread and replica.owners.copy_stream.gpu is not None:
            num_members = 1 + len(self._roster.others)
            warm_up_owners(self._config, weights.held, replica.owners, num_members, background)
        origin = self._origin(num_spent)
        saved = None
        if state.own is not None:
            saved = SavedContribution.of(
                state.own, replace(origin.empty, buffers=buffers), unpublished, replica.owners
            )
        context, counts = replica.context, self._plan.class_counts
        context.report(GlobalModelJoined([*self._roster.others], self._plan.weight, counts is not None))
        member = LocalMember(self._roster, self._config, origin, saved, vector, replica.link, context.clock)
        coordinator = Coordinator(member, saved, attempt, background, context, counts, state.gone)
        coordinator.greeting.first_update = first
        coordinator.head_members = frozenset(state.start.fitted_to or [])
        if self.run_start.store is not None:
            coordinator.keeper = CheckpointWriter(self.run_start.store, member)
        return correction_N, background, coordinator

    def _origin(self, num_spent: int) -> LaunchState:
        replica = self._replica
        config, counts, start = self._config, self._plan.class_counts, replica.state.start
        checkpoint = self.run_start.manifest
        alias = self._roster.alias(self._roster.site)
        metadata = ContributionMetadata(
            step=0 if checkpoint is None else checkpoint.step_in(config.stage, alias),
            num_steps=max(0, self._plan.num_steps - self._plan.first_step),
            interval_steps=replica.context.config.exchange_interval_steps,
            weight=self._plan.weight,
            class_rarities=b"" if counts is None else class_rarities(counts),
            history=ContributionHistory(
                config.stage, heard={}, rollback=config.rollback, checkpoint=config.checkpoint or ""
            ),
            work=TrainingStats(
                config.outer_optimizer,
                self._plan.budget_tokens,
                density=config.density,
                serves_checkpoints=config.serves_checkpoints and config.density is not None,
            ),
        )
        owners = replica.owners
        amounts = owners.make(WeightDeltas, owners.zeros(torch.float16))
        return LaunchState(
            replica.layout,
            replica.weights.held,
            owners,
            start.weights_N,
            start.samples,
            Contribution(metadata, amounts, owners.zeros(torch.int8), start.buffers),
            num_spent,
            is_pooled=start.fitted_to is not None,
            checkpoint=checkpoint,
            output_layer=last_linear_of(replica.part, replica.layout),
            is_unweighed=self._plan.is_unweighed,
        )
