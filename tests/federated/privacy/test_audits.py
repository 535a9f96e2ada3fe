"""Four audits of the guarantee. Each is also run with a mistake that it is there to find.

Real noise cannot be seeded, so where a test depends on it, its margin leaves a chance of failure below one in a million.
"""

from __future__ import annotations

import dataclasses
import math
import random
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from federated.privacy.clinics import PLAN, PRIVACY, TABLE, Alone, Run, make_ledger
from federated.privacy.wards import LONG_WORDS, NAMES, files_of, task_named, visit, write_visits
from scipy import optimize, stats
from torch import Tensor, nn
from torch.nn import functional

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.core.config.strict import parse_model
from p2pcodistill.core.gossip import provenance
from p2pcodistill.errors import DataError
from p2pcodistill.federated.privacy import chance, gradients, training
from p2pcodistill.federated.privacy.accounting import noise_multiplier_for
from p2pcodistill.federated.privacy.chance import Units
from p2pcodistill.federated.privacy.gradients import RowGradients
from p2pcodistill.federated.privacy.guard import GuardedGlobalModel
from p2pcodistill.federated.privacy.training import PrivateTraining
from p2pcodistill.simulation.virtual.specs import spec_of
from p2pcodistill.simulation.virtual.transport import VirtualTransport
from p2pcodistill.training.tasks.base import load_task
from p2pcodistill.training.tasks.offers import Offers
from p2pcodistill.training.tasks.table import task as table_task
from p2pcodistill.training.trainer.private import make_private

# --- 1. sensitivity ------------------------------------------------------------------------------------------------------


def largest_move(
    prepare: Callable[[Tensor], Tensor] = lambda inputs_BF: inputs_BF, max_rows: int = 16
) -> float:
    """How far one more row, however absurd, moves the clipped sum, in clip norms."""
    torch.manual_seed(0)
    frozen = nn.BatchNorm1d(8).requires_grad_(False)
    model = nn.Sequential(
        nn.Linear(4, 8), frozen, nn.Dropout(0.5), nn.ReLU(), nn.LayerNorm(8), nn.Linear(8, 3)
    )
    scales_N = torch.tensor([1.0] * 40 + [1, 30, 3e3, 1e20, 3e38, math.inf, math.nan])
    inputs_NF, labels_N = torch.randn(47, 4) * scales_N[:, None], torch.randint(3, (47,))

    def losses(rows_B: Tensor) -> Tensor:
        return functional.cross_entropy(model(prepare(inputs_NF[rows_B])), labels_N[rows_B], reduction="none")

    rows = RowGradients(model, [each for each in model.parameters() if each.requires_grad], losses, max_rows)
    batches = [[*range(40)], *([extra, *range(40)] for extra in range(40, 47))]
    base_N, *others = (rows.clipped_sum(torch.tensor(batch), 0.5)[0] for batch in batches)
    return float(torch.stack([(other_N - base_N).norm() for other_N in others]).max()) / 0.5


@pytest.mark.parametrize("max_rows", [1, 16])
def test_one_more_row_moves_the_sum_by_one_clip_norm_at_most(max_rows: int) -> None:
    assert 0.99 < largest_move(max_rows=max_rows) <= 1.0001


@pytest.mark.parametrize(("max_numbers", "largest_part"), [(1, 1), (30, 2), (45, 3), (10**6, 11)])
def test_a_cpu_takes_fewer_rows_of_a_large_model_at_once_for_the_same_sum(
    monkeypatch: pytest.MonkeyPatch, max_numbers: int, largest_part: int
) -> None:
    torch.manual_seed(0)
    model, inputs_BF, sizes = nn.Linear(4, 3), torch.randn(11, 4), []

    def losses(rows_B: Tensor) -> Tensor:
        sizes.append(len(rows_B))
        return model(inputs_BF[rows_B].squeeze()).view(-1, 3).square().sum(1)  # as is usual after pooling

    def sum_of(max_rows: int) -> tuple[Tensor, Tensor]:
        return RowGradients(model, [*model.parameters()], losses, max_rows).clipped_sum(torch.arange(11), 0.5)

    one_by_one = sum_of(1)
    monkeypatch.setattr(gradients, "_MAX_CPU_NUMBERS", max_numbers)
    torch.testing.assert_close(sum_of(16), one_by_one, atol=1e-5, rtol=1e-5)
    assert max(sizes) == largest_part


