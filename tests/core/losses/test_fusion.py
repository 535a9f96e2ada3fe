"""What passes over all logits gives the same compiled, and training goes on where it cannot be compiled."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterator
from typing import Any

import pytest
import torch
from core.validation.test_fit import Site, model
from torch import Tensor
from torch.multiprocessing.reductions import StorageWeakRef
from torch.nn import functional as F

from p2pcodistill import HeadLogits
from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.core.losses import distillation, fusion, saved_logits
from p2pcodistill.core.losses.balance import plain_norm
from p2pcodistill.core.losses.criterion import label_losses
from p2pcodistill.core.losses.distillation import distillation_loss
from p2pcodistill.core.losses.mixture import mix
from p2pcodistill.core.losses.outputs import OutputSpec
from p2pcodistill.core.models.compilation import only_ours_compiled
from p2pcodistill.core.teachers.gate import Gate
from p2pcodistill.core.validation.temperature import tempered_losses

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")  # of modules that the compiler imports


class Compiler:
    """Counts the graphs of our functions and their runs. Inductor would take seconds for each, so it is left out."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.num_graphs = self.num_runs = 0
        self.fails = False
        self.warnings: list[str] = []
        self._monkeypatch, self._compile = monkeypatch, torch.compile
        monkeypatch.setattr(torch, "compile", self._counting)
        monkeypatch.setattr(fusion, "_MIN_NUMBERS", {"cpu": 1})
        monkeypatch.setattr(fusion, "_uncompiled", set())
        monkeypatch.setattr(fusion, "_compiled", functools.cache(fusion._compiled.__wrapped__))
        monkeypatch.setattr(fusion, "warn", lambda why, topic: self.warnings.append(why))
        monkeypatch.setattr(saved_logits, "_loop", saved_logits._Loop())

    def _counting(self, function: Any, *, options: Any = None, **settings: Any) -> Any:
        return self._compile(function, **settings | ({"backend": self._backend} if options else {}))

    def _backend(self, graph: Any, _inputs: Any) -> Callable[..., Any]:
        if self.fails:
            raise RuntimeError("Failed to find C compiler")
        self.num_graphs += 1

        def run(*inputs: Any) -> Any:
            self.num_runs += 1
            return graph(*inputs)

        return run

    def use_inductor(self) -> None:
        self._monkeypatch.setattr(torch, "compile", self._compile)

    @contextlib.contextmanager
    def off(self) -> Iterator[None]:
        with self._monkeypatch.context() as patch:
            patch.setattr(fusion, "_MIN_NUMBERS", {})
            yield


@pytest.fixture
def compiler(monkeypatch: pytest.MonkeyPatch) -> Iterator[Compiler]:
    torch.manual_seed(0)
    yield Compiler(monkeypatch)
    torch.compiler.reset()


def term(own: Tensor, theirs: list[Tensor], factor: float = 1.0, **options: Any) -> tuple[Tensor, Tensor]:
    own = own.clone().requires_grad_()
    weights = [1.0] if len(theirs) == 1 else [0.25, 0.75]
    psi = distillation_loss(own, theirs, weights, **options)
    return psi.detach(), torch.autograd.grad(factor * psi, own)[0]


def draw(num_models: int, *shape: int, dtype: torch.dtype = torch.float32) -> tuple[Tensor, list[Tensor]]:
    own, *theirs = ((3 * torch.randn(shape)).to(dtype) for _ in range(num_models))
    return own, theirs


def test_the_term_stays_compiled_beside_cuda_graphs_unless_the_script_says_otherwise(
    compiler: Compiler,
) -> None:
    is_compiled = torch.compile(lambda _: torch.compiler.is_compiling(), backend="eager")
    own, theirs = draw(2, 4, 7)
    with torch.compiler.set_stance("force_eager"), only_ours_compiled():
        term(own, theirs)
    with only_ours_compiled(), torch.compiler.set_stance("force_eager"):
        term(own, theirs)
    assert not compiler.num_runs
    with only_ours_compiled(), only_ours_compiled():
        term(own, theirs)
        assert compiler.num_runs and not is_compiled(own)
    assert is_compiled(own)


def test_teachers_may_have_run_in_inference_mode(compiler: Compiler) -> None:
    own, theirs = draw(2, 4, 7)
    with torch.inference_mode():
        inferred = [theirs[0].clone()]
    torch.testing.assert_close(term(own, inferred), term(own, theirs))
    assert compiler.num_runs and not compiler.warnings


