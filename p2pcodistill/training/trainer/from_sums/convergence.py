"""Measures the validation loss at a few points of a run, and at its end judges their sum over all members.

Nothing is summed before the end, so no site waits for another meanwhile. In a global model, the points are steps with an
exchange, and what is measured is the global model once the other members' contributions up to that step are in it.
"""

from __future__ import annotations

import contextlib
from dataclasses import replace

import numpy as np
import torch
from safetensors import SafetensorError
from safetensors.numpy import load, save
from torch import nn

from p2pcodistill.codistiller import Codistiller
from p2pcodistill.core.files.atomic import write_durably
from p2pcodistill.federated.global_model.interim import Interim
from p2pcodistill.federated.sums.asking import BRIEFLY, NO_WAIT
from p2pcodistill.federated.sums.events import ConvergenceJudged
from p2pcodistill.federated.sums.summing import Steps
from p2pcodistill.metrics.convergence import NUM_NUMBERS, SHARES, Curve
from p2pcodistill.metrics.intervals import Array
from p2pcodistill.metrics.paired import RowLosses
from p2pcodistill.training.config.sums import takes_head
from p2pcodistill.training.trainer.home.verdict import measure
from p2pcodistill.training.trainer.learner import Learner
from p2pcodistill.training.trainer.rng import random_states, restore_random_states

_FILE = "validation.safetensors"
"""In the training folder: the losses at each point so far. A restart may go on from a later step than its checkpoint's."""
_BEHIND = "behind/"
"""In that file, before a member's name: its steps at the first point at which it was behind."""
_MAX_NUMBER = 1e15


class Convergence:
    """One rank's part, once the length of the run is known. Only rank 0 measures, and a site with `[privacy]` does not."""

    def __init__(self, learner: Learner, codistiller: Codistiller) -> None:
        self._learner, self._codistiller, spec = learner, codistiller, learner.spec
        num_steps, self._stage = spec.training.num_steps, spec.global_model.stage if spec.global_model else 0
        interval = spec.codistillation.exchange_interval_steps if codistiller.has_global_model else 1
        self._interval_steps = interval
        self._steps = [round(share * num_steps / interval) * interval for share in SHARES[:-1]] + [num_steps]
        self._judges = self._steps == sorted(set(self._steps)) and spec.privacy is None
        self._measures = self._judges and codistiller.sums.ranks.rank == 0
        self._path, self._points = spec.training_folder / _FILE, dict[str, Array]()
        if self._measures:
            self._points = self._read()

    def before_step(self, step: int, model: nn.Module) -> None:
        """Measure `model`, which has made `step` updates, if that is due; or in its place the global model, at the latest
        before the next exchange."""
        point = step - step % self._interval_steps
        if not self._measures or point not in self._steps or self._key(point) in self._points:
            return
        interim: Interim | None = Interim({}, contextlib.nullcontext)
        if (exchanging := self._codistiller.exchanging) is not None:
            is_urgent = step + 1 in (point + self._interval_steps, self._steps[-1])
            interim = exchanging.interims.at(point, is_urgent=is_urgent)
        if interim is None:
            return
        with interim.in_place():
            self._points[self._key(point)] = np.ascontiguousarray(self._measure(model).losses_N, np.float32)
        for name, num_steps in interim.behind.items():
            self._points.setdefault(self._key(_BEHIND + name), np.array([num_steps]))
        write_durably(self._path, save(self._points))

    def judge_alone(self, model: nn.Module) -> None:
        """Report what this site's rows say of the run that has ended with `model`."""
        self._report(self._curve(model), 1)

    def judge_together(self, model: nn.Module) -> Steps[None]:
        """On every rank: the same for a global model, with the rows of the members that have just ended with it, too."""
        sums, finished, own = self._codistiller.sums, self._codistiller.global_model, self._curve(model)
        confirmed = [] if finished is None else finished.confirmed
        if sums.ranks.broadcast_object(bool(confirmed)):
            steps = sums.add(
                f"validation of {finished.digest[:8] if finished else ''}",
                torch.from_numpy(np.zeros(NUM_NUMBERS) if own is None else own.packed()),
                num_rows=0 if own is None else len(set(self._learner.offers.held_out_groups)) or own.num_rows,
                among=[self._learner.spec.site, *confirmed],
                number=0,
                patience=BRIEFLY if self._judges else NO_WAIT,
            )
            if self._judges and (total := (yield from steps)).members:
                self._report(Curve.unpacked(total.tensor.numpy()), len(total.members))
                return
        self._report(own, 1)

    def _curve(self, model: nn.Module) -> Curve | None:
        """None if a point is missing, of other rows or of other members than the end, or if training has diverged."""
        earlier = [self._points.get(self._key(step)) for step in self._steps[:-1]]
        if not self._measures or any(losses_N is None for losses_N in earlier) or self._is_uneven():
            return None
        last = self._measure(model)
        points = [replace(last, losses_N=losses_N) for losses_N in earlier if losses_N is not None] + [last]
        if any(len(it.losses_N) != len(last.losses_N) or not np.isfinite(it.mean) for it in points):
            return None
        curve = Curve.of(points)
        if len(last.losses_N) == 1:
            curve = replace(curve, num_rows=self._learner.offers.num_held_out or 0)
        return curve if np.abs(curve.packed()).max() < _MAX_NUMBER else None

    def _is_uneven(self) -> bool:
        """Whether a member was behind at a point, and has trained on. The losses then show when it came."""
        finished = self._codistiller.global_model
        ends = {} if finished is None else finished.steps
        return any(step > self._points.get(self._key(_BEHIND + name), step) for name, step in ends.items())

    def _measure(self, model: nn.Module) -> RowLosses:
        """If the task only tells the mean, that is one row with as many terms as it has rows."""
        learner = self._learner
        states = random_states(learner.device)
        if not isinstance(rows := measure(learner, model).losses, RowLosses):
            counts_N = np.array([float(learner.offers.num_held_out or 1)])
            rows = RowLosses(counts_N * rows, counts_N=counts_N)
        restore_random_states(states, learner.device)
        return RowLosses(rows.losses_N, groups_N=rows.groups_N, counts_N=rows.counts_N)

    def _report(self, curve: Curve | None, num_sites: int) -> None:
        if curve is None:
            return
        self._codistiller.report(
            ConvergenceJudged(
                curve.judge(),
                self._steps,
                curve.means_P.tolist(),
                round(curve.num_rows),
                num_sites,
                self._stage,
                has_head=takes_head(self._learner.spec.task),
            )
        )

    def _key(self, what: int | str) -> str:
        spec = self._learner.spec
        attempt = spec.attempt + (spec.global_model.rollback if spec.global_model else 0)
        return f"{self._stage}/{attempt}/{spec.training.num_steps}/{what}"

    def _read(self) -> dict[str, Array]:
        try:
            points = load(self._path.read_bytes())
        except FileNotFoundError, SafetensorError:
            return {}
        return {key: array for key, array in points.items() if key.startswith(self._key(""))}