def test_the_audit_of_sensitivity_finds_statistics_of_the_batch() -> None:
    assert largest_move(lambda inputs_BF: inputs_BF - inputs_BF.mean(0)) > 2


def sums_of(
    folder: Path,
    task: dict[str, Any],
    privacy: dict[str, Any],
    visits: list[Any],
    held_out: Sequence[Any] = (),
) -> Tensor:
    """The sum of a step of a built-in task that takes every unit: with all rows clipped to 0.001, and with none clipped."""
    files = {"data": write_visits(folder / "visits.jsonl", visits)}
    other = visit("other", 0, num_words=2) | {"prompt": "why"}
    files["held_out"] = write_visits(folder / "held-out.jsonl", [other, *held_out])
    table = {"name": "north", "task": task | files, "training": {"batch_size": 1}, "global_model": {}}
    spec = spec_of(parse_model(NodeConfig, table | {"privacy": privacy}, source="north.toml"))
    loaded = load_task(spec, rank=0, num_ranks=1, device=torch.device("cpu"))
    torch.manual_seed(0)
    model = loaded.make_model()
    private = make_private(loaded, spec.task, model, spec.privacy)
    trained = [each for each in model.parameters() if each.requires_grad and each not in private._untrained]
    rows, rows_B = RowGradients(model, trained, private._losses, 4), private._units.draw(1.0)
    return torch.stack([rows.clipped_sum(rows_B, clip_norm)[0] for clip_norm in (1e-3, 1e9)])


@pytest.mark.parametrize("unit", [{"unit_column": "patient"}, {"unit": "row"}], ids=["patient", "row"])
@pytest.mark.parametrize("name", NAMES)
def test_in_each_task_one_more_unit_adds_one_clipped_gradient_and_changes_no_other(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, unit: dict[str, str]
) -> None:
    """The unit comes first, has a class of its own, and is the longest."""
    monkeypatch.setattr(chance, "_words", lambda count: np.zeros(count, np.uint64))  # each unit's first row
    task, privacy = task_named(name, tmp_path), {"epsilon": 3.0, "num_units": 10, **unit}
    others = [visit(f"p{row}", row % 5, num_words=2 + row % 5, is_ill=False) for row in range(6)]
    others[0]["completion"] = "<|end|>"  # this chat is left out
    task = task | {"format": {"max_missing_share": 0.5}}
    added = [
        visit("new", row, num_words=LONG_WORDS + row) for row in range(3 if "unit_column" in unit else 1)
    ]
    without_2N, having_2N, own_2N = (
        sums_of(tmp_path / str(len(visits)), task, privacy, visits)
        for visits in (others, added + others, added)
    )
    clipped_N, whole_N = having_2N - without_2N
    assert 0.999e-3 < clipped_N.norm() <= 1.001e-3
    assert (whole_N - own_2N[1]).norm() < 1e-3 * own_2N[1].norm()


@pytest.mark.parametrize("unit", [{"unit_column": "patient"}, {"unit": "row"}], ids=["patient", "row"])
@pytest.mark.parametrize("name", NAMES)
def test_a_held_out_unit_does_not_decide_whether_others_are_trained_on(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, unit: dict[str, str]
) -> None:
    """Its row equals that of another patient in training."""
    monkeypatch.setattr(chance, "_words", lambda count: np.zeros(count, np.uint64))
    task, privacy = task_named(name, tmp_path), {"epsilon": 3.0, "num_units": 10, **unit}
    visits = [visit(f"p{row}", row, num_words=3, is_ill=False) | {"prompt": f"how {row}"} for row in range(4)]
    without_2N, having_2N = (
        sums_of(tmp_path / str(len(held_out)), task, privacy, visits, held_out)
        for held_out in ([], [visits[0] | {"patient": "new"}])
    )
    assert (having_2N - without_2N)[0].norm() < 1e-6


