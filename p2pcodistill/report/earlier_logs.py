"""The migration of event logs: it adds the events that releases up to 0.7.0 only put into words.

These words are a stored format. They stay as they are here, whatever today's messages say.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from p2pcodistill.core.telemetry.records import Record, to_record
from p2pcodistill.core.telemetry.training_events import TrainingRefused, WorkerWarned
from p2pcodistill.federated.own_model.events import ComparisonSpoilt

_REFUSAL = "a training from step 0 would inherit its weights"
_SPOILING = (
    "a program of the script was refused",
    "the last val_loss is of other weights than the global model's",
    "the script goes back to the weights of an earlier validation",
)


def migrated(records: Iterable[Record]) -> Iterator[Record]:
    """The `records` of any release. An added event may repeat one that the log has."""
    for record in records:
        words = str(record.get("last_line") or record.get("why"))
        if _REFUSAL in words:
            yield to_record(TrainingRefused(0), time_unix_s=record.get("time_unix_s"))
        elif record.get("event") == WorkerWarned.name and words.startswith(_SPOILING):
            yield to_record(ComparisonSpoilt(words), time_unix_s=record.get("time_unix_s"))
        yield record
