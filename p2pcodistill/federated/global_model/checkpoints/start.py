"""The training ranks' side of a rollback: finds the site's checkpoints, loads the one from which the run starts, and
handles the optimizers' state."""

from __future__ import annotations

import os
from collections.abc import Container
from pathlib import Path
from typing import Any

import torch

from p2pcodistill.core.config.site import RUN_FOLDER_VARIABLE
from p2pcodistill.core.diagnostics import Warner
from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.runfolder import RunPaths
from p2pcodistill.core.strategies.base import Context
from p2pcodistill.core.strategies.optimizers import Optimizers
from p2pcodistill.errors import BeginAgainError, ConfigError, MalformedError
from p2pcodistill.federated.global_model.checkpoints.store import CheckpointManifest, CheckpointStore
from p2pcodistill.federated.global_model.checkpoints.tensors import read_tensors, require_fit
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.federated.global_model.events import RolledBack
from p2pcodistill.federated.global_model.history import ContributionHistory, ModelMembers
from p2pcodistill.federated.global_model.training.optimizer_state import clear_states, unwrapped
from p2pcodistill.federated.global_model.training.weights import FlatWeights


class RunStart:
    """On every rank: the site's `store`, and the `manifest` of the checkpoint from which the run starts, if it has them.

    `folder` is where the node keeps checkpoints; None in a simulation with a virtual clock. Raises ConfigError.
    """

    def __init__(
        self, folder: Path | None, config: GlobalModelConfig, roster: ModelMembers, context: Context
    ) -> None:
        self._config = config
        self._context = context
        self.rate_factor = 1.0
        """What the learning rates are multiplied by during each step."""
        self.store = _open_store(folder, config, context.ranks, context.warn)
        self._digest = (self.store and self.store.start_of(config)) or ""
        self.manifest = _open_start(self.store, self._digest, roster) if self.store and self._digest else None

    def enter(
        self,
        saved_history: str | None,
        weights: FlatWeights,
        optimizers: Optimizers | None,
        *,
        has_budget: bool,
        but: Container[str],
    ) -> bool:
        """Put all of the checkpoint `but` some tensors into the `weights`, unless training resumes. Returns whether it has.

        `saved_history` is that of the training checkpoint that rank 0 has loaded. With a budget, one from before the
        rollback still serves for the place in the data. A loop that counts its own steps cannot be taken back, so this
        raises BeginAgainError.
        """
        config = self._config
        context = self._context
        if config.rate_factor == 1 or _scale_rates(optimizers, config.rate_factor):
            self.rate_factor = config.rate_factor
        else:
            context.warn(
                "this site keeps its learning rate: a rate factor needs optimizer= in join, and no [privacy]"
            )
        if not (config.rollback or self._digest):
            return False
        saved = -1 if saved_history is None else ContributionHistory.decode(saved_history.encode()).rollback
        saved = context.ranks.min_max(saved)[1]
        if saved >= config.rollback:
            return False
        if saved >= 0 and not (has_budget and optimizers and self._digest):
            raise BeginAgainError("the run has been rolled back")
        if config.rollback:
            context.report(RolledBack(self._digest, self.rate_factor))
            if optimizers is not None:
                clear_states(optimizers)
        if self.store is None or not self._digest:
            return False
        tensors = read_tensors(self.store, self._digest)
        require_fit(tensors, context.teachers.student.read(), self._digest)
        weights.write(item for item in tensors.items() if item[0] not in but)
        return True


def _open_store(
    folder: Path | None, config: GlobalModelConfig, ranks: Ranks, warn: Warner
) -> CheckpointStore | None:
    """On all ranks: the store in the node's `folder`. A job that cannot use it takes its own run folder, if it has one.

    Raises ConfigError if the run's start cannot reach the ranks.
    """
    rights = os.R_OK | os.W_OK | os.X_OK  # a job may run under another account
    if folder is not None and ranks.min_max(int(os.access(folder, rights) and folder.is_dir()))[0]:
        return CheckpointStore(folder)
    advice = (
        f"not all ranks see the node's folder {folder}: put that on a disk which the node and the job share, and run "
        "both under one account"
    )
    own = os.environ.get(RUN_FOLDER_VARIABLE) if folder is not None else None
    if config.initial_weights_from or (config.checkpoint and not own):
        raise ConfigError(f"the run starts from a checkpoint, but {advice}")
    store = CheckpointStore(RunPaths(Path(own).absolute()).checkpoints) if own else None
    if folder is not None and config.max_checkpoints_gb != 0:
        fate = (
            "are not written"
            if store is None
            else f"go to {store.folder}, and a rollback needs a copy by hand"
        )
        warn(f"{advice}. Until then, checkpoints of the global model {fate}")
    return store


def _open_start(store: CheckpointStore, digest: str, roster: ModelMembers) -> CheckpointManifest:
    """The manifest of the checkpoint from which the run starts, which is kept from now on. Raises ConfigError."""
    try:
        manifest = store.manifest(digest)
        store.pin(digest)
    except FileNotFoundError, MalformedError:
        raise ConfigError(
            f"the run starts from the checkpoint {digest}, which is not in {store.folder}: copy its folder there"
        ) from None
    if names := manifest.owed_to(roster.withdrawals):
        raise ConfigError(
            f"the run starts from the checkpoint {digest}, which holds work of the revoked {', '.join(names)}: go back to "
            "an earlier one with `p2pcodistill continue FILE --from DIGEST`"
        )
    return manifest


def _scale_rates(optimizers: Optimizers | None, factor: float) -> bool:
    """Multiply the learning rates during each step. Schedulers and training checkpoints never see the product, so it
    works with any of them. Returns whether the optimizers allow it."""
    each = [] if optimizers is None else [*map(unwrapped, optimizers.each)]
    if not each or not all(hasattr(optimizer, "_optimizer_step_pre_hooks") for optimizer in each):
        return False
    # A subclass whose step calls that of its base class runs the hooks twice, one pair within the other.
    rates: list[list[Any]] = []

    def scale(optimizer: torch.optim.Optimizer, *_: Any) -> None:
        rates.append([group["lr"] for group in optimizer.param_groups])
        for group in optimizer.param_groups if len(rates) == 1 else ():
            group["lr"] = group["lr"] * factor

    def restore(optimizer: torch.optim.Optimizer, *_: Any) -> None:
        for group, rate in zip(optimizer.param_groups, rates.pop(), strict=True):
            group["lr"] = rate

    for optimizer in each:
        optimizer.register_step_pre_hook(scale)
        optimizer.register_step_post_hook(restore)
    return True