@pytest.mark.parametrize("name", NAMES)
def test_a_row_that_is_trained_on_is_not_evaluated_on(tmp_path: Path, name: str) -> None:
    visits = [visit(f"p{row}", row, num_words=3) | {"prompt": f"how {row}"} for row in range(8)]

    def sizes(held_out: list[Any]) -> tuple[float | None, int | None]:
        files = {"data": write_visits(tmp_path / "visits.jsonl", visits[:5])}
        files["held_out"] = write_visits(tmp_path / "held-out.jsonl", held_out)
        table = {"name": "north", "task": task_named(name, tmp_path) | files, "global_model": {}}
        table |= {"training": {"batch_size": 1}, "privacy": {"epsilon": 3.0, "num_units": 10, "unit": "row"}}
        spec = spec_of(parse_model(NodeConfig, table, source="north.toml"))
        offers = Offers.of(load_task(spec, rank=0, num_ranks=1, device=torch.device("cpu")))
        return offers.num_examples, offers.num_held_out

    assert sizes(visits[3:]) == sizes(visits[5:])
    with pytest.raises(DataError, match=r"all its rows are also in task\.data"):
        sizes(visits[3:5])


def test_many_small_entries_beside_large_ones_count_towards_the_norm() -> None:
    """A running sum in float32 would lose their squares."""
    gradients_BN = torch.full((2, 1 << 20), 2e-4)
    gradients_BN[:, :64] = 1.0
    assert gradients._clipped(gradients_BN, 1.0).double().norm(dim=1).max() <= 1.0


def test_a_step_takes_each_patient_at_the_rate_and_with_one_row() -> None:
    patients_N = torch.tensor([0] * 50 + [*range(1, 50)])[torch.randperm(99)]
    units = Units(patients_N)
    batches = [units.draw(0.2) for _ in range(4000)]
    counts_SU = torch.stack([patients_N[rows_B].bincount(minlength=50) for rows_B in batches]).float()
    assert counts_SU.max() == 1
    assert (counts_SU.mean(0) - 0.2).abs().max() < 0.045
    assert float(counts_SU.sum(1).var()) == pytest.approx(50 * 0.2 * 0.8, rel=0.2)  # no fixed size
    assert len(torch.cat(batches).unique()) > 95


# --- 2. the noise --------------------------------------------------------------------------------------------------------


def noise_of(folder: Path) -> Tensor:
    """How far a launch moves weights on which no row has any influence, in the planned standard deviations."""
    folder.mkdir()
    model = nn.Linear(1, 20_000, bias=False)
    nn.init.zeros_(model.weight)
    Alone(make_ledger(folder), model, lambda rows_B: model(torch.zeros(len(rows_B), 1))[:, 0]).train()
    planned = noise_multiplier_for(PLAN) * PLAN.clip_norm * math.sqrt(PLAN.num_steps) / PLAN.batch_size
    return model.weight.detach().flatten() / planned


def is_sound(first_N: Tensor, second_N: Tensor) -> bool:
    is_normal = stats.kstest(first_N.numpy(), "norm").pvalue > 1e-8
    return is_normal and abs(first_N.std() - 1) < 0.03 and abs((first_N * second_N).mean()) < 0.05


def seed_the_noise(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(training, "gaussian", lambda count: torch.randn(count, dtype=torch.float64))


def scale_the_noise(patch: pytest.MonkeyPatch, factor: float) -> None:
    patch.setattr(training, "gaussian", lambda count: factor * chance.gaussian(count))


def test_the_noise_is_as_planned_and_differs_between_sites_that_are_seeded_alike(tmp_path: Path) -> None:
    assert is_sound(noise_of(tmp_path / "north"), noise_of(tmp_path / "south"))


@pytest.mark.parametrize("mistake", [seed_the_noise, lambda patch: scale_the_noise(patch, 0.9)])
def test_the_audit_of_noise_finds_too_little_and_a_common_seed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, mistake: Callable[[pytest.MonkeyPatch], None]
) -> None:
    mistake(monkeypatch)
    assert not is_sound(noise_of(tmp_path / "north"), noise_of(tmp_path / "south"))


