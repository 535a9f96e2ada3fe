"""Learning from each other's predictions on shared examples, between sites in one process.

Run as a script, this file is one rank of the test with two (see `rank_main`).
"""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from core.codistill.scripted import ScriptedExchange, descend, reference_of
from helpers.ranks import fork_ranks, run_ranks
from torch import Tensor, nn
from torch.nn import functional
from torch.nn.parallel import DistributedDataParallel

from benchmarks.board import MemoryBoard
from p2pcodistill.codistiller import Codistiller
from p2pcodistill.core.checkpoint.snapshot import schema_of
from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.core.strategies.shared_examples.predictions import (
    PredictionTable,
    Shared,
    SharedPredictions,
)
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.training_events import TeacherGated, TeacherReadmitted
from p2pcodistill.errors import ConfigError, SchemaMismatchError

CPU = torch.device("cpu")
EXAMPLES = torch.randn(300, 6, generator=torch.Generator().manual_seed(7))
CONFIG = CodistillationConfig(
    burn_in_steps=20, exchange_interval_steps=20, agreement_interval_steps=1, loss="kl"
)


def labels_of(inputs: Tensor) -> Tensor:
    return (inputs.sum(1) > 0).long()


def wide(seed: int = 0) -> nn.Module:
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(6, 16), nn.ReLU(), nn.Dropout(0.1), nn.Linear(16, 2))


def narrow(seed: int = 0) -> nn.Module:
    torch.manual_seed(seed)
    return nn.Linear(6, 2)


class Site:
    """A student with labels of its own, in an exchange within this process. It may lie about what it predicts."""

    def __init__(
        self,
        board: MemoryBoard,
        name: str,
        teacher: str,
        model: nn.Module,
        shared: Shared,
        *,
        lie: Callable[[Tensor], Tensor] = lambda logits: logits,
        config: CodistillationConfig = CONFIG,
    ) -> None:
        self.events: list[Event] = []
        self.model = model

        def forward(model: nn.Module, inputs: Any, state: Any) -> tuple[Tensor, Any]:
            logits = model(inputs)
            return logits if model.training else lie(logits), state

        self.codistiller = Codistiller(
            model,
            config,
            exchange=board.exchange(name, [teacher], on_event=self.events.append),
            teachers=[{teacher: 1.0}],
            clock=lambda: 0.0,
            shared=SharedPredictions(model, shared, forward),
        )

    def learn(self, num_steps: int) -> None:
        for _ in range(num_steps):
            inputs = torch.randn(16, 6)
            logits = self.model(inputs)
            loss = functional.cross_entropy(logits, labels_of(inputs))
            (loss + self.codistiller.loss(logits, inputs, labels_of(inputs))).backward()
            descend(self.model, 0.3)
            self.codistiller.step()

    @property
    def told(self) -> list[Event]:
        return [event for event in self.events if isinstance(event, TeacherGated | TeacherReadmitted)]


def mostly_inverted(logits: Tensor) -> Tensor:
    """Right in a fifth of the examples, and very sure there."""
    is_right = torch.arange(len(logits)) % 5 == 0
    return torch.where(is_right[:, None], 100 * logits, -logits)


def pair(shared: Shared, **other: Any) -> tuple[Site, Site, MemoryBoard]:
    """Two sites with unlike models; `other` changes the second."""
    torch.manual_seed(0)
    board = MemoryBoard()
    return (
        Site(board, "a", "b", wide(), shared),
        Site(board, "b", "a", narrow(), shared, **other),
        board,
    )


def train(*sites: Site, num_steps: int) -> None:
    for _ in range(num_steps):
        for site in sites:
            site.learn(1)


def test_unlike_models_teach_each_other_and_send_only_predictions() -> None:
    first, second, board = pair(Shared(EXAMPLES))
    train(first, second, num_steps=30)
    for site, teacher in ((first, "b"), (second, "a")):
        assert site.codistiller.teacher_weights == {teacher: 1.0}
        assert site.codistiller.last_distillation_loss is not None
        assert site.codistiller.last_distillation_loss > 0
        assert site.told == []
    for sent in board.newest.values():
        [(name, predictions)] = sent.tensors.items()
        assert name.startswith("shared_predictions_2_") and predictions.shape == (300, 2)


