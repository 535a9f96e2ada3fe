"""A fitted weight counts against the gradient that the script's own loss really sends to the outputs."""

from __future__ import annotations

import gc
import weakref
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from core.validation.test_fit import Site, model
from helpers.ranks import fork_ranks, run_ranks
from torch import Tensor, nn
from torch.nn import functional as F

from p2pcodistill import HeadLogits, TeacherLoss
from p2pcodistill.core.losses.balance import MAX_RATIO, GradientBalancer, plain_norm
from p2pcodistill.core.losses.outputs import OutputSpec

pytestmark = pytest.mark.usefixtures("any_confidence")

PLAIN = {"classes": F.cross_entropy, "multi-label": F.binary_cross_entropy_with_logits, "numbers": F.mse_loss}


def taught(kind: str = "classes", **options: Any) -> Site:
    """Its teacher has earned a weight of 2, and pulls more gently than the labels."""
    site = Site(model(1), {"b": model(1.5)}, kind, **options).train(12)
    assert site.codistiller.teacher_weights
    return site


def gradient(site: Site, loss: Tensor) -> Tensor:
    return torch.autograd.grad(loss, site.student.weight)[0]


def parts(site: Site, inputs: Tensor, targets: Tensor) -> tuple[Tensor, Tensor]:
    """The gradients of a plain mean loss, and of the term in a backward pass of its own."""
    own = gradient(site, PLAIN[site.kind](site.student(inputs), targets))
    return own, gradient(site, site.loss(inputs, targets))


@pytest.mark.parametrize("kind", PLAIN)
@pytest.mark.parametrize(
    ("of_own", "of_term", "expected"),
    [(1, 1, 1), (1 / 8, 1, 1 / 8), (1 / 8, 1 / 8, 1 / 8), (1, 0.1, 0.1), (64, 1, 1), (2**13, 2**16, 2**13)],
)
def test_the_smaller_factor_counts_once(kind: str, of_own: float, of_term: float, expected: float) -> None:
    site = taught(kind)
    inputs, targets = site.draw(64)
    own, theirs = parts(site, inputs, targets)
    logits = site.student(inputs)
    term = site.codistiller.loss(logits, inputs, targets)
    found = gradient(site, of_own * PLAIN[kind](logits, targets) + of_term * term)
    assert theirs.norm() > 0.1 * own.norm()
    torch.testing.assert_close((found - of_own * own) / expected, theirs, rtol=0.01, atol=1e-4)


@pytest.mark.parametrize(
    "passed",
    [
        lambda logits: logits[:],
        lambda logits: logits[None].transpose(1, 2).contiguous()[0].T,
        lambda logits: logits.double()[torch.arange(len(logits))],
        lambda logits: logits.log_softmax(1),
    ],
)
def test_the_scripts_gradient_is_found_behind_slices_and_casts(passed: Callable[[Tensor], Tensor]) -> None:
    site = taught()
    inputs, targets = site.draw(64)
    own, theirs = parts(site, inputs, targets)
    logits = site.student(inputs)
    loss = F.cross_entropy(logits, targets) / 8 + site.codistiller.loss(passed(logits), inputs, targets)
    torch.testing.assert_close(8 * gradient(site, loss), own + theirs)


def balanced(outputs: OutputSpec, logits: Tensor, labels: Tensor, psi: Callable[[Tensor], Tensor]) -> Tensor:
    meeting = GradientBalancer().meeting(outputs, logits, labels)
    return meeting.watch(psi(meeting.apart(logits)))


@pytest.mark.parametrize("change", [lambda outputs: 16 * outputs, lambda outputs: outputs / 4 - 1])
def test_the_script_may_change_the_outputs_once_for_each_loss(change: Callable[[Tensor], Tensor]) -> None:
    torch.manual_seed(0)
    leaf, targets, soft = (
        torch.randn(32, 4).requires_grad_(),
        torch.randint(4, (32,)),
        torch.full((32, 4), 0.25),
    )
    outputs = leaf @ torch.eye(4)
    term = balanced(
        OutputSpec("classes"), change(outputs), targets, lambda logits: F.cross_entropy(logits, soft)
    )
    (found,) = torch.autograd.grad(F.cross_entropy(change(outputs), targets) / 8 + term, leaf)
    (expected,) = torch.autograd.grad(
        sum(F.cross_entropy(change(leaf), each) for each in (targets, soft)), leaf
    )
    torch.testing.assert_close(8 * found, expected)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("skill", [2, 4])
