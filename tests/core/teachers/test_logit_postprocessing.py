"""With fitted weights, teachers get what the loop does to the student's outputs, or the run stops with the cause."""

from __future__ import annotations

import copy
import io
from collections.abc import Callable
from typing import Any

import pytest
import torch
from core.validation.test_fit import Site, model
from torch import Tensor, nn
from torch.nn import functional
from torch.utils import checkpoint as checkpointing
from torch.utils._python_dispatch import TorchDispatchMode

from p2pcodistill import HeadLogits
from p2pcodistill.core.losses.masks import without_padding
from p2pcodistill.core.losses.outputs import OutputSpec
from p2pcodistill.core.telemetry.training_events import WorkerWarned
from p2pcodistill.errors import ConfigError

Loop = Callable[[Tensor, Tensor], Tensor]
"""(outputs, targets) -> the logits that the loop passes."""
CLASSES = torch.arange(4)
SCALE = nn.Parameter(torch.tensor(0.4))


def hot(targets: Tensor) -> Tensor:
    return targets[..., None] == CLASSES


def follows(targets: Tensor) -> Tensor:
    return hot((targets + 1) % 4)


def in_place(outputs: Tensor, targets: Tensor) -> Tensor:
    outputs /= 2
    outputs[hot(targets)] -= 0.5
    outputs[..., 0] += 1
    return outputs


LOOPS: dict[str, Loop] = {
    "factor": lambda outputs, _: 1.5 * outputs,
    "learnt": lambda outputs, _: SCALE.exp() * outputs,
    "by row": lambda outputs, targets: outputs / (1 + targets[..., None]),
    "margin": lambda outputs, targets: 2 * (outputs - 0.3 * hot(targets)),
    "soft cap": lambda outputs, _: 4 * torch.tanh(outputs / 4),
    "hard cap": lambda outputs, _: outputs.clamp(-2, 2),
    "prior": lambda outputs, _: (outputs + CLASSES / 4).log_softmax(-1),
    "infinite mask": lambda outputs, targets: outputs.masked_fill(follows(targets), -torch.inf) / 2,
    "added mask": lambda outputs, targets: outputs - 1e9 * follows(targets),
    "mild mask": lambda outputs, targets: torch.where(follows(targets), -50.0, outputs),
    "in place": in_place,
    "unchanged": lambda outputs, _: outputs.log_softmax(-1),
}


class Looping(Site):
    """Its student is far too unsure, and its teacher is right."""

    def __init__(
        self, loop: Loop, wrap: Callable[[nn.Module], nn.Module] = lambda m: m, **options: Any
    ) -> None:
        self.loop, self.teacher = loop, wrap(model(3)).eval()
        super().__init__(wrap(model(0.5)), {"a": self.teacher}, **{"forward": None} | options)
        self.call: Any = self.student

    def loss(self, inputs: Tensor, targets: Any) -> Tensor:
        self.logits = self.loop(self.call(inputs), targets)
        return self.codistiller.loss(self.logits, inputs, targets)

    def excess(self, of_teacher: Loop | None = None, num_rows: int = 64) -> float:
        """How far the next distillation loss is from that against the teacher's outputs after this loop."""
        inputs, targets = self.draw(64)
        self.loss(inputs, targets)
        theirs = (of_teacher or self.loop)(self.teacher(inputs), targets)[:num_rows].softmax(-1)
        own = self.logits[:num_rows].float().clamp_min(-1e30).log_softmax(-1)
        return abs(float((self.codistiller.last_distillation_loss + (theirs * own).sum(-1).mean()).detach()))


def with_dropout(layer: nn.Module) -> nn.Module:
    return nn.Sequential(nn.Dropout(0.3), layer)


@pytest.mark.each_value_once
@pytest.mark.parametrize("name", LOOPS)
@pytest.mark.parametrize("validates", [True, False])
def test_teachers_get_the_change_of_the_loop(name: str, validates: bool) -> None:
    site = Looping(LOOPS[name], with_dropout).train(40, validates=validates)
    assert site.excess() < 2e-3
    assert not [event for event in site.all(WorkerWarned) if "validation batch had" not in event.why]


@pytest.mark.parametrize("name", ["factor", "in place"])
def test_the_first_batch_after_a_restart_is_followed(name: str) -> None:
    first, again = Looping(LOOPS[name]).train(40), Looping(LOOPS[name])
    again.codistiller.load_state_dict(first.codistiller.state_dict())
    assert again.excess() < 2e-3


