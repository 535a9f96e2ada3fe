"""The members of a global model agree on the version of their frames."""

from unittest import mock

from federated.global_model.hospitals import INTERVAL_STEPS
from federated.global_model.test_large import updated
from federated.global_model.test_restarts import Members

from p2pcodistill.federated.global_model import member


def test_frames_of_version_4_wait_until_every_other_member_has_said_that_it_reads_them() -> None:
    members = Members()
    members.launch("b").codistiller.wait()
    student = members.launch("a")
    publish = members.exchange.publish = mock.Mock(wraps=members.exchange.publish)

    def next_version() -> int:
        updated(student, 2 * INTERVAL_STEPS)
        return publish.call_args.args[0].format_version

    assert next_version() == 3, "c has said nothing"
    with mock.patch.object(member, "RAW_CODES_VERSION", 3):  # as metadata of 0.1.0 reads
        members.launch("c").codistiller.wait()
    assert next_version() == 3
    members.launch("c").codistiller.wait()
    assert next_version() == 4
