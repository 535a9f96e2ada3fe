"""What `continue --from` and `revoke` have in common: the checkpoint to go back to, and what going back costs."""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import Path

from p2pcodistill.core.runfolder import RunPaths
from p2pcodistill.core.words import named
from p2pcodistill.errors import ConfigError
from p2pcodistill.federated.global_model.checkpoints.retention import unabandoned
from p2pcodistill.federated.global_model.checkpoints.store import CheckpointStore
from p2pcodistill.federated.global_model.config import DIGEST_PATTERN, RollbackConfig

INITIAL = "initial"
"""What `--from` calls the initial weights. In this module, their digest is None."""


class WayBack:
    """The checkpoints in `run_folder`, if the command has one. `present` is the run's last rollback, and `withdrawals`
    has a name for each revocation."""

    def __init__(self, run_folder: Path | None, present: RollbackConfig, withdrawals: Sequence[str]) -> None:
        self._withdrawals = withdrawals
        self._store = None if run_folder is None else CheckpointStore(RunPaths(run_folder).checkpoints)
        listed = [] if self._store is None else self._store.listed()
        self._manifests = {each.digest: each.manifest for each in listed}
        self._history = unabandoned(listed, present.rollback, present.checkpoint)

    def named(self, text: str) -> str | None:
        """The digest that `--from` means. A whole one may be of another site's checkpoint. Raises ConfigError."""
        digest = text.strip().lower()
        if digest == INITIAL:
            return None
        if re.fullmatch(DIGEST_PATTERN, digest) and digest not in self._manifests:
            return digest
        if self._store is None:
            raise ConfigError(
                "--from needs a whole digest here, as `p2pcodistill checkpoints` lists it at a member"
            )
        found = self._store.find(digest)
        if names := found.manifest.owed_to(self._withdrawals):
            raise ConfigError(
                f"the checkpoint {found.digest} holds work of {', '.join(map(named, names))}, and no rollback undoes a "
                "revocation: choose an earlier one"
            )
        return found.digest

    def last_clean(self) -> str | None:
        """The last undamaged checkpoint that leads to the present model, and owes nothing to a revoked member."""
        for each in reversed(self._history):
            assert self._store is not None
            if not (each.manifest.owed_to(self._withdrawals) or self._store.damaged(each.digest)):
                return each.digest
        return None

    def cost(self, digest: str | None) -> str:
        """Where a rollback to that checkpoint leads, and what it abandons, in sentences."""
        if digest is None:
            return "The run goes back to its initial weights, and abandons all training so far."
        said = f"The run goes back to the checkpoint {digest}"
        if (goal := self._manifests.get(digest)) is None:
            return f"{said}, which is not here: the nodes wait until a member serves it (global_model.serves_checkpoints)."
        unit = "tokens" if goal.num_tokens else "steps of all members"
        kept = goal.num_tokens or goal.position.num_steps
        said += f", after {kept:,} {unit} in stage {goal.position.stage}. This site sends it to members that lack it."
        if not self._history or digest not in {each.digest for each in self._history}:
            return said
        newest = self._history[-1].manifest
        if newest.position.stage != goal.position.stage:
            return (
                f"{said} The run abandons all later training, and the present stage begins anew from there."
            )
        done = newest.num_tokens if goal.num_tokens else newest.position.num_steps
        share = (done - kept) / max(1, done)
        return f"{said} Up to this site's newest checkpoint, the run abandons {done - kept:,} {unit} ({share:.0%})."

    def choose(self, digest: str | None) -> None:
        """Have the site keep that checkpoint and serve it, unless it has never run. Raises OSError."""
        if digest is not None and self._store is not None and self._store.folder.parent.is_dir():
            self._store.choose(digest)