def test_a_temperature_may_begin_late_and_keep_changing() -> None:
    site = Looping(LOOPS["unchanged"]).train(40)
    assert not site.student._forward_hooks
    site.loop = lambda outputs, _: outputs / 1.0
    site.train(1)
    for temperature in (1.0, 2.0, 5.0):
        site.loop = lambda outputs, _, temperature=temperature: outputs / temperature
        assert site.excess() < 2e-3


@pytest.mark.parametrize("name", ["by row", "margin", "infinite mask"])
def test_under_autocast_and_on_a_share_of_the_batch(name: str) -> None:
    site = Looping(LOOPS[name], config={"teacher_batch_share": 0.5})
    with torch.autocast("cpu", torch.bfloat16):
        assert site.train(40).excess(num_rows=32) < 0.02


def test_the_logits_of_an_earlier_call_are_followed() -> None:
    site = Looping(LOOPS["margin"])
    site.call = lambda inputs: (site.student(inputs), site.student(-inputs))[0]
    assert site.train(40).excess() < 2e-3


class Named(nn.Module):
    """Has a `forward` of its own, which may apply a factor in eval mode."""

    def __init__(self, layer: nn.Module, in_eval: float = 1.0) -> None:
        super().__init__()
        self.layer, self.in_eval = layer, in_eval

    def forward(self, inputs: Tensor) -> Any:
        return self.layer(inputs) if self.training or self.in_eval == 1 else self.in_eval * self.layer(inputs)


@pytest.mark.parametrize("factor", [1, 2])
def test_a_forward_may_pick_positions_and_a_factor_in_it_counts_once(factor: int) -> None:
    def forward(teacher: nn.Module, inputs: Tensor, state: None) -> tuple[Tensor, None]:
        outputs = teacher(torch.stack([inputs, -inputs], 1))[:, 0]
        return factor * outputs if factor > 1 else outputs, None

    site = Looping(
        lambda outputs, targets: 2 * outputs - follows(targets) * (factor == 1) * 1.0, forward=forward
    )
    site.call = lambda inputs: site.student(torch.stack([inputs, -inputs], 1))[:, 0]
    assert site.train(40).excess() < 2e-3


def test_a_factor_that_the_model_applies_in_eval_mode_counts_once() -> None:
    site = Looping(lambda outputs, _: 2 * outputs, lambda layer: Named(layer, in_eval=2)).train(
        40, validates=False
    )
    assert site.excess(lambda outputs, _: outputs) < 2e-3


def test_a_fixed_weight_keeps_its_formula() -> None:
    site = Looping(LOOPS["margin"], weight=1.0, config={"gate_margin": 0}).train(20)
    assert site.excess(lambda outputs, _: outputs) < 2e-3 and not site.student._forward_hooks


def test_numbers_get_their_unit_also_in_a_validation() -> None:
    site = Looping(lambda outputs, _: 50 * outputs + 1000, kind="numbers")
    draw = site.draw
    site.draw = lambda size: (lambda inputs, targets: (inputs, 50 * targets + 1000))(*draw(size))
    inputs, targets = site.train(40).draw(64)
    site.loss(inputs, targets)
    expected = functional.mse_loss(site.logits, 50 * model(3)(inputs) + 1000)
    assert site.codistiller.last_distillation_loss.item() == pytest.approx(expected.item(), rel=0.01)


def test_the_shift_of_numbers_suits_validation_batches_of_another_length_and_outlasts_an_empty_batch() -> (
    None
):
    site = Looping(lambda outputs, _: outputs[..., 0] + 1000, kind="numbers", forward=first_output)

    def draw(size: int) -> tuple[Tensor, Tensor]:
        is_training = torch.is_grad_enabled()
        inputs = torch.randn(size * (site.codistiller.num_steps % 10 < 9), 5 if is_training else 7, 4)
        return inputs, 3 * inputs[..., 0] + 1000

    site.draw = draw
    assert site.train(60).weights["a"] > 1 and not site.all(WorkerWarned)


def first_output(teacher: nn.Module, inputs: Tensor, state: None) -> tuple[Tensor, None]:
    return teacher(inputs)[..., 0], None


def test_validation_batches_are_judged_with_the_change() -> None:
    """Without the factor, the overconfident teacher would be the right one."""

    def loop(outputs: Tensor, targets: Tensor) -> Tensor:
        return (6 * outputs).masked_fill(follows(targets), -1e9)

    site = Looping(loop)
    assert site.train(40).weights["a"] <= 0.25


