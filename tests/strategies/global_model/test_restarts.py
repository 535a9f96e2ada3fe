"""Stops, restarts and revocations at awkward moments. Members share a board, and the test is their clock."""

import copy
from dataclasses import replace
from typing import Any

import torch
from strategies.global_model.hospitals import INTERVAL_STEPS, NUM_STEPS, Site, Student

from p2pcodistill.codistill.codistiller import Codistiller
from p2pcodistill.codistill.exchange import NO_VERSION
from p2pcodistill.codistill.updates import Updates
from p2pcodistill.config.global_model import GlobalModelConfig
from p2pcodistill.config.site import CodistillationConfig
from p2pcodistill.group.joining import make_codistiller
from p2pcodistill.simulation.board import MemoryBoard
from p2pcodistill.strategies.global_model.contribution import NOTE, Note

NAMES = ("a", "b", "c")


class Members:
    """`orders` are fields of the inbox that the node sets."""

    def __init__(self) -> None:
        self.board = MemoryBoard()
        self.orders: dict[str, Any] = {}

    def launch(self, name: str, *, wait_s: float = 0.0, **options: Any) -> Student:
        exchange: Any = self.board.exchange(name, NAMES)
        inbox = exchange.inbox
        exchange.inbox = lambda: replace(inbox(), **self.orders)

        def join(model: torch.nn.Module, **known: Any) -> Codistiller:
            return make_codistiller(
                model,
                CodistillationConfig(exchange_interval_steps=INTERVAL_STEPS),
                exchange=exchange,
                teachers=[{other: 1.0 for other in NAMES if other != name}],
                site=name,
                global_model=GlobalModelConfig(wait_s=wait_s),
                **known | options,
            )

        return Student(NAMES.index(name), Site(), join)

    def train(self, name: str) -> Student:
        student = self.launch(name)
        while student.update():
            pass
        return student

    def published_step(self, name: str) -> int:
        return Note.decode(self.board.newest[name].tensors[NOTE]).step


def test_a_loop_that_never_calls_wait_contributes_every_step_and_trains_nothing_when_run_again() -> None:
    members = Members()
    first = members.train("a")
    assert members.published_step("a") == NUM_STEPS
    again = members.train("a")
    assert again.num_updates == 0
    assert again.codistiller.global_model.digest == first.codistiller.global_model.digest


def test_a_site_that_is_stopped_while_it_waits_publishes_its_last_steps() -> None:
    members = Members()
    for name in "bc":
        members.launch(name).codistiller.wait()
    student = members.launch("a", wait_s=600.0, sleep=lambda _s: members.orders.update(stop_requested=True))
    while student.update():
        pass
    assert INTERVAL_STEPS < student.num_updates < 2 * INTERVAL_STEPS
    assert members.published_step("a") == student.num_updates


def test_a_training_checkpoint_makes_up_for_a_frame_that_a_crash_has_lost() -> None:
    members = Members()
    student = members.launch("a")
    for _ in range(2):
        stored = dict(members.board.newest)
        for _ in range(INTERVAL_STEPS):
            student.update()
    saved = copy.deepcopy(student.codistiller.state_dict())
    members.board.newest.update(stored)
    resumed = members.launch("a")
    resumed.codistiller.load_state_dict(saved)
    resumed.codistiller.wait()
    assert members.published_step("a") == 2 * INTERVAL_STEPS
    torch.testing.assert_close(resumed.model.state_dict(), student.model.state_dict(), atol=1e-3, rtol=0)


def test_a_library_that_repeats_steps_hears_a_request_to_stop() -> None:
    members = Members()
    members.train("a")
    codistiller = members.launch("a").codistiller
    updates = Updates(codistiller, 0, NUM_STEPS)
    updates.step(is_last=False)
    assert not codistiller.stop_requested
    members.orders["stop_requested"] = True
    updates.step(is_last=False)
    assert codistiller.stop_requested
    updates.finish(None)
    assert members.published_step("a") == NUM_STEPS


def test_a_late_site_no_longer_distils_what_a_revoked_member_has_taught() -> None:
    members = Members()
    for name in "bc":
        members.train(name)
    late = members.launch("a")
    late.codistiller.wait()
    members.orders["trusted_from"] = {"c": NO_VERSION}
    late.codistiller.exchanging.poll()
    logits_NK = late.model(late.inputs_NF)
    loss = late.codistiller.loss(logits_NK, late.inputs_NF, late.labels_N)
    (gradient_NK,) = torch.autograd.grad(loss, logits_NK)
    assert float(gradient_NK.abs().sum()) < 1e-4, (
        "its teacher is the model without that member, as it is itself"
    )
