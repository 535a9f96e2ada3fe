"""What training checkpoints hold: the state of the codistiller and of the reference loop, and a position in the data."""

import json
import math
from collections.abc import Mapping
from typing import Any

_OF_THE_START = {
    "adopted": None,  # the first 0.1.0
    "joined": None,  # up to 0.3.0
    "has_moved": False,  # up to 0.11.0
}
_OF_THE_FIT = {
    # Up to 0.8.0.
    "is_waiting": False,
    "last_fit": ("", math.inf),
    # Up to 0.10.0.
    "budget": {"account": {}, "unsettled": [], "size": 0},
    # Up to 0.11.0.
    "need": {"is_for_all": False, "leaders": [], "gap": None, "recent": []},
    "first_step": None,
    "passed_over": [],
    "loop": {"has_hook": False, "gives_copies": False, "has_given_up": False},
    "balance": {"num_heads": 0, "measured": [None, None]},
}


def laid_out(state: Mapping[str, Any]) -> Mapping[str, Any]:
    """Up to 0.3.0, all entries were at the top. Today's two tuples have taken the names of two of them."""
    if isinstance(loss := state.get("held_out_loss"), tuple):
        return state
    entries = {"noted_held_out_loss": loss, "told_start": {}, **state}
    return {**state, "held_out_loss": (entries,), "noted_held_out_loss": (entries,)}


def upgraded(entries: Mapping[str, Any]) -> dict[str, Any]:
    """The unpacked `entries` of any release, with what that has not saved."""
    entries = {**entries}
    if (start := entries.get("start")) is not None:
        entries["start"] = _OF_THE_START | start
    # Where nothing is distilled, a script's own strategy may have this name.
    if isinstance(fit := entries.get("distillation"), dict) and "due_step" in fit:
        entries["distillation"] = _OF_THE_FIT | _with_schedule(fit)
    if member := entries.get("global_model"):
        entries["global_model"] = _of_member(member)
    return entries


def _with_schedule(fit: dict[str, Any]) -> dict[str, Any]:
    """Up to 0.5.0, a fit did not say which versions it had measured, and up to 0.4.0 not when."""
    step = fit.get("fit_step") or max(0, fit["due_step"] - 20)
    return {"measured": [(name, 0) for name, _ in fit["weights"]]} | fit | {"fit_step": step}


def _of_member(member: dict[str, Any]) -> dict[str, Any]:
    """Up to 0.2.0, a member of a global model saved less of its start."""
    lacking = {"gone": [], "is_start_pooled": False, "head_members": []}
    own = member["own"] and _of_contribution(member["own"])
    return lacking | member | {"samples": _OF_THE_START | member["samples"], "own": own}


def _of_contribution(own: dict[str, Any]) -> dict[str, Any]:
    """0.1.0 saved no history, and 0.2.0 neither work nor tokens. Up to 0.5.0, only sparse steps said which versions were
    those `before`."""
    own = {"history": "{}", "before": {}, "work": "{}", "outer": None, "unpublished": None} | own
    own["unpublished"] = own["unpublished"] and {"num_tokens": 0} | own["unpublished"]
    if "marks" not in own:
        num_open = {name: counts[1] for name, counts in json.loads(own["history"]).get("apart", {}).items()}
        own["marks"] = {
            name: (
                int(each) if own["amounts"] is None else max(0, own["num_exchanges"] - num_open.get(name, 0)),
                None,
            )
            for name, each in own["before"].items()
        }
    return own


def upgraded_loop(shared: Mapping[str, Any]) -> dict[str, Any]:
    """What the ranks of the reference loop have in common. 0.1.0 saved neither the run's length nor pooled class counts,
    releases up to 0.3.0 no rollback, and those up to 0.11.0 no inventory of the data."""
    return {"num_steps": None, "pooled_counts": None, "rollback": 0, "data": None, **shared}


def upgraded_position(position: Mapping[str, Any], step_batch_size: int) -> Mapping[str, Any]:
    """Up to 0.2.0, a position in examples counted batches, in which all ranks read `step_batch_size` of them."""
    return (
        position if "num_read" in position else {**position, "num_read": position["batch"] * step_batch_size}
    )


def upgraded_ring_position(position: Mapping[str, Any], num_streams: int, num_windows: int) -> dict[str, Any]:
    """Of a language model's text in memory. Up to 0.2.0, each epoch had `num_streams` of `num_windows`, and no count."""
    num_read = (position["epoch"] * num_windows + position["window"]) * num_streams
    return {"earlier": [], "num_read": num_read, **position}


def with_text(position: Mapping[str, Any], own: Mapping[str, Any], *, is_in_memory: bool) -> dict[str, Any]:
    """Before 0.5.0, a language model's `position` named no text. It is taken to be in that of the site's `own` position if
    the same streams can take both, and else in another."""
    marks = ["window"] if is_in_memory else ["window", "epoch"]
    if all((key in position) == (key in own) for key in marks):
        return {"text": own["text"], "num_windows": own["num_windows"], **position}
    return {"text": {"data": []}, "num_windows": None, **position}
