"""A loss spike stays at its site, and a wanted change gets through."""

from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from federated.global_model.audit import also_sparse, sparse_in_soak
from federated.global_model.language_sites import (
    FREQUENCIES_V,
    INTERVAL_STEPS,
    NUM_IDS,
    Model,
    Script,
    Site,
    adam,
)
from helpers.variants import in_soak
from schedulefree import AdamWScheduleFree

from p2pcodistill.assembly.state import SiteState
from p2pcodistill.core.node.prometheus import metrics_of, render
from p2pcodistill.core.strategies.optimizers import Optimizers
from p2pcodistill.errors import MalformedError
from p2pcodistill.federated.global_model.contribution import ContributionMetadata
from p2pcodistill.federated.global_model.contribution_sum import ModelSum
from p2pcodistill.federated.global_model.events import (
    ContributionLeftOut,
    GlobalModelFinished,
    TroublesChanged,
)
from p2pcodistill.federated.global_model.guards import spikes
from p2pcodistill.federated.global_model.guards.dropped_tokens import DroppedTokens
from p2pcodistill.federated.global_model.guards.intervals import IntervalDecision
from p2pcodistill.federated.global_model.guards.spikes import MAX_DROPPED, ClipDecision, _floor
from p2pcodistill.federated.global_model.owners import VectorShards
from p2pcodistill.federated.global_model.status import shortfalls_of
from p2pcodistill.federated.global_model.training.optimizer_state import clear_states
from p2pcodistill.federated.global_model.training_stats import IntervalStats, TrainingStats
from p2pcodistill.simulation.board import MemoryBoard


class Pair:
    """The sites a and b, after a few sound intervals."""

    def __init__(
        self, rate: float = 0.001, num_intervals: int = 5, make_optimizers: Any = adam, **table: Any
    ) -> None:
        self.rate = rate
        self.board = MemoryBoard()
        self.script = Script(1, make_optimizers=make_optimizers)
        self.table = {"outer_optimizer": "orthogonal"} | table
        self.a = Site("a", "ab", self.board, self.script, **self.table)
        self.b = Site("b", "ab", self.board, Script(2, make_optimizers=make_optimizers), **self.table)
        if num_intervals:
            self.train(num_intervals)

    def train(self, num_intervals: int, at_a: float = 1, at_b: float = 1) -> float:
        """With these factors for the learning rate. Returns how far the global model moves in the last interval."""
        for _ in range(num_intervals):
            before_N = self._weights()
            for _ in range(INTERVAL_STEPS):
                for site, factor in ((self.a, at_a), (self.b, at_b)):
                    site.optimizers[0].param_groups[0]["lr"] = self.rate * factor
                    site.update()
        return float((self._weights() - before_N).norm())

    def _weights(self) -> torch.Tensor:
        with self.b.codistiller.global_weights():
            return torch.nn.utils.parameters_to_vector(self.b.model.parameters()).detach()


def as_old(num_intervals: int, steps: dict[str, Any]) -> int:
    """Sparse steps take twice as long until a new model has as much to unlearn. Before that, the guard is not reliable."""
    return 2 * num_intervals if steps else num_intervals


def num_dropped(site: Site) -> int:
    return sum(isinstance(event, ContributionLeftOut) for event in site.events)


def status_of(site: Site) -> SiteState:
    status = SiteState("site")
    for event in site.events:
        status.take(event)
    return status


@pytest.mark.each_value_once
@pytest.mark.parametrize("factor", [8, 100])
@also_sparse
def test_a_spike_is_dropped_and_the_others_hear_of_it(factor: int, steps: dict[str, Any]) -> None:
    pair = Pair(**steps)
    usual = pair.train(1)

    assert pair.train(3, at_a=factor) < 2 * usual
    status = status_of(pair.b)
    assert "a has a spike" in status.global_model.in_words("b")[0]
    metrics = render(metrics_of(status, run="run", version="1", now_s=0, free_bytes=None))
    assert 'p2pcodistill_member_trouble{member="a",trouble="spike"} 1' in metrics

    pair.train(2)
    assert num_dropped(pair.a) == 3
    assert [event for event in pair.b.events if isinstance(event, TroublesChanged)][-1].recovered == ["a"]


