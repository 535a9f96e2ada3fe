"""The final choice also tries the best candidates with statistics of batch norm that are measured anew. A site without a
validation takes such statistics if its own lag behind."""

import copy
import math

import pytest
import torch
from torch import nn

from benchmarks.board import MemoryBoard
from p2pcodistill import CodistillationConfig, Codistiller
from p2pcodistill.core.codistill.progress import TrainingProgress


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


def test_only_the_mean_and_the_best_three_neighbours_get_new_statistics() -> None:
    rows, board, names = 5 + torch.randn(128, 3), MemoryBoard(), "abcdef"
    config = CodistillationConfig(
        averaging_share="auto", weight=0.0, exchange_interval_steps=100, final_average_wait_s=1e-9
    )
    for slope, name in enumerate(names):
        model = nn.Sequential(norm := nn.BatchNorm1d(3, momentum=0.001), last := nn.PReLU(init=1.0))
        teachers = names.replace(name, "")
        site = Codistiller(
            model,
            config,
            exchange=board.exchange(name, teachers if name == "f" else ()),
            teachers=[dict.fromkeys(teachers, 0.2)] if name == "f" else [{}],
            outputs="numbers",
        )
        optimizer = torch.optim.SGD(model.parameters(), 1e-4)
        for _ in range(4):
            outputs = model(rows)
            (outputs.square().mean() + site.loss(outputs, rows, rows)).backward()
            optimizer.step()
            site.step()
        last.weight.data.fill_(2.0**slope)
        site.publish()
    renewed = []

    def evaluate() -> float:
        slope, is_renewed = last.weight.item(), bool(norm.running_mean.min() > 4)
        renewed.extend([slope] * is_renewed)
        return math.nan if slope == 1 else abs(slope - 7) - 4 * (is_renewed and slope == 4)

    site.finish(evaluate)
    assert renewed[:5] == [32, 10.5, 8, 4, 2] and {*renewed[5:]} <= {4}
    assert last.weight.item() == 4 and norm.running_mean.min() > 4


@pytest.mark.parametrize(
    ("habit", "is_fresh"),
    [
        ("plain", True),
        ("ends in eval mode", True),
        ("small batches", True),
        ("cumulative", True),
        ("too few rows", False),
        ("caught up", False),
        ("no mean", False),
        ("frozen", False),
        ("restored", False),
    ],
)
def test_a_site_that_cannot_judge_renews_statistics_that_lag_behind_its_last_mean(
    habit: str, is_fresh: bool
) -> None:
    torch.manual_seed(0)
    rows, board = 5 + torch.randn(128, 3), MemoryBoard()
    batches = rows.split({"small batches": 8, "too few rows": 4}.get(habit, 128))
    config = CodistillationConfig(averaging_share="auto", weight=0.0, exchange_interval_steps=1)
    sites = []
    for name, teacher in ("ab", "ba")[: 1 if habit == "no mean" else 2]:
        torch.manual_seed(0)
        momentum = {"caught up": 0.9, "cumulative": None}.get(habit, 0.01)
        model = nn.Sequential(nn.Linear(3, 3), nn.BatchNorm1d(3, momentum=momentum).train(habit != "frozen"))
        site = Codistiller(
            model,
            config,
            exchange=board.exchange(name, teacher),
            teachers=[{teacher: 1.0}],
            outputs="numbers",
            progress=TrainingProgress(20),
        )
        sites.append((site, model, torch.optim.SGD(model.parameters(), 0.01)))
    for step in range(20):
        for number, (site, model, optimizer) in enumerate(sites):
            outputs = model(inputs := batches[step % len(batches)])
            targets = inputs.roll(number, 1) - 5
            optimizer.zero_grad()
            ((outputs - targets).square().mean() + site.loss(outputs, inputs, targets)).backward()
            optimizer.step()
            site.step()
        if step == 15:
            best = copy.deepcopy(model.state_dict())
    if habit == "restored":
        model.load_state_dict(best)
    if habit == "ends in eval mode":
        model.eval()
    before = copy.deepcopy(model.state_dict())
    site.finish()
    changed = {name for name, each in model.state_dict().items() if not torch.equal(each, before[name])}
    assert changed == ({"1.running_mean", "1.running_var"} if is_fresh else set())
    assert site.ending.has_changed == is_fresh
    if is_fresh:
        torch.testing.assert_close(model[1].running_mean, model[0](rows).mean(0), atol=0.1, rtol=0)
