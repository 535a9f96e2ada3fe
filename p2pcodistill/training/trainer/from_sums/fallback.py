"""Steps after a head from sums have to earn their cost: unless they lower the validation loss, the head alone is the model.

The weights before the first step, and the verdict, are kept beside the training checkpoints. The checkpoints themselves keep
what the steps have made, so a later stage goes on from there.
"""

from __future__ import annotations

import json
import math
from dataclasses import asdict

import torch
from safetensors import SafetensorError
from safetensors.torch import load, save
from torch import Tensor, nn

from p2pcodistill.codistiller import Codistiller
from p2pcodistill.core.files.atomic import write_durably
from p2pcodistill.core.models.copying import copy_into, on_host
from p2pcodistill.federated.sums.asking import BRIEFLY
from p2pcodistill.federated.sums.events import StepsJudged
from p2pcodistill.federated.sums.summing import Steps
from p2pcodistill.training.trainer.learner import Learner
from p2pcodistill.training.trainer.resuming import kept_state
from p2pcodistill.training.trainer.rng import random_states, restore_random_states

_START_FILE = "head-start.safetensors"
_VERDICT_FILE = "head-verdict.json"
_MAX_LOSS = 1e6
"""It also stands for the loss of a model that has diverged."""


class Fallback:
    """One rank's part. Only rank 0 measures, reads and writes."""

    def __init__(self, learner: Learner, codistiller: Codistiller) -> None:
        self._learner, self._codistiller, self._ranks = learner, codistiller, codistiller.sums.ranks
        self._is_rank_zero = self._ranks.rank == 0
        folder = learner.spec.training_folder
        self._start_path, self._verdict_path = folder / _START_FILE, folder / _VERDICT_FILE
        self._judged: StepsJudged | None = None

    def keep_start(self, *, has_head: bool) -> None:
        """Before the first step: keep the model's weights, if it `has_head`. Raises OSError."""
        if not self._is_rank_zero:
            return
        self._verdict_path.unlink(missing_ok=True)
        if has_head:
            start = on_host(self._trained(self._learner.model))
            write_durably(self._start_path, save({name: each.contiguous() for name, each in start.items()}))
        else:
            self._start_path.unlink(missing_ok=True)

    def judge_together(self) -> Steps[None]:
        """On every rank: compare the global model with its start, on the rows of the members that have ended with it.

        All of them get the same total, and so the same verdict. Without a total, the steps stand.
        """
        finished, site = self._codistiller.global_model, self._learner.spec.site
        digest = finished.digest if finished else ""
        confirmed = finished.confirmed if finished else []
        part, num_sites = self._measure(self._learner.model), 1
        if self._ranks.broadcast_object(bool(confirmed)):
            offers = self._learner.offers
            total = yield from self._codistiller.sums.add(
                f"head or steps of {digest[:8]}",
                part,
                num_rows=len(set(offers.held_out_groups)) or offers.num_held_out or 0,
                among=[site, *confirmed],
                number=0,
                patience=BRIEFLY,
            )
            part, num_sites = total.tensor, len(total.members)
        elif finished is None or finished.steps.keys() - {site}:
            # Its own rows must not give this site another model than the others have.
            part = torch.zeros_like(part)
        if self._is_rank_zero:
            # After a restart, the other members may be gone.
            self._judged = self._kept_verdict(digest) or _verdict_of(part, num_sites)
            if self._judged is not None:
                write_durably(self._verdict_path, json.dumps({digest: asdict(self._judged)}).encode())

    def judge_alone(self, model: nn.Module) -> None:
        """The same for the final `model` of a site without a global one, on its own rows."""
        self._judged = _verdict_of(self._measure(model), 1)

    def conclude(self) -> bool:
        """On every rank: report the verdict, and put the start back into the model if it is better. Returns whether."""
        start = self._read_start() if self._judged is not None and self._judged.keeps_head else None
        goes_back: bool = self._ranks.broadcast_object(start is not None)
        if self._judged is not None and self._judged.keeps_head == goes_back:
            self._codistiller.report(self._judged)
        if goes_back:
            for name, tensor in self._trained(self._learner.model).items():
                values = torch.empty_like(tensor, device="cpu") if start is None else start[name]
                self._ranks.broadcast(values)
                tensor.copy_(values)
        return goes_back

    def _measure(self, model: nn.Module) -> Tensor:
        """The site's validation rows, their summed loss at the start and at the end, and whether it lacks the start."""
        learner, start = self._learner, self._read_start() if self._is_rank_zero else None
        if start is None:
            return torch.tensor([0, 0, 0, 1], dtype=torch.float64, device="cpu")
        states, num_rows = random_states(learner.device), learner.offers.num_held_out or 0
        trained = self._trained(learner.model)
        own = on_host(trained)
        try:
            copy_into(trained, start)
            losses = [learner.evaluate(learner.model).loss]
        finally:
            copy_into(trained, own)
        losses.append(learner.evaluate(model).loss)
        restore_random_states(states, learner.device)
        sums = [num_rows * (min(loss, _MAX_LOSS) if math.isfinite(loss) else _MAX_LOSS) for loss in losses]
        return torch.tensor([num_rows, *sums, 0], dtype=torch.float64, device="cpu")

    def _read_start(self) -> dict[str, Tensor] | None:
        """None in a run that has begun without a head, or with an earlier release."""
        try:
            start = load(self._start_path.read_bytes())
        except FileNotFoundError, SafetensorError:
            return None
        return start if start.keys() == self._trained(self._learner.model).keys() else None

    def _kept_verdict(self, digest: str) -> StepsJudged | None:
        try:
            return StepsJudged(**json.loads(self._verdict_path.read_bytes())[digest])
        except FileNotFoundError, ValueError, LookupError, TypeError:
            return None

    @staticmethod
    def _trained(model: nn.Module) -> dict[str, Tensor]:
        return kept_state(model, keeps_frozen=False)


def _verdict_of(total: Tensor, num_sites: int) -> StepsJudged | None:
    num_rows, head_loss, trained_loss, num_without_start = total.tolist()
    if num_without_start or not num_rows:
        return None
    return StepsJudged(head_loss / num_rows, trained_loss / num_rows, round(num_rows), num_sites)
