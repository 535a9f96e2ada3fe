"""The codistiller of a script that `simulate` runs. It does what a fair comparison of the runs needs."""

from __future__ import annotations

import hashlib
import time
from typing import Any

import torch
from torch import Tensor

from p2pcodistill.assembly.this_site import Simulation
from p2pcodistill.core.codistill.codistiller import POLL_S
from p2pcodistill.core.teachers.bank import map_tensors
from p2pcodistill.core.teachers.head_logits import HeadLogits
from p2pcodistill.federated.codistiller import Codistiller
from p2pcodistill.federated.own_model.events import StartFingerprinted

_NUM_SAMPLED = 1 << 14


class SimulatedCodistiller(Codistiller):
    """Begins together with the other sites, and reports fingerprints of its first weights and batch.

    On one machine, a short script could otherwise finish while its neighbours still import their libraries.
    """

    def __init__(self, simulation: Simulation, *arguments: Any, **options: Any) -> None:
        while not simulation.start_file.exists():
            time.sleep(POLL_S)
        super().__init__(*arguments, **options)
        self._first_weights = self._fingerprint_weights()
        self._first_batch: str | None = None

    def loss(
        self,
        logits: Tensor | HeadLogits | None,
        inputs: Any,
        targets: Any = None,
        *,
        mask: Tensor | None = None,
    ) -> Tensor:
        """See `Codistiller`."""
        if not self._has_stepped and self._first_batch is None and torch.is_grad_enabled():
            self._first_batch = _fingerprint((inputs, targets))
            if not self.has_global_model:  # a script may have loaded weights since it joined
                self._first_weights = self._fingerprint_weights()
        return super().loss(logits, inputs, targets, mask=mask)

    def step(self, *, is_last: bool = False, num_tokens: int | None = None) -> None:
        """See `Codistiller`."""
        if not self._has_stepped:
            self.report(StartFingerprinted(self.num_steps, self._first_weights, self._first_batch))
        super().step(is_last=is_last, num_tokens=num_tokens)

    def _fingerprint_weights(self) -> str | None:
        trained = [weight for weight in self.context.model.parameters() if weight.requires_grad]
        return _fingerprint(trained[:4] + trained[-4:])


def _fingerprint(nested: Any) -> str | None:
    """A hash of a sample of each ordinary tensor in `nested`; None if there is none, as in a sharded model."""
    hashes: list[bytes] = []

    def add(tensor: Tensor) -> Tensor:
        is_ordinary = type(tensor) in (Tensor, torch.nn.Parameter) and tensor.layout == torch.strided
        if is_ordinary and not (tensor.is_nested or tensor.is_meta):
            # An odd stride does not always hit the same column.
            sample = tensor.detach().flatten()[:: tensor.numel() // _NUM_SAMPLED | 1]
            hashes.append(hashlib.sha256(repr(sample.tolist()).encode()).digest())
        return tensor

    map_tensors(add, nested)
    return hashlib.sha256(b"".join(hashes)).hexdigest()[:16] if hashes else None
