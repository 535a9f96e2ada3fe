"""The updates of a library's training loop, which resumes where its own checkpoints say and cannot be told to skip steps."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from p2pcodistill.codistiller import Codistiller
from p2pcodistill.core.diagnostics import note


def describe_site(codistiller: Codistiller, known: Mapping[str, Any], given: Mapping[str, Any]) -> None:
    """Tell the global model the keywords of `join` that a library has `known`, unless the script has `given` them."""
    assert codistiller.exchanging is not None, "the site has a global model"
    codistiller.exchanging.plan.describe(**{name: given.get(name, value) for name, value in known.items()})


class Updates:
    """Create it on every rank when training begins or has resumed. It waits for the other members of a global model.

    A site may have contributed steps to that model after its last training checkpoint. The loop then makes these again,
    which restores its optimizer and its place in the data, but what they do to the weights is dropped. The loop has made
    `step` updates, of `num_steps` in all, if that is known. With a budget of tokens, it goes on at the present instead.
    """

    def __init__(self, codistiller: Codistiller, step: int, num_steps: int | None) -> None:
        self._codistiller, self._step, self._first_step = codistiller, step, step
        codistiller.plan_steps(num_steps if num_steps is not None and num_steps >= 0 else None)
        if codistiller.exchanging is not None:
            codistiller.exchanging.repeats_from_zero = not (step or codistiller.has_budget)
        codistiller.wait()
        published = codistiller.skip_published_steps() if codistiller.has_global_model else 0
        if codistiller.has_budget:
            published = 0
        self._repeats_until: float = math.inf if num_steps and published >= num_steps else published
        self._is_repeating = self._step < self._repeats_until
        if published > self._step:
            note(
                f"steps {self._step + 1} to {published} are in the global model already: they are made again, and do not "
                "count twice"
            )

    def step(self, *, is_last: bool, num_left: int | None = None, num_tokens: int | None = None) -> None:
        """In place of `Codistiller.step`. The loop now expects to make `num_left` more updates."""
        self._step += 1
        if not self._is_repeating:
            if num_left is not None and not self._codistiller.has_budget:
                self._codistiller.plan_steps(self._codistiller.num_steps + 1 + num_left)
            self._codistiller.step(is_last=is_last, num_tokens=num_tokens)
        elif self._step >= self._repeats_until:
            self._drop_progress()
        elif (exchanging := self._codistiller.exchanging) is not None:
            exchanging.poll()  # shows the node that training goes on, and hears a request to stop

    def finish(self, evaluate: Callable[[], float] | None, folder: Path | None = None) -> None:
        """In place of `Codistiller.finish`. `evaluate` is None without validation data. The trainer saves the final model
        into `folder` next."""
        codistiller = self._codistiller
        if self._is_repeating:
            if self._step > self._first_step and not codistiller.stop_requested:
                codistiller.ending.save_replaced(self._step, is_uncounted=True)
            self._drop_progress()
        codistiller.finish(*(() if evaluate is None else (evaluate,)), has_trainer=True)
        if folder is not None and not codistiller.context.ranks.rank:
            trained = (each for each in codistiller.context.model.parameters() if each.requires_grad)
            codistiller.write_retries.await_disk_space(
                folder, sum(each.numel() * each.itemsize for each in trained)
            )

    def lacks_final_loss(self) -> bool:
        """After `finish`, on every rank: whether the trainer should validate its model, and log that."""
        codistiller = self._codistiller
        if codistiller.stop_requested or not codistiller.is_connected:
            return False
        return codistiller.ending.has_changed or not codistiller.validations.is_current(codistiller.num_steps)

    def conclude(self, *, has_changed: bool = False) -> None:
        """The trainer has saved the kept model, which is in the module; see `Ending.conclude`."""
        self._codistiller.ending.conclude(self._codistiller.num_steps, has_changed=has_changed)
        self._codistiller.wait()

    def _drop_progress(self) -> None:
        """As after any restart, the global model replaces the weights."""
        self._is_repeating = False
        self._codistiller.load_state_dict(self._codistiller.state_dict())
        self._codistiller.wait()
