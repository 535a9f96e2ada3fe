"""Batches of a tensor subclass train a model exactly as plain ones do, in every way."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from helpers.monai_support import needs_monai
from torch import Tensor, nn
from torch.nn import functional

from p2pcodistill.assembly.joining import make_codistiller
from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.core.strategies.shared_examples import Shared
from p2pcodistill.errors import ConfigError
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.simulation.board import MemoryBoard

INPUTS = torch.randn(8, 3, 4, 5, generator=torch.Generator().manual_seed(0))


class Scan(Tensor):
    """Its attributes are lost in every operation."""


def as_scan(tensor: Tensor) -> Tensor:
    scan = tensor.as_subclass(Scan)
    scan.affine = torch.eye(4)
    return scan


def as_monai(tensor: Tensor) -> Tensor:
    from monai.data import MetaTensor, list_data_collate

    return list_data_collate([MetaTensor(row) for row in tensor])


class Net(nn.Sequential):
    def __init__(self, *more: nn.Module, needs_metadata: bool) -> None:
        torch.manual_seed(0)
        super().__init__(nn.BatchNorm2d(3), nn.Conv2d(3, 3, 1), *more)
        self.needs_metadata = needs_metadata
        self.register_buffer("level", torch.zeros(3, 1, 1))

    def forward(self, inputs: Tensor) -> Tensor:
        assert not self.needs_metadata or hasattr(inputs, "affine")
        if self.training:  # which makes the buffer one of the subclass
            self.level = 0.9 * self.level + 0.1 * inputs.mean()
        return super().forward(inputs - self.level)


def train(
    board: MemoryBoard, name: str, other: str, case: str, wrap: Any, local: Tensor | None = None
) -> tuple[Any, list[Any]]:
    pooling = [nn.AdaptiveAvgPool2d(1), nn.Flatten()] * (case == "shared")
    model = Net(*pooling, needs_metadata=wrap is not Tensor.clone and case not in ("share", "shared"))
    inputs, labels = wrap(INPUTS), wrap(nn.Sequential(*pooling)(INPUTS).argmax(1))
    criterion, optimizer = functional.cross_entropy, torch.optim.Adam(model.parameters(), 0.05)
    keys = {"exchange_interval_steps": 2, "burn_in_steps": 0, "final_average_wait_s": 1e-6}
    options = {"outputs": "classes", "class_axis": 1, "validate": lambda net: criterion(net(inputs), labels)}
    keys |= {"average": {"averaging_share": "auto"}, "share": {"teacher_batch_share": 0.5}}.get(case, {})
    options |= {
        "functions": {"forward": lambda net, given, _: (net(given), None), "criterion": criterion},
        "batches": {"validate": None},
        "shared": {"shared": Shared(inputs)},
        "global": {"global_model": GlobalModelConfig(wait_s=0.0), "weight": 8, "class_counts": [3, 2, 1]},
    }.get(case, {})
    if local is not None:
        model.register_buffer("edges", local)
        options |= {"local": ["edges"], "test": lambda net: ({"edges": net.edges.values().sum()}, 1)}
    events: list[Any] = []
    exchange = board.exchange(name, [other, *[name] * (case == "global")], on_event=events.append)
    options |= {"site": name, "teachers": [{other: 1.0}], "optimizer": optimizer, "num_steps": 10}
    joined = make_codistiller(
        model, CodistillationConfig(**keys), exchange=exchange, clock=lambda: 1e-3 * len(events), **options
    )
    mask = wrap(INPUTS[:, 0] > -1) if case == "batches" else None
    for _ in range(10):
        logits = model(inputs)
        optimizer.zero_grad()
        (
            criterion(joined.correct(logits), labels) + joined.loss(logits, inputs, labels, mask=mask)
        ).backward()
        optimizer.step()
        joined.step()
        if case == "batches":
            with torch.no_grad():
                joined.loss(model.eval()(inputs), inputs, labels, mask=mask)
            model.train()
    joined.finish()
    joined.close()
    return dict(model.named_parameters()), [each.why for each in events if each.name == "worker-warned"]


@pytest.mark.each_value_once
@pytest.mark.parametrize("wrap", [pytest.param(as_monai, marks=needs_monai), as_scan])
@pytest.mark.parametrize("case", ["validate", "functions", "batches", "share", "shared", "average", "global"])
def test_a_subclass_changes_nothing(case: str, wrap: Any) -> None:
    results = []
    for each in (Tensor.clone, wrap):
        alone, _ = train(board := MemoryBoard(), "tokyo", "berlin", case, each)
        results.append(train(board, "berlin", "tokyo", case, each))
    (expected, expected_warnings), (weights, warnings) = results
    assert warnings == expected_warnings
    torch.testing.assert_close(weights, expected)
    assert not weights["1.weight"].equal(alone["1.weight"])


@pytest.mark.filterwarnings("ignore:Sparse")
@pytest.mark.parametrize("layout", [torch.sparse_coo, torch.sparse_csr])
@pytest.mark.parametrize("case", ["average", "global"])
def test_a_local_sparse_buffer_changes_nothing(case: str, layout: torch.layout) -> None:
    results = []
    for edges in (None, torch.eye(3).to_sparse(layout=layout)):
        train(board := MemoryBoard(), "tokyo", "berlin", case, Tensor.clone, edges)
        results.append(train(board, "berlin", "tokyo", case, Tensor.clone, edges))
    assert results[0][1] == results[1][1]
    torch.testing.assert_close(results[0][0], results[1][0])


@needs_monai
def test_outputs_that_are_no_classes_are_found_out_behind_a_subclass() -> None:
    torch.manual_seed(0)
    model, inputs = nn.Linear(60, 12), as_monai(INPUTS.flatten(1))
    exchange = MemoryBoard().exchange("berlin", ["tokyo"])
    joined = make_codistiller(model, CodistillationConfig(), exchange=exchange, teachers=[{"tokyo": 1.0}])
    logits = model(inputs)
    (functional.mse_loss(logits, inputs[:, :12]) + joined.loss(logits, inputs)).backward()
    with pytest.raises(ConfigError, match="own loss"):
        joined.step()
