"""What the nodes launch: `python -m benchmarks.gpu_check.habits.script HABIT`."""

from __future__ import annotations

import faulthandler
import pkgutil
import sys

from benchmarks.gpu_check.habits.catalogue import HABITS

if __name__ == "__main__":
    faulthandler.enable()
    pkgutil.resolve_name(f"{__package__}.{HABITS[sys.argv[1]].script}")().run()
