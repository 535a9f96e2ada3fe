"""Finds the rearrangement that the training loop applies to the model's outputs, such as `.view(-1, classes)` or
`.transpose(0, 1)`, so that the teachers' outputs get the same.

It is the tail of the student's autograd graph that begins at the shape of the teacher's outputs (`models.rearrangement`).
If two axes are equally long, several tails may begin there, since the model may have transposed them itself. The values
then decide, once: the student runs again as a teacher would, and the right tail reproduces its logits. A sharded student
cannot run between its two passes, so the teacher's outputs stand in for it.
"""

from __future__ import annotations

import contextlib
from collections.abc import Hashable, Sequence

import torch
from torch import Tensor

from p2pcodistill.core.losses.head_logits import gather_logits
from p2pcodistill.core.losses.masks import are_masked
from p2pcodistill.core.losses.patterns import pattern_of
from p2pcodistill.core.models.compilation import compiler_stance
from p2pcodistill.core.models.copying import isolated_eval, same_random_numbers
from p2pcodistill.core.models.forward import forward_stateless, own_containers
from p2pcodistill.core.models.rearrangement import Rearrangement, rearrangements_of
from p2pcodistill.core.strategies.base import Batch, Context
from p2pcodistill.errors import ConfigError

_MIN_LEAD = 0.2
"""The right tail has to correlate this much better with the logits than any other, or by twice its own distance from 1."""
_MAX_UNDECIDED = 50
"""So many predictions may decide nothing, as with a last layer that begins with zeros."""


class LoopLayout:
    """Finds the rearrangements in one rank's training batches."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._num_permutations: dict[Hashable, int] = {}  # how many of those in a graph are the loop's
        self._num_undecided = 0

    def find(self, theirs: Tensor, batch: Batch, *, is_cut: bool) -> Rearrangement | None:
        """That for a teacher's outputs on the `batch`, or on its first examples if it `is_cut`. It changes nothing if no
        tail fits, and is None while the values decide nothing. Raises ConfigError if that goes on."""
        tails = [*rearrangements_of(batch.logits)]
        fitting = {
            len(tail.permutations): tail  # the shortest, since further reshapes would change nothing
            for tail in reversed(tails)
            if len(tail.start) == theirs.ndim and tail.start[is_cut:] == theirs.shape[is_cut:]
        }
        if not fitting:
            return Rearrangement()
        key = tails[-1].permutations, tuple(length == 1 for length in theirs.shape)
        found = fitting.get(min(fitting) if len(fitting) == 1 else self._num_permutations.get(key, -1))
        if found is None:
            found = self._decide([fitting[count] for count in sorted(fitting)], theirs, batch)
        if found is not None:
            self._num_permutations[key], self._context.gate.rearrangement = len(found.permutations), found
        return found

    def _decide(self, tails: Sequence[Rearrangement], theirs: Tensor, batch: Batch) -> Rearrangement | None:
        if (found := _best_match(tails, self._student_outputs(batch, theirs), batch.logits)) is not None:
            return found
        if self._context.forward is not forward_stateless and not tails[0].permutations:
            return tails[0]  # the script's own `forward` has to return the logits as the loop has them
        self._num_undecided += 1
        if self._num_undecided < _MAX_UNDECIDED:
            return None
        raise ConfigError(
            f"the logits of the shape {tuple(batch.logits.shape)} have been transposed, and it is not clear whether by the "
            "model or by the loop: give p2pcodistill.join a forward= that returns them as loss gets them, such as "
            f"{forward_with('.transpose(0, 1)')}"
        )

    def _student_outputs(self, batch: Batch, otherwise: Tensor) -> Tensor:
        """In eval mode, where an unsharded model makes no collective."""
        context = self._context
        if context.teachers.student.can_run_before_backward:
            with (
                contextlib.suppress(Exception),  # the script's `forward` need only work on teachers
                same_random_numbers(context.teachers.device),
                compiler_stance("force_eager"),
                isolated_eval(context.model, keeps_hooks=False),
            ):
                outputs, _ = context.forward(context.model, own_containers(batch.inputs), None)
                own: Tensor = gather_logits(outputs, keeps_head=False)
                return own if own.shape[1:] == otherwise.shape[1:] else otherwise
        return otherwise


@torch.no_grad()
def _best_match(tails: Sequence[Rearrangement], outputs: Tensor, logits: Tensor) -> Rearrangement | None:
    """The tail that turns the `outputs` into something like the `logits`, if one clearly does so best."""
    results = [tail(outputs).to(logits.device) for tail in tails]
    is_masked = are_masked(logits)
    given = pattern_of(logits.masked_fill(is_masked, 0.0))
    scores = [
        float((given * pattern_of(each.masked_fill(is_masked, 0.0))).sum().abs().nan_to_num())
        if each.shape == logits.shape
        else 0.0
        for each in results
    ]
    best = scores.index(max(scores))
    rivals = [
        score for score, each in zip(scores, results, strict=True) if not torch.equal(each, results[best])
    ]
    lead = scores[best] - max(rivals, default=0.0)
    return tails[best] if lead > min(_MIN_LEAD, 2 * (1 - scores[best])) else None


def suggested_forward(theirs: torch.Size, own: torch.Size) -> str:
    """For a message: a `forward=` that would turn outputs of the shape `theirs` into logits of the shape `own`, if there
    is an obvious one."""
    if sorted(theirs) == sorted(own):
        left = [*range(len(theirs))]
        axes = [left.pop([theirs[axis] for axis in left].index(length)) for length in own]
        return forward_with(f".permute({', '.join(map(str, axes))})")
    if theirs.numel() == own.numel() and len(own) in (1, 2):
        return forward_with(f".reshape(-1, {own[1]})" if len(own) == 2 else ".flatten()")
    return ""


def forward_with(change: str) -> str:
    """For a message: the code of a `forward=` that calls these methods on the model's outputs."""
    return f"forward=lambda model, inputs, state: (model(inputs){change}, None)"
