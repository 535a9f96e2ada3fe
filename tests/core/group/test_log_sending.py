"""No frame of a log is skipped, and no checkpoint overtakes one."""

from pathlib import Path
from unittest.mock import Mock

from p2pcodistill.core.checkpoint.log import LogFrame
from p2pcodistill.core.group.link_messages import FrameTaken
from p2pcodistill.core.group.log_sending import RETRY_S, LogSender
from p2pcodistill.core.group.machine import THIS_MACHINE


def frame(step):
    return LogFrame(bytes([step]), step, None, "", bytes(32), 0)


def sender_in(outbox):
    machine = Mock(create=THIS_MACHINE.create, clock=Mock(return_value=0.0))
    send = Mock()
    return LogSender(outbox, send, machine, Mock(put=lambda call: call())), machine.clock, send


def take_all(sender):
    taken = []
    while (ready := sender.untaken) is not None:
        taken += Path(ready.path).read_bytes()
        sender.go_on(FrameTaken(ready.step, None, accepted=True))
    return taken


def test_a_refused_step_goes_again_ahead_of_the_checkpoint(tmp_path):
    sender, clock, _ = sender_in(tmp_path)
    sender.append(frame(7))
    sender.append(frame(8))
    sender.store_checkpoint([frame(0), frame(1)])
    sender.go_on(FrameTaken(7, None, accepted=False))
    sender.retry()
    assert not take_all(sender)
    clock.return_value = RETRY_S
    sender.retry()
    assert take_all(sender) == [7, 8, 0, 1]


def test_steps_wait_for_the_disk_with_one_warning(tmp_path):
    sender, clock, send = sender_in(tmp_path / "outbox")
    sender.append(frame(7))
    sender.append(frame(8))
    assert send.call_count == 1 and "a step cannot be stored yet" in str(send.call_args)
    (tmp_path / "outbox").mkdir()
    clock.return_value = RETRY_S
    sender.retry()
    assert take_all(sender) == [7, 8]


def test_a_new_node_gets_the_steps_but_not_half_a_checkpoint(tmp_path):
    sender, _, _ = sender_in(tmp_path)
    sender.store_checkpoint([frame(0), frame(1)])
    sender.append(frame(7))
    sender.go_on(FrameTaken(0, None, accepted=True))
    sender.begin_again()
    assert take_all(sender) == [7]


def test_the_newest_checkpoint_reaches_a_slow_node(tmp_path):
    sender, _, _ = sender_in(tmp_path)
    for content in (b"a", b"b", b"c"):
        sender.store_checkpoint([frame(position)._replace(data=content) for position in range(2)])
    assert bytes(take_all(sender)) == b"aacc" and len([*tmp_path.iterdir()]) == 4