@pytest.mark.parametrize(
    ("num_teachers", "options"),
    [
        (1, {}),
        (1, {"loss": "kl", "temperature": 2.0}),
        (1, {"mask": torch.arange(12).view(4, 3) % 5, "temperature": 0.5}),
        (2, {"aggregation": "mean-logits"}),
        (2, {"loss": "kl", "aggregation": "mean-losses"}),
        (2, {"loss": "kl"}),
    ],
)
def test_the_term_is_the_same_compiled(
    compiler: Compiler, num_teachers: int, options: dict[str, Any]
) -> None:
    own, theirs = draw(1 + num_teachers, 4, 3, 7)
    for each in (own, *theirs):
        each[..., 2] = -torch.inf
        each[0, 0] = -1e9  # a position without any class
    with compiler.off():
        expected = term(own, theirs, **options)
    torch.testing.assert_close(term(own, theirs, **options), expected)
    assert (compiler.num_graphs, compiler.warnings) == (3, [])


def test_inductor_agrees_for_any_number_of_positions(compiler: Compiler) -> None:
    compiler.use_inductor()
    for num_rows, stance in ((4, "default"), (9, "fail_on_recompile")):
        own, theirs = draw(2, num_rows, 5, 37, dtype=torch.float16)
        options = {"factor": 2.0**16, "num_rows": 3}  # scaled as by a `GradScaler`
        with compiler.off():
            psi, gradient = term(own.float(), [theirs[0][:3]], **options)
        with torch.compiler.set_stance(stance):
            found = term(own, [theirs[0][:3]], **options)
            term(own, theirs)
        torch.testing.assert_close(found, (psi, gradient.half()))
    assert not compiler.warnings


def test_changing_shapes_weights_and_modes_are_not_compiled_again(compiler: Compiler) -> None:
    for length in range(2, 12):
        own, theirs = draw(3, 1 + length % 3, length, 7)
        mask = None if length % 2 else torch.rand(own.shape[:-1]) < 0.5
        default_device = torch.device("cpu") if length % 4 else contextlib.nullcontext()
        with torch.autocast("cpu", enabled=length > 6), default_device:
            weights = [1 / length, 1 - 1 / length]
            distillation_loss(own.requires_grad_(), theirs, weights, mask=mask).backward()
    assert (compiler.num_graphs, compiler.num_runs) == (3, 50)


def test_losses_on_labels_mixtures_and_the_plain_norm_are_the_same_compiled(compiler: Compiler) -> None:
    (own, (theirs,)), labels, outputs = draw(2, 4, 3, 7), torch.randint(-1, 7, (4, 3)), OutputSpec("classes")
    broken = theirs.index_fill(0, torch.tensor(1), torch.nan)

    def figures() -> list[Any]:
        mixtures = [mix(outputs, own, [pair]) for pair in ((theirs, 0.5), (theirs, 3.0), (broken, 1.0))]
        return [label_losses(own, labels), plain_norm(outputs, own, labels), *mixtures]

    with compiler.off():
        expected = figures()
    torch.testing.assert_close(figures(), expected)
    assert (compiler.num_graphs, compiler.num_runs) == (3, 5)


def test_all_temperatures_share_their_graphs(compiler: Compiler) -> None:
    (own, (theirs,)), labels, outputs = draw(2, 4, 3, 7), torch.randint(-1, 7, (4, 3)), OutputSpec("classes")

    def figures() -> list[Any]:
        mixtures = [mix(outputs, own, [(theirs, 1.0)], temperature=each) for each in (1.5, 4.0)]
        return [tempered_losses(outputs, own, labels), *mixtures]

    with compiler.off():
        expected = figures()
    torch.testing.assert_close(figures(), expected)
    assert (compiler.num_graphs, compiler.num_runs) == (2, 3)


def test_head_logits_are_compiled_by_the_chunk(compiler: Compiler) -> None:
    hidden, weight = torch.randn(2, 300, 4).requires_grad_(), torch.randn(2, 500, 4)

    def figures() -> tuple[Tensor, ...]:
        own, theirs = (HeadLogits(*pair) for pair in zip(hidden, weight, strict=True))
        psi = OutputSpec("classes").distillation_loss(own, [theirs.detach()], [1.0], CodistillationConfig())
        return psi, *torch.autograd.grad(psi, hidden)

    with compiler.off():
        expected = figures()
    torch.testing.assert_close(figures(), expected)
    assert compiler.num_graphs == 3 < compiler.num_runs / 3