@pytest.mark.parametrize(("factor", "is_dropped"), [(3, False), (20, True)])
def test_an_uneven_first_warm_up_is_not_dropped(factor: int, is_dropped: bool) -> None:
    pair = Pair(num_intervals=3)
    pair.train(2, factor, factor)

    assert bool(num_dropped(pair.a)) == is_dropped


@sparse_in_soak
def test_a_key_turns_the_guard_off(steps: dict[str, Any]) -> None:
    pair = Pair(guards_spikes=False, **steps)
    usual = pair.train(1)

    assert pair.train(3, at_a=8) > 2 * usual
    assert not num_dropped(pair.a)


@pytest.mark.each_value_once
@pytest.mark.parametrize("restarts", [False, True])
@also_sparse
def test_garbage_is_dropped_although_it_moves_the_weights_no_farther(
    restarts: bool, steps: dict[str, Any]
) -> None:
    pair = Pair(rate=0.01, num_intervals=as_old(5, steps), **steps)  # so that there is something to unlearn
    if restarts:
        pair.train(5)
        pair.a = Site("a", "ab", pair.board, pair.script, **pair.table)
        pair.a.codistiller.skip_published_steps()
    pair.script.frequencies_V = torch.ones(NUM_IDS)
    pair.train(2, at_a=0.5)
    pair.script.frequencies_V = FREQUENCIES_V
    pair.train(4)  # a fresh optimizer moves fast at first, which is clipped

    whys = [event.why for event in pair.a.events if isinstance(event, ContributionLeftOut)]
    assert whys and all("unlearn" in why for why in whys)
    assert not pair.a.metadata.work.num_outliers


