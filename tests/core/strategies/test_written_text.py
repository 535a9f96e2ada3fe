"""A student learns its teacher's subject from text that the teacher writes. Run as a script, this is two ranks."""

from __future__ import annotations

from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from helpers.ranks import fork_ranks, run_ranks
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.board import MemoryBoard
from p2pcodistill.assembly.config.tasks.language_model import LanguageModelConfig
from p2pcodistill.assembly.joining import make_codistiller
from p2pcodistill.codistiller import Codistiller
from p2pcodistill.core.checkpoint.snapshot import take_snapshot
from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.core.distributed.shards import full_tensor
from p2pcodistill.core.models.forward import forward_stateless
from p2pcodistill.core.teachers.generation import TEMPERATURE, TextRunner
from p2pcodistill.errors import ConfigError
from p2pcodistill.training.tasks.language_model.task import make_model

OWN_BT = torch.arange(36).view(4, 9) % 4
"""The student's text goes round the tokens 0 to 3."""
FOLLOWING = torch.tensor([4, 4, 4, 4, 5, 6, 7, 4])
"""The teacher's goes round 4 to 7."""


def student_of(model: nn.Module, weight: float = 0.2, **options: Any) -> Codistiller:
    """With a teacher that has been loaded."""
    board = options.pop("board", None) or MemoryBoard()
    teacher = nn.Embedding.from_pretrained(8.0 * functional.one_hot(FOLLOWING), freeze=False)
    board.exchange("tokyo", []).publish(take_snapshot(teacher, 99))
    config = CodistillationConfig(burn_in_steps=0, written_text_weight=weight)
    exchange = board.exchange("berlin", ["tokyo"])
    exchange.inbox()  # each rank has a board of its own
    codistiller = make_codistiller(
        model, config, exchange=exchange, teachers=[{"tokyo": 1.0}], outputs="classes", **options
    )
    codistiller.load_state_dict(
        codistiller.state_dict() | {"teachers": {"tokyo": {"version": [0, 99], "state": None}}}
    )
    return codistiller


def bigrams() -> nn.Embedding:
    return nn.Embedding.from_pretrained(torch.zeros(8, 8), freeze=False)


def train(model: nn.Module, codistiller: Codistiller, text_BT: Tensor = OWN_BT) -> None:
    optimizer = torch.optim.Adam(model.parameters(), 0.2)
    for _ in range(40):
        logits_BTV = model(text_BT[:, :-1])
        loss = functional.cross_entropy(logits_BTV.mT, text_BT[:, 1:])
        (loss + codistiller.loss(logits_BTV, text_BT[:, :-1], text_BT[:, 1:])).backward()
        optimizer.step()
        optimizer.zero_grad()
        codistiller.step()


def write(teacher: nn.Module, num_rows: int, num_tokens: int) -> Tensor:
    tokens = [torch.full((num_rows,), 4)]
    while len(tokens) < num_tokens:
        tokens.append(teacher(tokens[-1]).softmax(-1).multinomial(1)[:, 0])
    return torch.stack(tokens, 1)


def knows_both(model: nn.Embedding) -> bool:
    likely = full_tensor(model.weight).softmax(-1) > 0.9
    return likely.nonzero()[:, 1].tolist() == [1, 2, 3, 0, 5, 6, 7, 4]


@pytest.mark.parametrize(("weight", "sampler"), [(0.0, write), (0.2, None), (0.2, write)])
def test_a_teacher_that_is_useless_on_the_own_text_teaches_its_subject(weight: float, sampler: Any) -> None:
    codistiller = student_of(model := bigrams(), weight, write=sampler)
    train(model, codistiller)
    assert not codistiller.teacher_weights
    assert knows_both(model) == bool(weight)


@pytest.mark.parametrize("sampler", [None, write])
def test_a_teacher_that_has_diverged_teaches_nothing(sampler: Any) -> None:
    codistiller = student_of(model := bigrams(), write=sampler)
    codistiller.teacher_models["tokyo"].weight.fill_(torch.nan)
    train(model, codistiller)
    assert model.weight.isfinite().all() and not model.weight[4:].any()


@pytest.mark.parametrize("shift", [1, 2])
def test_a_version_that_has_forgotten_its_own_subject_teaches_nothing(shift: int) -> None:
    codistiller = student_of(model := bigrams(), board=(board := MemoryBoard()))
    train(model, codistiller)
    sound = codistiller.teacher_models["tokyo"].weight.clone()
    for step, weight in ((100, 5 * sound.roll(shift, 0)), (101, sound)):
        board.exchange("tokyo", []).publish(take_snapshot(nn.Embedding.from_pretrained(weight), step))
        for _ in range(20):
            codistiller.step()
        model.weight.data[4:] = 1.0 - torch.eye(8)[4:]
        before = model.weight[4:].clone()
        train(model, codistiller)
        assert knows_both(model) if weight is sound else torch.equal(model.weight[4:], before)


