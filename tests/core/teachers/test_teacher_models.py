"""Teachers whose architecture differs from the student's, through their checkpoints."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from core.codistill.scripted import EACH_STEP, ScriptedExchange, descend, linear, reference_of
from torch import Tensor, nn

from benchmarks.board import MemoryBoard
from p2pcodistill.assembly.joining import make_codistiller
from p2pcodistill.codistiller import Codistiller
from p2pcodistill.core.checkpoint.manifest import Version
from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.core.models.forward import forward_stateless
from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.core.strategies.shared_examples import Shared, SharedPredictions
from p2pcodistill.core.teachers.bank import TeacherBank
from p2pcodistill.errors import ConfigError, MalformedError, SchemaMismatchError
from p2pcodistill.federated.global_model.config import GlobalModelConfig

INPUTS = torch.randn(5, 3, generator=torch.Generator().manual_seed(0))


def deep(seed: int, num_classes: int = 4) -> nn.Module:
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(3, 8), nn.Tanh(), nn.Linear(8, num_classes))


def parts_of(**models: nn.Module) -> dict[str, ModelPart]:
    return {name: ModelPart.of(model) for name, model in models.items()}


def joined(exchange: ScriptedExchange | None, **models: nn.Module) -> Codistiller:
    teachers = [{"tokyo": 1.0}]
    return Codistiller(linear(0), EACH_STEP, exchange=exchange, teachers=teachers, teacher_models=models)


def test_unlike_models_teach_each_other_by_their_checkpoints() -> None:
    board = MemoryBoard()
    models = {"berlin": linear(0), "tokyo": deep(1)}
    codistillers = {
        name: Codistiller(
            models[name],
            EACH_STEP,
            exchange=board.exchange(name, [other]),
            teachers=[{other: 1.0}],
            teacher_models={other: definition},
        )
        for name, other, definition in (("berlin", "tokyo", deep(7)), ("tokyo", "berlin", linear(7)))
    }
    distances = []
    for _ in range(200):
        for name, model in models.items():
            logits = model(INPUTS)
            (0 * logits.sum() + codistillers[name].loss(logits, INPUTS)).backward()
            descend(model, 0.5)
            codistillers[name].step()
        first, second = (model(INPUTS).softmax(1) for model in models.values())
        distances.append((first - second).abs().sum(1).mean().item())
    assert distances[-1] < distances[0] / 5
    expected = models["tokyo"](INPUTS)
    theirs = codistillers["berlin"].teacher_models["tokyo"](INPUTS)
    torch.testing.assert_close(theirs, expected, atol=0.05, rtol=0.05)


def test_each_teacher_is_checked_by_its_own_definition() -> None:
    bank = TeacherBank(linear(0), ["lima", "tokyo"], forward_stateless, models=parts_of(tokyo=deep(1)))
    bank.check("lima", reference_of(linear(2), 1))
    bank.check("tokyo", reference_of(deep(2), 1))
    for name, other in (("lima", deep(2)), ("tokyo", linear(2))):
        with pytest.raises(SchemaMismatchError):
            bank.check(name, reference_of(other, 1))
    bank.load("tokyo", reference_of(deep(2), 1), Version(0, 1))
    assert [bank.is_like_student(name) for name in bank.teachers] == [True, False]


def test_indices_of_another_definition_have_its_range() -> None:
    def indexed(size: int, highest: int) -> nn.Module:
        model = deep(0)
        indices = torch.arange(size)
        indices[0] = highest
        model.register_buffer("indices", indices)
        return model

    bank = TeacherBank(linear(0), ["tokyo"], forward_stateless, models=parts_of(tokyo=indexed(4, 3)))
    bank.check("tokyo", reference_of(indexed(4, 2), 1))
    with pytest.raises(MalformedError, match="'indices' has values"):
        bank.check("tokyo", reference_of(indexed(4, 4), 1))


def test_a_newcomer_does_not_start_from_unlike_weights(exchange: ScriptedExchange) -> None:
    exchange.ready = reference_of(deep(2), 7)
    exchange.offer(7)
    codistiller = joined(exchange, tokyo=deep(1))
    assert [codistiller.start_from_teacher(last_step=9) for _ in range(3)] == [None] * 3
    assert codistiller.teacher_versions == {"tokyo": (0, 7)}


def test_models_that_do_not_fit_are_told_with_the_first_batch(exchange: ScriptedExchange) -> None:
    def loss(**models: nn.Module) -> Tensor:
        codistiller = joined(exchange, **models)
        return codistiller.loss(linear(0)(INPUTS), INPUTS)

    assert loss(tokyo=deep(1)).item() == 0
    for other in (deep(1, num_classes=5), nn.Linear(2, 4)):
        with pytest.raises(ConfigError, match=r"tokyo .* classes"):
            loss(tokyo=other)


@pytest.mark.parametrize(
    "teachers", [[{}], [{"tokyo": 1.0}], [{}, {"tokyo": 1.0}]], ids=["none", "one", "in turn"]
)
def test_any_member_may_have_a_model_and_only_teachers_use_theirs(
    exchange: ScriptedExchange, teachers: list[dict[str, float]]
) -> None:
    models = {name: deep(1, num_classes=4 if name == "tokyo" else 9) for name in ("berlin", "lima", "tokyo")}
    keys: dict[str, Any] = {"exchange": exchange, "teachers": teachers, "members": [*models]}
    codistiller = Codistiller(linear(0), EACH_STEP, teacher_models=models, **keys)
    assert codistiller.loss(linear(0)(INPUTS), INPUTS) == 0
    bank = codistiller.context.teachers
    assert [*bank.teachers] == [*teachers[-1]] and not any(map(bank.is_like_student, bank.teachers))
    with pytest.raises(ConfigError, match=r"'rome'.*'berlin', 'lima', 'tokyo'"):
        Codistiller(linear(0), EACH_STEP, teacher_models=models | {"rome": deep(1)}, **keys)


def test_a_global_model_only_takes_models_like_its_own() -> None:
    def member(other: nn.Module) -> Codistiller:
        return make_codistiller(
            deep(0),
            CodistillationConfig(),
            exchange=MemoryBoard().exchange("berlin", ["tokyo"]),
            teachers=[{"tokyo": 1.0}],
            site="berlin",
            global_model=GlobalModelConfig(wait_s=0),
            weight=1,
            teacher_models={"tokyo": other},
        )

    member(deep(1)).close()
    with pytest.raises(ConfigError, match="'tokyo' another architecture"):
        member(linear(0))


def test_models_for_others_are_refused(exchange: ScriptedExchange) -> None:
    with pytest.raises(ConfigError, match=r"'tokio', which is no member.*\('tokyo'\)"):
        joined(exchange, tokio=deep(1))
    assert joined(None, tokyo=deep(1)).num_steps == 0, "a script that runs alone has no teachers"
    model = linear(0)
    shared = SharedPredictions(model, Shared(INPUTS))
    keys: dict[str, Any] = {"shared": shared, "teacher_models": {"tokyo": deep(1)}}
    with pytest.raises(ConfigError, match="neighbours only send predictions"):
        Codistiller(model, EACH_STEP, exchange=exchange, teachers=[{"tokyo": 1.0}], **keys)
