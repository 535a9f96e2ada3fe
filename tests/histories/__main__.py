"""Plays random histories of faults, each of which its seed repeats.

PYTHONPATH=tests python -m histories 0 2000       a failure prints its seed, and the fewest faults that cause it
PYTHONPATH=tests python -m histories 17 18 --tell     also what the sites say
"""

from __future__ import annotations

import argparse
import gc
import sys
import time
import traceback
from collections import Counter
from collections.abc import Callable

import torch
from histories.checking import broken, concessions
from histories.drawing import History, draw
from histories.playing import Play


def outcome(history: History, *, tells: bool = False) -> tuple[dict[str, str], set[str]]:
    """The checks that fail, and what else is worth counting."""
    try:
        play = Play(history, tells=tells)
    except Exception:
        return {"raises": traceback.format_exc(-3)}, set()
    has_given_way = any("discards" in text for _, text in play.record.said)
    return broken(play), {*play.followed, *concessions(play), *["gave way"] * has_given_way}


def shrunk(history: History, fails: Callable[[History], bool]) -> History:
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
    options = parser.parse_args()
    torch.set_num_threads(1)
    gc.freeze()
    gc.set_threshold(50_000)
    seeds = range(options.first, options.end)
    totals: Counter[str] = Counter()
    for seed in seeds:
        history = draw(seed)
        found, notes = outcome(history, tells=options.tell)
        totals.update([*notes, *["broken"] * bool(found)])
        if found:
            if not options.no_shrink:
                history = shrunk(history, lambda fewer, found=found: bool(found.keys() & outcome(fewer)[0]))
            print(f"seed {seed}: {found}\n    {history}", flush=True)
    num_broken = totals.pop("broken", 0)
    print(
        f"{num_broken} of {len(seeds)} histories fail, in {time.process_time():.0f} s of processor time: {dict(totals)}"
    )
    return int(num_broken > 0)


if __name__ == "__main__":
    sys.exit(main())
