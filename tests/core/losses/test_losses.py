"""The distillation losses, compared with their definitions written out in full."""

from __future__ import annotations

import itertools
from typing import Any

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode

from p2pcodistill.core.config import losses as table
from p2pcodistill.core.config.losses import DistillationLoss
from p2pcodistill.core.losses import distillation as losses
from p2pcodistill.core.losses.distillation import Aggregation, distillation_loss

LOSSES: tuple[DistillationLoss, ...] = ("soft-cross-entropy", "kl", "squared-error")
AGGREGATIONS: tuple[Aggregation, ...] = ("mean-probabilities", "mean-logits", "mean-losses")


@pytest.fixture
def logits() -> tuple[Tensor, list[Tensor]]:
    """The logits of a student and two teachers, with axes (batch, time, classes)."""
    generator = torch.Generator().manual_seed(0)
    return (
        torch.randn(2, 3, 5, generator=generator, requires_grad=True),
        [torch.randn(2, 3, 5, generator=generator, requires_grad=True) for _ in range(2)],
    )


def expected(
    student: Tensor, teachers: list[Tensor], loss: str, aggregation: str, temperature: float
) -> Tensor:
    """psi with weights (0.25, 0.75), computed one position and class at a time."""
    weights = (0.25, 0.75)
    student, teachers = student.double() / temperature, [t.double() / temperature for t in teachers]
    total = torch.zeros((), dtype=torch.float64)
    positions = list(itertools.product(range(2), range(3)))
    for b, t in positions:
        log_q = student[b, t].log_softmax(-1)
        ps = [teacher[b, t].softmax(-1) for teacher in teachers]
        zs = [teacher[b, t] for teacher in teachers]

        def compare(p: Tensor, z: Tensor, log_q: Tensor = log_q, student_z: Tensor = student[b, t]) -> Tensor:
            if loss == "squared-error":
                return ((student_z - z) ** 2).sum() / 5
            cross_entropy = -(p * log_q).sum()
            return cross_entropy + (p * p.log()).sum() if loss == "kl" else cross_entropy

        mean_z = weights[0] * zs[0] + weights[1] * zs[1]
        if aggregation == "mean-losses":
            psi = sum(w * compare(p, z) for w, p, z in zip(weights, ps, zs, strict=True))
        elif aggregation == "mean-logits":
            psi = compare(mean_z.softmax(-1), mean_z)
        else:
            psi = compare(weights[0] * ps[0] + weights[1] * ps[1], mean_z)
        total = total + psi
    return total / len(positions) * temperature**2


@pytest.mark.parametrize("aggregation", AGGREGATIONS)
def test_a_row_in_the_table_is_all_that_a_new_loss_needs(
    logits: tuple[Tensor, list[Tensor]], aggregation: Aggregation, monkeypatch: pytest.MonkeyPatch
) -> None:
    def plain_kl(student_C: Tensor, target_C: Tensor) -> Tensor:
        return (target_C.softmax(-1) * (target_C.log_softmax(-1) - student_C.log_softmax(-1))).sum(-1)

    monkeypatch.setitem(table.LOSSES, "plain-kl", table.Loss(needs_classes=True, at_positions=plain_kl))
    student, teachers = logits
    psi = distillation_loss(
        student, teachers, [0.25, 0.75], loss="plain-kl", aggregation=aggregation, temperature=2.5
    )
    torch.testing.assert_close(psi, expected(student, teachers, "kl", aggregation, 2.5).float())
    with pytest.raises(ValueError, match="two or more classes"):
        distillation_loss(student[..., :1], [teachers[0][..., :1]], [1.0], loss="plain-kl")


