"""A rank's exchange with its node, over the real link."""

from __future__ import annotations

import logging
import os
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
import torch
from helpers.patience import GENEROUS_S
from torch import nn

import p2pcodistill
from p2pcodistill.assembly.config import GroupSpec
from p2pcodistill.assembly.joining import join, read_group_spec
from p2pcodistill.core.checkpoint.codec.encoder import FrameEncoder
from p2pcodistill.core.checkpoint.manifest import MAX_CREDIBLE_INCARNATION, Version
from p2pcodistill.core.checkpoint.offer import ChainFile, CheckpointOffer
from p2pcodistill.core.checkpoint.snapshot import take_snapshot
from p2pcodistill.core.codistill.exchange import NO_VERSION
from p2pcodistill.core.config.codistillation import FramesConfig
from p2pcodistill.core.config.site import GROUP_SPEC_VARIABLE
from p2pcodistill.core.group import exchange as exchange_module
from p2pcodistill.core.group.exchange import GroupExchange
from p2pcodistill.core.group.joining import _max_frame_bytes
from p2pcodistill.core.group.link_messages import (
    FrameOffered,
    FrameTaken,
    KeyframeWanted,
    Left,
    StopRequested,
    TrustChanged,
    VersionKnown,
)
from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.core.teachers.gate import MIN_PREDICTIONS
from p2pcodistill.core.telemetry.training_events import (
    Evaluated,
    TeacherGated,
    TeacherRefused,
    TeacherSwapped,
)
from p2pcodistill.errors import ConfigError, GroupError, MachineError

MAX_FRAME_BYTES = 1 << 20


def write_frame(folder: Path, model: nn.Module, step: int) -> CheckpointOffer:
    """Write a keyframe of tokyo, and return the offer of it."""
    name = f"tokyo-{step}.frame"
    with (folder / name).open("wb") as file:
        FrameEncoder(FramesConfig()).encode(take_snapshot(model, step), file)
    return CheckpointOffer("tokyo", 0, step, str(folder), (ChainFile(0, step, name),))


@pytest.fixture
def exchange(spec: GroupSpec, stub_node) -> Iterator[GroupExchange]:
    exchange = GroupExchange(spec, is_rank_zero=True, max_frame_bytes=MAX_FRAME_BYTES)
    yield exchange
    exchange.close()


def test_what_is_said_after_a_snapshot_arrives_after_it(exchange: GroupExchange, stub_node) -> None:
    exchange.publish(take_snapshot(nn.Linear(3, 4), 1))
    exchange.report(Evaluated(1, 2.5, 0.1))
    exchange.close()
    stub_node.wait_for(lambda: len(stub_node.messages) == 4)
    assert [type(message).__name__ for message in stub_node.messages] == [
        "Joined",
        "FrameReady",
        "EventHappened",
        "Left",
    ]


def test_the_nodes_answers_and_wishes_reach_the_sender(exchange: GroupExchange, stub_node) -> None:
    model = nn.Linear(3, 4)
    stub_node.accepts = None
    exchange.publish(take_snapshot(model, 1))
    stub_node.wait_for(lambda: len(stub_node.frames) == 1)
    exchange.publish(take_snapshot(model, 2))
    stub_node.send(FrameTaken(1, None, accepted=True))
    stub_node.wait_for(lambda: len(stub_node.frames) == 2)
    stub_node.accepts = True
    stub_node.send(FrameTaken(2, 1, accepted=True))
    stub_node.send(KeyframeWanted())
    stub_node.wait_for(lambda: len(stub_node.frames) == 3)
    assert [(ready.step, ready.base_step) for ready in stub_node.frames] == [(1, None), (2, 1), (2, None)]


