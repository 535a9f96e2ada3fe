"""Teachers get the loop's rearrangement of the logits, a dictionary of inputs, and may return anything if not distilled."""

from __future__ import annotations

import copy
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from core.strategies.test_further_inputs import Further
from core.teachers.pupils import AVERAGES, ROWS, taught
from core.validation.test_fit import Site, model
from helpers.ranks import fork_ranks, run_ranks
from torch import Tensor, nn
from torch.distributed.fsdp import fully_shard
from torch.nn import functional

from benchmarks.board import MemoryBoard
from p2pcodistill import CodistillationConfig, Codistiller, Strategy
from p2pcodistill.core.checkpoint.snapshot import take_snapshot
from p2pcodistill.core.models.rearrangement import rearrangements_of
from p2pcodistill.core.strategies.base import Batch
from p2pcodistill.core.strategies.distillation.comparison import TeacherComparison
from p2pcodistill.core.telemetry.training_events import TeachersWeighed, WeightsAveraged, WorkerWarned
from p2pcodistill.errors import ConfigError

Change = Callable[[Tensor], Tensor]
LOOPS: dict[str, tuple[Change, int]] = {
    "view": (lambda out: out.reshape(-1, 4), -1),
    "transpose": (lambda out: out.transpose(0, 1), -1),
    "transpose and flatten": (lambda out: out.transpose(-2, -3).contiguous().flatten(0, 1), -1),
    "classes second": (lambda out: out.mT, 1),
    "permute": (lambda out: out.permute(1, -1, 0), 1),
    "flatten and T": (lambda out: out.flatten(0, 1).t(), 0),
    "shift": (lambda out: out[:, :-1].reshape(-1, 4), -1),
    "last position": (lambda out: out[:, -1], -1),
    "log-softmax between": (lambda out: out.transpose(0, 1).log_softmax(-1).flatten(0, 1), -1),
    "none": (lambda out: out, -1),
}
"""Each with its class axis."""


class Tagger(nn.Module):
    """From tokens (batch, time) to logits (batch, time, 4). It may compute with the time first."""

    def __init__(self, seed: int, *, transposes: bool = False) -> None:
        super().__init__()
        torch.manual_seed(seed)
        self.embedding, self.dropout, self.head = nn.Embedding(50, 16), nn.Dropout(0.2), nn.Linear(16, 4)
        self.transposes = transposes
        self.half().float()  # as a teacher travels

    def forward(self, tokens: Tensor, scale: float = 1.0) -> Tensor:
        logits: Tensor = scale * self.head(
            self.dropout(self.embedding(tokens.T if self.transposes else tokens))
        )
        return logits.transpose(0, 1) if self.transposes else logits


def tokens_of(*shape: int) -> Tensor:
    return torch.randint(50, shape, generator=torch.Generator().manual_seed(sum(shape)))


def psi(logits: Tensor, theirs: Tensor, axis: int = -1) -> Any:
    return pytest.approx(-(theirs.softmax(axis) * logits.log_softmax(axis)).sum(axis).mean().item(), rel=1e-4)


@pytest.mark.parametrize("transposes", [False, True], ids=["plain model", "model that transposes"])
@pytest.mark.parametrize("first_shape", [(3, 5), (4, 4), (1, 5)], ids=str)
@pytest.mark.parametrize("name", LOOPS)
def test_teachers_get_the_same_rearrangement(name: str, first_shape: Any, transposes: bool) -> None:
    (loop, axis), student, teacher = LOOPS[name], Tagger(0, transposes=transposes), Tagger(1).eval()
    events: list[Any] = []
    strategies = [further := Further(tokens_of(2, 7))]
    codistiller = taught(
        student, teacher, outputs="classes", class_axis=axis, strategies=strategies, events=events
    )
    for shape in [first_shape, (6, 6), (4, 4), (2, 3)] + 8 * [(5, 5)]:
        codistiller.loss(logits := loop(student(tokens := tokens_of(*shape))), tokens)
        assert codistiller.last_distillation_loss.item() == psi(logits, loop(teacher(tokens)), axis)
        codistiller.step()
    assert not [event for event in events if isinstance(event, WorkerWarned)]
    student.eval()
    codistiller.loss(loop(student(tokens)), tokens)
    assert further.term.item() == psi(loop(student(further.inputs)), loop(teacher(further.inputs)), axis)