@pytest.mark.parametrize("is_common", [False, True])
def test_data_that_look_like_garbage_only_become_the_norm_at_most_sites(
    is_common: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    pair = Pair()
    sites = (pair.a, pair.b)[: 1 + is_common]
    changed = [site.codistiller.exchanging.syncer.coordinator.member.owners for site in sites]
    measure = spikes._cosines

    def fallen(owners: Any, *rest: Any) -> dict[str, float]:
        cosines = measure(owners, *rest)
        return dict.fromkeys(cosines, -0.9) if owners in changed else cosines

    monkeypatch.setattr(spikes, "_cosines", fallen)
    monkeypatch.setattr("p2pcodistill.core.distributed.rpc.is_marked", callable)
    pair.train(MAX_DROPPED + 3)

    assert num_dropped(pair.a) == MAX_DROPPED
    assert bool(pair.a.metadata.work.num_outliers) != is_common


@pytest.mark.parametrize(
    ("num_intervals", "num_other_weights"), [(6, 1), *in_soak((7, 1), (8, 1)), (12, 1), (6, 650_000)]
)
@sparse_in_soak
def test_garbage_is_dropped_while_cosines_drift_and_if_the_output_layer_is_small(
    steps: dict[str, Any], num_intervals: int, num_other_weights: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Larger(Model):
        def __init__(self) -> None:
            super().__init__()
            self.rest = torch.nn.Parameter(torch.zeros(num_other_weights))

    monkeypatch.setattr("federated.global_model.language_sites.Model", Larger)
    pair = Pair(rate=0.01, num_intervals=as_old(num_intervals, steps), **steps)
    assert not num_dropped(pair.a)
    pair.script.frequencies_V = torch.ones(NUM_IDS)
    pair.train(3, at_a=0.5)

    assert (num_dropped(pair.a), num_dropped(pair.b)) == (3, 0)
    pair.script.frequencies_V = FREQUENCIES_V
    pair.train(3)
    assert num_dropped(pair.a) == 3


@pytest.mark.filterwarnings("ignore:`torch.jit.:DeprecationWarning")
@pytest.mark.parametrize(
    "name", ["Adafactor", "RMSprop", *in_soak("Adagrad", "Adamax"), "schedule-free", "ZeRO"]
)
def test_a_site_recovers_from_an_interval_of_nans(name: str, request: pytest.FixtureRequest) -> None:
    def make(model: Model) -> list[torch.optim.Optimizer]:
        if name == "ZeRO":
            from torch.distributed.optim import ZeroRedundancyOptimizer

            return [ZeroRedundancyOptimizer(model.parameters(), torch.optim.AdamW)]
        if name == "schedule-free":
            optimizer = AdamWScheduleFree(model.parameters())
            optimizer.train()
            return [optimizer]
        return [getattr(torch.optim, name)(model.parameters())]

    if name == "ZeRO":
        torch.distributed.init_process_group(
            "gloo", store=torch.distributed.HashStore(), rank=0, world_size=1
        )
        request.addfinalizer(torch.distributed.destroy_process_group)
    pair = Pair(make_optimizers=make)
    pair.script.loss_factor = float("nan")
    pair.train(1)
    pair.script.loss_factor = 1.0
    pair.train(6)

    assert num_dropped(pair.a) == 1
    assert not pair.a.metadata.work.num_outliers


@pytest.mark.in_ci("RMSprop")
@pytest.mark.parametrize("kind", [torch.optim.Adagrad, torch.optim.RMSprop])
def test_an_optimizer_without_bias_correction_keeps_its_scale_after_a_spike(kind: Any) -> None:
    pair = Pair(num_intervals=20, make_optimizers=lambda model: [kind(model.parameters())])
    pair.train(1, at_a=100)
    pair.train(1)

    assert (num_dropped(pair.a), pair.a.metadata.work.num_outliers) == (1, 0)


def test_the_optimizers_in_a_container_like_that_of_torchtitan_are_reset() -> None:
    (inner,) = Pair(num_intervals=1).a.optimizers
    assert inner.state
    clear_states(Optimizers(SimpleNamespace(optimizers=[inner], param_groups=[], state={})))
    assert not inner.state


def test_a_cosine_that_drifts_is_no_sign_of_garbage() -> None:
    assert _floor([0.3, 0.3, 0.3, 0.3, 0.1, -0.05]) < -0.2 < _floor([0.3] * 6)


@pytest.mark.in_ci("dense")
@also_sparse
def test_a_lasting_fault_does_not_become_the_norm_even_after_a_restart(steps: dict[str, Any]) -> None:
    pair = Pair(**steps)
    usual = pair.train(1)

    assert pair.train(12, at_a=8) < 2 * usual
    assert pair.a.metadata.work.num_outliers == 12
    assert num_dropped(pair.a) <= MAX_DROPPED
    assert sum("guards_spikes = false" in warning for warning in pair.a.warnings) == 1

    pair.a = Site("a", "ab", pair.board, pair.script, **pair.table)
    pair.a.codistiller.skip_published_steps()
    pair.train(1, at_a=8)
    assert pair.a.metadata.work.num_outliers == 1


@sparse_in_soak
def test_a_higher_rate_at_all_sites_gets_through(steps: dict[str, Any]) -> None:
    pair = Pair(**steps)
    pair.train(MAX_DROPPED + 3, at_a=6, at_b=6)

    assert num_dropped(pair.a)
    assert pair.a.metadata.work.num_outliers == pair.b.metadata.work.num_outliers == 0


@pytest.mark.parametrize("is_common", [False, True])
@sparse_in_soak
def test_a_new_warm_up_a_warm_restart_and_a_larger_batch_drop_nothing(
    is_common: bool, steps: dict[str, Any]
) -> None:
    pair = Pair(**steps)
    for factor in (0, 0.02, 0.2, 0.4, 0.6, 0.8, 1, 0.1, 0.1, 0.1, 1, 1):
        pair.train(1, factor, factor if is_common else 1)
    pair.script.batch_size *= 4
    pair.train(3)

    assert num_dropped(pair.a) == num_dropped(pair.b) == pair.a.metadata.work.num_outliers == 0


@pytest.mark.parametrize(("num_bad", "num_good", "is_fault"), [(1, 2, False), (6, 0, True)])
@sparse_in_soak
def test_only_a_site_that_has_not_recovered_ends_with_a_fault(
    num_bad: int, num_good: int, is_fault: bool, steps: dict[str, Any]
) -> None:
    pair = Pair(**steps)
    pair.script.loss_factor = float("nan")
    pair.train(num_bad)
    pair.script.loss_factor = 1.0
    for _ in range(num_good):
        pair.train(1)
    pair.a.codistiller.finish()

    state = status_of(pair.a).global_model
    assert isinstance(state.finished, GlobalModelFinished)
    said = dict(shortfalls_of(state, "a"))
    assert [found for text, found in said.items() if f"dropped {num_bad} of" in text] == [is_fault]
    assert "diverged" not in str([*said, *state.in_words("a")])


@sparse_in_soak
def test_damped_intervals_count_for_few_tokens(steps: dict[str, Any]) -> None:
    pair = Pair(**steps)
    before = pair.a.metadata.work
    pair.train(MAX_DROPPED + 3, at_a=8)

    assert 0 < pair.a.metadata.work.num_tokens - before.num_tokens < before.last_tokens


@pytest.mark.each_value_once
@pytest.mark.parametrize("num_sound", [0, 2])
@also_sparse
def test_a_broken_buffer_is_named_and_restored(
    num_sound: int, monkeypatch: pytest.MonkeyPatch, steps: dict[str, Any]
) -> None:
    class Averaging(Model):
        def __init__(self) -> None:
            super().__init__()
            self.register_buffer("average", torch.zeros(2))
            self.register_buffer("count", torch.tensor(0))

        def forward(self, *batch: Any) -> Any:
            self.average += 1
            self.count += 1
            return super().forward(*batch)

    monkeypatch.setattr("federated.global_model.language_sites.Model", Averaging)
    pair = Pair(num_intervals=num_sound, **steps)
    pair.a.model.average[0] = torch.inf
    pair.train(3)

    (dropped,) = (event for event in pair.a.events if isinstance(event, ContributionLeftOut))
    assert "buffer average" in dropped.why
    assert pair.a.model.average.tolist() == [(num_sound + 2) * INTERVAL_STEPS] * 2
    assert pair.a.model.count == (num_sound + 3) * INTERVAL_STEPS


def test_stored_metadata_opens() -> None:
    stored = bytearray(Path(__file__).with_name("stored-metadata.bin").read_bytes())
    metadata = ContributionMetadata.decode(torch.frombuffer(stored, dtype=torch.uint8))

    assert metadata.history.rebalanced == {"b": (65536, 0)}
    told = {"num_outliers": 2, "last_speeds": (0.03, 0.02), "usual_speeds": (0.002, 0.001)}
    assert metadata.work == replace(metadata.work, **told)
    assert TrainingStats.decode(b'{"cosine_floors":["30a",""]}').cosine_floors == ("30a", "")


@pytest.mark.parametrize("speeds", ["[NaN]", "[-1.0]", "[1e300]", str([1.0] * 9)])
def test_impossible_speeds_are_refused(speeds: str) -> None:
    with pytest.raises(MalformedError):
        TrainingStats.decode(f'{{"usual_speeds": {speeds}}}'.encode())


def test_an_interval_that_a_slow_link_has_stretched_counts_as_one_drop() -> None:
    waste = DroppedTokens(num_turns=1, interval_steps=5)
    stops = []
    for verdict in [ClipDecision(0.0, "spike")] * 15 + [ClipDecision()] + [ClipDecision(0.0, "spike")] * 16:
        waste.count(IntervalStats(80, 800), [0], IntervalDecision(verdict, 1.0, {0: 1.0}, 1.0))
        stops.append(bool(waste.why_stop))
    assert stops == [False] * 31 + [True]


def test_the_first_rows_of_a_wide_matrix_do_not_speak_for_all() -> None:
    """Those of a model of bytes are control characters, which only decay."""
    weights_VD, change_VD = torch.randn(2, 256, 280, generator=torch.Generator().manual_seed(0))
    change_VD[:32] = -0.01 * weights_VD[:32]
    size = weights_VD.numel()
    held = SimpleNamespace(places={"head": slice(0, size)}, shapes={"head": weights_VD.shape})

    def cosine(of_VD: torch.Tensor) -> float:
        return spikes._cosines(
            VectorShards([size]), held, ModelSum(weights_VD.flatten(), {}), of_VD.flatten(), 0, "head"
        )["head"]

    assert abs(cosine(change_VD)) < 0.05 and cosine(change_VD - weights_VD) < -0.6
