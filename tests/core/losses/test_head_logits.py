"""Beside a fused loss, a student learns from `HeadLogits` what it would learn from the whole logits."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from core.codistill.scripted import EACH_STEP
from torch import Tensor, nn

from benchmarks.board import MemoryBoard
from benchmarks.cost.fused_loss import copies_of_logits
from p2pcodistill import HeadLogits
from p2pcodistill.codistiller import Codistiller
from p2pcodistill.core.losses import head_logits
from p2pcodistill.core.losses.head_logits import materialize
from p2pcodistill.errors import ConfigError

NUM_WORDS = 50
TOKENS, TARGETS = torch.randint(NUM_WORDS, (2, 4, 37), generator=torch.Generator().manual_seed(0))
MASK = TOKENS % 3 > 0


class Model(nn.Module):
    def __init__(self, seed: int, *, is_fused: bool) -> None:
        super().__init__()
        torch.manual_seed(seed)
        self.body, self.head, self.is_fused = nn.Embedding(NUM_WORDS, 64), nn.Linear(64, NUM_WORDS), is_fused

    def forward(self, tokens: Tensor) -> Any:
        logits = HeadLogits(self.body(tokens), self.head.weight, self.head.bias, lambda raw: 3 * raw.tanh())
        return logits if self.is_fused else materialize(logits)


@pytest.fixture(autouse=True)
def small_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(head_logits, "_MIN_CHUNK_LOGITS", 7 * NUM_WORDS)


def taught(
    model: Model, config: dict[str, Any], *, is_one_broken: bool = False, **options: Any
) -> Codistiller:
    board, names = MemoryBoard(), ["tokyo", "lima"]
    for seed, name in enumerate(names, 1):
        teacher = Model(seed, is_fused=False)
        Codistiller(teacher, EACH_STEP, exchange=board.exchange(name, []), teachers=[]).publish()
    codistiller = Codistiller(
        model,
        EACH_STEP.model_copy(update=config),
        exchange=board.exchange("berlin", names),
        teachers=[dict.fromkeys(names, 0.5)],
        **options,
    )
    for _ in range(3):
        codistiller.step()
    if is_one_broken:
        codistiller.teacher_models["lima"].body.weight[TOKENS[0, 0]] = torch.nan
    return codistiller


def learnt(
    config: dict[str, Any],
    *,
    is_fused: bool,
    is_cast: bool = False,
    mask: Tensor | None = None,
    **options: Any,
) -> list[Tensor]:
    model = Model(0, is_fused=is_fused)
    codistiller = taught(model, config, **options)
    with torch.autocast("cpu", torch.bfloat16, enabled=is_cast):
        psi = codistiller.loss(model(TOKENS), TOKENS, TARGETS, mask=mask)
    (3 * psi).backward()
    assert psi > 0.01
    return [psi.detach(), *(weight.grad for weight in model.parameters())]


@pytest.mark.parametrize(
    ("config", "options"),
    [
        ({}, {}),
        ({"loss": "soft-cross-entropy", "temperature": 2.0, "aggregation": "mean-logits"}, {"mask": MASK}),
        ({"teacher_batch_share": 0.5}, {}),
        ({"teacher_batch_share": 0.5}, {"mask": MASK}),
        ({"teacher_precision": "int8"}, {}),
        ({"weight": 1.0}, {"is_one_broken": True}),
        ({"loss": "squared-error"}, {}),
        ({}, {"criterion": lambda logits, _: logits.square().mean() * 0}),
    ],
)
def test_loss_and_gradients_are_those_of_whole_logits(
    config: dict[str, Any], options: dict[str, Any]
) -> None:
    torch.testing.assert_close(
        learnt(config, is_fused=True, **options), learnt(config, is_fused=False, **options)
    )


def test_under_autocast_they_differ_by_rounding_only() -> None:
    fused, plain = (learnt({}, is_fused=is_fused, is_cast=True) for is_fused in (True, False))
    for found, expected in zip(fused, plain, strict=True):
        assert found.dtype == torch.float32 and (found - expected).norm() < 0.02 * expected.norm()


def test_a_second_backward_pass_is_refused_instead_of_being_wrong() -> None:
    model = Model(0, is_fused=True)
    psi = taught(model, {}).loss(model(TOKENS), TOKENS, TARGETS)
    psi.backward(retain_graph=True)
    with pytest.raises(RuntimeError, match="HeadLogits"):
        psi.backward()


def test_a_transposed_head_is_refused() -> None:
    with pytest.raises(ConfigError, match=r"\(8, 50\)"):
        HeadLogits(torch.zeros(2, 8), torch.zeros(8, 50))


def test_less_than_half_a_copy_of_the_logits_is_ever_held() -> None:
    assert copies_of_logits(num_words=4000) < 0.5 < 2 < copies_of_logits(num_words=4000, is_fused=False)
    assert copies_of_logits(num_words=4000, trains_head=True) < 0.5 + 0.25, (
        "the head's gradient comes on top, once"
    )


def test_teachers_run_compiled_if_their_forward_is() -> None:
    graphs: list[Any] = []

    @torch.compile(backend=lambda graph, _: graphs.append(graph) or graph.forward)
    def forward(model: nn.Module, tokens: Tensor, state: None) -> tuple[Any, None]:
        return model(tokens), None

    torch.testing.assert_close(learnt({}, is_fused=True, forward=forward), learnt({}, is_fused=False))
    assert 1 <= len(graphs) <= 2, "all teachers share a graph; the first batch also tries one with gradients"