@pytest.mark.parametrize(
    ("change", "shape", "axis", "source"),
    [
        (lambda out: out.permute(0, 2, 3, 1).reshape(-1, 3), (2, 3, 4, 5), -1, 1),
        (lambda out: out.flatten(2), (2, 3, 4, 5), 1, 1),
        (lambda out: out[:, 0].mT, (2, 3, 4, 5), 1, 3),
        (lambda out: out.view(-1, 5), (2, 15), -1, 1),
        (lambda out: out.squeeze(0), (1, 3, 4), 0, 1),
    ],
)
def test_the_class_axis_is_traced_back_to_the_model(
    change: Change, shape: Any, axis: int, source: int
) -> None:
    outputs = torch.randn(shape, requires_grad=True)
    *_, longest = rearrangements_of(change(outputs))
    assert torch.equal(longest(outputs), change(outputs)) and longest.source_axis(axis) % len(shape) == source


class Sequences(Site):
    """Its model sees 8 positions of 8 or more examples, and its loop passes `loop` of the outputs."""

    def __init__(self, loop: Change, of_targets: Change, **options: Any) -> None:
        self.loop, self.of_targets = loop, of_targets
        super().__init__(model(1), {"better": model(3), "wrong": model(-3)}, forward=None, **options)

    def draw(self, size: int) -> tuple[Tensor, Tensor]:
        inputs, targets = super().draw(size)
        return inputs.view(-1, 8, 4), targets.view(-1, 8)

    def loss(self, inputs: Tensor, targets: Any) -> Tensor:
        self.logits = self.loop(self.student(inputs))
        return self.codistiller.loss(self.logits, inputs, self.of_targets(targets))


@pytest.mark.usefixtures("any_confidence")
@pytest.mark.parametrize("source", ["validation", "own validation", "training"])
@pytest.mark.parametrize(
    ("loop", "of_targets", "axis"),
    [
        (lambda out: out.transpose(0, 1).reshape(-1, 4), lambda targets: targets.T.flatten(), -1),
        (lambda out: out.mT, lambda targets: targets, 1),
    ],
    ids=["transposed and flat", "classes second"],
)
def test_the_weights_are_fitted_as_without_it(
    loop: Change, of_targets: Change, axis: int, source: str
) -> None:
    def weights(loop: Change, of_targets: Change, axis: int) -> dict[str, float]:
        def validate(net: nn.Module) -> Tensor:
            return functional.cross_entropy(net(held_out[0]).mT, held_out[1])

        site = Sequences(
            loop, of_targets, class_axis=axis, validate=validate if source == "own validation" else None
        )
        held_out = site.draw(1024)
        site.train(40, validates=source == "validation")
        assert site.all(TeachersWeighed)[-1].batches.removeprefix("repeated ") == source
        assert source == "training" or not site.all(WorkerWarned)
        return site.weights

    plain = weights(lambda out: out, lambda targets: targets, -1)
    assert weights(loop, of_targets, axis) == pytest.approx(plain) and plain["better"] > 0 == plain["wrong"]


@pytest.mark.usefixtures("any_confidence")
def test_temperatures_and_a_prior_are_followed_through_it() -> None:
    def loop(out: Tensor) -> Tensor:
        return 0.7 * (out * torch.linspace(0.8, 1.2, 4) + torch.arange(4) / 4).transpose(0, 1).flatten(0, 1)

    site = Sequences(loop, lambda targets: targets.T.flatten()).train(40)
    site.loss(*(batch := site.draw(64)))
    assert site.codistiller.last_distillation_loss.item() == psi(site.logits, loop(model(3)(batch[0])))


def test_the_frozen_teacher_of_a_global_model_gets_it_too() -> None:
    student, frozen, loop = Tagger(0), Tagger(1).eval(), LOOPS["transpose and flatten"][0]
    comparison = TeacherComparison(
        Codistiller(student, CodistillationConfig(), exchange=None, teachers=[]).context
    )
    batch = Batch(logits := loop(student(tokens := tokens_of(5, 5))), tokens, None, None)
    assert comparison.psi_of_copy(frozen, batch, None)[0].item() == psi(logits, loop(frozen(tokens)))


def test_a_share_of_the_batch_needs_the_batch_first() -> None:
    student, teacher, tokens = Tagger(0), Tagger(1).eval(), tokens_of(4, 4)
    codistiller = taught(
        student, teacher, settings={"teacher_batch_share": 0.5}, outputs="classes", class_axis=1
    )
    term = codistiller.loss(logits := student(tokens).mT, tokens)
    assert term.item() == psi(logits[:2], teacher(tokens[:2]).mT, 1)
    codistiller = taught(student, teacher, settings={"teacher_batch_share": 0.5})
    with pytest.raises(ConfigError, match="teacher_batch_share"):
        codistiller.loss(student(tokens).transpose(0, 1), tokens)