def test_log_probabilities_are_held_like_logits(skill: float, dtype: torch.dtype) -> None:
    def gradient_with(end: Callable[[Tensor], Tensor], own: Callable[..., Tensor]) -> Tensor:
        leaf, targets, soft = (
            (skill * torch.eye(4)).requires_grad_(),
            torch.arange(4),
            torch.full((4, 4), 0.25),
        )
        logits = end((leaf @ torch.eye(4)).to(dtype))
        term = balanced(
            OutputSpec("classes"), logits, targets, lambda given: F.cross_entropy(given.float(), soft)
        )
        return torch.autograd.grad(own(logits.float(), targets) / 8 + term, leaf)[0]

    found = gradient_with(lambda logits: logits.log_softmax(1), F.nll_loss)
    expected = gradient_with(lambda logits: logits, F.cross_entropy)
    assert (found - expected).norm() < 0.2 * expected.norm()


def test_a_small_gradient_of_the_script_is_not_lost_in_16_bits() -> None:
    def gradient_in(dtype: torch.dtype, of_own: float) -> Tensor:
        torch.manual_seed(0)
        leaf, targets, theirs = torch.ones(256, requires_grad=True), *(1000 * torch.randn(2, 256))
        outputs = (leaf @ torch.eye(256)).to(dtype)
        term = balanced(
            OutputSpec("numbers"), outputs, targets, lambda given: F.mse_loss(given.float(), theirs)
        )
        return torch.autograd.grad(term + (F.l1_loss(outputs.float(), targets) if of_own else 0), leaf)[0]

    for of_own in (1, 0):
        expected = gradient_in(torch.float32, of_own)
        assert (gradient_in(torch.bfloat16, of_own) - expected).norm() < 0.02 * expected.norm()


@pytest.mark.parametrize("has_own", [True, False])
@pytest.mark.parametrize("place", ["leaf", "inner", "inner, with what is before it", "before a cast"])
def test_autograd_grad_finds_the_teachers_at_the_logits_in_16_bits(place: str, has_own: bool) -> None:
    def gradient_in(dtype: torch.dtype) -> Tensor:
        torch.manual_seed(0)
        leaf, targets, soft = torch.randn(32, 4), torch.randint(4, (32,)), torch.rand(32, 4).softmax(1)
        leaf = leaf.to(dtype).requires_grad_()
        logits = leaf if place == "leaf" else leaf @ torch.eye(4, dtype=dtype)
        given = logits.float() if place == "before a cast" else logits
        term = balanced(
            OutputSpec("classes"), given, targets, lambda each: F.cross_entropy(each.float(), soft)
        )
        loss = term + F.cross_entropy(logits.float(), targets) / 8 if has_own else term
        found = torch.autograd.grad(loss, [logits, leaf] if "with" in place else logits)[0].float()
        exact = logits.detach().float().requires_grad_()
        own, theirs = (F.cross_entropy(exact, each) for each in (targets, soft))
        (expected,) = torch.autograd.grad((own + theirs) / 8 if has_own else theirs, exact)
        return (found - expected).norm() / expected.norm()

    assert gradient_in(torch.float32) < 1e-5 and gradient_in(torch.bfloat16) < 0.01


@pytest.mark.parametrize("has_own", [True, False])
def test_a_term_in_16_bits_can_be_differentiated_twice(has_own: bool) -> None:
    def second_gradient(dtype: torch.dtype) -> Tensor:
        torch.manual_seed(0)
        leaf, targets = torch.randn(32, 4, requires_grad=True), torch.randint(4, (32,))
        logits = (2 * leaf).to(dtype)
        term = balanced(OutputSpec("classes"), logits, targets, lambda each: each.square().mean())
        loss = term + F.cross_entropy(logits.float(), targets) / 8 if has_own else term
        (first,) = torch.autograd.grad(loss, leaf, create_graph=True)
        return torch.autograd.grad(first.square().sum(), leaf)[0]

    expected = second_gradient(torch.float32)
    assert (second_gradient(torch.bfloat16) - expected).norm() < 0.02 * expected.norm()


def test_a_leaf_that_outlasts_its_batch_keeps_no_hook() -> None:
    leaf, targets = torch.randn(8, 4).requires_grad_(), torch.randint(4, (8,))
    term = balanced(OutputSpec("classes"), leaf, targets, lambda given: given.square().mean())
    assert leaf._backward_hooks
    del term
    assert not leaf._backward_hooks


