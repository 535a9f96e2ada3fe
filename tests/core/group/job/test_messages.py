"""A node and its job may be of different releases, and only the link's version tells them so."""

import dataclasses
import hashlib
from typing import get_args

from p2pcodistill.core.group.job.messages import JOB_LINK_VERSION, JobMessage
from p2pcodistill.core.group.link_messages import (
    _TYPES,
    ServiceAnswer,
    ServiceRequest,
)
from p2pcodistill.core.telemetry import training_events
from p2pcodistill.federated.sums.asking import SumAnswered, SumAsked

OF_VERSION_14 = [
    "Attach version token host pid num_ranks",
    "TurnedAway why",
    "Attached spec",
    "Alive",
    "OutboxPart file_name offset_bytes data",
    "PartWanted request teacher file_name offset_bytes max_bytes",
    "PartSent request errno num_frame_bytes data",
    "Leaving why_unfinished",
    "Farewell",
    "NoRoom file_name",
    "Joined token",
    "FrameReady path step base_step codec schema_hash num_fp16_bytes",
    "ReferenceReady path origin incarnation step codec schema_hash num_fp16_bytes",
    "ChainBroken origin incarnation step",
    "EventHappened record",
    "Stepping",
    "Left",
    "SumAsked name number form among is_lasting is_private data num_more_bytes patience num_rows",
    "Welcome offers known revoked finished attempts totals",
    "FrameOffered offer",
    "VersionKnown origin incarnation step age_s",
    "TrustChanged teacher is_trusted",
    "FrameTaken step base_step accepted",
    "KeyframeWanted",
    "LinksMeasured rate_bytes_per_s",
    "StopRequested",
    "TeachersFinished teachers",
    "SumAnswered name number members private has_own_part has_changed present absent error data num_more_bytes",
    "OwnFramesRecovered",
    "CopyWanted origin incarnation step copied_step",
    "CheckpointWanted index",
    "RunFinished why new_run is_complete refused_step",
    "PaceTold data",
    "LinksKnown paces students lacking fetching",
    "StartWanted origin incarnation step footer asked_s",
    "FragmentArrived offer",
    "AttemptsKnown incarnation proven last holders",
    "Finishing",
    "FinishRecorded",
    "RunTotals num_bytes_sent num_bytes_received num_averaged_earlier waiting_earlier_s",
]


def test_other_messages_need_another_version():
    """In the order of their codes on the wire. If this fails, raise `JOB_LINK_VERSION`, and list the messages anew."""
    carried = {ServiceRequest: SumAsked, ServiceAnswer: SumAnswered}
    kinds = (*get_args(JobMessage), *_TYPES)
    messages = [
        " ".join([kind.__name__, *(field.name for field in dataclasses.fields(kind))])
        for kind in (carried.get(kind, kind) for kind in kinds)
    ]
    assert (JOB_LINK_VERSION, messages) == (14, OF_VERSION_14)


def test_other_events_of_training_need_another_version():
    """A node refuses an event with a field that it does not know. If this fails, raise the version once for the release."""
    fields = sorted(
        (kind.name, field.name)
        for kind in vars(training_events).values()
        if dataclasses.is_dataclass(kind) and kind.__module__ == training_events.__name__
        for field in dataclasses.fields(kind)
    )
    assert (JOB_LINK_VERSION, hashlib.sha256(repr(fields).encode()).hexdigest()[:16]) == (
        14,
        "ffd68e22d83c6e96",
    )
