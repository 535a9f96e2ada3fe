"""The garbage collector is left as the script has set it."""

from __future__ import annotations

import gc
import subprocess
import sys

import pytest

from p2pcodistill.core.models.garbage import without_collections


@pytest.mark.parametrize("is_enabled", [True, False])
def test_the_collector_is_as_before_even_after_an_error(is_enabled: bool) -> None:
    was_enabled = gc.isenabled()
    (gc.enable if is_enabled else gc.disable)()
    try:
        with pytest.raises(KeyError), without_collections():
            assert not gc.isenabled()
            raise KeyError
        assert gc.isenabled() == is_enabled
    finally:
        (gc.enable if was_enabled else gc.disable)()


@pytest.mark.parametrize(
    ("call", "is_frozen"),
    [
        ("sys.argv[1:] = ['--version']; main()", True),
        ("main(['--version'])", False),
        ("sys.argv[1:] = ['node', '--help']; main()", False),
        ("sys.argv[1:] = ['--version']; sys.modules['triton'] = sys; main()", False),
    ],
)
def test_only_a_command_with_a_process_of_its_own_ends_without_a_search(call: str, is_frozen: bool) -> None:
    program = (
        "import atexit, gc, sys; from p2pcodistill.cli import main; before = gc.get_freeze_count()\n"
        f"atexit.register(lambda: print(gc.get_freeze_count() > before)); {call}"
    )
    assert subprocess.check_output([sys.executable, "-c", program], text=True).split()[-1] == str(is_frozen)
