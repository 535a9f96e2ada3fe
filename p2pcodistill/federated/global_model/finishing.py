"""Every rank's side of the `FinalSync`: the ranks wait for the final model, test whether any member's contribution harms
it, and load its weights."""

from __future__ import annotations

from dataclasses import replace

from p2pcodistill.core.strategies.base import Evaluate, unmeasured
from p2pcodistill.federated.global_model.events import GlobalModelFinished
from p2pcodistill.federated.global_model.final_sync import FinalModel, FinalSync
from p2pcodistill.federated.global_model.guards.harm import find_harmful, suspects_of
from p2pcodistill.federated.global_model.syncing import Syncer
from p2pcodistill.federated.global_model.training.local_training import LocalTrainingPlan
from p2pcodistill.federated.global_model.training.replica import Replica


class Finisher:
    """Use it once the site has published its last contribution: call `poll` until it is done, and then `conclude`."""

    def __init__(self, replica: Replica, plan: LocalTrainingPlan, syncer: Syncer) -> None:
        self._replica, self._plan, self._syncer = replica, plan, syncer
        self._ending: FinalSync | None = None
        self._result: FinalModel | None = None

    @property
    def has_begun(self) -> bool:
        """On rank 0: whether the site has waited for the others."""
        return self._ending is not None

    def poll(self) -> bool:
        """Whether rank 0 has the final model. Raises GroupError like `FinalSync.poll`."""
        if (coordinator := self._syncer.coordinator) is not None:
            coordinator.collect()
            self._ending = self._ending or FinalSync(
                coordinator.member, coordinator.pace, coordinator.listener, coordinator.publisher
            )
            self._result = self._ending.poll()
            coordinator.warn_of_unequal_steps()
        return bool(self._replica.ranks.broadcast_object(self._result is not None))

    def conclude(self, evaluate: Evaluate, *, has_other_data: bool) -> GlobalModelFinished | None:
        """Give all ranks that model. On rank 0, report and return what went into it."""
        ending, result = self._ending, self._result
        if (keeper := self._syncer.keeper()) is not None:
            assert ending is not None and result is not None, "rank 0 has both"
            keeper.save_final(is_confirmed=ending.has_majority(result))
        harmful = {} if evaluate is unmeasured else self._find_harmful(evaluate)
        self._adopt()
        if ending is None or result is None:
            return None
        self._replica.constants.warn_of_frozen_changes()
        finished = replace(
            ending.describe(result), harmful=harmful, has_unseen_data=self._has_unseen_data(has_other_data)
        )
        self._replica.context.report(finished)
        return finished

    def _has_unseen_data(self, has_other_data: bool) -> bool:
        """Whether the site has other data than it has trained on, as far as their size and their digest show."""
        member = None if self._syncer.coordinator is None else self._syncer.coordinator.member
        if member is None or member.has_trained or not member.own.metadata.step:
            return False
        is_resized = member.config.weight is None and member.own.metadata.weight != self._plan.weight
        return is_resized or has_other_data

    def _adopt(self, without: str | None = None) -> None:
        """Give all ranks the global model that rank 0 has, `without` the contribution of one member."""
        replica = self._replica
        buffers = replica.state.start.buffers | ({} if self._result is None else self._result.buffers)
        if self._syncer.coordinator is not None:
            buffers |= replica.constants.own_buffers(self._syncer.coordinator.member)
        with replica.constants.writing():
            replica.weights.write_with_buffers(self._syncer.global_model(without), buffers)
            replica.constants.put_back()
        if self._syncer.coordinator is not None:
            self._syncer.coordinator.correction.clear(replica.owners.all_turns)

    def _find_harmful(self, evaluate: Evaluate) -> dict[str, list[float]]:
        member = None if self._syncer.coordinator is None else self._syncer.coordinator.member
        suspects = self._replica.ranks.broadcast_object(
            [] if member is None else suspects_of(member.roster.site, member.known)
        )
        if not suspects:
            return {}
        losses = []
        for without in [None, *suspects]:
            self._adopt(without)
            losses.append(evaluate())
        return find_harmful(losses[0], dict(zip(suspects, losses[1:], strict=True)))
