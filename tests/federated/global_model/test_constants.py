"""A global model never mixes in silence what its members' training does not change."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from federated.global_model.hospitals import draw
from torch import Tensor, nn

from benchmarks.board import MemoryBoard
from p2pcodistill.assembly.joining import make_codistiller
from p2pcodistill.core.codistill.saved_state import unpack
from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.core.telemetry.training_events import WorkerWarned
from p2pcodistill.federated.global_model.checkpoints.store import CheckpointStore
from p2pcodistill.federated.global_model.config import GlobalModelConfig


class Model(nn.Module):
    def __init__(self, pos_weight: float = 1.0, scale: float = 1.0) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.backbone, self.norm, self.head = nn.Linear(12, 16), nn.BatchNorm1d(16), nn.Linear(16, 1)
        self.criterion = nn.BCEWithLogitsLoss(pos_weight=torch.tensor([pos_weight]))
        self.register_buffer("scale", torch.tensor(scale))

    def forward(self, inputs: Tensor) -> Tensor:
        logits: Tensor = self.head(self.norm(self.backbone(inputs * self.scale)).relu())
        return logits


class Member:
    def __init__(
        self,
        name: str,
        board: MemoryBoard,
        model: Model,
        options: dict[str, Any] | None = None,
        state: Any = None,
        **table: Any,
    ) -> None:
        self.model, self._events, self._seed = model, [], 100 * len(name)
        self._optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
        self.after_update: Callable[[], object] = lambda: None
        self.codistiller = make_codistiller(
            model,
            CodistillationConfig(exchange_interval_steps=2),
            exchange=board.exchange(name, ["berlin", "tokyo"], on_event=self._events.append),
            teachers=[{"tokyo" if name == "berlin" else "berlin": 1.0}],
            site=name,
            global_model=GlobalModelConfig(wait_s=0.0, **table),
            optimizer=self._optimizer,
            weight=10,
            **options or {},
        )
        if state is not None:
            self.codistiller.load_state_dict(state)
        self.codistiller.wait()

    def update(self) -> None:
        inputs_BF, labels_B = draw([0, 1], 16, self._seed + self.codistiller.num_steps)
        self._optimizer.zero_grad()
        self.model.criterion(self.model(inputs_BF), labels_B[:, None].float()).backward()
        self._optimizer.step()
        self.after_update()
        self.codistiller.step()

    @property
    def warnings(self) -> list[str]:
        return [event.why for event in self._events if isinstance(event, WorkerWarned)]


def train(*members: Member) -> None:
    for _ in range(6):
        for member in members:
            member.update()
    for member in members:
        member.codistiller.publish()
    for member in members:
        member.codistiller.finish()


def pair(first: Model, second: Model, options: Any = None, **table: Any) -> tuple[Member, Member]:
    board = MemoryBoard()
    return Member("berlin", board, first, options, **table), Member("tokyo", board, second, options, **table)


@pytest.mark.parametrize("table", [{}, {"outer_optimizer": "nesterov", "density": 0.1}])
def test_each_member_keeps_the_constants_in_which_they_differ_and_is_told(table: dict) -> None:
    berlin, tokyo = pair(Model(19.0), Model(1.5), **table)
    tokyo.model.scale.fill_(2.0)  # after it has joined
    berlin.update()
    tokyo.update()
    with berlin.codistiller.global_weights():
        assert berlin.model.criterion.pos_weight == 19
    train(berlin, tokyo)
    assert [(each.model.criterion.pos_weight, each.model.scale) for each in (berlin, tokyo)] == [
        (19, 1),
        (1.5, 2),
    ]
    assert torch.equal(berlin.model.norm.running_mean, tokyo.model.norm.running_mean), (
        "training changes these"
    )
    assert berlin.codistiller.global_model.digest == tokyo.codistiller.global_model.digest
    (warning,) = [why for why in tokyo.warnings if "members differ" in why]
    assert 'local=["criterion.pos_weight", "scale"]' in warning
    assert "'scale'" in "".join(berlin.warnings)


@pytest.mark.parametrize(("pos_weight", "local"), [(19.0, []), (1.5, ["criterion.pos_weight"])])
def test_nothing_is_said_of_constants_that_are_equal_or_local(pos_weight: float, local: list[str]) -> None:
    berlin, tokyo = pair(Model(19.0), Model(pos_weight), {"local": local})
    train(berlin, tokyo)
    assert not berlin.warnings and not tokyo.warnings
    assert tokyo.model.criterion.pos_weight == pos_weight


def test_a_member_that_has_finished_keeps_them_when_it_runs_again() -> None:
    board = MemoryBoard()
    berlin, tokyo = Member("berlin", board, Model(19.0, 3.0)), Member("tokyo", board, Model())
    train(berlin, tokyo)
    again = Member("berlin", board, Model(19.0, 3.0))
    again.codistiller.finish()
    state = berlin.model.state_dict()
    assert all(torch.equal(each, state[key]) for key, each in again.model.state_dict().items())


def test_a_checkpoint_to_start_from_leaves_class_weights_alone_and_names_other_constants(
    tmp_path: Path,
) -> None:
    options = {"checkpoint_folder": tmp_path}
    giver = Member("berlin", MemoryBoard(), Model(19.0, 3.0), options)
    train(giver)
    giver.codistiller.close()
    digest = CheckpointStore(tmp_path).listed()[-1].digest
    tokyo = Member("tokyo", MemoryBoard(), Model(1.5), options, rollback=1, checkpoint=digest)
    assert torch.equal(tokyo.model.head.weight, giver.model.head.weight)
    train(tokyo)
    tokyo.codistiller.close()
    assert tokyo.model.criterion.pos_weight == 1.5
    assert [why for why in tokyo.warnings if "has replaced this site's 'scale'," in why]


@pytest.mark.parametrize("case", ["trained elsewhere", "frozen at both", "moved by the site"])
def test_a_member_is_told_if_others_train_what_it_has_frozen(case: str) -> None:
    first, second = Model(), Model()
    first.backbone.requires_grad_(False)
    second.backbone.requires_grad_(case == "trained elsewhere")
    berlin, tokyo = pair(first, second)
    if case == "moved by the site":
        berlin.after_update = lambda: [weight.data.mul_(0.99) for weight in first.backbone.parameters()]
    train(berlin, tokyo)
    told = [why for why in berlin.warnings if "'backbone.weight', which this site has frozen" in why]
    assert len(told) == (case == "trained elsewhere")


@pytest.mark.parametrize("published", ["all", "trained"])
def test_a_member_with_another_frozen_backbone_is_refused(published: str) -> None:
    first, second = Model(), Model()
    second.backbone.weight.data.mul_(1.1)
    for model in (first, second):
        model.backbone.requires_grad_(False)
    before = first.backbone.weight.clone()
    berlin, tokyo = pair(first, second, {"published": published})
    train(berlin, tokyo)
    assert torch.equal(first.backbone.weight, before)
    assert any(word in berlin.codistiller.global_model.refused["tokyo"] for word in ("frozen", "freeze"))


THRESHOLDS = {
    "buffer": lambda: nn.Buffer(torch.tensor(0.0)),
    "whole number": lambda: nn.Buffer(torch.tensor(0)),
    "frozen parameter": lambda: nn.Parameter(torch.tensor(0.0), requires_grad=False),
    "unused parameter": lambda: nn.Parameter(torch.zeros(1)),
}


def with_threshold(kind: str) -> Model:
    model = Model()
    model.threshold = THRESHOLDS[kind]()
    return model


@pytest.mark.parametrize("epoch_steps", [2, 3])
@pytest.mark.parametrize("kind", THRESHOLDS)
def test_a_threshold_that_the_script_sets_between_epochs_stays_its_own(kind: str, epoch_steps: int) -> None:
    members = pair(with_threshold(kind), with_threshold(kind))
    for epoch in range(3):
        for own, member in zip((1, 4), members, strict=True):
            for _ in range(epoch_steps):
                member.update()
            member.model.threshold.data.fill_(own + epoch)
            with member.codistiller.global_weights():
                assert member.model.threshold == own + epoch
    train(*members)
    assert [each.model.threshold.item() for each in members] == [3, 6]
    assert torch.equal(*(each.model.head.weight for each in members))
    (warning,) = [why for why in members[1].warnings if "threshold" in why]
    assert "keeps its own" in warning


@pytest.mark.parametrize("kind", ["buffer", "frozen parameter"])
def test_what_each_update_changes_is_shared_also_in_a_launch_that_only_finishes(kind: str) -> None:
    board = MemoryBoard()
    berlin, tokyo = (Member(name, board, with_threshold(kind)) for name in ("berlin", "tokyo"))
    berlin.after_update = lambda: berlin.model.threshold.data.add_(0.01)
    tokyo.after_update = lambda: tokyo.model.threshold.data.add_(0.03)
    train(berlin, tokyo)
    assert berlin.model.threshold == tokyo.model.threshold and not berlin.warnings
    again = Member("berlin", board, with_threshold(kind), state=berlin.codistiller.state_dict())
    again.codistiller.finish()
    assert again.model.threshold == tokyo.model.threshold


def test_a_threshold_stays_in_a_launch_that_only_finishes() -> None:
    board = MemoryBoard()
    berlin, tokyo = (Member(name, board, with_threshold("buffer")) for name in ("berlin", "tokyo"))
    berlin.after_update = lambda: berlin.model.threshold.fill_(berlin.codistiller.num_steps // 2)
    train(berlin, tokyo)
    again = Member("berlin", board, with_threshold("buffer"), state=berlin.codistiller.state_dict())
    again.model.load_state_dict(berlin.model.state_dict())
    again.codistiller.finish()
    assert again.model.threshold == 2


def test_a_state_of_0_8_0_says_what_is_trained_without_a_gradient() -> None:
    state = torch.load(Path(__file__).with_name("stored-state-0.8.0.pt"), weights_only=True)
    resumed = Member("berlin", MemoryBoard(), with_threshold("buffer"), state=state)
    assert unpack(resumed.codistiller.state_dict())["global_model"]["trained_without_gradient"] == [
        "threshold"
    ]


def test_a_layer_that_is_switched_on_for_its_updates_is_not_called_frozen() -> None:
    first = Model()
    first.backbone.requires_grad_(False)
    berlin, tokyo = pair(first, Model(), uses_importance=False)
    berlin.after_update = lambda: first.backbone.requires_grad_(berlin.codistiller.num_steps == 2)
    train(berlin, tokyo)
    assert not berlin.warnings


def test_a_moving_average_that_begins_in_the_last_quarter_is_shared() -> None:
    berlin, tokyo = pair(Model(), Model())
    for _ in range(22):
        berlin.update()
        tokyo.update()
    berlin.after_update = lambda: berlin.model.scale.add_(0.01)
    tokyo.after_update = lambda: tokyo.model.scale.add_(0.03)
    train(berlin, tokyo)
    assert berlin.model.scale == tokyo.model.scale and not berlin.warnings


@pytest.mark.parametrize("num_updates", [0, 4])
@pytest.mark.parametrize("kind", THRESHOLDS)
def test_a_threshold_that_was_set_before_a_restart_stays(kind: str, num_updates: int) -> None:
    board = MemoryBoard()
    berlin, tokyo = (Member(name, board, with_threshold(kind)) for name in ("berlin", "tokyo"))
    for own, member in ((1, berlin), (8, tokyo), (2, berlin)):
        for _ in range(4):
            member.update()
        member.model.threshold.data.fill_(own)
    model, state = with_threshold(kind), berlin.codistiller.state_dict()
    if "parameter" in kind:  # a stored format
        value = berlin.model.threshold.tolist()
        assert unpack(state)["global_model"]["set_parameters"] == [["threshold", value]]
    model.load_state_dict(berlin.model.state_dict())
    again = Member("berlin", board, model, state=state)
    for _ in range(num_updates):
        again.update()
    tokyo.update()
    tokyo.codistiller.publish()
    again.codistiller.finish()
    assert model.threshold == 2
