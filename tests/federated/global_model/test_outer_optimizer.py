"""The outer optimizer: its arithmetic, what it gains, and late frames."""

import random
from dataclasses import replace

import pytest
import torch
from federated.global_model import hospitals
from federated.global_model.labs import INTERVAL_STEPS, NAMES, STEP_S, Run, make_model, train
from helpers.seeds import seeds
from torch import Tensor

from p2pcodistill.core.codistill.saved_state import unpack
from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.errors import MalformedError
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.federated.global_model.contribution import Contribution, ContributionMetadata, FlatLayout
from p2pcodistill.federated.global_model.events import GlobalModelFinished, MembersGivenUp
from p2pcodistill.federated.global_model.matrices import inner_product, orthogonalised
from p2pcodistill.federated.global_model.outer import OuterOptimizer
from p2pcodistill.federated.global_model.owners import VectorShards
from p2pcodistill.federated.global_model.stepping import Stepper
from p2pcodistill.federated.global_model.training_stats import TrainingStats, interval_sizes
from p2pcodistill.federated.global_model.vectors import WeightDeltas

LAYOUT = FlatLayout(ModelPart(make_model()).read())


def optimizer_of(config: GlobalModelConfig, layout: FlatLayout) -> OuterOptimizer:
    return OuterOptimizer(config, layout, VectorShards(layout.fragment_sizes))


def step_of(outer: OuterOptimizer, progress_N: Tensor, share: float) -> Tensor:
    step_N = torch.full_like(progress_N, torch.nan)
    outer.step(
        progress_N,
        slice(0, len(step_N)),
        lambda window, step_P: window.store(step_N, step_P),
        share=share,
        factor=1.0,
    )
    return step_N


@pytest.mark.parametrize("shape", [(24, 64), (64, 24)])
def test_singular_values_are_evened_out_and_directions_stay(shape: tuple[int, int]) -> None:
    generator = torch.Generator().manual_seed(0)
    left, _, right = torch.linalg.svd(torch.randn(shape, generator=generator), full_matrices=False)
    values = torch.logspace(0, -1.5, 24)
    even = left.T @ orthogonalised(left * values @ right)[0] @ right.T

    assert even.diagonal().max() / even.diagonal().min() < 1.8
    assert float(even.diagonal().mean()) == pytest.approx(float(values.mean()), rel=0.15)
    assert (even - even.diagonal().diag()).abs().max() < 1e-4
    assert not orthogonalised(torch.zeros(shape))[0].any()


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_a_step_within_the_autocast_of_a_script_is_the_same(dtype: torch.dtype) -> None:
    config, progress_N = GlobalModelConfig(outer_optimizer="orthogonal"), torch.randn(LAYOUT.num_weights)
    with torch.autocast("cpu", dtype):
        step_N = step_of(optimizer_of(config, LAYOUT), progress_N, 0.5)
    assert torch.equal(step_N, step_of(optimizer_of(config, LAYOUT), progress_N, 0.5))


@pytest.mark.parametrize(
    ("name", "shape", "like"),
    [
        ("down_proj", (4, 16, 24), (16, 24)),
        ("experts", (8, 4, 6), (4, 6)),
        ("weight", (4, 16, 24), (16, 24)),
        ("weight", (8, 16, 3), (8, 48)),
        ("weight", (48, 2, 32), (48, 64)),
        ("weight", (8, 1, 16, 16), (8, 256)),
        ("positions", (1, 6, 8), (6, 8)),
        ("gain", (1, 1, 8), (8,)),
        ("gain", (8, 1, 1), (8,)),
        ("down_proj_bias", (4, 8), (8,)),
    ],
)
def test_experts_step_alone_convolutions_whole_and_gains_as_vectors(
    name: str, shape: tuple[int, ...], like: tuple[int, ...]
) -> None:
    def step(name: str, pseudo_gradient: Tensor) -> Tensor:
        layout = FlatLayout(ModelPart(torch.nn.ParameterDict({name: pseudo_gradient})).read())
        outer = optimizer_of(GlobalModelConfig(outer_optimizer="orthogonal"), layout)
        return step_of(outer, pseudo_gradient.flatten(), share=1.0)

    whole = torch.randn(shape, generator=torch.Generator().manual_seed(0))
    whole.view(-1, *like)[1:2] = 0  # an expert that got no tokens
    torch.testing.assert_close(
        step(name, whole), torch.cat([step("weight", part) for part in whole.view(-1, *like)])
    )


def test_a_matrix_that_moves_in_one_direction_gets_as_far_as_by_averaging() -> None:
    matrix = 1 + 0.1 * torch.randn(256, 64, generator=torch.Generator().manual_seed(0))
    assert orthogonalised(matrix)[0].mean() < 0.05
    layout = FlatLayout(ModelPart(torch.nn.ParameterDict({"weight": matrix})).read())
    outer = optimizer_of(GlobalModelConfig(outer_optimizer="orthogonal"), layout)
    means = [float(step_of(outer, matrix.flatten(), share=0.5).mean()) for _ in range(10)]
    assert means[0] > 0.4 and means[-1] == pytest.approx(0.5, rel=0.1)


