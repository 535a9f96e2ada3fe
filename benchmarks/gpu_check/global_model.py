"""The check on the global model: a member on the GPU and one on the CPU have to end with the same bits."""

from __future__ import annotations

from collections.abc import Callable, Iterator

import torch
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.gpu_check.finding import Finding
from benchmarks.gpu_check.student import Scale, find_waits
from p2pcodistill.codistiller import Codistiller
from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.core.topology.build import build_topology
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.simulation.copies import Copies

_CPU = torch.device("cpu")
_NUM_CLASSES, _WIDTH = 4, 64
_INTERVAL_STEPS, _NUM_STEPS = 6, 12
_PLAIN_STEPS = (9, 10)
"""After so many updates, the next one neither publishes nor takes anything up."""


def _make_model() -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(
        nn.Linear(_WIDTH, _WIDTH, bias=False),
        nn.BatchNorm1d(_WIDTH),
        nn.ReLU(),
        nn.Linear(_WIDTH, _NUM_CLASSES),
    )


class _Member:
    """Trains on `num_rows` examples, most of which are of one class, which differs between members."""

    def __init__(
        self, join: Callable[..., Codistiller], device: torch.device, num_rows: int, usual: int
    ) -> None:
        generator = torch.Generator().manual_seed(usual)
        labels = torch.randint(2 * _NUM_CLASSES, (num_rows,), generator=generator)
        labels[labels >= _NUM_CLASSES] = usual
        inputs = torch.randn(num_rows, _WIDTH, generator=generator) + functional.one_hot(labels, _WIDTH)
        self._inputs, self._labels = inputs.to(device), labels.to(device)
        self.model = _make_model().to(device)
        self._optimizer = torch.optim.Adam(self.model.parameters(), lr=0.01)
        self.codistiller = join(
            self.model,
            optimizer=self._optimizer,
            weight=num_rows,
            class_counts=labels.bincount(minlength=_NUM_CLASSES),
            num_steps=_NUM_STEPS,
        )
        self.waits: list[str] = []

    def update(self) -> bool:
        """One update. Returns whether there are more."""
        if self._inputs.is_cuda and self.codistiller.num_steps in _PLAIN_STEPS:
            self.waits += find_waits(self._step)
        else:
            self._step()
        if self.codistiller.num_steps < _NUM_STEPS:
            return True
        self.codistiller.finish()
        return False

    def _step(self) -> None:
        logits = self.model(self._inputs)
        loss = functional.cross_entropy(self.codistiller.correct(logits), self._labels)
        self._optimizer.zero_grad()
        (loss + self.codistiller.loss(logits, self._inputs, self._labels)).backward()  # type: ignore[no-untyped-call]
        self._optimizer.step()
        self.codistiller.step()


def _train(device: torch.device) -> tuple[_Member, _Member]:
    """A member on `device`, and a smaller one on the CPU."""
    members: dict[str, _Member] = {}

    def make_member(name: str, join: Callable[..., Codistiller]) -> _Member:
        members[name] = _Member(join, device, 96, 0) if name == "berlin" else _Member(join, _CPU, 32, 1)
        return members[name]

    Copies(
        build_topology("pair", ("berlin", "tokyo")),
        make_member,
        codistillation=CodistillationConfig(exchange_interval_steps=_INTERVAL_STEPS),
        global_model=GlobalModelConfig(),
        step_time_s=1.0,
    ).run()
    return members["berlin"], members["tokyo"]


def _weights_of(model: nn.Module) -> Tensor:
    return torch.cat([weights.detach().flatten().cpu() for weights in model.parameters()])


def global_model(scale: Scale) -> Iterator[Finding]:
    """Two members of unequal size and with skewed labels, in virtual time; then the same with both on the CPU."""
    here, on_cpu = _train(scale.device)
    theirs = on_cpu.model.state_dict()
    differing = [
        name for name, own in here.model.state_dict().items() if not torch.equal(own.cpu(), theirs[name])
    ]
    yield Finding("tensors in which the members differ at the end", differing, "none", not differing)
    start, expected = _weights_of(_make_model()), _weights_of(_train(_CPU)[0].model)
    error = float((_weights_of(here.model) - expected).norm() / (expected - start).norm())
    yield Finding("what they have learnt", error, "at most 0.1 from the same on the CPU", error <= 0.1)
    if scale.is_gpu:
        yield Finding(
            "lines that wait for the GPU in steps without an exchange", here.waits, "none", not here.waits
        )
