"""Master weights are found by their effect, whatever updates them; scripts that only resemble them train on."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator
from typing import Any
from unittest import mock

import pytest
import torch
from torch import Tensor, nn

from p2pcodistill.assembly.codistiller import Codistiller
from p2pcodistill.assembly.config import CodistillationConfig
from p2pcodistill.assembly.joining import make_codistiller
from p2pcodistill.core.codistill.erased_writes import ErasedWrites
from p2pcodistill.errors import ConfigError
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.simulation.board import MemoryBoard

RATE, INTERVAL_STEPS, NUM_STEPS = 0.05, 8, 40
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
    script: Script, dtype: torch.dtype, *, noise: float = 0.0, num_steps: int = NUM_STEPS, **options: Any
) -> list[Tensor]:
    """Two sites pull one weight towards different goals. Returns the weights with which they end."""
    board, sites, generator = MemoryBoard(), [], torch.Generator().manual_seed(0)
    for name, other in ("ab", "ba"):
        torch.manual_seed(0)
        model = nn.Linear(40, 40, bias=False, dtype=dtype)
        codistiller = make_codistiller(
            model,
            CodistillationConfig(**{"exchange_interval_steps": INTERVAL_STEPS} | options),
            exchange=board.exchange(name, "ab"),
            teachers=[{other: 1.0}],
            site=name,
            global_model=GlobalModelConfig(wait_s=0.0),
            outputs="none",
            weight=1,
        )
        sites.append(
            (model.weight, script(model.weight), torch.randn(40, 40, generator=generator), codistiller)
        )
    for _ in range(num_steps):
        for weight, updates, goal, codistiller in sites:
            codistiller.wait()
            weight.grad = (weight.detach() - goal + noise * torch.randn(40, 40, generator=generator)).to(
                dtype
            )
            next(updates)
            codistiller.step()
    return [weight.detach() for weight, *_ in sites]


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("script", [masters, flat_masters, masters_swapped_in])
def test_master_weights_are_refused_once_they_have_erased_a_correction(
    script: Script, dtype: torch.dtype
) -> None:
    with pytest.raises(ConfigError, match="'weight' from master copies"):
        train(script, dtype, noise=0.5)


@pytest.mark.parametrize(
    ("script", "dtype"),
    [
        *itertools.product([masters, flat_masters], [torch.float32, torch.bfloat16]),
        (masters_in_place_of_the_data, torch.bfloat16),
    ],
)
def test_master_weights_are_refused_in_the_first_updates_however_long_the_interval(
    script: Script, dtype: torch.dtype, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(globals(), "RATE", 0.005)
    with pytest.raises(ConfigError, match="'weight' from master copies"):
        train(script, dtype, noise=0.5, num_steps=4, exchange_interval_steps=1000)


@pytest.mark.parametrize(("interval_steps", "noise"), [(1, 0.0), (2, 0.0), (INTERVAL_STEPS, 0.1)])
@pytest.mark.parametrize("script", [masters_that_follow, clipped_and_copied, nearly_a_solver])
def test_sound_scripts_with_a_copy_pass_their_probe(
    script: Script, interval_steps: int, noise: float, caplog: pytest.LogCaptureFixture
) -> None:
    with mock.patch.object(ErasedWrites, "probe", autospec=True, side_effect=ErasedWrites.probe) as probe:
        train(script, torch.float32, noise=noise, exchange_interval_steps=interval_steps)
    assert probe.call_count == 2 or interval_steps == 1, "once at each site"
    assert "undone" not in caplog.text


@pytest.mark.parametrize("script", [copy_after_update, by_hand])
def test_other_scripts_end_with_the_bits_that_they_have_without_the_check(
    script: Script, monkeypatch: pytest.MonkeyPatch
) -> None:
    checked = train(script, torch.float32, noise=0.1)
    monkeypatch.setattr(ErasedWrites, "after_update", lambda _: None)
    assert all(map(torch.equal, checked, train(script, torch.float32, noise=0.1)))


@pytest.mark.parametrize("bound", [0.01, 10.0])
def test_a_probe_is_taken_back_unless_the_script_has_clipped_it(bound: float) -> None:
    torch.manual_seed(0)
    weight, moves = (0.005 * torch.randn(40, 40)).requires_grad_(), 1e-4 * torch.randn(4, 40, 40)
    writes, unprobed = ErasedWrites({"weight": weight}), weight.detach().clone()
    for step, move in enumerate(moves):
        weight.data.add_(move).clamp_(-bound, bound)
        unprobed.add_(move).clamp_(-bound, bound)
        assert writes.after_update() is None
        if step == 1:
            writes.probe()
            assert 7e-4 < (weight - unprobed).abs().max() < 9e-4
        writes.before_update()
    is_free = unprobed.abs() < bound - 2e-3
    assert torch.allclose(weight[is_free], unprobed[is_free], atol=1e-8)
    assert (weight - unprobed).abs().max() < 9e-4


def test_masters_are_found_although_some_numbers_move_as_far_as_the_probe() -> None:
    torch.manual_seed(0)
    master, moves = torch.randn(40, 40), 1e-3 * torch.randn(3, 40, 40)
    moves[2].view(-1)[1::100] = 8e-3  # gradients have heavy tails
    weight, found = master.clone().requires_grad_(), []
    writes = ErasedWrites({"weight": weight})
    for step, move in enumerate(moves):
        weight.data.copy_(master.add_(move))
        found.append(writes.after_update())
        if step == 1:
            writes.probe()
        writes.before_update()
    assert found == [None, None, "weight"]


def alone(model: nn.Module) -> Codistiller:
    """A site whose only other member never comes."""
    codistiller = make_codistiller(
        model,
        CodistillationConfig(exchange_interval_steps=1000),
        exchange=MemoryBoard().exchange("a", "ab"),
        teachers=[{"b": 1.0}],
        site="a",
        global_model=GlobalModelConfig(wait_s=0.0),
        outputs="none",
        weight=1,
    )
    codistiller.wait()
    return codistiller


def test_a_weight_that_is_copied_from_another_trained_weight_is_no_sign_of_masters() -> None:
    torch.manual_seed(0)
    model = nn.ModuleList(nn.Linear(40, 40, bias=False) for _ in range(2))
    codistiller, optimizer = alone(model), torch.optim.SGD(model[0].parameters(), 1e-3)
    with mock.patch.object(ErasedWrites, "probe", autospec=True, side_effect=ErasedWrites.probe) as probe:
        for _ in range(4):  # weights that are tied by hand get the same writes from the site
            model[0].weight.grad = torch.randn(40, 40)
            optimizer.step()
            model[1].weight.data.copy_(model[0].weight.data)
            codistiller.step()
    probe.assert_not_called()


def test_a_probe_keeps_positive_weights_positive_and_zeros_zero() -> None:
    torch.manual_seed(0)
    model = nn.Linear(40, 40, bias=False)
    is_kept = torch.rand(40, 40) < 0.8
    model.weight.data.abs_().mul_(is_kept)
    codistiller, num_probed = alone(model), 0
    for _ in range(4):  # multiplicative updates, as in a non-negative factorisation
        updated = model.weight.data * (0.5 + torch.rand(40, 40))
        model.weight.data.copy_(updated)
        codistiller.step()
        num_probed += not torch.equal(model.weight, updated)
        assert torch.equal(model.weight.sign(), is_kept.float())
    assert num_probed == 2, "written, and taken back"


@pytest.mark.parametrize("ending", ["last", "finish", "stop"])
def test_no_probe_stays_in_the_weights_when_training_ends(ending: str) -> None:
    def final_weight() -> Tensor:
        torch.manual_seed(0)
        codistiller = alone(model := nn.Linear(40, 40, bias=False))
        for step in range(2):
            updated = model.weight.data - 1e-3 * torch.randn(40, 40)
            model.weight.data.copy_(updated)
            if step and ending == "stop":
                codistiller._collaboration.stop()
            codistiller.step(is_last=bool(step) and ending == "last")
        if ending == "finish":
            codistiller.finish()
        return model.weight.detach()

    checked = final_weight()
    with mock.patch.object(ErasedWrites, "probe"):
        assert torch.allclose(checked, final_weight(), atol=1e-5)


@pytest.mark.filterwarnings("ignore:.*nested tensors")
@pytest.mark.parametrize(
    "make",
    [
        lambda: torch.nested.nested_tensor([torch.zeros(40), torch.zeros(50)]),
        lambda: torch.zeros(64, dtype=torch.uint8).view(torch.float4_e2m1fn_x2),
    ],
    ids=["nested", "float4"],
)
def test_the_search_for_a_copy_passes_over_tensors_that_it_cannot_read(make: Callable[[], Tensor]) -> None:
    unreadable = [make()]
    try:
        train(by_hand, torch.float32, num_steps=3)
        with pytest.raises(ConfigError, match="'weight' from master copies"):
            train(masters, torch.float32, noise=0.5)
    finally:
        unreadable.clear()


def test_a_solver_without_a_copy_is_only_warned_once(caplog: pytest.LogCaptureFixture) -> None:
    train(solver, torch.float32, noise=0.05)
    assert caplog.text.count("'weight'") == 2, "at each site"