@pytest.mark.parametrize("dropout", [0.0, 0.3])
@pytest.mark.parametrize("factor", [16, 0.25])
def test_a_factor_that_cannot_be_followed_stops_the_run(factor: float, dropout: float) -> None:
    site = Looping(
        lambda outputs, targets: (factor * outputs).masked_fill(follows(targets), -1e9),
        lambda layer: nn.Sequential(nn.Dropout(dropout), layer),
    )
    site.call = site.student.forward
    with pytest.raises(ConfigError, match="forward="):
        site.train(12 if dropout else 2)


@pytest.mark.parametrize("dropout", [0.0, 0.5, 0.9])
@pytest.mark.parametrize("name", ["prior", "added mask", "soft cap"])
def test_what_cannot_be_followed_goes_on_without_a_factor(name: str, dropout: float) -> None:
    site = Looping(LOOPS[name], lambda layer: nn.Sequential(nn.Dropout(dropout), layer))
    site.call = site.student.forward
    site.train(40)
    assert not site.student._forward_hooks
    assert name != "added mask" or site.excess() < 2e-3


def test_a_forward_may_soften_teachers_on_purpose() -> None:
    def forward(teacher: nn.Module, inputs: Tensor, state: None) -> tuple[Tensor, None]:
        return teacher(inputs) / 4, None

    site = Looping(
        lambda outputs, _: outputs, lambda layer: nn.Sequential(layer, nn.Hardtanh(-9, 9)), forward=forward
    )
    site.train(20)


def test_a_batch_may_be_part_of_a_larger_one() -> None:
    site = Looping(lambda outputs, _: 3 * outputs)
    site.call = lambda inputs: site.student(torch.cat([-inputs, inputs]))[len(inputs) :]
    assert site.train(40).excess() < 2e-3


class Viewing(Named):
    """Returns a view, as a linear layer does for sequences."""

    def forward(self, inputs: Tensor) -> Any:
        return self.layer(inputs[None])[0]


@pytest.mark.each_value_once
@pytest.mark.filterwarnings("ignore:The .grad attribute")  # which Dynamo hides from users
@pytest.mark.parametrize("name", ["margin", "in place"])
@pytest.mark.parametrize("wrap", [Named, Viewing, nn.Sequential])
@pytest.mark.parametrize("way", ["wrapper", "method", "function"])
def test_a_compiled_model_is_followed(name: str, wrap: Any, way: str) -> None:
    torch.compiler.reset()
    site = Looping(LOOPS[name], wrap)
    if way == "method":
        site.student.compile(backend="aot_eager")
    else:
        compiled = site.student if way == "wrapper" else lambda inputs: site.student(inputs.clone())
        site.call = torch.compile(compiled, backend="aot_eager", fullgraph=True)
    assert site.train(40).excess() < 2e-3
    site.codistiller.close()
    assert "forward" not in vars(site.student)


SAVING = {
    "plain": checkpointing.noop_context_fn,
    "selective": lambda: checkpointing.create_selective_checkpoint_contexts([torch.ops.aten.addmm.default]),
}
CHECKPOINTED: dict[str, Loop] = {
    "learnt": LOOPS["learnt"],
    "learnt cap": lambda outputs, _: torch.tanh(outputs / (8 * SCALE)) * (SCALE * 8),
    "tensor": lambda outputs, targets: (outputs / torch.tensor(0.25)).masked_fill(follows(targets), -1e9),
    "number": LOOPS["soft cap"],
    "in place": lambda outputs, targets: in_place(outputs.clone(), targets),
}


@pytest.mark.each_value_once
@pytest.mark.parametrize("name", CHECKPOINTED)
@pytest.mark.parametrize("saving", SAVING)
def test_a_checkpointed_change_is_followed_without_running_it_again(name: str, saving: str) -> None:
    site, runs = Looping(CHECKPOINTED[name]), []

    def region(inputs: Tensor, targets: Tensor) -> Tensor:
        runs.append(inputs)
        return site.loop(site.student(inputs), targets)

    def loss(inputs: Tensor, targets: Tensor) -> Tensor:
        runs.clear()
        site.logits = checkpointing.checkpoint(
            region, inputs, targets, use_reentrant=False, context_fn=SAVING[saving]
        )
        term = site.codistiller.loss(site.logits, inputs, targets)
        assert len(runs) == 1
        (functional.cross_entropy(site.logits, targets) + term).backward()
        return term

    site.loss = loss
    assert site.train(40, validates=False).excess() < 2e-3


