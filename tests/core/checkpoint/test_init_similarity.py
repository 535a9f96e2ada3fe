"""Results of one run count as one start. Own seeds do not, whatever else the models have in common."""

import copy

import pytest
import torch
from torch import nn

from p2pcodistill.core.checkpoint.init_similarity import accepting_near
from p2pcodistill.core.checkpoint.initial_weights import InitFingerprint, is_marked_final, is_same_init
from p2pcodistill.core.checkpoint.snapshot import START, take_snapshot


def transformer():
    """Its gains are fifty times as large as its weights, as in most language models."""
    layers = [nn.TransformerEncoderLayer(16, 2, 32) for _ in range(3)]
    model = nn.Sequential(nn.Embedding(20, 16), *layers, nn.LayerNorm(16), nn.Linear(16, 3))
    for name, weight in model.named_parameters():
        if "bias" in name:
            nn.init.zeros_(weight)
        elif weight.ndim > 1:
            nn.init.normal_(weight, std=0.02)
    return model


def perceptron():
    return nn.Sequential(nn.Linear(8, 16), nn.ReLU(), nn.Linear(16, 3))


def convolutions():
    return nn.Sequential(nn.Conv2d(1, 4, 3), nn.BatchNorm2d(4), nn.Conv2d(4, 4, 3), nn.Linear(4, 1))


def vectors():
    return nn.ParameterList([torch.randn(9), torch.randn(9), torch.randn(())])


@torch.no_grad()
def trained(model, share=0.08):
    """Two such copies have a cosine of 0.993."""
    model = copy.deepcopy(model)
    for weight in model.parameters():
        weight += share * (weight.square().mean().sqrt() + 1e-3) * torch.randn_like(weight)
    return model


def with_head(base):
    model = copy.deepcopy(base)
    model[-1].reset_parameters()
    return model


def with_adapters(base):
    pairs = [(torch.randn(2, 16), torch.zeros(16, 2)) for _ in range(6)]
    return nn.ModuleList([copy.deepcopy(base), *map(nn.ParameterList, pairs)])


def told_by(model):
    snapshot = take_snapshot(model, 0)
    return (start := InitFingerprint(snapshot)), start.mark(snapshot, is_last=True).tensors[START]


def num_alike(make_pair, num_draws=20):
    count = 0
    for seed in range(num_draws):
        torch.manual_seed(seed)
        (first, of_first), (second, of_second) = map(told_by, make_pair())
        assert first.is_like(of_second) == second.is_like(of_first) and not first.is_same(of_second)
        count += first.is_like(of_second)
    return count


@pytest.mark.parametrize("make", [transformer, perceptron, convolutions, vectors])
def test_results_of_one_run_are_near_and_own_seeds_are_not(make):
    assert num_alike(lambda: map(trained, [make()] * 2)) == 20
    assert num_alike(lambda: (make(), make())) == 0
    assert num_alike(lambda: (trained(make()), trained(make()))) == 0


def test_the_gains_of_norms_would_fool_a_cosine_of_all_values():
    torch.manual_seed(0)
    (first, _), (_, told) = told_by(transformer()), told_by(transformer())
    assert torch.cosine_similarity(first.describe(), told, dim=0) > 0.99 and not first.is_like(told)


def test_a_common_base_does_not_vouch_for_what_is_added_to_it():
    assert num_alike(lambda: map(with_head, [transformer()] * 2)) <= 1, "four values can agree by chance"
    assert num_alike(lambda: map(with_adapters, [transformer()] * 2)) == 0
    assert num_alike(lambda: [with_adapters(trained(base)) for base in [transformer()] * 2]) <= 1


def test_results_that_differ_only_in_their_vectors_are_near():
    model = transformer()
    other = copy.deepcopy(model)
    nn.init.normal_(other[-1].bias)
    assert told_by(model)[0].is_like(told_by(other)[1])


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_the_mark_passes_the_exact_test(dtype):
    torch.manual_seed(0)
    model = transformer()
    (start, told), (other, _) = (told_by(trained(model).to(dtype)) for _ in range(2))
    assert start.is_like(other.tell("frame"))
    assert start.is_like(start.describe()) and is_same_init(start.describe(), told) and is_marked_final(told)
    assert told.shape == start.describe().shape, "no more values leave the site"


@pytest.mark.parametrize(
    "change",
    [
        lambda told: told[:-1],
        lambda told: told[None],
        lambda told: told.double(),
        lambda told: told * 0,
        lambda told: told * 1e38,
        lambda told: told.index_fill(0, torch.tensor(20), torch.nan),
    ],
)
def test_what_no_site_could_have_started_from_is_not_near(change):
    torch.manual_seed(0)
    start, told = told_by(transformer())
    assert not start.is_like(accepting_near(change(told), "frame"))
