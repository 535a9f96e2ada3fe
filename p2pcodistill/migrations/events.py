"""The records of an event log."""

from collections.abc import Iterable, Iterator
from typing import Any

_Record = dict[str, Any]

_DROPPED_FIELDS = {
    "node-started": "distant_members",
    "teachers-weighed": "is_first_pass",
    "weights-averaged": "keeps_last_layer",
}
"""Up to 0.11.0, these events had a field that nothing reads."""
_REFUSAL = "a training from step 0 would inherit its weights"
_SPOILING = (
    "a program of the script was refused",
    "the last val_loss is of other weights than the global model's",
    "the script goes back to the weights of an earlier validation",
)


def upgraded(records: Iterable[_Record]) -> Iterator[_Record]:
    """The `records` of any release. An added event may repeat one that the log has."""
    for record in records:
        if words := record.get("last_line") or record.get("why"):
            yield from _told_in_words(record, str(words))
        dropped = _DROPPED_FIELDS.get(str(record.get("event")))
        yield {key: value for key, value in record.items() if key != dropped} if dropped else record


def _told_in_words(record: _Record, words: str) -> Iterator[_Record]:
    """Up to 0.7.0, only a message told of a refused training, or of a spoilt comparison."""
    stamp = {"time_unix_s": record.get("time_unix_s")}
    if _REFUSAL in words:
        yield stamp | {"event": "training-refused", "step": 0}
    elif record.get("event") == "worker-warned" and words.startswith(_SPOILING):
        yield stamp | {"event": "comparison-spoilt", "why": words}