def test_the_accountant_agrees_with_the_exact_formula_if_every_step_takes_every_row() -> None:
    """Balle and Wang 2018, theorem 8."""
    plan = PLAN.model_copy(update={"batch_size": PLAN.num_units})
    shift = math.sqrt(plan.num_steps) / noise_multiplier_for(plan)
    above, below = (stats.norm.cdf(sign * shift / 2 - plan.epsilon / shift) for sign in (1, -1))
    assert 0.8 * plan.delta < above - math.exp(plan.epsilon) * below <= plan.delta


@pytest.mark.parametrize("is_added", [False, True])
def test_the_accountant_holds_with_sampling_for_a_row_more_and_for_one_less(is_added: bool) -> None:
    """Opacus only computes one of the two. This convolves the privacy loss of a step on a grid."""
    deviation, rate, width, size = noise_multiplier_for(PLAN), PLAN.sampling_rate, 1e-3, 1 << 17
    sums = np.linspace(-10 * deviation, 1 + 10 * deviation, 200_001)
    without = stats.norm.pdf(sums, 0, deviation)
    having = (1 - rate) * without + rate * stats.norm.pdf(sums, 1, deviation)
    real, other = (having, without) if is_added else (without, having)
    places = np.rint(np.log(real / other) / width).astype(int) % size
    step = np.bincount(places, real / real.sum(), size)
    chances, losses = np.fft.irfft(np.fft.rfft(step) ** PLAN.num_steps), np.fft.fftfreq(size) * size * width
    delta = (chances * (1 - np.exp(PLAN.epsilon - losses)).clip(0)).sum()
    assert delta <= PLAN.delta
    assert not is_added or delta > 0.8 * PLAN.delta


# --- 3. no other path ----------------------------------------------------------------------------------------------------


class SeededSecrets(random.Random):
    def token_hex(self, num_bytes: int) -> str:
        return self.randbytes(num_bytes).hex()


def what_leaves(folder: Path, patch: pytest.MonkeyPatch, task: dict[str, Any]) -> list[list[Any]]:
    """For two runs with the same noisy sums, in which north has other rows: all that is sent, and the model that it saves.

    North is killed in between, and south has no `[privacy]`.
    """
    sums: list[Tensor] = []
    results: list[list[Any]] = []
    noisy_sum, send = PrivateTraining._noisy_sum, VirtualTransport.send

    def replayed(private: PrivateTraining) -> Tensor:
        own_N = noisy_sum(private)  # with whatever else it does
        if len(results) == 1:
            sums.append(own_N)
            return own_N
        return sums.pop(0)

    def recorded(transport: VirtualTransport, peer: str, lane: Any, payload: Any) -> bool:
        results[-1].append((peer, lane, [bytes(part) for part in payload]))
        return send(transport, peer, lane, payload)

    patch.setattr(PrivateTraining, "_noisy_sum", replayed)
    patch.setattr(VirtualTransport, "send", recorded)
    faults = [
        {"kind": "kill", "sites": ("north",), "at_step": 13},
        {"kind": "restart", "sites": ("north",), "at_s": 9.0},
    ]
    for seed, num_patients in ((1, 30), (4, 21)):
        results.append([])
        # A run folder's mark is random, so both runs get the same chance. A mark made from data would still differ.
        patch.setattr(provenance, "secrets", SeededSecrets(0))
        here = folder / str(seed)
        lengths = {"num_steps": 20, "batch_size": 6}
        north, south = (
            {"name": name, "task": task | files_of(here, *own), "global_model": {}, "training": lengths}
            for name, own in (("north", (seed, num_patients)), ("south", (3, 10)))
        )
        Run(here, [north | {"privacy": PRIVACY | {"num_units": 60}}, south], faults)
        assert len(results[-1]) > 20
        results[-1] += [
            (path.name, path.read_bytes()) for path in sorted((here / "north" / "model").iterdir())
        ]
    assert not sums
    return results