@pytest.mark.parametrize("name", ["view", "permute"])
def test_a_rearrangement_that_the_graph_hides_stops_with_a_forward_that_works(name: str) -> None:
    (loop, axis), student, teacher, tokens = LOOPS[name], Tagger(0), Tagger(1).eval(), tokens_of(3, 5)
    logits = loop(student(tokens)).detach().requires_grad_()
    with pytest.raises(ConfigError, match="forward=lambda") as caught:
        taught(student, teacher, outputs="classes", class_axis=axis).loss(logits, tokens)
    forward = eval(re.findall("forward=(lambda.*)", str(caught.value))[0])
    term = taught(student, teacher, outputs="classes", class_axis=axis, forward=forward).loss(logits, tokens)
    assert term.item() == psi(logits, loop(teacher(tokens)), axis)


@pytest.mark.parametrize(
    "hide",
    [
        lambda out: out.detach().requires_grad_().flatten(0, 1),
        lambda out: out.div_(2),
        lambda out: out.index_fill_(2, torch.tensor(0), -1e4),
    ],
    ids=["as in compiled code", "divided in place", "masked in place"],
)
def test_a_hidden_transposition_of_equal_axes_stops_within_the_first_updates(hide: Change) -> None:
    codistiller = before_any_teacher(student := Tagger(0))
    with pytest.raises(ConfigError, match=re.escape("(model(inputs).transpose(0, 1), None)")):
        for size in range(5, 15):
            codistiller.loss(hide(student(tokens := tokens_of(size, size)).transpose(0, 1)), tokens)
            codistiller.step()


def before_any_teacher(student: nn.Module) -> Codistiller:
    exchange = MemoryBoard().exchange("b", ["a"])
    return Codistiller(
        student, CodistillationConfig(), exchange=exchange, teachers=[{"a": 1.0}], outputs="classes"
    )


def test_the_values_of_the_logits_play_no_part() -> None:
    student, teacher, tokens = Tagger(0), Tagger(1).eval(), tokens_of(5, 5)
    nn.init.zeros_(student.head.weight)
    term = taught(student, teacher).loss(logits := student(tokens).transpose(0, 1), tokens)
    assert term.item() == psi(logits, teacher(tokens).transpose(0, 1))


@pytest.mark.parametrize("transposes", [False, True])
@pytest.mark.parametrize("name", ["transpose", "none"])
def test_a_student_that_cannot_run_twice_shows_it_in_its_next_pass(name: str, transposes: bool) -> None:
    loop, student, teacher = LOOPS[name][0], Tagger(0, transposes=transposes), Tagger(1).eval()
    student.embedding.max_norm = 100.0
    early, codistiller = before_any_teacher(student), taught(student, teacher, outputs="classes")
    for size in range(5, 15):
        early.loss(logits := loop(student(tokens := tokens_of(size, size))), tokens)
        early.step()
        term = codistiller.loss(logits, tokens)
        is_open = size == 5 and (transposes or name == "transpose")
        assert term.item() == psi(logits, logits if is_open else loop(teacher(tokens)))
    assert not student._forward_hooks


def test_a_slice_of_the_batch_does_not_cut_further_inputs() -> None:
    student, teacher = Tagger(0).eval(), Tagger(1).eval()
    codistiller = taught(
        student, teacher, outputs="classes", strategies=[further := Further(tokens_of(9, 5))]
    )
    codistiller.loss(student(tokens := tokens_of(4, 5))[:2], tokens)
    assert further.term.item() == psi(student(further.inputs), teacher(further.inputs))


# --- dictionaries ----------------------------------------------------------------------------------------------------------


class TakesDict(Tagger):
    """Its parameter has the name of an entry."""

    def forward(self, tokens: Any, scale: float = 1.0) -> Tensor:
        return super().forward(tokens["tokens"]) if isinstance(tokens, dict) else torch.zeros(())


@pytest.mark.parametrize("kind", [Tagger, TakesDict])
def test_a_dictionary_is_unpacked_unless_the_model_takes_it_whole(kind: type[Tagger]) -> None:
    student, teacher, batch = kind(0), kind(1).eval(), {"tokens": tokens_of(3, 5), "scale": 2.0}
    codistiller = taught(student, teacher)
    logits, theirs = (net(**batch) if kind is Tagger else net(batch) for net in (student, teacher))
    assert [codistiller.loss(logits, batch).item() for _ in range(2)] == 2 * [psi(logits, theirs)]