@pytest.mark.parametrize(
    ("forward", "sampler", "num_tokens", "told"),
    [
        (lambda model, ids, _: (model(ids).mean(1), None), None, 8, "causal language models"),
        (lambda model, ids, _: (model(ids).flip(1), None), None, 8, "later tokens"),
        (forward_stateless, None, 200, "without a cache.*write="),
        (forward_stateless, lambda *_: ["text"], 8, "write= has to return"),
        (forward_stateless, lambda _: None, 8, "correct write="),
    ],
)
def test_what_cannot_write_is_refused_at_the_first_batch(
    forward: Any, sampler: Any, num_tokens: int, told: str
) -> None:
    codistiller = student_of(model := bigrams(), forward=forward, write=sampler)
    tokens_BT = torch.arange(2 * num_tokens).view(2, -1) % 8
    with pytest.raises(ConfigError, match=told):
        codistiller.loss(forward(model, tokens_BT, None)[0], tokens_BT)


@pytest.mark.parametrize(("error", "raised"), [(ValueError, ConfigError), (torch.OutOfMemoryError,) * 2])
@pytest.mark.parametrize("where", ["student", "many rows"])
def test_a_whole_step_is_tried_before_any_teacher_has_arrived(where: str, error: Any, raised: Any) -> None:
    def forward(called: nn.Module, tokens_BT: Tensor, _: None) -> tuple[Tensor, None]:
        if called is model if where == "student" else len(tokens_BT) > len(OWN_BT):
            raise error("the cause")
        return called(tokens_BT), None

    codistiller = make_codistiller(
        model := bigrams(),
        CodistillationConfig(written_text_weight=1.0),
        exchange=MemoryBoard().exchange("berlin", ["tokyo"]),
        teachers=[{"tokyo": 1.0}],
        outputs="classes",
        forward=forward,
    )
    with pytest.raises(raised, match="the cause"):
        codistiller.loss(model(OWN_BT), OWN_BT)


def test_no_loss_has_the_spatial_form_which_cuda_refuses_in_deterministic_mode() -> None:
    codistiller = student_of(model := bigrams())
    with mock.patch.object(functional, "cross_entropy", wraps=functional.cross_entropy) as loss:
        codistiller.loss(model(OWN_BT), OWN_BT, OWN_BT)
    assert {call.args[0].ndim for call in loss.call_args_list} == {2}


def test_tokens_are_drawn_by_their_probabilities_and_differ_with_the_batch() -> None:
    logits_V = torch.tensor([0.0, 1.0, -torch.inf, 2.0])
    model = nn.Embedding.from_pretrained(logits_V.expand(4, 4))
    runner = TextRunner(forward_stateless, OWN_BT)
    one, again, other = (runner.sample(model, like, 2000, 0)[:, 1:] for like in (OWN_BT, OWN_BT, OWN_BT // 2))
    expected_V = (logits_V / TEMPERATURE).softmax(0)
    torch.testing.assert_close(one.flatten().bincount() / one.numel(), expected_V, atol=0.015, rtol=0)
    assert torch.equal(one, again)
    assert float((one == other).float().mean()) == pytest.approx(float(expected_V.square().sum()), abs=0.015)


@pytest.mark.parametrize("kind", ["lstm", "layer-norm-lstm", "transformer", "gpt2", "mamba"])
@torch.no_grad()
def test_the_built_in_models_write_with_a_cache_what_they_write_without(kind: str) -> None:
    keys: dict[str, Any] = {"model": kind, "hidden_size": 12}
    if kind in ("gpt2", "mamba"):
        keys = {
            "model": "hugging-face",
            "architecture": kind,
            "architecture_options": {"hidden_size": 12, "num_hidden_layers": 2},
        }
    torch.manual_seed(0)
    model = make_model(LanguageModelConfig(**keys)).eval()
    for weight in model.parameters():
        weight.normal_(std=0.5)
    cached = TextRunner(lambda model, ids, state: model(ids, state), OWN_BT)
    plain = TextRunner(lambda _, ids, __: (model(ids, None)[0], None), OWN_BT)
    assert torch.equal(cached.sample(model, OWN_BT, 4, 0), plain.sample(nn.Module(), OWN_BT, 4, 0))
    assert plain.lacks_cache and not cached.lacks_cache


def test_ranks_with_batches_of_different_shapes_learn_under_ddp_and_fsdp(tmp_path: Path) -> None:
    run_ranks(__file__, tmp_path)


def rank_main(rank: int, folder: Path) -> None:
    from torch.distributed.fsdp import fully_shard

    dist.init_process_group("gloo", init_method=f"file://{folder}/store", rank=rank, world_size=2)
    for wrap in (nn.parallel.DistributedDataParallel, fully_shard):
        wrapped = wrap(model := bigrams())
        codistiller = student_of(model)
        train(wrapped, codistiller, OWN_BT[rank:, rank:])
        assert knows_both(model)
        weights = [torch.empty(8, 8) for _ in range(2)]
        dist.all_gather(weights, full_tensor(model.weight.detach()))
        assert torch.equal(*weights)
        codistiller.close()
    dist.destroy_process_group()


if __name__ == "__main__":
    fork_ranks(rank_main)