def test_the_error_of_a_norm_does_not_grow_with_the_matrix() -> None:
    small, large = (torch.full((num_rows, 1024), 0.1) for num_rows in (1024, 16 * 1024))
    assert float(inner_product(large, large)) == pytest.approx(
        16 * float(inner_product(small, small)), rel=1e-6
    )
    assert float(inner_product(large, large)) == pytest.approx(0.01 * large.numel(), rel=0.02)


def test_gains_and_biases_that_settle_within_an_interval_do_not_overshoot() -> None:
    outer = optimizer_of(GlobalModelConfig(outer_optimizer="orthogonal"), LAYOUT)
    error_N = torch.randn(LAYOUT.num_weights, generator=torch.Generator().manual_seed(0))
    vectors = [place for name, place in LAYOUT.places.items() if len(LAYOUT.shapes[name]) == 1]
    for _ in range(10):
        error_N = error_N + step_of(outer, -error_N, share=1.0)

    assert vectors and all(error_N[place].abs().max() < 1e-3 for place in vectors)


def test_the_nesterov_steps_of_the_sites_add_up_to_that_of_a_server() -> None:
    config = GlobalModelConfig(outer_optimizer="nesterov", outer_rate=0.7, outer_momentum=0.9)
    sites = {share: optimizer_of(config, LAYOUT) for share in (0.25, 0.75)}
    served_N, summed_N = torch.zeros(LAYOUT.num_weights), torch.zeros(LAYOUT.num_weights)
    server = torch.optim.SGD([served_N], lr=0.7, momentum=0.9, nesterov=True)
    generator = torch.Generator().manual_seed(0)
    for _ in range(5):
        progress = {share: torch.randn(LAYOUT.num_weights, generator=generator) for share in sites}
        served_N.grad = -(0.25 * progress[0.25] + 0.75 * progress[0.75])
        server.step()
        for share, outer in sites.items():
            summed_N += step_of(outer, progress[share], share)

    torch.testing.assert_close(summed_N, served_N)


@pytest.mark.parametrize("num_lost", [0, 3])
def test_the_momentum_survives_a_kill_also_if_frames_are_later_than_the_checkpoint(num_lost: int) -> None:
    config = GlobalModelConfig(outer_optimizer="orthogonal")
    progress_N = 0.01 * torch.randn(LAYOUT.num_weights, generator=torch.Generator().manual_seed(0))
    alive, own = (
        optimizer_of(config, LAYOUT),
        Contribution(
            ContributionMetadata(), WeightDeltas(torch.zeros(LAYOUT.num_weights).half()), Tensor(), {}
        ),
    )
    for index in range(2 + num_lost):
        amounts = WeightDeltas((own.amounts.flat_N + step_of(alive, progress_N, 0.5)).half())
        own = replace(own, amounts=amounts, metadata=ContributionMetadata(num_exchanges=index + 1))
        if index == 1:
            saved, state = own, (alive.velocity().clone(), alive.share)
    resumed = optimizer_of(config, LAYOUT)
    resumed.resume(*state, saved.amounts, own.amounts, num_lost)

    expected_N = step_of(alive, progress_N, 0.5)
    error = (step_of(resumed, progress_N, 0.5) - expected_N).norm() / expected_N.norm()
    assert error <= (0.03 if num_lost else 0.0)


def test_a_killed_site_goes_on_with_its_momentum() -> None:
    faults = [
        {"kind": "kill", "sites": ("c",), "at_step": 52},
        {"kind": "restart", "sites": ("c",), "at_s": 6.0},
    ]
    killed, calm = train(faults=faults, num_steps=60), train(num_steps=60)
    velocities = [saved_outer(run, "c")["velocity"] for run in (killed, calm)]

    assert len(killed.launches["c"]) == 2
    assert killed.differ() == []
    assert (velocities[0] - velocities[1]).norm() < 0.25 * velocities[1].norm()


def saved_outer(run: Run, site: str) -> dict:
    state = unpack(run.launches[site][-1].codistiller.state_dict())
    outer = state["global_model"]["own"]["outer"]
    pieces = [each[1 + outer["velocity"]["vector"]] for each in state["fragments"].values()]
    return outer | {"velocity": torch.cat(pieces)}


def test_shares_go_by_the_tokens_of_an_interval() -> None:
    run = train(batch_rows={"a": 48, "b": 8, "c": 8}, num_steps=3 * INTERVAL_STEPS)

    assert [saved_outer(run, name)["share"] for name in NAMES] == pytest.approx([0.75, 0.125, 0.125])
    tokens = run.launches["a"][-1].codistiller.global_model.weights
    assert tokens == {"a": 48 * 3 * INTERVAL_STEPS, "b": 8 * 3 * INTERVAL_STEPS, "c": 8 * 3 * INTERVAL_STEPS}