def test_a_dictionary_with_further_entries_needs_a_forward() -> None:
    batch = {"tokens": tokens_of(3, 5), "name": "first"}
    with pytest.raises(ConfigError, match="forward="):
        taught(student := Tagger(0)).loss(student(batch["tokens"]), batch)


# --- outputs="none" --------------------------------------------------------------------------------------------------------


class Returning(nn.Linear):
    def __init__(self, pack: Callable[[Tensor], Any]) -> None:
        super().__init__(3, 3)
        self.pack = pack

    def forward(self, rows: Tensor) -> Any:
        return self.pack(super().forward(rows))


PACKS: dict[str, Callable[[Tensor], Any]] = {
    "tuple": lambda out: (out[:, :1], out, out.sum()),
    "boxes": lambda out: [{"boxes": out[:0], "labels": out[0].long()}, {"boxes": out[:2]}],
    "object": lambda out: torch.distributions.Normal(out, 1.0),
    "nothing": lambda out: None,
}


@pytest.mark.parametrize("passes", ["a tensor", "all outputs"])
@pytest.mark.parametrize("name", PACKS)
def test_without_outputs_a_model_may_return_anything(name: str, passes: str) -> None:
    assert has_averaged(PACKS[name], lambda net: net(ROWS) if passes == "all outputs" else net.bias.sum())


def test_without_outputs_the_criterion_gets_the_part_that_the_loop_passes() -> None:
    assert has_averaged(PACKS["tuple"], lambda net: net(ROWS)[1], criterion=functional.mse_loss)


def test_without_outputs_a_criterion_needs_a_forward_if_several_parts_fit() -> None:
    with pytest.raises(ConfigError, match=r"2 tensors.*forward="):
        has_averaged(lambda out: (-out, out), lambda net: net(ROWS)[1], criterion=functional.mse_loss)


def test_without_outputs_the_targets_count_as_tokens() -> None:
    student = Returning(lambda out: {"loss": out.sum(), "rows": out})
    codistiller = taught(student, settings=AVERAGES, outputs="none", strategies=[Strategy()])
    before = codistiller.num_tokens
    codistiller.loss(student(ROWS), ROWS, torch.zeros(6, dtype=torch.int64))
    codistiller.step()
    assert codistiller.num_tokens - before == 6


def test_without_outputs_a_mean_whose_outputs_are_not_finite_is_refused() -> None:
    def pack(out: Tensor) -> Any:
        return (out, {"late": out[0] * (1.0 if torch.is_grad_enabled() else torch.nan)})

    assert not has_averaged(pack, lambda net: net.bias.sum())


def has_averaged(pack: Callable[[Tensor], Any], logits_of: Callable[[Any], Any], **options: Any) -> bool:
    torch.manual_seed(0)
    student, events = Returning(pack), []
    teacher = copy.deepcopy(student)
    teacher.bias.data += 0.01
    codistiller = taught(student, teacher, settings=AVERAGES, outputs="none", events=events, **options)
    for _ in range(20):
        assert codistiller.loss(logits_of(student), ROWS, ROWS) == 0
        codistiller.step()
    return any(isinstance(event, WeightsAveraged) for event in events)


# --- on two ranks ----------------------------------------------------------------------------------------------------------


def rank_main(rank: int, folder: Path) -> None:
    dist.init_process_group("gloo", init_method=f"file://{folder}/store", rank=rank, world_size=2)
    loop, teacher = LOOPS["transpose and flatten"][0], Tagger(1).eval()
    batch = {"tokens": tokens_of(5, 5 + rank)}  # only the first rank's axes are equally long
    for wrap in (
        nn.parallel.DistributedDataParallel,
        lambda net: fully_shard([fully_shard(net.head), net][1]),
    ):
        (board := MemoryBoard()).exchange("a", []).publish(take_snapshot(teacher, 9))
        (exchange := board.exchange("b", ["a"])).inbox()
        config = CodistillationConfig(burn_in_steps=0, weight=1.0, agreement_interval_steps=1)
        codistiller = Codistiller(
            student := wrap(Tagger(0)), config, exchange=exchange, teachers=[{"a": 1.0}]
        )
        for _ in range(4):
            term = codistiller.loss(logits := loop(student(**batch)), batch)
            (term + logits.sum()).backward()
            codistiller.step()
        assert term.item() == psi(logits, loop(teacher(**batch)))
        codistiller.close()
    dist.barrier()
    dist.destroy_process_group()


@pytest.mark.slow
def test_ddp_and_fsdp2_take_keywords_and_transposed_logits(tmp_path: Path) -> None:
    run_ranks(__file__, tmp_path)


if __name__ == "__main__":
    fork_ranks(rank_main)
