"""A global model reads and resets the moments of optimizers that keep them in 8 bits."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch import Tensor, nn

from benchmarks.board import MemoryBoard
from p2pcodistill.assembly.joining import make_codistiller
from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.core.strategies.optimizers import Optimizers
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.federated.global_model.training.optimizer_state import reset_moments


class Quantised(Tensor):
    """Like the state of torchao's optimizers, it can be copied into and dequantised, and nothing else."""

    __torch_function__ = torch._C._disabled_torch_function_impl

    def __new__(cls, values: Tensor) -> Quantised:
        made = Tensor._make_wrapper_subclass(cls, values.shape, dtype=values.dtype)
        made.kept = values
        return made

    def dequantize(self) -> Tensor:
        return self.kept.clone()

    @classmethod
    def __torch_dispatch__(
        cls, operator: Any, _: Any, arguments: Any = (), __: Any = None, **___: Any
    ) -> Any:
        if operator is not torch.ops.aten.copy_.default:
            raise NotImplementedError(operator)
        arguments[0].kept.copy_(arguments[1])
        return arguments[0]


class QuantisedAdam(torch.optim.AdamW):
    def step(self) -> None:
        self._convert(Quantised.dequantize)
        super().step()
        self._convert(Quantised)

    def _convert(self, convert: Any) -> None:
        for state in self.state.values():
            state |= {key: convert(state[key]) for key in ("exp_avg", "exp_avg_sq")}


def trained(kind: Any) -> tuple[Tensor, torch.optim.Optimizer]:
    """The weights with which the second of two members ends. The members' inputs differ in scale, so importance matters."""
    board = MemoryBoard()
    for site, other, scales in (("berlin", "tokyo", (0.01, 1)), ("tokyo", "berlin", (1, 0.01))):
        torch.manual_seed(0)
        model = nn.Linear(128, 64, bias=False)
        optimizer = kind(model.parameters())
        codistiller = make_codistiller(
            model,
            CodistillationConfig(exchange_interval_steps=2),
            exchange=board.exchange(site, ["berlin", "tokyo"]),
            teachers=[{other: 1.0}],
            site=site,
            global_model=GlobalModelConfig(wait_s=0.0),
            weight=10,
            outputs="none",
            optimizer=optimizer,
            num_steps=4,
        )
        codistiller.wait()
        start = model.weight.detach().clone()
        for _ in range(4):
            optimizer.zero_grad()
            (model(torch.randn(16, 128) * torch.linspace(*scales, 128)) - 1).square().mean().backward()
            optimizer.step()
            codistiller.step()
        codistiller.finish()
    return model.weight.detach() - start, optimizer


@pytest.mark.parametrize("library", ["an imitation", "torchao"])
def test_the_global_model_is_that_of_plain_adam(library: str) -> None:
    kind = pytest.importorskip("torchao.optim").AdamW8bit if library == "torchao" else QuantisedAdam
    with torch.compiler.set_stance("force_eager"):
        (moved, optimizer), (expected, _) = trained(kind), trained(torch.optim.AdamW)
    assert (moved - expected).norm() < 0.2 * expected.norm()
    (state,) = optimizer.state.values()
    assert type(state["exp_avg_sq"]) is not Tensor and state["exp_avg_sq"].dequantize().any()
    reset_moments(Optimizers(optimizer))
    assert not state["exp_avg"].dequantize().any() and not state["exp_avg_sq"].dequantize().any()
