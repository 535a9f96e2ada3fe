"""Teachers are timed on the GPU, and nothing waits for that."""

import itertools

import torch
from gpu.hardware import Machine

from p2pcodistill.core.models.stopwatch import Stopwatch


def test_the_teachers_time_is_that_of_the_device_and_comes_out_of_that_of_training(gpu: Machine) -> None:
    now_s = [0.0]
    stopwatch, numbers = Stopwatch(lambda: now_s[0], torch.device("cuda:1")), torch.ones(3, device="cuda:1")
    stopwatch.switch("training")
    gpu.waits.clear()
    for _, num_items in itertools.product(range(10), (4, 0)):
        with stopwatch.teaching():
            for _ in range(num_items):
                numbers.add_(1)
        now_s[0] += 1
    assert not gpu.waits and not gpu.faults
    torch.cuda.synchronize("cuda:1")
    assert round(stopwatch.seconds("teachers"), 6) == 0.06  # an event is an item, too
    assert round(stopwatch.seconds("training"), 6) == 20 - 0.06
