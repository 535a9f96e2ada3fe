"""Initial weights only travel as far as they differ. Sites run in virtual time."""

from __future__ import annotations

import itertools
from collections import Counter, defaultdict
from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import nn
from torch.nn import functional

from p2pcodistill import CodistillationConfig
from p2pcodistill.core.checkpoint import fragments
from p2pcodistill.core.checkpoint.initial_keyframe import InitialKeyframe
from p2pcodistill.core.gossip.fetching.transfers import ChunkScheduler
from p2pcodistill.core.group.receiving import FrameReceiver
from p2pcodistill.core.node import local_init
from p2pcodistill.core.topology.build import build_topology
from p2pcodistill.simulation.copies import Copies
from p2pcodistill.simulation.link_shape import LinkShape
from p2pcodistill.simulation.scenario.faults import FaultConfig

NUM_STEPS, FP16_BYTES = 6, 2 * 2 * 8000 * 32


class Model(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.first, self.head, self.last = nn.Embedding(8000, 32), nn.Linear(32, 50), nn.Embedding(8000, 32)

    def forward(self, words: torch.Tensor) -> torch.Tensor:
        return self.head(self.first(words) + self.last(words))


class Script:
    def __init__(self, join: Any, change: Callable[[Model], object] | None) -> None:
        torch.manual_seed(0)
        self.model = Model()
        self.site = join(self.model, num_steps=NUM_STEPS)
        if change is not None:
            with torch.no_grad():
                change(self.model)
        self.optimizer = torch.optim.SGD(self.model.parameters(), 0.1)

    def update(self) -> bool:
        if self.site.num_steps == NUM_STEPS:
            self.site.finish()
            return False
        logits = self.model(words := torch.arange(1, 33))
        (functional.cross_entropy(logits, words) + self.site.loss(logits, words, words)).backward()
        self.optimizer.step()
        self.optimizer.zero_grad()
        self.site.step()
        return True


@pytest.fixture(params=["whole", "fragments"])
def fetched(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Callable[..., float]:
    """Runs sites of which b makes a `change` to its start. Returns what b has fetched, in models in fp16."""
    if request.param == "fragments":
        monkeypatch.setattr(fragments, "MAX_FRAGMENT_WEIGHTS", 400_000)
    num_bytes, receive = Counter[str](), ChunkScheduler.receive

    def count(transfers: ChunkScheduler, peer: str, chunk: Any, now_s: float) -> Any:
        num_bytes[transfers._site] += len(chunk.data)
        return receive(transfers, peer, chunk, now_s)

    monkeypatch.setattr(ChunkScheduler, "receive", count)

    def run(change: Any = None, names: str = "ab", faults: Any = (), **keys: Any) -> float:
        scripts, events = {}, defaultdict(list)
        num_bytes.clear()

        def launch(name: str, join: Any) -> Script:
            scripts[name] = Script(join, change if name == "b" else None)
            return scripts[name]

        Copies(
            build_topology("ring" if len(names) > 2 else "pair", [*names]),
            launch,
            codistillation=CodistillationConfig(
                **{"wait_s": 600.0, "burn_in_steps": 0, "weight": 0.1} | keys
            ),
            step_time_s=1.0,
            shapes=dict.fromkeys(itertools.combinations(names, 2), (LinkShape(50, 20),) * 2),
            faults=[*map(FaultConfig.model_validate, faults)],
            on_event=lambda _, site, event: events[event.name].append(event),
        ).run()
        assert not events["refused"] and not events["teacher-refused"]
        assert min(each.teacher_step for each in events["teacher-swapped"]) > 0
        assert all(each.is_start == (each.step == 0) for each in events["frame-published"])
        for student, teacher in ("ab", "ba"):
            held = scripts[student].site.context.teachers.teachers[teacher].part.module
            for ours, theirs in zip(held.parameters(), scripts[teacher].model.parameters(), strict=True):
                torch.testing.assert_close(ours.float(), theirs, atol=0.1, rtol=0)
        assert sum(each.num_bytes for each in events["frame-fetched"]) <= num_bytes.total()
        return num_bytes["b"] / FP16_BYTES

    return run


@pytest.mark.parametrize(
    ("change", "least", "most"),
    [
        pytest.param(None, 0, 0.1, id="same"),
        pytest.param(lambda model: model.head.reset_parameters(), 0, 0.15, id="own-head"),
        pytest.param(lambda model: model.first.weight[4001, 3].add_(1), 0, 0.6, id="one-number"),
        pytest.param(
            lambda model: [each.reset_parameters() for each in model.children()], 0.8, 1.8, id="own"
        ),
    ],
)
def test_only_what_differs_travels(fetched: Any, change: Any, least: float, most: float) -> None:
    assert least < fetched(change) < most


def test_that_holds_for_fellow_students_that_average(fetched: Any) -> None:
    assert fetched(names="abc", averaging_share="auto") < 0.25


@pytest.mark.parametrize("share", [0, 0.5])
def test_after_a_burn_in_the_start_is_only_offered_if_the_file_says_so(fetched: Any, share: float) -> None:
    keys = {"wait_s": 0.0, "burn_in_steps": 2, "exchange_interval_steps": 2, "averaging_share": share}
    assert fetched(**keys) > 0.8
    assert fetched(**keys, shares_initial_weights=True) < 0.1


def test_a_site_that_only_codistils_fetches_no_more_than_a_head_of_its_own(fetched: Any) -> None:
    keys = {"wait_s": 0.0, "burn_in_steps": 2, "exchange_interval_steps": 2, "shares_initial_weights": True}
    assert fetched(lambda model: model.head.reset_parameters(), **keys) < 0.15


def test_a_site_that_averages_may_keep_its_start_at_home(fetched: Any) -> None:
    assert fetched(averaging_share="auto", shares_initial_weights=False) > 0.8


@pytest.mark.parametrize(
    "keys",
    [
        {"averaging_share": "auto", "wait_s": 600.0},
        {"burn_in_steps": 0, "wait_s": 600.0},
        {"shares_initial_weights": True},
    ],
)
def test_a_site_that_starts_from_a_teacher_keeps_its_own_initial_weights_to_itself(keys: Any) -> None:
    assert CodistillationConfig(**keys).shares_start
    assert not CodistillationConfig(**keys, start="teacher").shares_start


@pytest.mark.parametrize("kind", ["join", "replace"])
def test_and_for_a_latecomer_or_a_site_that_has_lost_its_folder(fetched: Any, kind: str) -> None:
    assert fetched(faults=[{"kind": kind, "sites": ("b",), "at_s": 4.0}]) < 0.2


def test_a_wrong_guess_is_not_believed(fetched: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    guess = InitialKeyframe._guess
    monkeypatch.setattr(InitialKeyframe, "_guess", lambda *both: [piece[::-1] for piece in guess(*both)])
    assert fetched() > 0.8


def test_the_start_is_fetched_if_the_ranks_never_answer(
    fetched: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(FrameReceiver, "write_local_init", lambda *_: None)
    monkeypatch.setattr(local_init, "PATIENCE_S", 5.0)
    assert fetched() > 0.8


def test_a_node_that_knows_no_starts_fetches_one_like_any_keyframe(
    fetched: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Up to 0.8.0, nodes pass over the word in the manifest."""

    async def unheld(_starts: local_init.LocalInitialWeights, _signed: Any, begun: Any) -> Any:
        return begun

    monkeypatch.setattr(local_init.LocalInitialWeights, "begin", unheld)
    assert 0.8 < fetched() < 1.8
