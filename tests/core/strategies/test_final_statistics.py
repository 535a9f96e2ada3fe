"""The final choice also tries each candidate with statistics of batch norm that are measured anew."""

import pytest
import torch
from torch import nn

from p2pcodistill import CodistillationConfig, Codistiller
from p2pcodistill.simulation.board import MemoryBoard


@pytest.mark.parametrize(
    ("habit", "is_fresh"),
    [
        ("plain", True),
        ("ends in eval mode", True),
        ("local norm", True),
        ("fixed share", True),
        ("silent neighbour", True),
        ("frozen", False),
        ("no momentum", False),
        ("old ones validate better", False),
    ],
)
def test_stale_statistics_are_replaced_if_that_validates_better(habit: str, is_fresh: bool) -> None:
    rows, board = 5 + torch.randn(128, 3), MemoryBoard()
    targets = rows if habit.startswith("old") else rows - 5
    config = CodistillationConfig(
        averaging_share=0.5 if habit == "fixed share" else "auto",
        burn_in_steps=0,
        weight=0.0,
        final_average_wait_s=1e-9,
        local=["0.*"] * (habit == "local norm"),
    )
    for name, teacher in ("ba", "ab")[habit == "silent neighbour" :]:
        norm = nn.BatchNorm1d(3, momentum=0.0 if habit == "no momentum" else 0.001).train(habit != "frozen")
        model = nn.Sequential(norm, nn.PReLU(init=1.0))
        site = Codistiller(
            model,
            config,
            exchange=board.exchange(name, teacher),
            teachers=[{teacher: 1.0}],
            outputs="numbers",
        )
        optimizer = torch.optim.SGD(model.parameters(), 1e-4)
        for _ in range(12):
            outputs = model(rows)
            ((outputs - targets).square().mean() + site.loss(outputs, rows, targets)).backward()
            optimizer.step()
            site.step()
        site.publish()
    if habit == "ends in eval mode":
        model.eval()
    before = norm.running_mean.clone()
    site.finish(lambda: (model.eval()(rows) - targets).square().mean().item())
    torch.testing.assert_close(norm.running_mean, rows.mean(0) if is_fresh else before, atol=0.1, rtol=0)
    assert norm.num_batches_tracked == 12 * (habit != "frozen")
