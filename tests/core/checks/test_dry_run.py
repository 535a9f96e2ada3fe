"""Anything that would teach nonsense is reported at a student's first batch."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from core.codistill.scripted import linear, reference_of
from torch import Tensor, nn

from p2pcodistill.codistiller import Codistiller
from p2pcodistill.core.checks.dry_run import _is_sigmoid_of
from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.core.models.forward import Forward
from p2pcodistill.core.teachers.bank import TeacherBank
from p2pcodistill.errors import ConfigError
from tests.core.teachers.test_teachers_under_faults import EACH_STEP, Teachers

INPUTS = torch.randn(6, 3)


def first_loss(
    model: nn.Module,
    logits: Tensor,
    targets: Tensor | None = None,
    *,
    inputs: Any = INPUTS,
    forward: Forward | None = None,
    criterion: Callable[[Tensor, Any], Tensor] | None = None,
    **settings: Any,
) -> float:
    config = CodistillationConfig(**settings)
    codistiller = Codistiller(
        model, config, exchange=Teachers(), teachers=[{"a": 1.0}], forward=forward, criterion=criterion
    )
    return codistiller.loss(logits, inputs, targets).item()


class Tied(nn.Module):
    """Holds a function that refers to one of its modules."""

    def __init__(self) -> None:
        super().__init__()
        self.body, self.readout = nn.Linear(3, 3), nn.Linear(3, 4)
        self.read = lambda hidden: self.readout(hidden)

    def forward(self, inputs: Tensor) -> Tensor:
        logits: Tensor = self.read(self.body(inputs))
        return logits


class Classifier(nn.Module):
    """Returns what its users want to see."""

    def __init__(self) -> None:
        super().__init__()
        self.logits = nn.Linear(3, 4)

    def forward(self, inputs: Tensor) -> Tensor:
        logits: Tensor = self.logits(inputs)
        return logits if self.training else logits.softmax(-1)


def replaced_forward() -> nn.Module:
    """A model whose `forward` is a function that refers to it."""
    model = nn.Linear(3, 4)
    original = model.forward
    model.forward = lambda inputs: original(inputs)  # type: ignore[method-assign, assignment]
    return model


def test_a_model_that_changes_its_inputs_is_told() -> None:
    model, inputs = nn.Sequential(nn.ReLU(inplace=True), linear(0)), torch.randn(6, 3)
    with pytest.raises(ConfigError, match="changes its inputs in place"):
        first_loss(model, model(inputs), inputs=inputs)


def test_a_forward_may_take_what_it_needs_out_of_the_inputs() -> None:
    def forward(model: nn.Module, inputs: dict[str, Tensor], state: Any) -> tuple[Tensor, None]:
        inputs.pop("labels")
        return model(inputs["features"]), None

    model = linear(0)
    inputs = {"features": INPUTS, "labels": torch.zeros(6)}
    assert first_loss(model, model(INPUTS), inputs=inputs, forward=forward) == 0
    bank = TeacherBank(model, ["a", "b"], forward)
    assert bank.runner.predict(inputs, ["a", "b"]).keys() == {"a", "b"}
    assert "labels" in inputs


def test_a_model_that_returns_probabilities_in_eval_mode_is_told() -> None:
    model = Classifier()
    with pytest.raises(ConfigError, match=r"eval mode.* probabilities"):
        first_loss(model, model(INPUTS))
    assert (
        first_loss(model, model(INPUTS), forward=lambda model, inputs, _: (model.logits(inputs), None)) == 0
    )


def test_a_model_that_has_been_replaced_since_it_joined_is_told(caplog: pytest.LogCaptureFixture) -> None:
    model = linear(0)
    first_loss(model, model(INPUTS), torch.zeros(6, dtype=torch.int64))
    assert not caplog.messages
    first_loss(model, linear(1)(INPUTS))
    assert "was replaced" in caplog.text


def test_an_empty_batch_is_no_reason() -> None:
    model = linear(0)
    assert first_loss(model, model(INPUTS[:0]), inputs=INPUTS[:0]) == 0


def test_the_default_criterion_is_not_for_numbers() -> None:
    model = linear(0)
    with pytest.raises(ConfigError, match=r"the targets are numbers.*criterion="):
        first_loss(model, model(INPUTS), torch.randn(6, 4), loss="squared-error")


@pytest.mark.parametrize("make", [Tied, replaced_forward])
def test_a_copy_that_computes_with_the_originals_weights_is_refused(make: Callable[[], nn.Module]) -> None:
    model = make()
    with pytest.raises(ConfigError, match="the original"):
        first_loss(model, model(INPUTS))


@pytest.mark.parametrize(
    "change",
    [
        lambda model: model.to(torch.bfloat16),
        lambda model: setattr(model, "weight", nn.Parameter(torch.zeros(5, 3))),
        lambda model: model.register_parameter("adapter", nn.Parameter(torch.zeros(2))),
    ],
)
def test_a_model_that_has_changed_since_it_joined_is_told(change: Callable[[nn.Module], Any]) -> None:
    model = linear(0)
    codistiller = Codistiller(model, CodistillationConfig(), exchange=Teachers(), teachers=[{"a": 1.0}])
    change(model)
    with pytest.raises(ConfigError, match=r"changed .*p2pcodistill\.join"):
        codistiller.loss(torch.zeros(6, 4), INPUTS)


def test_a_model_that_has_been_offloaded_is_told() -> None:
    model = linear(0)
    codistiller = Codistiller(model, CodistillationConfig(), exchange=Teachers(), teachers=[{"a": 1.0}])
    model.to("meta")
    with pytest.raises(ConfigError, match=r"'weight' .* offloaded"):
        codistiller.loss(torch.zeros(6, 4), INPUTS)


def test_inputs_that_need_a_gradient_are_no_reason() -> None:
    model, inputs = linear(0), INPUTS.clone().requires_grad_()
    assert first_loss(model, model(inputs), inputs=inputs) == 0
    model = nn.Sequential(nn.Linear(3, 3), nn.Linear(3, 4))
    features = model[0](INPUTS)  # computed by the student, for all heads
    assert (
        first_loss(model, model[1](features), inputs=features, forward=lambda m, f, _: (m[1](f), None)) == 0
    )


class Differentiating(nn.Module):
    """Needs gradients in its own forward pass, which teachers do not have."""

    def __init__(self) -> None:
        super().__init__()
        self.energy = nn.Linear(3, 1)

    def forward(self, inputs: Tensor) -> Tensor:
        inputs = inputs.detach().requires_grad_()
        return torch.autograd.grad(self.energy(inputs).square().sum(), inputs, create_graph=self.training)[0]


def test_the_trial_has_no_gradients_as_teachers_have_none() -> None:
    model = Differentiating()
    with pytest.raises(ConfigError, match="this batch"):
        first_loss(model, model(INPUTS))


def test_running_out_of_device_memory_is_not_the_scripts_fault() -> None:
    def forward(*_: Any) -> tuple[Tensor, Any]:
        raise torch.OutOfMemoryError("somebody else has it")

    model = linear(0)
    with pytest.raises(torch.OutOfMemoryError):
        first_loss(model, model(INPUTS), forward=forward)


class Observed(nn.Module):
    """Needs its own hook."""

    def __init__(self) -> None:
        super().__init__()
        self.body, self.readout = nn.Linear(3, 3), nn.Linear(3, 4)
        self.body.register_forward_hook(self.keep)
        self.kept: Tensor | None = None

    def keep(self, _module: nn.Module, _inputs: Any, output: Tensor) -> None:
        self.kept = output

    def forward(self, inputs: Tensor) -> Tensor:
        self.body(inputs)
        assert self.kept is not None
        logits: Tensor = self.readout(self.kept)
        self.kept = None
        return logits


def test_a_models_own_hooks_are_part_of_its_teachers() -> None:
    student, teacher = Observed(), Observed()
    codistiller = Codistiller(
        student, EACH_STEP, exchange=Teachers(a=teacher), teachers=[{"a": 1.0}], num_students=0
    )
    for _ in range(3):
        codistiller.step()
    assert codistiller.teacher_versions
    (copy,) = codistiller.teacher_models.values()
    expected = Observed()
    expected.load_state_dict(
        {name: value.float() for name, value in reference_of(teacher, 0).tensors.items()}
    )
    torch.testing.assert_close(copy(INPUTS), expected(INPUTS), rtol=1e-3, atol=1e-3)


def test_a_forward_that_needs_weights_outside_of_the_model_is_refused() -> None:
    encoder, head = nn.Linear(3, 3), nn.Linear(3, 4)
    with pytest.raises(ConfigError, match=r"nn\.ModuleDict"):
        first_loss(
            encoder,
            head(encoder(INPUTS)),
            forward=lambda model, inputs, state: (head(model(inputs)), None),
        )
    both = nn.ModuleDict({"encoder": encoder, "head": head})
    first_loss(
        both,
        head(encoder(INPUTS)),
        forward=lambda model, inputs, state: (model["head"](model["encoder"](inputs)), None),
    )


def test_the_whole_output_of_a_model_is_not_its_logits() -> None:
    model = linear(0)
    with pytest.raises(ConfigError, match=r"a dict .* output\.logits"):
        first_loss(model, {"logits": model(INPUTS)})  # type: ignore[arg-type]


def test_a_model_that_cannot_be_copied_is_refused(tmp_path: Path) -> None:
    model = linear(0)
    with (tmp_path / "log").open("w") as log:
        model.log = log  # type: ignore[assignment]
        with pytest.raises(ConfigError, match="cannot be copied"):
            first_loss(model, model(INPUTS))


@pytest.mark.parametrize("outputs", ["classes", "multi-label"])
def test_probabilities_pass_neither_for_the_students_logits_nor_for_the_teachers(outputs: Any) -> None:
    class Opaque(torch.autograd.Function):
        """As in compiled code, the graph does not show the last function."""

        forward = staticmethod(lambda _, given: given.clone())

    def loss(own: Callable[[Tensor], Tensor], theirs: Callable[[Tensor], Tensor]) -> Tensor:
        codistiller = Codistiller(
            model := linear(0),
            CodistillationConfig(),
            exchange=Teachers(),
            teachers=[{"a": 1.0}],
            forward=lambda model, inputs, _: (theirs(model(inputs)), None),
            outputs=outputs,
        )
        return codistiller.loss(Opaque.apply(own(model(INPUTS))), INPUTS)

    squash = nn.Softmax(1) if outputs == "classes" else nn.Sigmoid()
    assert loss(torch.clone, torch.clone) == 0
    with pytest.raises(ConfigError, match="loss got probabilities"):
        loss(squash, torch.clone)
    with pytest.raises(ConfigError, match="model returns probabilities"):
        loss(torch.clone, squash)


def test_logits_near_one_half_are_no_sigmoid_of_a_teachers_near_zero() -> None:
    theirs = torch.tensor([0.001, -0.002, 0.0, 0.001])
    assert _is_sigmoid_of(theirs.sigmoid(), theirs)
    assert not _is_sigmoid_of(torch.tensor([0.45, 0.52, 0.56, 0.49]), theirs)


def test_an_observer_that_gets_its_shape_from_the_first_batch_needs_one_before_join() -> None:
    model = linear(0)
    model.register_buffer("min_val", torch.zeros(0))
    codistiller = Codistiller(model, CodistillationConfig(), exchange=Teachers(), teachers=[{"a": 1.0}])
    model.get_buffer("min_val").resize_(4).zero_()
    with pytest.raises(ConfigError, match=r"'min_val'.*one batch before join"):
        codistiller.loss(model(INPUTS), INPUTS)
