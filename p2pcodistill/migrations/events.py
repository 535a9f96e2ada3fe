"""The records of an event log."""

import math
from collections.abc import Iterable, Iterator
from itertools import combinations
from typing import Any

_Record = dict[str, Any]

_DROPPED_FIELDS = {
    "node-started": "distant_members",
    "teachers-weighed": "is_first_pass",
    "weights-averaged": "keeps_last_layer",
}
"""Up to 0.11.0, these events had a field that nothing reads."""
_Z_95 = 1.959964
_REFUSAL = "a training from step 0 would inherit its weights"
_SPOILING = (
    "a program of the script was refused",
    "the last val_loss is of other weights than the global model's",
    "the script goes back to the weights of an earlier validation",
)


def upgraded(records: Iterable[_Record]) -> Iterator[_Record]:
    """The `records` of any release. An added event may repeat one that the log has."""
    evaluated: _Record = {}
    compared: _Record = {}
    for record in records:
        name = str(record.get("event"))
        if words := record.get("last_line") or record.get("why"):
            yield from _told_in_words(record, str(words))
        if name == "evaluated":
            evaluated, compared = record, {}
        elif name in ("own-model-compared", "baseline-compared"):
            record = compared = _with_model(evaluated, compared, record)
        elif dropped := _DROPPED_FIELDS.get(name):
            record = {key: value for key, value in record.items() if key != dropped}
        yield record


def _told_in_words(record: _Record, words: str) -> Iterator[_Record]:
    """Up to 0.7.0, only a message told of a refused training, or of a spoilt comparison."""
    stamp = {"time_unix_s": record.get("time_unix_s")}
    if _REFUSAL in words:
        yield stamp | {"event": "training-refused", "step": 0}
    elif record.get("event") == "worker-warned" and words.startswith(_SPOILING):
        yield stamp | {"event": "comparison-spoilt", "why": words}


def _with_model(evaluated: _Record, compared: _Record, record: _Record) -> _Record:
    """0.1.0 told of the own and the lone model one by one, after the global one was `evaluated`. Only the accuracy had
    an interval."""
    model = "own" if record["event"] == "own-model-compared" else "lone"
    losses = {"global": record.get("global_loss", evaluated.get("val_loss")), **compared.get("losses", {})}
    losses[model] = record.get("loss")
    metrics = {
        "global": evaluated.get("metrics", {}),
        **compared.get("metrics", {}),
        model: record.get("metrics", {}),
    }
    joint = "own" if record.get("is_clear") else compared.get("joint", "global")
    finite = [name for name in ("own", "global", "lone") if losses.get(name) is not None]
    differences = {f"{one}-{other}": [losses[one] - losses[other]] for one, other in combinations(finite, 2)}
    if record.get("num_paired") and "accuracy" in metrics[model]:
        differences["accuracy"] = _paired(record["num_won"], record["num_lost"], record["num_paired"])
    return {
        "event": "models-compared",
        "time_unix_s": record.get("time_unix_s"),
        "loss_name": "loss",
        "losses": losses,
        "metrics": metrics,
        "differences": differences,
        "joint": joint,
        "recommended": "lone" if differences.get(f"{joint}-lone", [0])[0] > 0 else joint,
        "num_rows": record.get("num_rows") or evaluated.get("num_rows"),
    }


def _paired(num_won: int, num_lost: int, num_rows: int) -> list[float]:
    """The difference of two accuracies, and Wald's interval after half a row has been added to each of the four outcomes."""
    total, difference = num_rows + 2, num_won - num_lost
    half = _Z_95 * math.sqrt(num_won + num_lost + 1 - difference**2 / total)
    return [
        difference / num_rows,
        max(-1.0, (difference - half) / total),
        min(1.0, (difference + half) / total),
    ]
