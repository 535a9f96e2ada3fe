"""Master weights are found by their effect, whatever updates them; scripts that only resemble them train on."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from benchmarks.board import MemoryBoard
from p2pcodistill.assembly.joining import make_codistiller
from p2pcodistill.core.checks.erased_writes import ErasedWritesCheck
from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.training_events import WorkerWarned
from p2pcodistill.federated.global_model.config import GlobalModelConfig

RATE, INTERVAL_STEPS, NUM_STEPS = 0.03, 8, 40
"""The gradient at the written weights undoes a further `RATE` of a write, which has to stay below the check's tolerance."""
Script = Callable[[Tensor], Iterator[None]]
"""Makes one update of a weight whenever it is resumed."""


def masters(weight: Tensor) -> Iterator[None]:
    master = weight.detach().float().clone()
    while True:
        weight.data.copy_(master.sub_(weight.grad.float(), alpha=RATE))
        yield


def flat_masters(weight: Tensor) -> Iterator[None]:
    flat = torch.cat([torch.ones(5), weight.detach().float().view(-1)])  # as in ZeRO, but out of place
    while True:
        flat = flat - RATE * nn.functional.pad(weight.grad.float().view(-1), (5, 0))
        weight.data = flat[5:].view_as(weight).to(weight.dtype, copy=True)
        yield


def masters_swapped_in(weight: Tensor) -> Iterator[None]:
    master, optimizer = weight.detach().clone(), torch.optim.SGD([weight], RATE)
    while True:
        weight.data.copy_(master)
        optimizer.step()
        master.copy_(weight.data)
        yield


def masters_in_place_of_the_data(weight: Tensor) -> Iterator[None]:
    master, optimizer, dtype = weight.detach().float().clone(), torch.optim.Adam([weight], RATE), weight.dtype
    weight.grad_dtype = None
    while True:
        weight.data, weight.grad = master, weight.grad.float()
        optimizer.step()
        weight.data = master.to(dtype, copy=True)
        yield


def masters_that_follow(weight: Tensor) -> Iterator[None]:
    master, last = weight.detach().float().clone(), weight.detach().clone()
    while True:
        master += weight.data.float() - last.float()
        last.copy_(weight.data.copy_(master.sub_(weight.grad.float(), alpha=RATE)))
        yield


def copy_after_update(weight: Tensor) -> Iterator[None]:
    optimizer, best = torch.optim.Adam([weight], RATE), weight.detach().clone()
    while True:
        optimizer.step()
        best.copy_(weight.data)
        yield


def clipped_and_copied(weight: Tensor) -> Iterator[None]:
    best = weight.detach().clone()
    while True:  # as in a Wasserstein GAN, whose weights gather at the bounds
        best.copy_(weight.data.sub_(weight.grad.sign(), alpha=0.02).clamp_(-0.01, 0.01))
        yield


def nearly_a_solver(weight: Tensor) -> Iterator[None]:
    while True:
        moved = weight.data - 0.8 * weight.grad
        weight.data.copy_(moved)
        yield


def by_hand(weight: Tensor) -> Iterator[None]:
    while True:
        weight.data.sub_(weight.grad, alpha=RATE)
        yield


def solver(weight: Tensor) -> Iterator[None]:
    while True:
        weight.data.sub_(weight.grad)
        yield


def train(
    script: Script,
    dtype: torch.dtype,
    *,
    noise: float = 0.0,
    on_event: Callable[[Event], None] = lambda _: None,
    **options: Any,
) -> list[Tensor]:
    """Two sites pull one weight towards different goals. Returns the weights with which they end."""
    board, sites, generator = MemoryBoard(), [], torch.Generator().manual_seed(0)
    for name, other in ("ab", "ba"):
        torch.manual_seed(0)
        model = nn.Linear(40, 40, bias=False, dtype=dtype)
        codistiller = make_codistiller(
            model,
            CodistillationConfig(**{"exchange_interval_steps": INTERVAL_STEPS} | options),
            exchange=board.exchange(name, "ab", on_event=on_event),
            teachers=[{other: 1.0}],
            site=name,
            global_model=GlobalModelConfig(wait_s=0.0),
            outputs="none",
            weight=1,
        )
        sites.append(
            (model.weight, script(model.weight), torch.randn(40, 40, generator=generator), codistiller)
        )
    for _ in range(NUM_STEPS):
        for weight, updates, goal, codistiller in sites:
            codistiller.wait()
            weight.grad = (weight.detach() - goal + noise * torch.randn(40, 40, generator=generator)).to(
                dtype
            )
            next(updates)
            codistiller.step()
    return [weight.detach() for weight, *_ in sites]


@pytest.mark.parametrize(
    ("script", "dtype"),
    [
        *itertools.product([masters, flat_masters, masters_swapped_in], [torch.float32, torch.bfloat16]),
        (masters_in_place_of_the_data, torch.bfloat16),
    ],
)
def test_master_weights_are_reported_once_they_have_erased_a_correction(
    script: Script, dtype: torch.dtype
) -> None:
    events: list[Event] = []
    train(script, dtype, noise=0.5, on_event=events.append)
    warnings = [str(event) for event in events if isinstance(event, WorkerWarned)]
    assert sum("'weight'" in each and "master copies" in each for each in warnings) == 2, "once at each site"


@pytest.mark.each_value_once
@pytest.mark.parametrize(("interval_steps", "noise"), [(1, 0.0), (2, 0.0), (INTERVAL_STEPS, 0.1)])
@pytest.mark.parametrize("script", [masters_that_follow, clipped_and_copied, nearly_a_solver])
def test_sound_scripts_with_a_copy_train_on(
    script: Script, interval_steps: int, noise: float, caplog: pytest.LogCaptureFixture
) -> None:
    train(script, torch.float32, noise=noise, exchange_interval_steps=interval_steps)
    assert "erased" not in caplog.text


@pytest.mark.parametrize("script", [copy_after_update, by_hand, masters_that_follow])
def test_other_scripts_end_with_the_bits_that_they_have_without_the_check(
    script: Script, monkeypatch: pytest.MonkeyPatch
) -> None:
    checked = train(script, torch.float32, noise=0.1)
    monkeypatch.setattr(ErasedWritesCheck, "after_update", lambda *_: None)
    assert all(map(torch.equal, checked, train(script, torch.float32, noise=0.1), strict=True))


def test_a_solver_without_a_copy_is_only_warned_once(caplog: pytest.LogCaptureFixture) -> None:
    train(solver, torch.float32, noise=0.05)
    assert caplog.text.count("'weight'") == 2, "at each site"


@pytest.mark.parametrize(
    ("erased", "is_warned"), [("x....", False), ("x.x.x.x.", False), ("xx", True), (".xxxxx", True)]
)
def test_an_update_that_only_undoes_a_write_now_and_then_is_no_master_copy(
    erased: str, is_warned: bool
) -> None:
    """A large step of plain SGD takes a varying share of a mean back."""
    generator, found = torch.Generator().manual_seed(0), list[str]()
    weight = torch.randn(40, 40, generator=generator).requires_grad_()
    check, kept_shares = (
        ErasedWritesCheck(lambda: {"w": weight}, found.append),
        [0.3 * (each != "x") for each in erased],
    )
    write = torch.zeros(40, 40)
    for step in range(4 * len(erased) + 1):
        weight.data += (
            0.01 * torch.randn(40, 40, generator=generator) - (1 - kept_shares[step // 4 - 1]) * write
        )
        check.after_update(step)
        write = 0.1 * torch.randn(40, 40, generator=generator) * (step % 4 == 3)
        weight.data += write
        check.before_update()
    assert bool(found) is is_warned
