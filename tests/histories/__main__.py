"""Plays random histories of faults, each of which its seed repeats.

PYTHONPATH=tests python -m histories 0 2000       a failure prints its seed, and the fewest faults that cause it
PYTHONPATH=tests python -m histories 17 18 --tell     also what the sites say
PYTHONPATH=tests python -m histories 0 1000 --averaging     sites with `--average --wait`, in place of a global model
PYTHONPATH=tests python -m histories 0 1000 --attempts     such sites that also abort, and start again
PYTHONPATH=tests python -m histories 0 1000 --habits       scripts whose habits endanger their results
"""

from __future__ import annotations

import argparse
import gc
import sys
import time
import traceback
from collections import Counter
from collections.abc import Callable
from typing import Any, NamedTuple

import torch
from histories import checking, drawing, habits, playing
from histories.averaging import attempts, cross_site
from histories.averaging import checking as averaging_checking
from histories.averaging import drawing as averaging_drawing
from histories.averaging import playing as averaging_playing


class Way(NamedTuple):
    """The histories of one way in which sites work together."""

    draw: Callable[[int], Any]
    play: Callable[..., Any]
    broken: Callable[[Any], dict[str, str]]
    notes: Callable[[Any], set[str]]

    def outcome(self, history: Any, *, tells: bool = False) -> tuple[dict[str, str], set[str]]:
        """The checks that fail, and what else is worth counting."""
        try:
            play = self.play(history, tells=tells)
        except Exception:
            return {"raises": traceback.format_exc(-3)}, set()
        return self.broken(play), self.notes(play)


GLOBAL_MODEL = Way(drawing.draw, playing.Play, checking.broken, checking.notes)
AVERAGING = Way(
    averaging_drawing.draw, averaging_playing.Play, averaging_checking.broken, averaging_checking.notes
)
ATTEMPTS = AVERAGING._replace(draw=averaging_drawing.draw_attempts)
GLOBAL_ATTEMPTS = Way(
    averaging_drawing.draw_global_attempts,
    averaging_playing.Play,
    attempts.broken_in_global_model,
    attempts.notes_of_global_model,
)
CROSS_SITE = Way(cross_site.draw, cross_site.Play, cross_site.broken, cross_site.notes)
WAYS = {
    "averaging": AVERAGING,
    "attempts": ATTEMPTS,
    "global-attempts": GLOBAL_ATTEMPTS,
    "cross-site": CROSS_SITE,
    "habits": Way(habits.draw, habits.Play, habits.broken, habits.notes),
}


def shrunk[History: (drawing.History, averaging_drawing.History)](
    history: History, fails: Callable[[History], bool]
) -> History:
    """A history that still `fails`, but would not without any one of its faults."""
    for index in reversed(range(len(history.faults))):
        fewer = history._replace(faults=history.faults[:index] + history.faults[index + 1 :])
        if fails(fewer):
            return shrunk(fewer, fails)
    return history


def main() -> int:
    parser = argparse.ArgumentParser("histories")
    parser.add_argument("first", type=int)
    parser.add_argument("end", type=int)
    parser.add_argument("--tell", action="store_true")
    parser.add_argument("--no-shrink", action="store_true")
    for name, each in WAYS.items():
        parser.add_argument(f"--{name}", dest="way", action="store_const", const=each)
    options = parser.parse_args()
    way = options.way or GLOBAL_MODEL
    torch.set_num_threads(1)
    gc.freeze()
    gc.set_threshold(50_000)
    seeds = range(options.first, options.end)
    totals: Counter[str] = Counter()
    for seed in seeds:
        history = way.draw(seed)
        found, notes = way.outcome(history, tells=options.tell)
        totals.update([*notes, *["broken"] * bool(found)])
        if found:
            if not options.no_shrink:
                history = shrunk(
                    history, lambda fewer, found=found: bool(found.keys() & way.outcome(fewer)[0])
                )
            print(f"seed {seed}: {found}\n    {history}", flush=True)
    num_broken = totals.pop("broken", 0)
    print(
        f"{num_broken} of {len(seeds)} histories fail, in {time.process_time():.0f} s of processor time: {dict(totals)}"
    )
    return int(num_broken > 0)


if __name__ == "__main__":
    sys.exit(main())