class Beside(Looping):
    """A loop with a fused loss."""

    def __init__(self, **head: Any) -> None:
        def forward(teacher: Any, inputs: Tensor, state: None) -> tuple[Any, None]:
            return HeadLogits(inputs, teacher.weight), None

        super().__init__(LOOPS["unchanged"], forward=forward)
        self.head = head

    def loss(self, inputs: Tensor, targets: Any) -> Tensor:
        hidden = (self.head.get("factor", 1) * inputs).requires_grad_()
        given = HeadLogits(hidden, self.student.weight, self.head["bias"], self.head["transform"])
        self.logits = given.transformed(given.project())
        return self.codistiller.loss(given, inputs, targets)


def test_head_logits_pass_on_their_transform_and_their_masked_classes() -> None:
    site = Beside(bias=torch.tensor([0, 0, 0, -1e9]), transform=lambda logits: logits / 2)
    site.truth.bias.data[3] = -1e9
    assert site.train(40).excess(lambda outputs, _: (outputs + site.head["bias"]) / 2) < 2e-3
    with pytest.raises(ConfigError, match=r"16 \* model"):
        Beside(bias=None, transform=None, factor=16).train(1)


class Waits(TorchDispatchMode):
    """Notes the operations for which the host would have to wait."""

    def __init__(self) -> None:
        super().__init__()
        self.found: list[str] = []

    def __torch_dispatch__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if {torch.Tag.data_dependent_output, torch.Tag.dynamic_output_shape} & {*function.tags}:
            self.found.append(str(function))
        return function(*args, **(kwargs or {}))


def test_following_a_loop_waits_for_nothing() -> None:
    def count(loop: Loop) -> int:
        site = Looping(loop).train(41)
        batch = site.draw(64)
        with Waits() as waits:
            assert site.loss(*batch).requires_grad
        return len(waits.found)

    assert count(lambda *given: LOOPS["added mask"](LOOPS["learnt"](*given), given[1])) == count(
        LOOPS["unchanged"]
    )


def test_the_hook_does_nothing_in_copies_and_ends_with_the_run() -> None:
    site = Looping(LOOPS["margin"]).train(3)
    torch.save(site.student, saved := io.BytesIO())
    assert b"p2pcodistill" not in saved.getvalue()
    copied = copy.deepcopy(site.student)
    assert site.student._forward_hooks and not copied._forward_hooks
    assert torch.equal(copied(torch.ones(2, 4)), site.student(torch.ones(2, 4)))
    assert torch.equal(
        torch.compile(copied, backend="eager", fullgraph=True)(torch.ones(4)), copied(torch.ones(4))
    )
    site.codistiller.close()
    assert not site.student._forward_hooks


def test_padding_is_left_out_unless_a_mask_decides_or_there_are_no_labels() -> None:
    site = Looping(LOOPS["unchanged"]).train(40)
    inputs, targets = site.draw(64)
    padded, everywhere = targets.where(torch.arange(64) < 16, -100), torch.ones(64)

    def psi(num_rows: int, targets: Tensor, mask: Tensor | None = None) -> float:
        site.codistiller.loss(
            site.student(inputs[:num_rows]), inputs[:num_rows], targets[:num_rows], mask=mask
        )
        return float(site.codistiller.last_distillation_loss)

    assert psi(64, padded) == pytest.approx(psi(16, targets)) != psi(64, targets)
    assert psi(64, padded, everywhere) == psi(64, torch.full((64,), -100)) == pytest.approx(psi(64, targets))


@pytest.mark.parametrize(
    ("outputs", "shape", "num_counted"),
    [
        (OutputSpec("classes", 1), (2, 1, 5), 9),
        (OutputSpec("classes", 1), (10,), 9),
        (OutputSpec("classes"), (2, 3), 5),
        (OutputSpec("multi-label"), (2, 3, 5), 29),
        (OutputSpec("classes"), (2, 3, 5), None),
        (OutputSpec("numbers"), (2, 3, 5), None),
    ],
)
def test_which_targets_show_padding(
    outputs: OutputSpec, shape: tuple[int, ...], num_counted: int | None
) -> None:
    targets = torch.zeros(shape)
    targets.view(-1)[1] = -100
    mask = without_padding(outputs, torch.zeros(2, 3, 5), targets)
    assert (None if mask is None else int(mask.sum())) == num_counted
