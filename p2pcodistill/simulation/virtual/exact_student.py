"""A site in virtual time that fits its table exactly, from sums."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import torch

from p2pcodistill.assembly.config import GroupSpec
from p2pcodistill.assembly.joining import Join
from p2pcodistill.training.trainer.exact.fit import ExactFit
from p2pcodistill.training.trainer.loop import Training


class ExactStudent:
    """An `ExactFit` among these `members` as a `copies.Student`. Each update looks for the next total."""

    is_preparing = True
    """It never begins to exchange contributions; see `copies.Copies`."""

    def __init__(
        self, spec: GroupSpec, join: Join, members: Sequence[str], clock: Callable[[], float]
    ) -> None:
        self._training = Training(spec, torch.device("cpu"), None, join=join, clock=clock)
        self._exact = ExactFit(self._training, members, clock)
        self._steps = self._exact.fit()

    def update(self) -> bool:
        """See `copies.Student`."""
        if not self._training.codistiller.stop_requested and next(self._steps, False) is None:
            return True
        self._exact.end()
        return False