def test_an_absolute_error_is_not_drowned_by_a_squared_one() -> None:
    site = taught("numbers")
    inputs, targets = (1000 * each for each in site.draw(64))
    outputs = site.student(inputs)
    own = torch.autograd.grad(F.l1_loss(outputs, targets), outputs)[0]
    loss = F.l1_loss(outputs, targets) + site.codistiller.loss(outputs, inputs, targets)
    site.student.zero_grad()
    loss.backward()
    theirs = site.student.weight.grad - own.T @ inputs
    assert 0.1 < theirs.norm() / (own.T @ inputs).norm() < 1


@pytest.mark.parametrize("has_targets", [True, False])
def test_a_student_that_knows_its_rows_gets_no_shock(has_targets: bool) -> None:
    site = taught()
    inputs = torch.eye(4)
    logits, targets = 12 * site.student(inputs), torch.arange(4)
    own = gradient(site, F.cross_entropy(12 * site.student(inputs), targets))
    term = site.codistiller.loss(logits, inputs, targets if has_targets else None)
    found = gradient(site, F.cross_entropy(logits, targets) + term)
    assert (found - own).norm() / own.norm() == pytest.approx(MAX_RATIO, rel=0.02)


def test_a_term_whose_gradient_meets_no_other_stays_and_one_that_is_dropped_teaches_nothing() -> None:
    site = taught()
    inputs, targets = site.draw(64)
    own, theirs = parts(site, inputs, targets)
    logits = site.student(inputs)
    expected = 2 * F.cross_entropy(site.student(inputs), model(1.5)(inputs).softmax(1))
    torch.testing.assert_close(theirs, gradient(site, expected))

    term = site.codistiller.loss(logits, inputs, targets)
    (F.cross_entropy(logits, targets) / 8).backward(retain_graph=True)
    torch.testing.assert_close(site.student.weight.grad, own / 8)
    term.backward()
    torch.testing.assert_close(site.student.weight.grad, own / 8 + theirs)

    logits, missing = site.student(inputs), torch.full_like(targets, -100)
    term = site.codistiller.loss(logits, inputs, missing, mask=torch.ones(64))
    torch.testing.assert_close(
        gradient(site, F.cross_entropy(logits, missing, reduction="sum") + term), theirs
    )


def test_the_targets_of_an_undeclared_regression_are_not_taken_for_distributions() -> None:
    def single(skill: float) -> nn.Module:
        return nn.Sequential(model(skill), nn.Flatten(0))

    site = Site(single(1), {"b": single(1.5)}, None, config={"loss": "squared-error"}, criterion=F.mse_loss)
    inputs = torch.randn(64, 4)
    site.train(12, validates=False, batch=(inputs, 3 * inputs.flatten()))
    assert site.loss(inputs, 3 * inputs.flatten()) > 0


class Squares(TeacherLoss):
    def distil(self, batch: Any, predictions: Any, weights: Any) -> Tensor:
        return F.mse_loss(batch.logits, predictions[0])


@pytest.mark.parametrize("options", [{"weight": 1.0}, {"strategies": [Squares()]}])
def test_a_fixed_weight_and_a_scripts_loss_keep_their_formula(options: dict[str, Any]) -> None:
    site = taught(**options)
    inputs, targets = site.draw(64)
    own, theirs = parts(site, inputs, targets)
    logits = site.student(inputs)
    loss = F.cross_entropy(logits, targets) / 8 + site.codistiller.loss(logits, inputs, targets)
    torch.testing.assert_close(gradient(site, loss), own / 8 + theirs)


@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16])
def test_under_autocast_and_a_scaler(dtype: torch.dtype) -> None:
    site, scaler = taught(), torch.amp.GradScaler("cpu")
    inputs, targets = site.draw(64)
    own, theirs = parts(site, inputs, targets)
    with torch.autocast("cpu", dtype):
        logits = site.student(inputs)
        loss = F.cross_entropy(logits, targets) / 8 + site.codistiller.loss(logits, inputs, targets)
    found = 8 * gradient(site, scaler.scale(loss)) / scaler.get_scale()
    assert (found - own - theirs).norm() < 0.03 * (own + theirs).norm()


@pytest.mark.in_ci("True")
@pytest.mark.parametrize("compiles_step", [False, True])
@pytest.mark.filterwarnings("ignore")  # what Dynamo says of the breaks in its graph
def test_with_a_compiled_model(compiles_step: bool) -> None:
    site = taught()
    inputs, targets = site.draw(64)
    own, theirs = parts(site, inputs, targets)
    student = site.student if compiles_step else torch.compile(site.student, backend="aot_eager")

    def loss() -> Tensor:
        logits = student(inputs)
        return site.codistiller.loss(logits, inputs, targets) + F.cross_entropy(logits, targets) / 8

    found = gradient(site, (torch.compile(loss, backend="aot_eager") if compiles_step else loss)())
    torch.testing.assert_close(8 * found, own + theirs)


