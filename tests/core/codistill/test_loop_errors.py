"""Which exceptions have ended a training loop, although the script has caught them."""

import runpy
import sys

import pytest

from p2pcodistill.core.codistill.loop_errors import LoopErrors

HELPERS = """
def update(step, error=MemoryError):
    if step == 3:
        raise error
    note_step()
def loop():
    for step in range(4):
        update(step)
"""
ENDED = {
    "around the loop": "try:\n for i in range(9): update(i)\nexcept Exception:\n pass",
    "on one line": "try:\n while True:\n  update(2)\n  update(3)\nexcept ValueError: pass\nexcept MemoryError: pass",
    "around a function": "try:\n loop()\nexcept Exception:\n pass\nfinally:\n pass",
    "within a function": "def f():\n try:\n  loop()\n except Exception:\n  return\nf()",
    "by an exit": "try:\n for i in range(9): update(i, SystemExit(0))\nexcept SystemExit:\n pass",
    "in a second stage": "for i in range(2): update(i)\ntry:\n loop()\nexcept Exception:\n pass",
    "at the last attempt": "for _ in range(2):\n try:\n  loop()\n except Exception:\n  continue",
    "in a case": "match 1:\n case 1:\n  try:\n   loop()\n  except Exception:\n   pass",
}
NOT_ENDED = {
    "break": "try:\n for i in range(9):\n  if i == 3: break\n  update(i)\nexcept Exception:\n pass",
    "a skipped last batch": "for i in range(4):\n try:\n  update(i)\n except MemoryError:\n  continue",
    "skipped by a function": "def f(i):\n try:\n  update(i)\n except Exception:\n  pass\nfor i in range(4): f(i)",
    "the end of the data": "try:\n for i in range(9): update(i, StopIteration)\nexcept StopIteration:\n pass",
    "an error after it": "try:\n for i in range(3): update(i)\n 1 / 0\nexcept Exception:\n pass",
    "a retry that succeeds": "try:\n loop()\nexcept Exception:\n pass\nfor i in range(3): update(i)",
}


@pytest.fixture
def errors():
    made = LoopErrors()
    made.watch_handlers()
    yield made
    made.close()
    assert "p2pcodistill" not in map(sys.monitoring.get_tool, range(6))


def run(errors, folder, text):
    (script := folder / "train.py").write_text(HELPERS + text)
    runpy.run_path(str(script), {"note_step": errors.note_step})


@pytest.mark.parametrize("name", [*ENDED, *NOT_ENDED])
def test_only_an_exception_that_has_left_the_loop_counts(errors, tmp_path, name):
    run(errors, tmp_path, (ENDED | NOT_ENDED)[name])
    assert (errors.caught is not None) == (name in ENDED) and errors.under_way() is None


def test_a_script_without_its_source_or_a_free_tool_runs_as_usual(errors, tmp_path):
    for tool_id in (3, 4):
        sys.monitoring.use_tool_id(tool_id, "another")
    try:
        run(errors, tmp_path, ENDED["around the loop"])
    finally:
        for tool_id in (3, 4):
            sys.monitoring.free_tool_id(tool_id)
    exec(compile(HELPERS + ENDED["around the loop"], "gone.py", "exec"), {"note_step": errors.note_step})
    assert errors.caught is None