@pytest.mark.parametrize("temperature", [1.0, 2.5])
@pytest.mark.parametrize("aggregation", AGGREGATIONS)
@pytest.mark.parametrize("loss", LOSSES)
def test_equals_its_definition(
    logits: tuple[Tensor, list[Tensor]],
    loss: DistillationLoss,
    aggregation: Aggregation,
    temperature: float,
) -> None:
    student, teachers = logits
    psi = distillation_loss(
        student, teachers, [0.25, 0.75], loss=loss, aggregation=aggregation, temperature=temperature
    )
    definition = expected(student, teachers, loss, aggregation, temperature).float()
    torch.testing.assert_close(psi, definition, rtol=1e-5, atol=1e-6)
    assert psi.dtype == torch.float32
    [gradient] = torch.autograd.grad(definition, student)
    psi.backward()
    assert gradient.any()
    torch.testing.assert_close(student.grad, gradient)
    assert all(teacher.grad is None for teacher in teachers)


@pytest.mark.parametrize("aggregation", AGGREGATIONS)
def test_kl_has_the_gradient_of_the_cross_entropy(
    logits: tuple[Tensor, list[Tensor]], aggregation: Aggregation
) -> None:
    student, teachers = logits
    gradients = [
        torch.autograd.grad(
            distillation_loss(student, teachers, [0.5, 0.5], loss=loss, aggregation=aggregation), student
        )[0]
        for loss in ("soft-cross-entropy", "kl")
    ]
    torch.testing.assert_close(gradients[0], gradients[1])


@pytest.mark.parametrize("aggregation", AGGREGATIONS)
@pytest.mark.parametrize("loss", ["kl", "squared-error"])
def test_is_zero_where_all_agree(loss: DistillationLoss, aggregation: Aggregation) -> None:
    logits = torch.randn(4, 6)
    psi = distillation_loss(logits, [logits, logits], [0.4, 0.6], loss=loss, aggregation=aggregation)
    assert abs(psi.item()) < 1e-6


@given(
    st.sampled_from(LOSSES),
    st.sampled_from(AGGREGATIONS),
    st.integers(1, 3),
    st.floats(0.1, 10.0),
    st.floats(0.0, 200.0),
)
def test_is_finite_and_not_negative(
    loss: DistillationLoss, aggregation: Aggregation, num_teachers: int, temperature: float, scale: float
) -> None:
    generator = torch.Generator().manual_seed(1)
    student, *teachers = (scale * torch.randn(3, 7, generator=generator) for _ in range(num_teachers + 1))
    student.requires_grad_()
    psi = distillation_loss(
        student,
        teachers,
        [1 / num_teachers] * num_teachers,
        loss=loss,
        aggregation=aggregation,
        temperature=temperature,
    )
    psi.backward()
    assert torch.isfinite(psi) and psi.item() > -1e-3 * temperature**2
    assert student.grad is not None and torch.isfinite(student.grad).all()


def test_certain_teachers_have_a_finite_divergence() -> None:
    student = torch.zeros(1, 3, requires_grad=True)
    teacher = torch.tensor([[200.0, -200.0, -200.0]])  # probabilities of exactly 0
    psi = distillation_loss(student, [teacher], [1.0], loss="kl")
    torch.testing.assert_close(psi, torch.log(torch.tensor(3.0)))


def test_a_small_divergence_is_precise_with_a_large_vocabulary() -> None:
    generator = torch.Generator().manual_seed(0)
    student = 3 * torch.randn(5, 50_000, generator=generator)
    teacher = student + 0.2 * torch.randn(student.shape, generator=generator)
    log_p, log_q = teacher.double().log_softmax(-1), student.double().log_softmax(-1)
    exact = (log_p.exp() * (log_p - log_q)).sum(-1).mean()
    psi = distillation_loss(student, [teacher], [1.0], loss="kl")
    assert psi.item() == pytest.approx(exact.item(), abs=1e-5)


def test_computes_in_float32_under_autocast() -> None:
    student, teacher = torch.randn(8, 50), torch.randn(8, 50)
    exact = distillation_loss(student, [teacher], [1.0], loss="squared-error")
    with torch.autocast("cpu", torch.bfloat16):
        psi = distillation_loss(student, [teacher], [1.0], loss="squared-error")
        low = distillation_loss(student.bfloat16(), [teacher.bfloat16()], [1.0])
    assert torch.equal(psi, exact)
    assert low.dtype == torch.float32


