"""Importing this lets torchtitan run on a CPU, for which it lacks a device module."""

import sys
from dataclasses import replace
from importlib.metadata import version
from types import SimpleNamespace
from unittest.mock import MagicMock, Mock

import torch

# torchtitan asks for the device while it is imported.
torch._utils._get_available_device_type = lambda: "cpu"
torch.cpu.get_device_name = lambda _device: "CPU"
torch.cpu.get_device_properties = lambda _device: SimpleNamespace(total_memory=1 << 30)
torch.cpu.memory_stats = lambda _device: {}
torch.cpu.reset_peak_memory_stats = torch.cpu.empty_cache = lambda: None
barrier = torch.distributed.barrier
torch.distributed.barrier = lambda *arguments, device_ids=None, **options: barrier(*arguments, **options)


def attend(queries_THK, keys_THK, values_THK, starts, *_, scale, **__):
    """Causal attention within each document. PyTorch only has `varlen_attn` for GPUs."""
    documents_T = torch.bucketize(torch.arange(len(queries_THK)), starts, right=True)
    mask_TT = (documents_T[:, None] == documents_T).tril()
    by_head = (each.float().transpose(0, 1) for each in (queries_THK, keys_THK, values_THK))
    return torch.nn.functional.scaled_dot_product_attention(*by_head, mask_TT, scale=scale).transpose(0, 1)


def prepare_0_2_0():
    sys.modules["torchtitan.models.moe.kernels"] = Mock()  # for experts; they need Triton
    from torchtitan.models.llama3 import llama3_args

    llama3_args["tiny"] = replace(
        llama3_args["debugmodel"], dim=32, n_layers=1, n_heads=2, vocab_size=256, multiple_of=32
    )


def prepare_0_4_0():
    """It is made for PyTorch 2.15, so this also stands in for what the tests' PyTorch lacks."""
    from torch.distributed import fsdp, pipelining
    from torch.nn.attention import varlen

    varlen.varlen_attn = attend
    for name in ("renderers", "renderers.configs"):  # for chats
        sys.modules[name] = MagicMock()
    if torch.__version__ < "2.15":
        pipelining.analyze_pipeline_activation_liveness = pipelining.PipelineStageInfo = Mock
        torch._C._set_storage_data_ptr_access_error_msg = lambda *_: None
        torch.distributed.set_timeout = torch.distributed.distributed_c10d._set_pg_timeout
        policy = fsdp.MixedPrecisionPolicy
        fsdp.MixedPrecisionPolicy = lambda param_dtype_override_fn=None, **options: policy(**options)
    if torch.__version__ < "2.14":
        shard = fsdp.fully_shard
        fsdp.fully_shard = lambda module, dp_mesh_dims=None, **options: shard(module, **options)
    divide = fsdp.FSDPModule.set_gradient_divide_factor

    def divide_as_gloo_can(module, factor):
        module.set_force_sum_reduction_for_comms(True)
        divide(module, factor)

    fsdp.FSDPModule.set_gradient_divide_factor = divide_as_gloo_can


{"0.2.0": prepare_0_2_0, "0.4.0": prepare_0_4_0}[version("torchtitan")]()
