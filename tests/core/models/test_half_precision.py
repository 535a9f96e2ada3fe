"""Matrices that autocast casts take half the memory in a teacher, which nothing else can tell."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from core.teachers.test_bank import reference_of
from helpers.ranks import fork_ranks, run_ranks
from torch import Tensor, nn
from torch.nn import functional as F

from benchmarks.board import MemoryBoard
from p2pcodistill import CodistillationConfig
from p2pcodistill.codistiller import Codistiller
from p2pcodistill.core.checkpoint.manifest import Version
from p2pcodistill.core.checkpoint.snapshot import take_snapshot
from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.models import device_memory
from p2pcodistill.core.models.forward import forward_stateless
from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.core.teachers.bank import TeacherBank
from p2pcodistill.errors import ConfigError, NoRoomError


class Habits(nn.Module):
    """Autocast casts only `plain` and `kernel` wherever they are used."""

    def __init__(self) -> None:
        super().__init__()
        self.embedding, self.kernel = nn.Embedding(10, 8), nn.Conv1d(8, 8, 1)
        self.plain, self.router, self.normed, self.asked, self.unused = (nn.Linear(8, 8) for _ in range(5))
        self.positions = nn.Parameter(torch.randn(5, 8))
        self.head = nn.Linear(8, 10, bias=False)
        self.head.weight = self.embedding.weight

    def forward(self, tokens: Tensor) -> Tensor:
        hidden = self.plain(self.embedding(tokens) + self.positions)
        hidden = self.kernel(hidden.mT).mT
        with torch.autocast("cpu", enabled=False):
            hidden = self.router(hidden.float())
        hidden = self.normed(hidden) / self.normed.weight.norm()
        return self.head(self.asked((hidden * 1.001).to(self.asked.weight.dtype)))


def attention() -> nn.Module:
    layer = nn.TransformerEncoderLayer(8, 2, 16, batch_first=True)
    return nn.Sequential(nn.Embedding(10, 8), layer, nn.Linear(8, 10))


TOKENS = torch.arange(20).view(4, 5) % 10


def autocast(dtype: torch.dtype | None) -> contextlib.AbstractContextManager[Any]:
    return torch.autocast("cpu", dtype) if dtype else contextlib.nullcontext()


def halved(bank: TeacherBank, name: str = "a") -> set[str]:
    return {key for key, each in bank.teachers[name].part.state().items() if each.dtype == torch.float16}


@torch.no_grad()
def taught(make: Callable[[], nn.Module], dtype: torch.dtype | None) -> tuple[TeacherBank, nn.Module]:
    """A bank that has seen a batch, and a model in float32 with the weights of its teachers."""
    torch.manual_seed(0)
    bank, peer = TeacherBank(make(), ["a", "b"], forward_stateless), make().half().float().eval()
    peer.requires_grad_(False)  # which decides between kernels
    bank.load("a", reference_of(peer), Version(0, 1))
    with autocast(dtype):
        bank.runner.prepare(TOKENS, "a")
    bank.load("b", reference_of(peer), Version(0, 1))
    return bank, peer


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16, None])
def test_only_what_is_always_cast_stays_halved(dtype: torch.dtype | None) -> None:
    bank, _ = taught(Habits, dtype)
    assert halved(bank, "a") == halved(bank, "b") == ({"plain.weight", "kernel.weight"} if dtype else set())


@pytest.mark.parametrize("make", [Habits, attention])
@pytest.mark.parametrize("later", [torch.bfloat16, torch.float16, None])
@torch.no_grad()
def test_no_prediction_changes_by_a_bit(make: Callable[[], nn.Module], later: torch.dtype | None) -> None:
    bank, peer = taught(make, torch.bfloat16)
    for dtype in (torch.bfloat16, later, torch.bfloat16):
        with autocast(dtype):
            found, expected = bank.runner.predict(TOKENS.flip(0), ["a", "b"]), peer(TOKENS.flip(0))
        assert torch.equal(found["a"], expected) and torch.equal(found["b"], expected)


def test_starts_and_the_scripts_models_are_exact() -> None:
    bank, peer = taught(Habits, torch.bfloat16)
    bank.copy_to_student("a")
    shown = bank.models(["b"])["b"]
    bank.rest()
    with autocast(torch.bfloat16):
        bank.runner.predict(TOKENS, ["a", "b"])
    for model in (bank.student.module, shown):
        torch.testing.assert_close(model.state_dict(), peer.state_dict(), rtol=0, atol=0)
    assert halved(bank, "a")


@pytest.mark.parametrize(("dtype", "itemsize"), [(torch.float32, 4), (torch.bfloat16, 2)])
def test_a_matrix_is_kept_as_it_has_travelled(dtype: torch.dtype, itemsize: int) -> None:
    bank, peer = taught(Habits, torch.bfloat16)
    reference, teacher = reference_of(peer), bank.teachers["a"]
    reference.tensors["plain.weight"] = sent = (1e6 * torch.randn(8, 8)).to(dtype)
    bank.load("a", reference, Version(0, 2))
    for _ in range(2):
        assert torch.equal(teacher.module.plain.weight, sent.float())
        assert teacher.rest().plain.weight.itemsize == itemsize and halved(bank) == {"kernel.weight"}


def test_a_model_that_only_runs_compiled_keeps_its_dtype() -> None:
    class Hungry(nn.Linear):
        is_compiled = staticmethod(torch.compile(lambda _: torch.compiler.is_compiling(), backend="eager"))

        def forward(self, tokens: Tensor) -> Tensor:
            if not self.is_compiled(tokens):
                raise torch.OutOfMemoryError
            return super().forward(tokens.float())

    assert not halved(taught(lambda: Hungry(5, 3), torch.bfloat16)[0])


def test_the_students_frozen_weights_and_teachers_that_are_averaged_stay() -> None:
    student = Habits()
    student.plain.requires_grad_(False)
    assert "kernel.weight" in halved(TeacherBank(ModelPart.of(student, "trained"), ["a"], forward_stateless))
    assert {each.dtype for each in student.parameters()} == {torch.float32}
    assert not halved(TeacherBank(Habits(), ["a"], forward_stateless, tries_means=True))


def test_a_validation_without_autocast_is_exact_and_gives_the_memory_back() -> None:
    torch.manual_seed(0)
    student, peer, board, losses = Habits(), Habits().half().float(), MemoryBoard(), []
    board.exchange("a", ()).publish(take_snapshot(peer, 1000))

    def validate(model: nn.Module) -> Tensor:
        losses.append(F.cross_entropy(model(TOKENS).mT, peer(TOKENS).argmax(-1)))
        return losses[-1]

    codistiller = Codistiller(
        student,
        CodistillationConfig(burn_in_steps=0),
        exchange=board.exchange("site", ["a"]),
        teachers=[{"a": 1.0}],
        num_students=0,
        validate=validate,
    )
    for _ in range(12):
        with autocast(torch.bfloat16):
            codistiller.loss(student(TOKENS), TOKENS, TOKENS)
        codistiller.step()
        assert halved(codistiller.context.teachers) == {"plain.weight", "kernel.weight"}
    assert codistiller.teacher_weights and min(losses) < losses[0]


@pytest.mark.parametrize("dtype", [torch.bfloat16, None])
@torch.no_grad()
def test_a_teacher_that_only_fits_halved_is_refused_once_there_is_no_autocast(
    dtype: torch.dtype | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    part = ModelPart.of(nn.Linear(100, 100, bias=False))
    monkeypatch.setattr(device_memory, "spare_bytes", lambda _: 30_000)
    device_memory.require_device_memory(part, "float32", 1, halves=True)
    bank = TeacherBank(part, ["a"], forward_stateless)
    refusal = (
        contextlib.nullcontext() if dtype else pytest.raises(ConfigError, match="teachers need 4e-05 GB")
    )
    with autocast(dtype), refusal:
        bank.runner.prepare(torch.ones(2, 100), "a")


@pytest.mark.parametrize("is_dry", [False, True])
@torch.no_grad()
def test_a_pass_that_takes_another_way_than_the_first_widens_for_good(is_dry: bool) -> None:
    class Moody(nn.Linear):
        def forward(self, tokens: Tensor) -> Tensor:
            with torch.autocast("cpu", enabled=len(tokens) > 1):
                return super().forward(tokens.float())

    bank, peer = taught(lambda: Moody(5, 3), None)

    def run(tokens: Tensor) -> Tensor:
        return bank.runner.dry_run(tokens, "a") if is_dry else bank.runner.predict(tokens, ["a"])["a"]

    with pytest.raises(RuntimeError, match="shapes"):
        run(TOKENS.mT)
    bank.rest()
    assert halved(bank) == {"weight"}, "another fault changes nothing"
    assert torch.equal(run(TOKENS[:1]), peer(TOKENS[:1]))
    bank.rest()
    assert not halved(bank)


@torch.no_grad()
def test_a_matrix_that_is_used_otherwise_on_a_state_is_found_at_the_first_batch() -> None:
    def forward(model: Any, inputs: Tensor, state: Tensor | None) -> tuple[Tensor, Tensor]:
        hidden = model[0](inputs) * (1 if state is None else model[0].weight.norm())
        return model[1](hidden), hidden

    bank = TeacherBank(nn.Sequential(nn.Linear(5, 5), nn.Linear(5, 3)), ["a"], forward)
    with autocast(torch.bfloat16):
        bank.runner.prepare(TOKENS.float(), "a")
    assert halved(bank) == {"1.weight"}


def test_a_wider_checkpoint_is_refused_if_there_is_no_room_for_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(device_memory, "spare_bytes", lambda _: 70_000)
    model = nn.Linear(100, 100, bias=False)
    bank, wide = TeacherBank(model, ["a", "b"], forward_stateless), reference_of(model)
    wide.tensors["weight"] = torch.randn(100, 100)
    for _ in range(2):  # while the first is a candidate, and once it is a teacher
        bank.check("a", wide)
        with pytest.raises(NoRoomError, match="teacher_precision"):
            bank.check("b", wide)
        bank.check("b", reference_of(model))
        bank.load("a", wide, Version(0, 1))


def test_teachers_that_write_text_are_not_halved() -> None:
    codistiller = Codistiller(
        Habits(),
        CodistillationConfig(written_text_weight=1.0),
        exchange=MemoryBoard().exchange("site", ["a"]),
        teachers=[{"a": 1.0}],
        num_students=0,
    )
    assert not halved(codistiller.context.teachers)


def test_ranks_refuse_alike_if_one_has_no_room(tmp_path: Path) -> None:
    run_ranks(__file__, tmp_path)


def _rank_main(rank: int, folder: Path) -> None:
    dist.init_process_group("gloo", init_method=(folder / "store").as_uri(), rank=rank, world_size=2)
    with mock.patch.object(device_memory, "spare_bytes", return_value=(30_000, 90_000)[rank]):
        bank = TeacherBank(nn.Linear(100, 100), ["a"], forward_stateless, ranks=Ranks(dist.group.WORLD))
    with pytest.raises(ConfigError, match="teachers need"), torch.no_grad():
        bank.runner.prepare(torch.ones(2, 100), "a")
    dist.destroy_process_group()


if __name__ == "__main__":
    fork_ranks(_rank_main)
