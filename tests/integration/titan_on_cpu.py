"""`titan_on_cpu.py MODULE ARGUMENT...` runs a module with torchtitan on a CPU, for which it lacks a device module."""

import runpy
import sys
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import torch

MODULE = sys.argv.pop(1)
sys.path.append(str(Path(__file__).parents[2] / "examples"))

# torchtitan asks for the device while it is imported.
torch._utils._get_available_device_type = lambda: "cpu"
torch.cpu.get_device_name = lambda _device: "CPU"
torch.cpu.get_device_properties = lambda _device: SimpleNamespace(total_memory=1 << 30)
torch.cpu.memory_stats = lambda _device: {}
torch.cpu.reset_peak_memory_stats = torch.cpu.empty_cache = lambda: None
sys.modules["torchtitan.models.moe.kernels"] = Mock()  # for experts; they need Triton
barrier = torch.distributed.barrier
torch.distributed.barrier = lambda *arguments, device_ids=None, **options: barrier(*arguments, **options)

from torchtitan.models.llama3 import llama3_args  # noqa: E402

llama3_args["tiny"] = replace(
    llama3_args["debugmodel"], dim=32, n_layers=1, n_heads=2, vocab_size=256, multiple_of=32
)
runpy.run_module(MODULE, run_name="__main__")
