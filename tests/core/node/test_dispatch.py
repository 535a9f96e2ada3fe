"""The messages of rank 0, which real and simulated nodes dispatch alike."""

from unittest import mock

import pytest

from p2pcodistill.core.gossip import events as gossip
from p2pcodistill.core.group.link_messages import EventHappened, Finishing, FinishRecorded, Left
from p2pcodistill.core.node.dispatch import Dispatcher
from p2pcodistill.core.telemetry.node_events import ResultFixed
from p2pcodistill.core.telemetry.records import to_record
from p2pcodistill.core.telemetry.state.site import CoreState
from p2pcodistill.core.telemetry.training_events import OnlyTeaches, TrainingInterrupted


@pytest.mark.parametrize(
    ("messages", "expected"),
    [
        ([EventHappened(to_record(OnlyTeaches()))], [gossip.RanksReported(OnlyTeaches())]),
        (
            [EventHappened(to_record(TrainingInterrupted()))],
            [gossip.RanksStopped(on_purpose=True, is_interrupt=True)],
        ),
        ([Left()], [gossip.KeyframeUnavailable(), gossip.RanksStopped()]),
        ([Finishing(), Left()], [gossip.KeyframeUnavailable()]),
    ],
)
async def test_gossip_gets_what_becomes_of_the_ranks(messages, expected) -> None:
    state, site = CoreState(), mock.AsyncMock()
    fix_result = mock.AsyncMock(side_effect=lambda: state.update(to_record(ResultFixed())))
    for message in messages:
        await Dispatcher(state, state.update, mock.Mock(), fix_result).dispatch(site, message)
    assert [call.args[0] for call in site.feed.await_args_list] == expected


async def test_ranks_may_finish_although_their_result_cannot_be_recorded() -> None:
    site, fix_result = mock.AsyncMock(), mock.AsyncMock(side_effect=OSError("full"))
    with pytest.raises(OSError, match="full"):
        await Dispatcher(CoreState(), mock.Mock(), mock.Mock(), fix_result).dispatch(site, Finishing())
    site.world.ranks.send.assert_awaited_once_with(FinishRecorded())
