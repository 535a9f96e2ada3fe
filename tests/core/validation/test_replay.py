"""A `forward` may read the variables of its loop. Validation batches then cannot be run later."""

from __future__ import annotations

import pytest
import torch
from core.validation.test_fit import Site, model

from p2pcodistill.core.telemetry.training_events import TeachersWeighed, WorkerWarned

pytestmark = pytest.mark.usefixtures("any_confidence")


@pytest.fixture(autouse=True)
def few_rows_suffice(monkeypatch: pytest.MonkeyPatch) -> None:
    """A batch of the validation has the size of one of training here, so that only its signs tell them apart."""
    monkeypatch.setattr("p2pcodistill.core.validation.teacher_weights.MAX_UNCERTAIN_WEIGHT", 2.0)


class Loop(Site):
    """A batch only makes sense with its `signs`, which `loss` does not get. Those of training are all 1."""

    def __init__(self, student=None, **options):
        super().__init__(student or model(1), {"wrong": model(-3), "better": model(3)}, **options)

    def _run(self, teacher, inputs, state):
        return teacher(inputs * self.signs), None

    def loss(self, inputs, targets, sign=1):
        self.signs = torch.full_like(inputs, sign)
        return self.codistiller.loss(self.student(inputs), inputs * sign, targets)

    @torch.inference_mode()
    def validate(self, signs, num_rows=64):
        for sign in signs:
            self.loss(*self.draw(num_rows), sign)
        return self

    @property
    def validated(self):
        return [each.weights for each in self.all(TeachersWeighed) if each.batches == "validation"]


RIGHT = {"wrong": 0.0, "better": 2.0}


@pytest.mark.parametrize(("signs", "num_rows"), [([-1], 64), ([-1], 300), ([1, *[-1] * 40, 1], 64)])
def test_each_validation_weighs_the_teachers_as_the_loop_has_seen_them(signs, num_rows):
    loop = Loop().train(10, validates=False)
    for _ in range(3):
        loop.validate(signs, num_rows).train(40, validates=False)
    assert loop.validated == [RIGHT] * 3 and loop.all(TeachersWeighed)[-1].batches == "validation"
    assert all("no validation batch had come" in each.why for each in loop.all(WorkerWarned))


def test_a_loop_may_validate_before_it_calls_step():
    loop = Loop()
    for step in range(1, 81):
        loop.loss(*loop.draw(64))
        if step % 10 == 0:
            loop.validate([-1])
        loop.codistiller.step()
    assert len(loop.validated) > 1 and all(each == RIGHT for each in loop.validated)


def test_a_function_may_show_such_batches():
    def validate(_):
        loop.validate([-1, -1, -1, 1])

    loop = Loop(validate=validate, clock=lambda: 0.0)
    assert loop.train(40, validates=False).validated == [RIGHT] * 2 and not loop.all(WorkerWarned)


@pytest.mark.parametrize("skill", [1, 0])
def test_a_validation_from_before_the_first_teacher_is_not_misread(skill):
    loop = Loop(model(skill)).validate([-1]).train(20, validates=False)
    assert not loop.validated
    assert loop.validate([-1]).train(1, validates=False).validated == [RIGHT]


@pytest.mark.parametrize("sign", [1, -1])
def test_means_of_weights_are_only_judged_on_batches_that_give_the_same(sign):
    loop = Loop(config={"averaging_share": "auto"}).validate([sign]).train(2, validates=False)
    is_told = any("only the gate" in each.why for each in loop.all(WorkerWarned))
    assert loop.codistiller.context.validator.is_available == (sign == 1) != is_told


def test_random_numbers_are_not_taken_for_variables():
    site = Site(model(1), {"a": model(3)}, forward=lambda net, rows, _: (net(rows) + torch.rand(4), None))
    assert site.train(12).codistiller.context.validator.is_available


@pytest.mark.parametrize("sign", [1, -1])
def test_the_logits_that_a_loop_shows_outlast_the_call(sign):
    """As with CUDA graphs, each call of this `forward` overwrites what the last one has returned."""
    returned = []

    def overwriting(graph, _):
        def run(*arguments):
            for each in returned:
                each.data.fill_(torch.nan)
            returned[:] = graph(*arguments)
            return [*returned]

        return run

    torch.compiler.reset()
    call = torch.compile(lambda model, inputs: model(inputs), backend=overwriting)
    loop = Loop(forward=lambda teacher, inputs, _: (call(teacher, inputs * loop.signs).clone(), None))
    for _ in range(3):
        loop.train(20, validates=False)
        with torch.no_grad():
            inputs, targets = loop.draw(64)
            loop.signs = torch.full_like(inputs, sign)
            logits = call(loop.student, inputs)
            loop.codistiller.loss(logits, inputs * sign, targets)
        assert logits.isfinite().all()
    assert loop.validated[-1] == RIGHT
