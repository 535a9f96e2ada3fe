"""Warns if a script changes its model after `finish`, so that the model no longer matches the saved result."""

from __future__ import annotations

from typing import Protocol

from p2pcodistill.core.checks.base import Check
from p2pcodistill.core.diagnostics import Warner


class FinishedWeights(Protocol):
    """What identifies the weights that `finish` has left in the model."""

    def has_outrun_result(self, step: int) -> bool:
        """Whether the script has trained on after the file was written."""

    def has_other_model(self) -> bool:
        """Whether the script has put other validated weights into the module."""


class AfterFinishCheck(Check):
    """Compares the module with the `result` when the script closes the codistiller."""

    def __init__(self, result: FinishedWeights, warn: Warner) -> None:
        self._result, self._warn = result, warn

    def before_close(self, step: int) -> None:
        if self._result.has_outrun_result(step):
            self._warn("the kept model's file lacks the updates after finish(): call that after the last one")
        elif self._result.has_other_model():
            self._warn(
                "the script has loaded other weights after finish(), but the kept model's file and all figures are of "
                "those that finish() left: restore your best weights before that call"
            )