@pytest.mark.parametrize("name", NAMES)
def test_nothing_that_leaves_depends_on_the_data_but_through_the_noisy_sums(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    first, second = what_leaves(tmp_path, monkeypatch, task_named(name, tmp_path))
    assert first == second


def tell_the_size(patch: pytest.MonkeyPatch) -> None:
    prepare = PrivateTraining.prepare

    def counted(private: PrivateTraining, *arguments: Any) -> GuardedGlobalModel:
        guard = prepare(private, *arguments)
        guard.plan.weight = float(len(private._units))
        return guard

    patch.setattr(PrivateTraining, "prepare", counted)


def measure_the_columns(patch: pytest.MonkeyPatch) -> None:
    measure = table_task.measure
    patch.setattr(
        table_task,
        "measure",
        lambda site, features, config, gaps: measure(
            site, features, config.model_copy(update={"scales": {}}), gaps
        ),
    )


@pytest.mark.parametrize("mistake", [tell_the_size, measure_the_columns])
def test_the_audit_of_paths_finds_a_size_and_a_statistic(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, mistake: Callable[[pytest.MonkeyPatch], None]
) -> None:
    mistake(monkeypatch)
    first, second = what_leaves(tmp_path, monkeypatch, TABLE)
    assert first != second


# --- 4. one run with canaries --------------------------------------------------------------------------------------------

NUM_CANARIES, NUM_GUESSES = 1000, 200


@dataclasses.dataclass
class Canaries:
    """Each has a huge gradient for a weight of its own, and half of them are trained on (Steinke et al. 2023)."""

    folder: Path

    def train(self, name: str, included_N: Tensor) -> Tensor:
        (self.folder / name).mkdir()
        model = nn.Linear(NUM_CANARIES, 1, bias=False)
        nn.init.zeros_(model.weight)
        inputs_NF = -100 * torch.eye(NUM_CANARIES)[included_N]
        spec = make_ledger(self.folder / name, epsilon=1.0, num_units=500, batch_size=250)
        Alone(
            spec, model, lambda rows_B: model(inputs_NF[rows_B])[:, 0], rows={"num_rows": len(inputs_NF)}
        ).train()
        return model.weight.detach().flatten()

    def proven_epsilon(self, *, subtracts_own_noise: bool = False) -> float:
        """A lower bound with 99% confidence, for a claimed epsilon of 1. It neglects delta, which only raises it."""
        is_in_N = torch.from_numpy(np.random.default_rng(0).random(NUM_CANARIES) < 0.5)
        scores_N = self.train("north", is_in_N)
        if subtracts_own_noise:
            scores_N = scores_N - self.train("south", torch.tensor([0]))
        guessed_N = is_in_N[scores_N.argsort()]
        num_right = int((~guessed_N[: NUM_GUESSES // 2]).sum() + guessed_N[-NUM_GUESSES // 2 :].sum())

        def excess(epsilon: float) -> float:
            return float(stats.binom.sf(num_right - 1, NUM_GUESSES, 1 / (1 + math.exp(-epsilon)))) - 0.01

        return 0.0 if excess(0.0) >= 0 else float(optimize.brentq(excess, 0.0, 20.0))


def test_canaries_prove_no_more_than_the_claimed_epsilon(tmp_path: Path) -> None:
    assert Canaries(tmp_path).proven_epsilon() < 1.0


@pytest.mark.parametrize("mistake", ["no clipping", "a tenth of the noise", "a common seed"])
def test_canaries_find_gross_mistakes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, mistake: str) -> None:
    monkeypatch.setattr(chance, "os", type("Seeded", (), {"urandom": random.Random(0).randbytes}))
    if mistake == "no clipping":
        monkeypatch.setattr(gradients, "_clipped", lambda gradients_BN, _: gradients_BN)
    elif mistake == "a common seed":
        seed_the_noise(monkeypatch)
    else:
        scale_the_noise(monkeypatch, 0.1)
    assert Canaries(tmp_path).proven_epsilon(subtracts_own_noise=mistake == "a common seed") > 2.0
