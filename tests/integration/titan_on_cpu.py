"""`titan_on_cpu.py MODULE ARGUMENT...` runs a module with torchtitan on a CPU."""

import importlib
import runpy
import sys
from pathlib import Path

MODULE = sys.argv.pop(1)  # first, since torchtitan reads the arguments while it is imported
importlib.import_module("cpu_for_titan")
sys.path.append(str(Path(__file__).parents[2] / "examples"))
runpy.run_module(MODULE, run_name="__main__")
