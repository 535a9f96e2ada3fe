"""Habits in where the weights lie, and in how much room there is beside them."""

from __future__ import annotations

import itertools
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

import p2pcodistill
from benchmarks.gpu_check.habits.plain import DEVICE, HALF, IS_GPU, NUM_CLASSES, SIDE, Plain, perceptron


class DefaultDevice(Plain):
    """A tensor for which nobody names a device is made on the GPU."""

    def set_up(self) -> None:
        torch.set_default_device(DEVICE.type)

    def make_model(self) -> nn.Module:
        return perceptron()


class MovedAfterJoin(Plain):
    """The model is still on the host at `join`."""

    def join(self) -> p2pcodistill.Codistiller:
        self.model.cpu()
        codistiller = super().join()
        self.model.to(DEVICE)
        return codistiller


def _convolutional(layout: torch.memory_format) -> nn.Module:
    layers: list[nn.Module] = [nn.Unflatten(1, (1, SIDE, SIDE))]
    for num_inputs, num_outputs, stride in ((1, 8, 1), (8, 16, 2)):
        layers += [nn.Conv2d(num_inputs, num_outputs, 3, stride, 1), nn.BatchNorm2d(num_outputs), nn.ReLU()]
    head = nn.Linear(16 * (SIDE // 2) ** 2, NUM_CLASSES)
    return nn.Sequential(*layers, nn.Flatten(), head).to(DEVICE, memory_format=layout)


class UnlikeDevices(Plain):
    """The first site has a GPU and `channels_last`, and the second neither. Both have BatchNorm."""

    def make_model(self) -> nn.Module:
        return _convolutional(torch.contiguous_format if p2pcodistill.site().number else torch.channels_last)


class _OneRank(Plain):
    """On a GPU, its process group only has NCCL."""

    def set_up(self) -> None:
        if IS_GPU:
            torch.cuda.set_device(DEVICE)
        dist.init_process_group("nccl" if IS_GPU else "gloo", store=dist.HashStore(), rank=0, world_size=1)


class Replicated(_OneRank):
    """DDP whose gradients are views of its buckets, with SyncBatchNorm, `channels_last` and cuDNN's search of kernels."""

    def make_model(self) -> nn.Module:
        model = _convolutional(torch.channels_last)
        return nn.SyncBatchNorm.convert_sync_batchnorm(model) if IS_GPU else model

    def wrap(self, model: nn.Module) -> Any:
        torch.backends.cudnn.benchmark = True
        devices = [DEVICE] if IS_GPU else None
        return nn.parallel.DistributedDataParallel(model, devices, gradient_as_bucket_view=True)


class Sharded(_OneRank):
    """FSDP2 with mixed precision."""

    def make_model(self) -> nn.Module:
        model, mesh = perceptron(), init_device_mesh(DEVICE.type, (1,))
        for unit in (model[0], model[2], model):
            policy = MixedPrecisionPolicy(HALF, torch.float32)
            fully_shard(unit, mesh=mesh, mp_policy=policy, reshard_after_forward=True)
        return model


class NoRoomForWeights(Plain):
    """The process is limited to what training alone takes and `spare_bytes`, which are half of a teacher's weights."""

    num_rows, learning_rate, spare_bytes = 4096 if IS_GPU else 32, 2e-4, 25e6

    def make_model(self) -> nn.Module:
        return perceptron(2048 if IS_GPU else 128, num_hidden=4).to(DEVICE)

    def join(self) -> p2pcodistill.Codistiller:
        if IS_GPU:
            torch.cuda.empty_cache()
            torch.cuda.reset_peak_memory_stats()
        (group,) = self.optimizer.param_groups
        group["lr"] = 0.0
        for rows in itertools.islice(self.batches(), 5):
            self.model.zero_grad()
            self.loss_on(self.model, rows).backward()
            self.optimizer.step()
        group["lr"] = self.learning_rate
        with torch.no_grad():
            self.validate(self.model)
        if IS_GPU:
            limit_bytes = torch.cuda.max_memory_reserved() + self.spare_bytes
            torch.cuda.set_per_process_memory_fraction(limit_bytes / torch.cuda.mem_get_info()[1])
        return super().join()

    def finish(self) -> None:
        super().finish()
        if IS_GPU:  # the test needs a second model
            torch.cuda.set_per_process_memory_fraction(1.0)


class NoRoomForLogits(NoRoomForWeights):
    """A teacher's weights fit, but its logits take four times the `spare_bytes`."""

    learning_rate, spare_bytes = 5e-3, 67e6

    def make_model(self) -> nn.Module:
        return perceptron(64, num_outputs=16_384 if IS_GPU else 256).to(DEVICE)
