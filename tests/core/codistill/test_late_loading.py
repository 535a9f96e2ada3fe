"""The start is what the model holds at the first update, however it got there."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from benchmarks.board import MemoryBoard
from benchmarks.sites.as_if_large import in_fragments
from p2pcodistill.assembly.joining import make_codistiller
from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.errors import ConfigError
from p2pcodistill.federated.global_model.config import GlobalModelConfig

TOKENS = torch.arange(8)


def build(seed: int, max_norm: float | None = None) -> nn.Module:
    torch.manual_seed(seed)
    return nn.Sequential(nn.Embedding(40, 8, max_norm=max_norm), nn.Linear(8, 8))


def join(model: nn.Module, board: MemoryBoard | None = None, *, is_global: bool = True, **table: Any) -> Any:
    return make_codistiller(
        model,
        CodistillationConfig(exchange_interval_steps=2),
        exchange=(board or MemoryBoard()).exchange("a", "ab" if is_global else "b"),
        teachers=[{"b": 1.0}],
        site="a",
        global_model=GlobalModelConfig(wait_s=0.0, **table) if is_global else None,
        weight=1,
    )


def update(model: nn.Module, *, by_hand: bool = False) -> None:
    model.zero_grad()
    model(TOKENS).square().mean().backward()
    for weight in model.parameters():  # one optimizer after the other
        if by_hand:
            weight.data.sub_(weight.grad, alpha=0.5)
        else:
            torch.optim.SGD([weight], 0.5).step()


def flat(model: nn.Module) -> Tensor:
    return nn.utils.parameters_to_vector(model.parameters()).detach()


def load(model: nn.Module) -> None:
    model.load_state_dict(build(1).state_dict())


def assign(model: nn.Module) -> None:
    model.load_state_dict(build(1).state_dict(), assign=True)


def edit_one_number(model: nn.Module) -> None:
    model[0].weight.data[3, 3] += 1


def load_after_a_trial_step(model: nn.Module) -> None:
    update(model)
    load(model)


@pytest.mark.parametrize(
    ("change", "loop"),
    [
        *(
            (each, loop)
            for each in (load, assign, edit_one_number, load_after_a_trial_step)
            for loop in ("waits", "plain")
        ),
        (load, "by hand"),
        (load, "no update"),
        (load, "reloads its state"),
    ],
)
def test_loading_after_join_gives_the_bits_of_loading_before(change: Callable, loop: str) -> None:
    def train(*, is_late: bool) -> Tensor:
        model = build(0)
        if not is_late:
            change(model)
        codistiller = join(model)
        if is_late:
            change(model)
        if loop == "reloads its state":  # as the Trainer and Lightning do with a checkpoint from elsewhere
            codistiller.load_state_dict(codistiller.state_dict())
        if loop == "waits":
            codistiller.wait()
        for _ in range(0 if loop == "no update" else 5):
            update(model, by_hand=loop == "by hand")
            codistiller.step()
        codistiller.finish()
        return flat(model)

    assert torch.equal(train(is_late=True), train(is_late=False))


@pytest.mark.parametrize("loads", ["its checkpoint", "a pretrained model"])
def test_sites_that_load_weights_after_join_average_them(loads: str) -> None:
    board = MemoryBoard()
    sites = []
    for index, (name, other) in enumerate(["ab", "ba"]):
        joined, loaded = (9, index) if loads == "its checkpoint" else (index, 9)
        codistiller = make_codistiller(
            model := build(joined),
            CodistillationConfig(exchange_interval_steps=2, burn_in_steps=0, averaging_share=0.5),
            exchange=board.exchange(name, other),
            teachers=[{other: 1.0}],
            outputs="none",
        )
        model.load_state_dict(build(loaded).state_dict())
        for _ in range(1 + index):
            update(model)
        sites.append((model, codistiller))
    before = torch.dist(*(flat(model) for model, _ in sites))
    for model, codistiller in 40 * sites:
        for weight in model.parameters():  # only what is trained moves
            weight.data += 1e-4
        codistiller.step()
    assert torch.dist(*(flat(model) for model, _ in sites)) < 0.5 * before


def test_neither_several_updates_nor_renormalised_embeddings_are_a_load() -> None:
    codistiller = join(model := build(0, max_norm=1.0))
    update(model)
    update(model)
    codistiller.step()
    with codistiller.global_weights():
        assert torch.equal(flat(model), flat(build(0)))


def test_weights_that_are_loaded_after_waiting_count_as_training() -> None:
    codistiller = join(model := build(0))
    codistiller.wait()
    load(model)
    update(model)
    updated = flat(model)
    codistiller.step()
    codistiller.finish()
    assert torch.allclose(flat(model), updated, atol=0.1)


def test_an_outer_step_on_such_weights_is_refused() -> None:
    codistiller = join(model := build(0), outer_optimizer="nesterov")
    codistiller.wait()
    load(model)
    update(model)
    with pytest.raises(ConfigError, match="load weights before"):
        codistiller.step()


@pytest.mark.parametrize("is_cut", [False, True])
@pytest.mark.parametrize("loads", ["its checkpoint", "the start"])
def test_a_restart_without_the_codistillers_state_goes_on(loads: str, is_cut: bool) -> None:
    with in_fragments(60) if is_cut else contextlib.nullcontext():
        codistiller = join(model := build(0), board := MemoryBoard())
        if loads == "the start":
            load(model)
        codistiller.wait()
        for _ in range(4):
            update(model)
            codistiller.step()
        restarted = join(again := build(0), board)
        again.load_state_dict((build(1) if loads == "the start" else model).state_dict())
        assert restarted.skip_published_steps() == 4
        with codistiller.global_weights():
            assert torch.allclose(flat(again), flat(model), atol=1e-2)