def test_the_table_holds_what_the_student_predicts_in_eval_mode() -> None:
    first, _, board = pair(Shared(EXAMPLES))
    first.learn(20)
    [predictions] = board.newest["a"].tensors.values()
    expected = first.model.eval()(EXAMPLES).softmax(1)
    assert torch.allclose(predictions.float().softmax(1), expected, atol=2e-3)


@pytest.mark.parametrize("labels", [None, labels_of(EXAMPLES)])
@pytest.mark.parametrize("lie", [lambda logits: -logits, torch.randn_like, torch.zeros_like, mostly_inverted])
def test_a_neighbour_whose_predictions_are_wrong_never_teaches(
    lie: Callable[[Tensor], Tensor], labels: Tensor | None
) -> None:
    first, second, _ = pair(Shared(EXAMPLES, labels), lie=lie)
    for _ in range(50):
        train(first, second, num_steps=1)
        assert first.codistiller.teacher_weights == {}
    [gated] = first.told
    assert isinstance(gated, TeacherGated) and "do not go with" in gated.why


@pytest.mark.parametrize(("sign", "teaching"), [(1, {"b": 1.0}), (-1, {})])
def test_a_neighbour_that_shares_little_with_the_student_teaches_unless_it_is_inverted(
    sign: int, teaching: dict[str, float]
) -> None:
    def faint(logits: Tensor) -> Tensor:
        """A correlation of about 0.07, as between sites that mostly know different classes."""
        agrees = torch.arange(len(logits)) % 128 < 70
        return sign * torch.where(agrees[:, None], logits, -logits)

    examples = torch.randn(12_800, 6, generator=torch.Generator().manual_seed(7))
    first, second, _ = pair(Shared(examples), lie=faint)
    train(first, second, num_steps=30)
    assert first.codistiller.teacher_weights == teaching


def test_labels_of_a_single_class_keep_no_honest_neighbour_out() -> None:
    labels = labels_of(EXAMPLES)
    first, second, _ = pair(Shared(EXAMPLES, labels.where(labels == 1, -100)))
    train(first, second, num_steps=30)
    assert first.codistiller.teacher_weights == {"b": 1.0}


def test_a_neighbour_that_has_recovered_teaches_again() -> None:
    signs = [-1.0]
    first, second, _ = pair(Shared(EXAMPLES), lie=lambda logits: signs[0] * logits)
    train(first, second, num_steps=30)
    signs[0] = 1.0
    train(first, second, num_steps=20)
    assert [type(event) for event in first.told] == [TeacherGated, TeacherReadmitted]
    assert first.codistiller.teacher_weights == {"b": 1.0}


def test_a_table_that_is_far_too_sure_is_found_by_its_loss_on_labels() -> None:
    first, second, _ = pair(Shared(EXAMPLES, labels_of(EXAMPLES + 0.5)), lie=lambda logits: 1000 * logits)
    train(first, second, num_steps=30)
    [gated] = first.told
    assert isinstance(gated, TeacherGated) and "loss on labelled shared examples" in gated.why


def test_a_resumed_student_goes_on_with_its_teachers_and_its_draws() -> None:
    first, second, board = pair(Shared(EXAMPLES))
    train(first, second, num_steps=30)
    state = first.codistiller.state_dict()
    expected = first.codistiller.loss(first.model.eval()(EXAMPLES), None)
    again = Site(board, "a", "b", wide(), Shared(EXAMPLES))
    again.model.load_state_dict(first.model.state_dict())
    again.model.eval()
    again.codistiller.load_state_dict(state)
    assert again.codistiller.teacher_weights == {"b": 1.0}
    assert torch.equal(again.codistiller.loss(again.model(EXAMPLES), None), expected)