@pytest.mark.usefixtures("any_confidence")
@pytest.mark.parametrize("has_function", [False, True])
def test_a_site_with_fitted_weights_learns_the_same_compiled(compiler: Compiler, has_function: bool) -> None:
    held_out, labels = Site(model(1), {}).draw(1024)
    options = {"validate": lambda each: F.cross_entropy(each(held_out), labels)} if has_function else {}

    def gradient() -> Tensor:
        site = Site(model(1), {"b": model(1.5)}, **options).train(12, validates=not has_function)
        inputs, targets = site.draw(64)
        logits = site.student(inputs)
        term = site.codistiller.loss(logits, inputs, targets)
        assert term > 0
        return torch.autograd.grad(F.cross_entropy(logits, targets) / 8 + term, site.student.weight)[0]

    with compiler.off():
        expected = gradient()
    torch.testing.assert_close(gradient(), expected)
    assert compiler.num_runs and not compiler.warnings


@pytest.mark.each_value_once
@pytest.mark.parametrize("ruin", [torch.nan, torch.inf, 1e30])
@pytest.mark.parametrize("fails", [False, True])
def test_a_ruined_teacher_is_not_copied_and_does_no_harm(
    compiler: Compiler, ruin: float, fails: bool
) -> None:
    compiler.fails = fails
    own, (good, bad) = draw(3, 6, 7)
    bad[1, 2] = ruin
    gate = Gate(["good", "bad"], 100.0, own.device)
    watched = gate.watch(own, {"good": good, "bad": bad}, torch.randint(7, (6,)))
    assert [bool(each.is_sound) for each in watched.values()] == [True, False]
    assert watched["bad"].given is bad and not watched["bad"].logits.any()
    tops = [each.tops for each in watched.values()]
    psi = distillation_loss(own.requires_grad_(), [good, bad], [1.0, 0.0], tops_N=tops)
    torch.testing.assert_close((psi, *torch.autograd.grad(psi, own)), term(own.detach(), [good]))


def test_without_a_compiler_the_term_is_computed_in_parts(
    compiler: Compiler, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(distillation, "_PART_NUMBERS", (0, 20))
    own, theirs = draw(2, 4, 3, 7)
    with compiler.off():
        expected = term(own, theirs)
    compiler.fails = True
    torch.testing.assert_close(term(own, theirs), expected)
    assert compiler.warnings and "C compiler" in compiler.warnings[0]
    compiler.warnings.clear()
    torch.testing.assert_close(term(own, theirs), expected)
    assert not compiler.warnings


def test_nothing_is_compiled_for_few_logits_or_against_the_scripts_will(
    compiler: Compiler, monkeypatch: pytest.MonkeyPatch
) -> None:
    own, theirs = draw(2, 4, 3, 7)
    with torch.compiler.set_stance("force_eager"):
        assert not distillation.is_fused(own)
        term(own, theirs)
    monkeypatch.setattr(fusion, "_MIN_NUMBERS", {"cpu": own.numel() + 1})
    term(own, theirs)
    assert (compiler.num_graphs, compiler.warnings) == (0, [])


def test_compiling_draws_no_random_numbers_and_marks_no_tensor_of_the_script(compiler: Compiler) -> None:
    own, theirs = draw(2, 6, 7)
    state = torch.get_rng_state()
    distillation_loss(own.requires_grad_(), theirs, [1.0]).backward()
    assert compiler.num_graphs and torch.equal(torch.get_rng_state(), state)
    assert not vars(own) and not vars(theirs[0])


@pytest.mark.parametrize(
    "overwrite",
    [lambda logits: logits.detach()[:, 3].zero_(), lambda logits: logits.data.zero_()],
    ids=["one class", "by a kernel that autograd does not see"],
)
def test_a_loop_that_overwrites_its_logits_afterwards_loses_one_batch(
    compiler: Compiler, overwrite: Callable[[Tensor], Any]
) -> None:
    own, theirs = draw(2, 6, 7)
    own, gradients = (own - 100).requires_grad_(), []
    for _ in range(2):
        logits = own.clone()
        psi = distillation_loss(logits, theirs, [1.0])
        overwrite(logits)
        gradients += torch.autograd.grad(psi, own)
    torch.testing.assert_close(gradients, [torch.zeros_like(own), term(own.detach(), theirs)[1]])


def test_logits_are_not_copied_for_other_loops_nor_kept_after_the_backward_pass(compiler: Compiler) -> None:
    own, theirs = draw(2, 6, 7)
    own[0] = torch.nan  # as when float16 overflows
    for _ in range(2):
        logits = own.requires_grad_().clone()
        psi, memory = distillation_loss(logits, theirs, [1.0]), StorageWeakRef(logits.untyped_storage())
        del logits
        assert not memory.expired()
        psi.backward()
        assert memory.expired()