def test_gradients_in_float16_keep_their_precision() -> None:
    exact = torch.randn(64, 5000).half().float().requires_grad_()
    low, teacher = exact.detach().half().requires_grad_(), torch.randn(64, 5000)
    for student in (exact, low):  # scaled as by a `GradScaler`
        (2.0**16 * distillation_loss(student, [teacher], [1.0], temperature=8.0)).backward()
    assert exact.grad is not None and low.grad is not None
    assert (low.grad - exact.grad).norm() < 1e-3 * exact.grad.norm()


@pytest.mark.parametrize("loss", ["soft-cross-entropy", "kl"])
@pytest.mark.parametrize("shape", [(), (5,), (5, 1), (0,)])
def test_logits_that_are_no_distributions_are_refused(loss: DistillationLoss, shape: tuple[int, ...]) -> None:
    with pytest.raises(ValueError, match="two or more classes"):
        distillation_loss(torch.zeros(shape), [torch.zeros(shape)], [1.0], loss=loss)


@pytest.mark.parametrize("shape", [(), (5,), (5, 1)])
def test_squared_error_compares_any_numbers(shape: tuple[int, ...]) -> None:
    psi = distillation_loss(torch.zeros(shape), [torch.full(shape, 2.0)], [1.0], loss="squared-error")
    assert psi.item() == 4.0


class Operations(TorchDispatchMode):
    """Records the names of all tensor operations, and the size of the largest float32 tensor that they created."""

    def __init__(self) -> None:
        super().__init__()
        self.names: list[str] = []
        self.most_numbers = 0

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        self.names.append(func.name())
        result = func(*args, **(kwargs or {}))
        if isinstance(result, Tensor) and result.dtype == torch.float32:
            self.most_numbers = max(self.most_numbers, result.numel())
        return result


@pytest.mark.parametrize("aggregation", AGGREGATIONS)
@pytest.mark.parametrize("loss", LOSSES)
def test_nothing_waits_for_the_device(
    logits: tuple[Tensor, list[Tensor]], loss: DistillationLoss, aggregation: Aggregation
) -> None:
    student, teachers = logits
    with Operations() as operations:
        distillation_loss(student, teachers, [0.25, 0.75], loss=loss, aggregation=aggregation)
    # Creating a tensor from Python numbers copies it to the device; reading a number from a tensor copies it back.
    assert operations.names
    assert not {"aten::lift_fresh", "aten::_to_copy", "aten::_local_scalar_dense"} & set(operations.names)


@pytest.mark.parametrize("aggregation", AGGREGATIONS)
@pytest.mark.parametrize("loss", LOSSES)
@pytest.mark.parametrize("dtype", [torch.bool, torch.int64])
def test_what_is_masked_has_no_part_in_loss_and_gradient(
    logits: tuple[Tensor, list[Tensor]], loss: DistillationLoss, aggregation: Aggregation, dtype: torch.dtype
) -> None:
    student, teachers = logits
    mask = torch.tensor([[True, True, False], [True, False, False]])
    alone = distillation_loss(
        student[mask],
        [teacher[mask] for teacher in teachers],
        [0.25, 0.75],
        loss=loss,
        aggregation=aggregation,
    )
    (expected_gradient,) = torch.autograd.grad(alone, student)
    padded = student.detach().masked_fill(~mask.unsqueeze(-1), torch.nan).requires_grad_()
    broken = [teacher.masked_fill(~mask.unsqueeze(-1), torch.inf) for teacher in teachers]
    counts = mask.to(dtype)
    psi = distillation_loss(
        padded.masked_fill(~counts.bool()[..., None], 0.0),
        [teacher.masked_fill(~counts.bool()[..., None], 0.0) for teacher in broken],
        [0.25, 0.75],
        loss=loss,
        aggregation=aggregation,
        mask=counts,
    )
    (gradient,) = torch.autograd.grad(psi, padded)
    torch.testing.assert_close(psi, alone)
    torch.testing.assert_close(gradient, expected_gradient)


