"""Threads beside training on a machine with several GPUs."""

import torch

from p2pcodistill.core.group.machine import THIS_MACHINE, submit
from p2pcodistill.federated.global_model.background import BackgroundWorker


def test_threads_beside_training_are_on_the_gpu_of_their_rank(gpu, monkeypatch):
    monkeypatch.setattr(torch.cuda, "is_initialized", lambda: True)
    torch.cuda.set_device("cuda:1")
    sending, background = THIS_MACHINE.start_thread("sending"), BackgroundWorker()
    found = [submit(sending, torch.cuda.current_device).result()]
    background.start(lambda: found.append(torch.cuda.current_device()))
    sending.close()
    background.close()
    assert found == [1, 1]