def test_head_logits_follow_at_the_hidden_states_and_from_the_second_batch_on_in_the_head() -> None:
    site = taught()
    inputs, targets = site.draw(64)

    def gradients(factor: float, *, is_fused: bool) -> tuple[Tensor, ...]:
        hidden, student = inputs.clone().requires_grad_().clone(), site.student
        logits = student(hidden)
        given = HeadLogits(hidden, student.weight, student.bias) if is_fused else logits
        loss = factor * F.cross_entropy(logits, targets) + site.codistiller.loss(given, inputs, targets)
        before = hidden.grad_fn.next_functions[0][0].variable
        return torch.autograd.grad(loss / 4, (before, student.weight, student.bias))

    first, second = (gradients(1 / 8, is_fused=True) for _ in range(2))
    state = site.codistiller.state_dict()
    expected = [each / 8 for each in gradients(1, is_fused=False)]
    torch.testing.assert_close([first[0], *second], [expected[0], *expected])

    site = Site(model(1), {"b": model(1.5)})
    site.codistiller.load_state_dict(state)
    torch.testing.assert_close([*gradients(1 / 8, is_fused=True)], expected)


@pytest.mark.parametrize("axis", [1, -1])
@pytest.mark.parametrize("is_soft", [False, True])
def test_the_plain_norm_is_that_of_the_default_loss(axis: int, is_soft: bool) -> None:
    outputs, logits = OutputSpec("classes", axis), torch.randn(3, 5, 5, requires_grad=True)
    targets = torch.rand(3, 5, 5).softmax(axis) if is_soft else torch.randint(5, (3, 5))
    labels = outputs.labels(targets, logits, outputs.spread(torch.rand(3, 5) < 0.7, logits))
    (expected,) = torch.autograd.grad(outputs.label_loss(logits, labels), logits)
    torch.testing.assert_close(plain_norm(outputs, logits, labels), expected.norm())


def test_nothing_keeps_the_logits_or_their_gradient_alive() -> None:
    site = taught()
    inputs, targets = site.draw(64)
    gc.disable()
    try:
        logits = site.student(inputs)
        seen = [weakref.ref(logits.untyped_storage())]
        logits.register_hook(lambda whole: seen.append(weakref.ref(whole.untyped_storage())))
        loss = F.cross_entropy(logits, targets) + site.codistiller.loss(logits, inputs, targets)
        loss.backward()
        del logits
        assert [each() for each in seen] == [None, None]
    finally:
        gc.enable()


def test_under_ddp_and_fsdp2(tmp_path: Path) -> None:
    run_ranks(__file__, tmp_path)


class WithLoss(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.used, self.unused = model(1), model(1)

    def forward(self, inputs: Tensor, targets: Tensor) -> tuple[Tensor, Tensor]:
        logits = self.used(inputs)
        return F.cross_entropy(logits, targets), logits


def _rank_main(rank: int, folder: Path) -> None:
    from torch.distributed.fsdp import fully_shard

    dist.init_process_group("gloo", init_method=(folder / "store").as_uri(), rank=rank, world_size=2)

    torch.manual_seed(rank)
    inputs, targets, soft = torch.randn(32, 4), torch.randint(4, (32,)), torch.rand(32, 4).softmax(1)
    for wrap in (nn.parallel.DistributedDataParallel, fully_shard):
        found = []
        for factor in (1, 1 / 8):
            student = wrap(nn.Sequential(model(1), nn.Tanh()))
            logits = student(inputs)
            meeting = GradientBalancer().meeting(OutputSpec("classes"), logits, targets)
            term = meeting.watch(F.cross_entropy(meeting.apart(logits), soft))
            (factor * F.cross_entropy(logits, targets) + term).backward()
            of_weight = next(student.parameters()).grad / factor
            found.append(of_weight.full_tensor() if wrap is fully_shard else of_weight)
        torch.testing.assert_close(*found)

    # DDP may return copies of the outputs, behind which a model's own loss joins.
    student = nn.parallel.DistributedDataParallel(WithLoss(), find_unused_parameters=True)
    balance = GradientBalancer()
    loss, logits = student(inputs, targets)
    meeting = balance.meeting(OutputSpec("classes"), logits, targets)
    (loss / 8 + meeting.watch(F.cross_entropy(meeting.apart(logits), soft))).backward()
    assert float(balance.scale) == pytest.approx(1 / 8, rel=0.01)
    dist.destroy_process_group()


if __name__ == "__main__":
    fork_ranks(_rank_main)