@pytest.mark.parametrize("loss", LOSSES)
@pytest.mark.parametrize("part_numbers", [1000, 20])
@pytest.mark.parametrize("mask", [None, torch.tensor([[True, False, True], [False, True, True]])])
def test_the_first_rows_are_compared_as_a_slice_would_be(
    loss: DistillationLoss, part_numbers: int, mask: Tensor | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    student, teacher = torch.randn(4, 5, 3, requires_grad=True), torch.randn(2, 3, 5)
    logits = student.movedim(1, -1)
    sliced = distillation_loss(logits[:2], [teacher], [1.0], loss=loss, mask=mask)
    monkeypatch.setattr(losses, "_PART_NUMBERS", (0, part_numbers))
    psi = distillation_loss(logits, [teacher], [1.0], loss=loss, mask=mask, num_rows=2)
    torch.testing.assert_close(psi, sliced)
    torch.testing.assert_close(torch.autograd.grad(psi, student), torch.autograd.grad(sliced, student))


def test_an_empty_batch_has_an_empty_gradient() -> None:
    student = torch.zeros(0, 5, requires_grad=True)
    mask = torch.zeros(0, dtype=torch.bool)
    psi = distillation_loss(student, [torch.zeros(0, 5)], [1.0], mask=mask)
    psi.backward()
    assert psi.item() == 0 and student.grad is not None and student.grad.shape == (0, 5)


def test_second_derivatives_are_refused() -> None:
    student = torch.randn(2, 5, requires_grad=True)
    psi = distillation_loss(student, [torch.randn(2, 5)], [1.0])
    with pytest.raises(RuntimeError, match="cannot be differentiated twice"):
        torch.autograd.grad(psi, student, create_graph=True)


def test_where_all_is_masked_there_is_nothing_to_learn() -> None:
    student = torch.randn(2, 5, requires_grad=True)
    psi = distillation_loss(student, [torch.randn(2, 5)], [1.0], mask=torch.zeros(2, dtype=torch.bool))
    psi.backward()
    assert psi.item() == 0
    assert student.grad is not None and not student.grad.any()


@pytest.mark.parametrize("loss", ["soft-cross-entropy", "kl"])
def test_a_large_vocabulary_is_worked_on_in_parts(
    loss: DistillationLoss, monkeypatch: pytest.MonkeyPatch
) -> None:
    student, *teachers = (torch.randn(7, 9, 50).bfloat16() for _ in range(3))
    student.requires_grad_()
    results = []
    for numbers in (10**6, 520):
        monkeypatch.setattr(losses, "_PART_NUMBERS", (0, numbers))
        with Operations() as operations:
            psi = distillation_loss(student, teachers, [0.25, 0.75], loss=loss, temperature=2.0)
            results.append((psi.detach(), *torch.autograd.grad(psi, student)))
        assert operations.most_numbers == min(63, numbers // 50) * 50
    assert results[1][1].dtype == torch.bfloat16
    torch.testing.assert_close(results[0], results[1])


def test_names_the_shapes_that_differ() -> None:
    with pytest.raises(ValueError, match=r"\(2, 4\).*\(2, 5\)"):
        distillation_loss(torch.zeros(2, 5), [torch.zeros(2, 4)], [1.0])


@pytest.mark.parametrize("gap", [0.3, 0.03])
@pytest.mark.parametrize("lead", [0.0, 10.0], ids=["unsure", "sure"])
def test_the_gradient_of_many_logits_in_bfloat16_is_only_rounded_at_the_end(lead: float, gap: float) -> None:
    """Probabilities in bfloat16 would have few digits left for the difference between models that agree."""
    torch.manual_seed(0)
    logits = 2 * torch.randn(64, 2048).index_fill_(1, torch.tensor(0), lead / 2)
    student, teacher = (
        logits.bfloat16().requires_grad_(),
        (logits + gap * torch.randn_like(logits)).bfloat16(),
    )
    psi = distillation_loss(student, [teacher], [1.0])
    exact = student.double()
    expected_psi = torch.nn.functional.cross_entropy(exact, teacher.double().softmax(-1))
    (gradient,), (expected,) = torch.autograd.grad(psi, student), torch.autograd.grad(expected_psi, exact)
    assert psi.item() == pytest.approx(expected_psi.item(), rel=1e-3)
    assert (gradient - expected).norm() < 2**-8 * expected.norm()
