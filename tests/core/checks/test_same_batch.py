"""A loop that passes the logits of one batch with the inputs of another is warned in its first steps."""

import pytest
import torch
from core.validation.test_fit import Site
from torch import nn
from torch.nn import functional

from p2pcodistill.core.telemetry.training_events import WorkerWarned


def is_warned(*, prefetches, dropout=0.0, max_norm=None, num_rows=16, change=lambda logits: logits):
    torch.manual_seed(0)
    table = nn.Embedding(50, 16, max_norm=max_norm)
    student = nn.Sequential(table, nn.BatchNorm1d(16), nn.Dropout(dropout), nn.Linear(16, 4))
    for weight in student[-1].parameters():
        nn.init.zeros_(weight)
    site = Site(student, {"a": student}, weight=1.0)
    for _ in range(20):
        inputs, following = torch.randint(50, (2, num_rows))
        logits = student(inputs)
        random_state = torch.get_rng_state()
        term = site.codistiller.loss(change(logits), following if prefetches else inputs, inputs % 4)
        (functional.cross_entropy(logits, inputs % 4) + term).backward()
        for weight in student.parameters():
            weight.data -= 0.1 * weight.grad
        student.zero_grad()
        site.codistiller.step()
        assert torch.equal(random_state, torch.get_rng_state())
    assert student[1].num_batches_tracked == 20
    return any("next batch" in event.why for event in site.all(WorkerWarned))


@pytest.mark.parametrize("prefetches", [False, True])
@pytest.mark.parametrize("options", [{}, {"dropout": 0.2}, {"max_norm": 1.0}])
def test_only_the_inputs_of_another_batch_are_warned_of(prefetches, options):
    assert is_warned(prefetches=prefetches, **options) == prefetches


@pytest.mark.parametrize("num_rows", [2, 4, 64])
@pytest.mark.parametrize("dropout", [0.3, 0.5, 0.9])
def test_dropout_raises_no_alarm(dropout, num_rows):
    assert not is_warned(prefetches=False, dropout=dropout, num_rows=num_rows)


def test_logits_may_be_shifted_and_scaled():
    assert not is_warned(
        prefetches=False, change=lambda logits: (3 * logits + torch.arange(4)).log_softmax(1)
    )