def test_a_node_that_never_answers_does_not_keep_a_group_from_ending(
    exchange: GroupExchange, stub_node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(exchange_module, "CLOSE_TIMEOUT_S", 0.05)
    stub_node.accepts = None
    model = nn.Linear(3, 4)
    exchange.publish(take_snapshot(model, 1))
    stub_node.wait_for(lambda: len(stub_node.frames) == 1)
    exchange.publish(take_snapshot(model, 2))
    exchange.close()
    stub_node.wait_for(lambda: bool(stub_node.all(Left)))
    [event] = stub_node.events
    assert (event.step, len(stub_node.frames)) == (2, 1) and "did not take step 1" in event.why


def test_after_closing_nothing_is_sent_and_nothing_fails(exchange: GroupExchange, stub_node) -> None:
    before = threading.enumerate()  # other tests may have left crashed groups in this process
    exchange.close()
    exchange.close()
    exchange.publish(take_snapshot(nn.Linear(3, 4), 1))
    exchange.report(Evaluated(1, 2.5, 0.1))
    ended = {thread.name for thread in before if not thread.is_alive()}
    assert ended == {"p2pcodistill-link", "p2pcodistill-send", "p2pcodistill-decode"}


def inbox_of(exchange: GroupExchange, stub_node) -> dict[str, CheckpointOffer]:
    """The offers, after everything that the node has sent so far has arrived."""
    stub_node.send(StopRequested())
    while not exchange.inbox().stop_requested:  # messages arrive in order
        pass
    return dict(exchange.inbox().offers)


def offer(origin: str, incarnation: int, step: int, folder: str) -> CheckpointOffer:
    return CheckpointOffer(origin, incarnation, step, folder, (ChainFile(incarnation, step, "x.frame"),))


def test_the_inbox_holds_the_newest_offer_of_each_teacher(spec: GroupSpec, stub_node) -> None:
    stub_node.offers = (offer("tokyo", 1, 50, "/a"), offer("oslo", 0, 20, "/b"))
    exchange = GroupExchange(spec, is_rank_zero=True, max_frame_bytes=MAX_FRAME_BYTES)
    assert exchange.inbox().offers.keys() == {"tokyo", "oslo"}, "the stored ones are there at once"
    assert not exchange.inbox().stop_requested
    for newer in [
        offer("tokyo", 1, 40, "/older"),
        offer("oslo", 0, 30, "/c"),
        offer("oslo", 1, 10, "/d"),
        offer("oslo", 1, 10, "/d"),  # fetched again
    ]:
        stub_node.send(FrameOffered(newer))
    offers = inbox_of(exchange, stub_node)
    assert offers == {
        "tokyo": CheckpointOffer("tokyo", 1, 50, "/a", (ChainFile(1, 50, "x.frame"),)),
        "oslo": CheckpointOffer("oslo", 1, 10, "/d", (ChainFile(1, 10, "x.frame"),), num_repairs=1),
    }
    exchange.close()


def test_the_inbox_holds_the_newest_version_that_each_teacher_announced(spec: GroupSpec, stub_node) -> None:
    stub_node.known = (VersionKnown("tokyo", 1, 50), VersionKnown("oslo", 0, 20))
    stub_node.offers = (offer("tokyo", 1, 40, "/a"), offer("lima", 0, 5, "/a"))
    exchange = GroupExchange(spec, is_rank_zero=True, max_frame_bytes=MAX_FRAME_BYTES)
    assert exchange.inbox().announced == {"tokyo": (1, 50), "oslo": (0, 20)}
    for newer in [VersionKnown("tokyo", 0, 90), VersionKnown("oslo", 1, 10)]:
        stub_node.send(newer)
    stub_node.send(FrameOffered(offer("tokyo", 1, 60, "/a")))
    inbox_of(exchange, stub_node)
    assert exchange.inbox().announced == {"tokyo": (1, 50), "oslo": (1, 10)}
    assert exchange.inbox().newest == {"tokyo": (1, 60), "oslo": (1, 10), "lima": (0, 5)}
    exchange.close()


def test_versions_signed_with_a_stolen_key_are_void_once_it_is_replaced(spec: GroupSpec, stub_node) -> None:
    stolen = MAX_CREDIBLE_INCARNATION + 1
    stub_node.known = (VersionKnown("tokyo", stolen, 50),)
    stub_node.offers = (offer("tokyo", stolen, 50, "/a"),)
    exchange = GroupExchange(spec, is_rank_zero=True, max_frame_bytes=MAX_FRAME_BYTES)
    stub_node.send(VersionKnown("tokyo", 1, 10))
    stub_node.send(FrameOffered(offer("tokyo", 1, 10, "/a")))
    assert inbox_of(exchange, stub_node)["tokyo"].version == (1, 10)
    assert exchange.inbox().newest == {"tokyo": (1, 10)}
    exchange.close()


def test_a_teacher_with_a_new_key_is_trusted_from_its_next_checkpoint_on(spec: GroupSpec, stub_node) -> None:
    stub_node.offers = (offer("tokyo", 1, 50, "/a"), offer("oslo", 1, 50, "/a"))
    exchange = GroupExchange(spec, is_rank_zero=True, max_frame_bytes=MAX_FRAME_BYTES)
    for teacher in ("tokyo", "oslo", "lima"):
        stub_node.send(TrustChanged(teacher, is_trusted=False))
    for step in (10, 20):
        stub_node.send(FrameOffered(offer("tokyo", 2, step, "/a")))
    for is_trusted in (True, False, True):  # whatever follows, checkpoints signed with the old key are void
        for teacher in ("tokyo", "lima"):
            stub_node.send(TrustChanged(teacher, is_trusted))
    inbox_of(exchange, stub_node)
    assert exchange.inbox().trusted_from == {"tokyo": (2, 10), "oslo": NO_VERSION}
    exchange.close()


def test_a_new_launch_is_told_when_the_node_has_heard_of_versions(spec: GroupSpec, stub_node) -> None:
    stub_node.known = (VersionKnown("tokyo", 1, 50, 3600.0), VersionKnown("tokyo", 1, 60, 20.0))
    exchange = GroupExchange(spec, is_rank_zero=True, max_frame_bytes=MAX_FRAME_BYTES)
    ages_s = exchange.inbox().known_ages_s["tokyo"]
    assert list(ages_s) == [(1, 50), (1, 60)]
    assert ages_s[Version(1, 50)] - ages_s[Version(1, 60)] == pytest.approx(3580, abs=60)
    assert ages_s[Version(1, 60)] >= 20
    exchange.close()


def test_other_ranks_only_decode(spec: GroupSpec, stub_node, tmp_path: Path) -> None:
    exchange = GroupExchange(spec, is_rank_zero=False, max_frame_bytes=MAX_FRAME_BYTES)
    exchange.publish(take_snapshot(nn.Linear(3, 4), 1))
    exchange.report(Evaluated(1, 2.5, 0.1))
    assert exchange.inbox().offers == {}
    found = write_frame(tmp_path, nn.Linear(3, 4), 9)
    assert exchange.prepare(found).result(timeout=GENEROUS_S).step == 9
    exchange.close()
    assert stub_node.messages == []


# --- join ----------------------------------------------------------------------------------------------------


def test_a_script_without_a_node_runs_alone(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.delenv(GROUP_SPEC_VARIABLE, raising=False)
    model = nn.Linear(3, 4)
    with caplog.at_level(logging.WARNING):
        codistiller = p2pcodistill.join(model)
    assert ["trains alone" in record.getMessage() for record in caplog.records] == [True]
    assert codistiller.loss(model(torch.ones(1, 3)), torch.ones(1, 3)).item() == 0
    codistiller.step()
    codistiller.close()


def test_a_joined_script_learns_from_what_the_node_offers(
    spec: GroupSpec, stub_node, launch: Callable[[GroupSpec], Path], tmp_path: Path
) -> None:
    launch(spec.model_copy(update={"teachers": ({"tokyo": 1.0},)}))
    stub_node.offers = (write_frame(tmp_path, nn.Linear(3, 4), 9),)
    model = nn.Linear(3, 4)
    codistiller = join(model)
    while not codistiller.teacher_versions:
        codistiller.step()
    assert codistiller.loss(model(torch.ones(1, 3)), torch.ones(1, 3)).item() > 0
    codistiller.close()
    stub_node.wait_for(lambda: any(isinstance(event, TeacherSwapped) for event in stub_node.events))


def test_a_joined_script_refuses_another_model_by_its_header(
    spec: GroupSpec, stub_node, launch: Callable[[GroupSpec], Path], tmp_path: Path
) -> None:
    launch(spec.model_copy(update={"teachers": ({"tokyo": 1.0},)}))
    offer = write_frame(tmp_path, nn.Linear(3, 5), 9)
    path = tmp_path / offer.frames[0][2]
    data = bytearray(path.read_bytes())
    data[20] ^= 1  # in the first tensor's piece, which must not be read
    path.write_bytes(data)
    stub_node.offers = (offer,)
    codistiller = join(nn.Linear(3, 4))
    while not any(isinstance(event, TeacherRefused) for event in list(stub_node.events)):
        codistiller.step()
    codistiller.close()
    [refused] = [event for event in stub_node.events if isinstance(event, TeacherRefused)]
    assert (refused.teacher, refused.reason) == ("tokyo", "wrong-schema")


USER_SCRIPT = """
import torch, p2pcodistill
model = torch.nn.Linear(3, 4)
codistiller = p2pcodistill.join(model)
for _ in range(10):
    inputs = torch.ones(2, 3)
    logits = model(inputs)
    loss = logits.square().mean() + codistiller.loss(logits, inputs)
    loss.backward()
    codistiller.step()
"""


def test_a_joined_script_may_follow_a_schedule_and_bring_a_criterion(
    spec: GroupSpec, stub_node, launch: Callable[[GroupSpec], Path], tmp_path: Path
) -> None:
    codistillation = spec.codistillation.model_copy(
        update={
            "loss": "squared-error",
            "burn_in_steps": 0,
            "weight": 1.0,
            "gate_margin": 0.5,
            "exchange_interval_steps": 1_000_000,
        }
    )
    teachers = ({"tokyo": 1.0}, {"oslo": 1.0})
    launch(spec.model_copy(update={"teachers": teachers, "codistillation": codistillation}))
    stub_node.offers = (write_frame(tmp_path, nn.Linear(3, 4), 9),)
    model = nn.Linear(3, 4)

    def criterion(logits: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
        return 100 * (logits - targets).square().mean()

    codistiller = join(model, criterion=criterion)
    inputs = torch.ones(MIN_PREDICTIONS, 3)
    while not codistiller.teacher_versions or codistiller.teacher_weights:
        logits = model(inputs)
        # By this criterion, nobody is as good as the student.
        codistiller.loss(logits, inputs, logits.detach())
        codistiller.step()
    codistiller.close()
    stub_node.wait_for_event(TeacherGated)


def run_script(script: str, spec_path: Path) -> subprocess.CompletedProcess[str]:
    file = spec_path.with_name("script.py")
    file.write_text(script)
    return subprocess.run(
        [sys.executable, file],
        env=os.environ | {GROUP_SPEC_VARIABLE: str(spec_path), "OMP_NUM_THREADS": "1"},
        cwd=Path(__file__).parents[3],
        capture_output=True,
        text=True,
        timeout=GENEROUS_S,
        check=False,
    )


def test_a_script_that_just_ends_has_handed_over_what_it_published(
    spec: GroupSpec, stub_node, launch: Callable[[GroupSpec], Path]
) -> None:
    result = run_script(USER_SCRIPT, launch(spec))
    assert (result.returncode, result.stderr) == (0, "")
    stub_node.wait_for(lambda: bool(stub_node.frames) and stub_node.frames[-1].step == 8)


FORKING_SCRIPT = """
import os, signal, sys, warnings
import torch
import p2pcodistill

codistiller = p2pcodistill.join(torch.nn.Linear(3, 4))
warnings.simplefilter("ignore", DeprecationWarning)  # of a fork beside threads
if os.fork() == 0:
    signal.alarm({patience_s})  # a child that hangs must not outlive the test
    sys.exit()
assert os.wait()[1] == 0, "the child has not ended by itself"
codistiller.step()
codistiller.publish()
"""


def test_a_forked_child_ends_and_leaves_the_exchange_to_its_parent(
    spec: GroupSpec, stub_node, launch: Callable[[GroupSpec], Path]
) -> None:
    result = run_script(FORKING_SCRIPT.format(patience_s=int(GENEROUS_S / 2)), launch(spec))
    assert (result.returncode, result.stderr) == (0, "")
    stub_node.wait_for(lambda: bool(stub_node.frames) and bool(stub_node.all(Left)))


def test_a_node_that_does_not_answer_is_named(
    spec: GroupSpec, launch: Callable[[GroupSpec], Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(exchange_module, "CONNECT_TIMEOUT_S", 0.01)
    launch(spec.model_copy(update={"link_token": "of an earlier launch"}))
    with pytest.raises(MachineError, match="did not answer"):
        join(nn.Linear(3, 4))


def test_more_ranks_need_a_process_group(
    spec: GroupSpec, launch: Callable[[GroupSpec], Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    launch(spec)
    monkeypatch.setenv("WORLD_SIZE", "2")
    with pytest.raises(GroupError, match="init_process_group before"):
        join(nn.Linear(3, 4))


def test_models_that_are_sharded_or_cannot_be_loaded_into_are_refused_at_once(
    spec: GroupSpec, launch: Callable[[GroupSpec], Path]
) -> None:
    launch(spec)

    class FullyShardedDataParallel(nn.Sequential):
        pass

    with pytest.raises(ConfigError, match=r"FSDP1 .* is not supported: use FSDP2"):
        join(FullyShardedDataParallel(nn.Linear(3, 4)))
    model = nn.Linear(3, 4)
    model.weight.ds_id = 0
    with pytest.raises(ConfigError, match="ZeRO-3 is not supported"):
        join(model)
    model = nn.Linear(3, 4)
    model.register_buffer("kernel", torch.ones(1, 2).expand(3, 2))
    with pytest.raises(ConfigError, match=r"'kernel' is an expanded view.*clone"):
        join(model)


def test_a_lazy_layer_is_named_with_advice_that_works(
    spec: GroupSpec, launch: Callable[[GroupSpec], Path]
) -> None:
    model = nn.Sequential(nn.LazyLinear(4))
    join(model).close()  # without a node, it needs no shape
    launch(spec)
    with pytest.raises(ConfigError, match=r"lazy layer.*'0.weight'.*one batch"):
        join(model)
    with pytest.raises(ConfigError, match=r"tokyo has a lazy layer.*'running_mean'"):
        join(nn.Linear(3, 4), teacher_models={"tokyo": nn.LazyBatchNorm1d(affine=False)})
    model(torch.ones(3))
    join(model).close()


def test_teachers_may_be_built_instead_of_copied(
    spec: GroupSpec, launch: Callable[[GroupSpec], Path]
) -> None:
    launch(spec.model_copy(update={"teachers": ({"tokyo": 1.0, "lima": 1.0},)}))
    made = []

    def make_teacher() -> nn.Module:
        made.append(nn.Linear(3, 4))
        return made[-1]

    join(nn.Linear(3, 4), make_teacher=make_teacher).close()
    assert [teacher.weight.requires_grad for teacher in made] == [False, False]


def test_frames_may_be_as_large_for_a_sharded_model_as_for_the_whole() -> None:
    from torch.distributed.fsdp import fully_shard
    from torch.testing._internal.distributed.fake_pg import FakeStore

    torch.distributed.init_process_group("fake", rank=0, world_size=64, store=FakeStore())
    try:
        mesh = torch.distributed.init_device_mesh("cpu", (64,))
        parts = [
            ModelPart.of(model) for model in (nn.Linear(8, 128), fully_shard(nn.Linear(8, 128), mesh=mesh))
        ]
        whole_bytes, sharded_bytes = (_max_frame_bytes(part.schema()) for part in parts)
    finally:
        torch.distributed.destroy_process_group()
    assert sharded_bytes == whole_bytes


def test_a_site_trains_one_model(spec: GroupSpec, launch: Callable[[GroupSpec], Path]) -> None:
    path = launch(spec)
    join(nn.Linear(3, 4)).close()
    with pytest.raises(GroupError, match="join was called twice"):
        join(nn.Linear(3, 4))
    other_process = run_script("import p2pcodistill, torch; p2pcodistill.join(torch.nn.Linear(3, 4))", path)
    assert other_process.returncode == 1 and "needs group.num_ranks = 1" in spec.error_path.read_text()


def test_a_script_that_its_workers_run_again_is_told_of_the_guard(
    spec: GroupSpec, launch: Callable[[GroupSpec], Path], tmp_path: Path
) -> None:
    (script := tmp_path / "train.py").write_text(
        "import p2pcodistill, torch\n"
        "p2pcodistill.join(torch.nn.Linear(3, 4))\n"
        "[*torch.utils.data.DataLoader(range(3), num_workers=1)]\n"
    )
    ended = run_script(f"import runpy; runpy.run_path({str(script)!r}, run_name='__main__')", launch(spec))
    assert ended.returncode == 1 and 'under if __name__ == "__main__"' in ended.stderr


def test_the_node_learns_of_a_mistake_that_a_script_would_repeat(
    spec: GroupSpec, launch: Callable[[GroupSpec], Path]
) -> None:
    spec = spec.model_copy(update={"teachers": ({"tokyo": 1.0},)})
    result = run_script(USER_SCRIPT.replace("(logits, inputs)", "(logits, 'no inputs')"), launch(spec))
    assert result.returncode == 1 and "Traceback" in result.stderr
    assert "this batch (TypeError" in spec.error_path.read_text()


def test_instructions_that_cannot_be_read_are_named(
    spec: GroupSpec, launch: Callable[[GroupSpec], Path]
) -> None:
    path = launch(spec)
    path.write_text('{"sight": "berlin"}')
    with pytest.raises(ConfigError, match="did you mean 'site'"):
        read_group_spec()
    path.write_text("{")
    with pytest.raises(ConfigError, match=str(path)):
        read_group_spec()


def test_importing_the_package_costs_nothing() -> None:
    code = (
        "import sys, p2pcodistill; assert not {'torch', 'pydantic', 'zmq'} & sys.modules.keys(); "
        "assert dir(p2pcodistill) == p2pcodistill.__all__; print(p2pcodistill.__version__)"
    )
    result = subprocess.run(
        [sys.executable, "-c", code],
        capture_output=True,
        text=True,
        cwd=Path(__file__).parents[3],
        check=False,
    )
    assert (result.returncode, result.stderr) == (0, "")
    assert result.stdout.strip() == p2pcodistill.__version__


def test_the_package_hands_over_its_public_names() -> None:
    for name in p2pcodistill.__all__:
        assert getattr(p2pcodistill, name)
    with pytest.raises(AttributeError, match="no attribute 'jion'"):
        p2pcodistill.jion  # noqa: B018
