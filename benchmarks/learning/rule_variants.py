"""Tries several ends of the full means in one run. The process forks at the first decision in which they differ."""

from __future__ import annotations

import json
import os
import random
import tempfile
import traceback
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any
from unittest import mock

from p2pcodistill.core.strategies.averaging import rule, trials


def with_each_end(percentages: Sequence[int], train: Callable[[], Any]) -> dict[int, Any]:
    """What `train` returns if sites take full means for so much of their runs. It has to return JSON, and use no threads."""
    followed, first_pid = [*percentages], os.getpid()

    def decide(progress: float, **neighbour: bool) -> rule.Action:
        groups: dict[rule.Action, list[int]] = {}
        for percentage in followed:
            with mock.patch.object(rule, "FULL_MEANS_UNTIL", percentage / 100):
                groups.setdefault(rule.decide(progress, **neighbour), []).append(percentage)
        own, *others = groups
        action = next((other for other in others if _fork_and_wait()), own)
        followed[:] = groups[action]
        return action

    with tempfile.TemporaryDirectory() as folder, mock.patch.object(trials, "decide", decide):
        try:
            found = json.dumps(train())
            for percentage in followed:
                Path(folder, str(percentage)).write_text(found)
        except BaseException:
            if os.getpid() == first_pid:
                raise
            traceback.print_exc()
            os._exit(1)
        if os.getpid() != first_pid:
            os._exit(0)
        return {each: json.loads(Path(folder, str(each)).read_text()) for each in percentages}


def _fork_and_wait() -> bool:
    """Returns True in the child, and False in the parent once the child has ended."""
    state = random.getstate()  # which Python draws anew in a child
    if not (pid := os.fork()):
        random.setstate(state)
    elif os.waitpid(pid, 0)[1]:
        raise RuntimeError("a variant of the run has failed")
    return not pid
