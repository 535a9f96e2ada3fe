"""The codec's helpers on a GPU, where a stream belongs to a thread."""

import io

import torch

from p2pcodistill.core.checkpoint.codec import threads
from p2pcodistill.core.checkpoint.codec.encoder import FrameEncoder
from p2pcodistill.core.checkpoint.snapshot import Snapshot
from p2pcodistill.core.config.codistillation import FramesConfig
from p2pcodistill.core.group.machine import THIS_MACHINE, submit
from p2pcodistill.federated.global_model.background import Background


def test_helpers_use_the_senders_stream_and_write_the_frames_of_the_host(gpu, monkeypatch):
    monkeypatch.setattr(threads, "_BATCH_ELEMENTS", 1)
    monkeypatch.setattr(threads, "choose_num_threads", lambda _: 3)
    generator, frames = torch.Generator().manual_seed(0), {"cpu": [], "cuda": []}
    chain = [{name: torch.randn(512, 512, generator=generator) for name in "abcd"} for _ in range(2)]
    for device, written in frames.items():
        encoder = FrameEncoder(FramesConfig(delta="4-bit"))
        with torch.cuda.stream(torch.cuda.Stream("cuda")):
            for step, weights in enumerate(chain):
                tensors = {name: tensor.to(device) * 2 for name, tensor in weights.items()}
                encoder.encode(Snapshot(step, tensors, {}), sink := io.BytesIO())
                written.append(sink.getvalue())
    assert frames["cuda"] == frames["cpu"]


def test_threads_beside_training_are_on_the_gpu_of_their_rank(gpu, monkeypatch):
    monkeypatch.setattr(torch.cuda, "is_initialized", lambda: True)
    torch.cuda.set_device("cuda:1")
    sending, background = THIS_MACHINE.start_thread("sending"), Background()
    found = [submit(sending, torch.cuda.current_device).result()]
    background.start(lambda: found.append(torch.cuda.current_device()))
    sending.close()
    background.close()
    assert found == [1, 1]