@pytest.mark.parametrize(
    ("options", "scaled_share"),
    [
        ({}, 1.5**0.5 / 6),
        ({"outer_rate": 1.5}, 1 / 6),
        ({"batch_rows": {"a": 720}}, 0.9),
        ({"batch_rows": {"a": 720}, "density": 0.03}, 0.9 * 0.555),
    ],
    ids=["equal", "chosen", "one-large", "one-large-sparse"],
)
def test_the_default_rate_follows_the_members_that_count(options: dict, scaled_share: float) -> None:
    run = train(names=[*"abcdef"], num_steps=3, interval_steps=1, **options)

    assert saved_outer(run, "a")["share"] == pytest.approx(scaled_share, rel=0.01)


def test_a_run_that_an_earlier_release_has_begun_keeps_its_rate(monkeypatch: pytest.MonkeyPatch) -> None:
    scales_rate = Stepper._scales_rate

    def updated_after_one_exchange(stepper: Stepper, contributions: list) -> bool:
        return contributions[0].metadata.num_exchanges > 0 and scales_rate(stepper, contributions)

    monkeypatch.setattr(Stepper, "_scales_rate", updated_after_one_exchange)
    run = train(names=[*"abcdef"], num_steps=3, interval_steps=1)

    assert saved_outer(run, "a")["share"] == pytest.approx(1 / 6)


def test_sizes_go_by_steps_unless_all_count_their_tokens() -> None:
    counted, uncounted = TrainingStats(last_steps=10, last_tokens=800), TrainingStats(last_steps=30)

    assert interval_sizes([counted, replace(counted, last_tokens=200), TrainingStats()]) == [800, 200, 500]
    assert interval_sizes([counted, uncounted]) == [10, 30]


@pytest.mark.soak
def test_late_frames_cost_little_and_the_outer_optimizer_gains_a_lot() -> None:
    plain, plain_late = (train(outer_optimizer="none", late_steps=late) for late in (0, 4))
    outer_late = train(late_steps=4)

    assert plain_late.differ() == outer_late.differ() == []
    assert plain_late.loss() < 1.05 * plain.loss()
    assert outer_late.loss() < 0.8 * plain.loss()


def test_late_frames_do_not_harm_sites_with_skewed_labels() -> None:
    sites = dict.fromkeys(hospitals.NAMES, hospitals.Site(num_steps=200))
    prompt, late = (hospitals.train(sites=sites, late_steps=late_steps) for late_steps in (0, 4))

    assert late.differ() == []
    accuracies = [hospitals.accuracy(run.students["a"].model) for run in (prompt, late)]
    assert accuracies[1] > accuracies[0] - 0.015


@pytest.mark.parametrize("seed", seeds(16, in_ci=range(2)))
def test_sites_never_all_wait_for_each_other(seed: int) -> None:
    """A wait in a circle would last for `wait_s`, and end with a member that is given up."""
    choose = random.Random(seed)
    names = [*NAMES, "d"][: choose.randint(2, 4)]
    interval_steps = choose.choice([1, 3, 7, 10])
    run = train(
        names=names,
        topology=choose.choice(["full", "full", "ring"]),
        outer_optimizer=choose.choice(["none", "orthogonal"]),
        max_lead_intervals=choose.choice([0.0, 0.0, 0.2, 1.0]),
        interval_steps=interval_steps,
        num_steps=interval_steps * 3 + choose.choice([0, 0, 1, interval_steps - 1]),
        late_steps=choose.choice([0, 2, 15]),
        step_time_s={name: STEP_S * choose.choice([1, 1, 0.3, 4]) for name in names},
        faults=[{"kind": "join", "sites": (names[-1],), "at_s": choose.choice([0.01, 5.0])}],
    )

    assert [event for name in names for event in run.of(MembersGivenUp, name)] == []
    assert run.differ() == []
    assert all(len(run.of(GlobalModelFinished, name)[-1].confirmed) == len(names) - 1 for name in names)
    assert run.duration_s < GlobalModelConfig().wait_s / 3


STORED_WORK = (
    b'{"outer_optimizer":"orthogonal","budget_tokens":9600,"num_tokens":320,"last_tokens":160,"last_steps":10,'
    b'"spent_tokens":0}'
)


def test_the_work_in_metadata_reads_as_it_was_first_stored() -> None:
    work = TrainingStats("orthogonal", 9600, 320, 160, 10)

    assert TrainingStats.decode(STORED_WORK) == work
    assert TrainingStats.decode(STORED_WORK[:-1] + b',"of_a_later_version":1}') == work
    assert ContributionMetadata.decode(ContributionMetadata(work=work).encode()).work == work


@pytest.mark.parametrize(
    "data", [b"", b"[]", b'{"num_tokens":-1}', b'{"num_tokens":1e30}', b'{"outer_optimizer":"\\u001b[2J"}']
)
def test_work_that_cannot_be_is_refused(data: bytes) -> None:
    with pytest.raises(MalformedError):
        TrainingStats.decode(data)