def test_the_predictions_on_other_examples_are_not_taken_over() -> None:
    before = SharedPredictions(narrow(), Shared(EXAMPLES))
    before.renew_alone()
    same, other = (SharedPredictions(narrow(), Shared(inputs)) for inputs in (EXAMPLES, EXAMPLES.flip(0)))
    for predictions in (same, other):
        predictions.load_state_dict(before.state_dict())
    assert same.is_renewed and not other.is_renewed


def test_the_loss_stays_small_where_the_student_masks_a_class() -> None:
    class Masking(nn.Linear):
        def forward(self, inputs: Tensor) -> Tensor:
            return super().forward(inputs).masked_fill(torch.tensor([False, False, True]), -torch.inf)

    torch.manual_seed(0)
    board = MemoryBoard()
    first, second = (Site(board, *names, Masking(6, 3), Shared(EXAMPLES)) for names in ("ab", "ba"))
    train(first, second, num_steps=30)
    assert first.codistiller.last_distillation_loss is not None
    assert 0 < first.codistiller.last_distillation_loss < 1


def test_renewing_takes_little_of_the_time_however_short_the_interval_is(exchange: ScriptedExchange) -> None:
    now_s = [0.0]
    model = narrow()

    def forward(model: nn.Module, inputs: Tensor, state: Any) -> tuple[Tensor, Any]:
        now_s[0] += len(inputs) / len(EXAMPLES)  # a second for all of them
        return model(inputs), state

    config = CodistillationConfig(burn_in_steps=1, exchange_interval_steps=1)
    shared = SharedPredictions(model, Shared(EXAMPLES), forward)
    codistiller = Codistiller(
        model, config, exchange=exchange, teachers=[], clock=lambda: now_s[0], shared=shared
    )
    start_s = now_s[0]
    for _ in range(100):
        now_s[0] += 1.0
        codistiller.step()
    num_renewals = now_s[0] - start_s - 100
    assert len(exchange.published) == pytest.approx(num_renewals) == 5


def test_the_last_predictions_are_published_in_any_case(exchange: ScriptedExchange) -> None:
    model = narrow()
    shared = SharedPredictions(model, Shared(EXAMPLES))
    codistiller = Codistiller(model, CodistillationConfig(), exchange=exchange, teachers=[], shared=shared)
    codistiller.step()
    codistiller.publish()
    with torch.no_grad():
        model.weight.neg_()
    codistiller.publish(has_changed=True)
    first, changed = (next(iter(snapshot.tensors.values())).softmax(1) for snapshot in exchange.published)
    assert torch.allclose(changed, model(EXAMPLES).softmax(1), atol=1e-6)
    assert not torch.allclose(changed, first, atol=0.1)


# --- which examples ------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "other",
    [
        Shared(EXAMPLES[:-1]),
        Shared(EXAMPLES.flip(0)),
        Shared(EXAMPLES + 1e-3),
        Shared(EXAMPLES, classes=["cat", "dog"]),
    ],
)
def test_other_examples_are_refused_by_that_reason(other: Shared) -> None:
    own, theirs = (SharedPredictions(narrow(), shared) for shared in (Shared(EXAMPLES), other))
    with pytest.raises(SchemaMismatchError, match=r"shared examples.* order"):
        own.part.schema().check(theirs.part.schema())
    with pytest.raises(SchemaMismatchError, match="shared examples"):
        own.part.schema().check(schema_of(narrow()))


def test_sites_may_prepare_the_same_texts_differently() -> None:
    texts = ["good", "bad", "fine"]
    tokens = {"ids": torch.tensor([[1], [2], [3]]), "mask": torch.ones(3, 1)}
    shared = Shared(tokens, made_from=texts)
    assert Shared(lambda rows: rows, made_from=texts).digest == shared.digest
    assert Shared(tokens, made_from=["good", "bad", "fin"]).digest != shared.digest
    assert shared.read(torch.tensor([2, 0]))["ids"].tolist() == [[3], [1]]


@pytest.mark.parametrize(
    ("make", "why"),
    [
        (
            lambda: Shared([torch.ones(3, 2), torch.ones(4)]),
            "first axis",
        ),
        (lambda: Shared(torch.ones(3, 2), torch.ones(2).long()), "the same number of examples"),
        (lambda: Shared(lambda rows: rows), "the same number of examples"),
        (lambda: Shared(torch.ones(3, 2), torch.ones(3)), "labels .* integer"),
        (lambda: Shared(EXAMPLES, batch_size=0), "batch_size of shared examples is 0"),
        (
            lambda: SharedPredictions(nn.Linear(5, 2), Shared(EXAMPLES)),
            "run on the shared",
        ),
        (lambda: SharedPredictions(nn.Linear(6, 1), Shared(EXAMPLES)), "not logits"),
        (
            lambda: SharedPredictions(nn.Sequential(nn.Linear(6, 2), nn.Softmax(1)), Shared(EXAMPLES)),
            "returns probabilities",
        ),
    ],
)
def test_examples_that_do_not_fit_are_told(make: Callable[[], Any], why: str) -> None:
    with pytest.raises(ConfigError, match=why):
        make()


@pytest.mark.parametrize(
    "config",
    [
        CodistillationConfig(averaging_share=0.5),
        CodistillationConfig(published_average_decay=0.9),
        CodistillationConfig(start="teacher"),
        CodistillationConfig(loss="squared-error"),
        CodistillationConfig(teacher_batch_share=0.5),
    ],
)
def test_settings_that_need_weights_are_refused(
    config: CodistillationConfig, exchange: ScriptedExchange
) -> None:
    model = narrow()
    with pytest.raises(ConfigError, match=r"shared examples"):
        Codistiller(
            model, config, exchange=exchange, teachers=[], shared=SharedPredictions(model, Shared(EXAMPLES))
        )


def test_a_table_travels_like_a_model() -> None:
    table = PredictionTable("ab" * 16, 300, 2, CPU)
    table.logits_NC.copy_(torch.randn(300, 2))
    [received] = reference_of(table, 7).tensors.values()
    assert torch.allclose(received.float(), table.logits_NC, atol=1e-2)


# --- two ranks -----------------------------------------------------------------------------------------------


def rank_main(rank: int, folder: Path) -> None:
    """Train a few steps with batch norm, whose buffers DDP broadcasts, and save the table and the weights."""
    torch.set_num_threads(1)
    dist.init_process_group("gloo", init_method=f"file://{folder}/rendezvous", rank=rank, world_size=2)
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(6, 4), nn.BatchNorm1d(4), nn.Linear(4, 2))
    student = DistributedDataParallel(model)
    shared = SharedPredictions(student, Shared(EXAMPLES[:31]))
    config = CONFIG.model_copy(update={"burn_in_steps": 0, "exchange_interval_steps": 1})
    shared.renew_alone()
    exchange = ScriptedExchange(ready=reference_of(shared.part, 1))
    exchange.offer(1)
    codistiller = Codistiller(
        student, config, exchange=exchange, teachers=[{"tokyo": 1.0}], clock=lambda: 0.0, shared=shared
    )
    for _ in range(5):
        logits = student(EXAMPLES[rank::2])
        (logits.square().mean() + codistiller.loss(logits, None)).backward()
        descend(student, 0.1)
        codistiller.step()
    assert codistiller.last_distillation_loss is not None
    table = shared.table.logits_NC.clone()
    shared.renew_alone()
    torch.save([table, shared.table.logits_NC, model[0].weight, shared.draw()], folder / f"{rank}.pt")
    dist.destroy_process_group()
    os._exit(
        0
    )  # DDP, which is the last to hold the group, would join threads that may wait for the interpreter


def test_two_ranks_share_the_work_and_stay_equal(tmp_path: Path) -> None:
    run_ranks(__file__, tmp_path)
    (first, own, weight, rows), (second, others, same_weight, other_rows) = (
        torch.load(tmp_path / f"{rank}.pt", weights_only=True) for rank in range(2)
    )
    assert torch.equal(first, second) and torch.equal(weight, same_weight)
    torch.testing.assert_close(first[::2], own[::2])
    torch.testing.assert_close(first[1::2], others[1::2])
    assert not torch.equal(rows, other_rows)


if __name__ == "__main__":
    fork_ranks(rank_main)
