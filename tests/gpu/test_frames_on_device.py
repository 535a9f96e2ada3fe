"""Frames are made and applied on the GPU, beside training, and hold the same bits as on the host."""

import contextlib
import io
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import torch
from gpu.hardware import Machine
from helpers.echo import EchoExchange, take_echo
from torch import Tensor, nn

from benchmarks.sites.as_if_large import in_fragments
from p2pcodistill.codistiller import Codistiller
from p2pcodistill.core.checkpoint import staging
from p2pcodistill.core.checkpoint.codec import codes, threads
from p2pcodistill.core.checkpoint.codec.decoder import decode_frame, decode_shards
from p2pcodistill.core.checkpoint.codec.encoder import FrameEncoder
from p2pcodistill.core.checkpoint.codec.reference import Reference, raw_bytes
from p2pcodistill.core.checkpoint.codec.warm_up import warm_up
from p2pcodistill.core.checkpoint.offer import ChainFile, CheckpointOffer
from p2pcodistill.core.checkpoint.snapshot import Snapshot, copy_state
from p2pcodistill.core.checkpoint.staging import CopyStream
from p2pcodistill.core.config.codistillation import CodistillationConfig, FramesConfig
from p2pcodistill.core.distributed.gpu_memory import SidePool
from p2pcodistill.core.group.receiving import FrameReceiver
from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.errors import NonFiniteError

GPU, MAX_BYTES = torch.device("cuda", 1), 1 << 30
SHAPES = {"large": (513, 520), "odd": (1025, 3), "whole": (2, 1024), "bias": (5,), "none": (0, 3)}


@pytest.fixture(autouse=True)
def several_pieces(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(staging, "MIN_GPU_PIECE_ELEMENTS", 1 << 17)


def states(device: torch.device | str = GPU) -> list[Snapshot]:
    generator, found = torch.Generator().manual_seed(0), []
    tensors = {name: torch.randn(shape, generator=generator) for name, shape in SHAPES.items()}
    for step in range(3):
        tensors = {name: each + 0.2 * each.roll(1) for name, each in tensors.items()}
        others = {"bf16": tensors["odd"].bfloat16(), "count": torch.tensor(step), "same": torch.arange(9)}
        found.append(Snapshot(step, {name: each.to(device) for name, each in (tensors | others).items()}, {}))
    return found


def send(
    config: FramesConfig, chain: list[Snapshot], *, on_device: bool = False
) -> tuple[list[bytes], Reference]:
    """As at a site: this thread takes the snapshots, and another one encodes them."""
    encoder, copy_stream, frames = FrameEncoder(config), CopyStream(GPU), []
    with ThreadPoolExecutor(1) as sending:
        for state in chain:
            snapshot = copy_state(state, on_device=on_device, copy_stream=copy_stream)
            sending.submit(encoder.encode, snapshot, frame := io.BytesIO()).result()
            frames.append(frame.getvalue())
    return frames, encoder.reference


def receive(frames: list[bytes], copy_stream: CopyStream | None) -> Reference:
    reference = None
    with ThreadPoolExecutor(1) as decoding:
        for frame in frames:
            reference = decoding.submit(
                decode_frame, frame, reference, max_bytes=MAX_BYTES, copy_stream=copy_stream
            ).result()
    return reference


def bits(tensors: dict[str, Tensor]) -> dict[str, bytes]:
    return {name: raw_bytes(each).cpu().numpy().tobytes() for name, each in tensors.items()}


@pytest.mark.each_value_once
@pytest.mark.parametrize("on_device", [False, True], ids=["pinned", "on the device"])
@pytest.mark.parametrize(
    "config",
    [
        FramesConfig(delta="ternary", keyframe="int8"),
        FramesConfig(delta="4-bit"),
        FramesConfig(delta="8-bit", keyframe="fp32"),
        FramesConfig(delta="lossless", keyframe="bf16"),
    ],
    ids=lambda config: config.delta,
)
def test_all_devices_get_the_same_bits(
    gpu: Machine, config: FramesConfig, on_device: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(threads, "_BATCH_ELEMENTS", 1)
    monkeypatch.setattr(threads, "choose_num_threads", lambda _: 3)
    frames, sent = send(config, states(), on_device=on_device)
    assert frames == send(config, states("cpu"))[0], (
        "the kernels are the CPU's; a GPU may choose other scales"
    )
    assert sent.tensors["large"].is_cuda if on_device else sent.tensors["large"].is_pinned()
    assert (
        bits(receive(frames, CopyStream(GPU)).tensors)
        == bits(receive(frames, None).tensors)
        == bits(sent.tensors)
    )
    assert not gpu.intrusions


def test_a_shard_is_decoded_on_the_device(gpu: Machine) -> None:
    frames, sent = send(FramesConfig(), chain := states())
    own, copy_stream, cut = None, CopyStream(GPU), (slice(100, 300), slice(0, 520))
    for frame in frames:
        own = decode_shards(
            frame, own, {"large": cut}, max_bytes=MAX_BYTES, schema=chain[0].schema, copy_stream=copy_stream
        )
    assert own.tensors["large"].is_pinned() and torch.equal(own.tensors["large"], sent.tensors["large"][cut])


def test_rank_zero_gets_its_shard_in_dense_pinned_memory(gpu: Machine, tmp_path: Path) -> None:
    (frame,), sent = send(FramesConfig(), chain := states()[:1])
    (tmp_path / "frame").write_bytes(frame)
    cuts, offer = (
        {"large": (slice(0, 513), slice(0, 260))},
        CheckpointOffer("b", 1, 0, str(tmp_path), (ChainFile(1, 0, "frame"),)),
    )
    with contextlib.closing(
        FrameReceiver(tmp_path, MAX_BYTES, print, chain[0].schema, cuts=cuts, gpu=GPU)
    ) as receiver:
        shard = receiver.prepare(offer).result().tensors["large"]
    assert (
        shard.is_pinned()
        and shard.is_contiguous()
        and torch.equal(shard, sent.tensors["large"][cuts["large"]])
    )


def test_what_a_gpu_copies_in_the_background_is_not_moved_by_the_next_frame(gpu: Machine) -> None:
    (key, delta, _), copy_stream = send(FramesConfig(), states())[0], CopyStream(GPU)
    reference = decode_frame(key, None, max_bytes=MAX_BYTES, copy_stream=copy_stream)
    first = dict(reference.tensors)
    before = bits(first)
    after = bits(decode_frame(delta, reference, max_bytes=MAX_BYTES, copy_stream=copy_stream).tensors)
    assert bits(first) == before and [name for name in before if before[name] == after[name]] == [
        "none",
        "same",
    ]


def test_the_device_finds_what_is_not_finite(gpu: Machine) -> None:
    chain = states()
    chain[1].tensors["large"][-1, -1] = torch.inf
    with pytest.raises(NonFiniteError, match="large"):
        send(FramesConfig(), chain)


@pytest.mark.parametrize("is_foreseen", [True, False])
def test_the_host_does_the_work_for_which_the_device_has_no_room(
    gpu: Machine, is_foreseen: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    expected, chain, devices = send(FramesConfig(), states("cpu"))[0], states(), []

    def encode(
        alphabet: object, weights: Tensor, *others: Tensor, encode=codes.encode_codes, **options: bool
    ) -> object:
        devices.append(weights.device.type)
        if len(devices) == 2 and not is_foreseen:
            raise torch.OutOfMemoryError
        return encode(alphabet, weights, *others, **options)

    monkeypatch.setattr(codes, "encode_codes", encode)
    monkeypatch.setattr(SidePool, "claim", lambda *_: not is_foreseen)
    gpu.reset_peaks()
    assert send(FramesConfig(), chain)[0] == expected
    if is_foreseen:
        assert {*devices} == {"cpu"} and gpu.peak_bytes[str(GPU)] == gpu.num_bytes[str(GPU)]
    else:
        assert devices[:4] == ["cuda", "cuda", "cpu", "cuda"]


@pytest.mark.parametrize("has_room", [False, True])
def test_a_script_may_write_to_its_weights_at_once(
    gpu: Machine, has_room: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(SidePool, "claim", lambda *_: has_room)
    (state, *_), copy_stream = states(), CopyStream(GPU)
    expected, snapshots = bits(state.tensors), []
    gpu.waits.clear()
    gpu.num_default_stream_bytes = 0
    for _ in range(2):
        snapshots.append(copy_state(state, copy_stream=copy_stream))
        for tensor in state.tensors.values():
            tensor.zero_()
    assert not gpu.waits and bool(gpu.num_default_stream_bytes) == (not has_room)
    snapshots[0].wait()
    assert bits(snapshots[0].tensors) == expected


@pytest.mark.parametrize("on_device", [False, True], ids=["pinned", "on the device"])
def test_frames_need_no_kernel_that_join_has_not_loaded(gpu: Machine, on_device: bool) -> None:
    chain = states()
    warm_up({each.dtype for each in chain[0].tensors.values()}, GPU, on_device=on_device)
    loaded = {*gpu.kernels}
    for config in (FramesConfig(delta="3-bit"), FramesConfig(delta="ternary", keyframe="fp32")):
        receive(send(config, chain, on_device=on_device)[0], CopyStream(GPU))
    assert gpu.kernels - loaded == set()


@pytest.mark.each_value_once
@pytest.mark.parametrize("num_layers", [3, 24])
@pytest.mark.parametrize("max_weights", [None, 2000], ids=["whole", "in fragments"])
def test_training_neither_waits_for_an_exchange_nor_carries_it(
    gpu: Machine, tmp_path: Path, max_weights: int | None, num_layers: int
) -> None:
    model = nn.Sequential(*(nn.Linear(40, 40) for _ in range(num_layers))).to(GPU)
    exchange, inputs = EchoExchange(tmp_path, student=ModelPart.of(model)), torch.ones(1, 40).to(GPU)
    config = CodistillationConfig(burn_in_steps=0, exchange_interval_steps=1)
    with in_fragments(max_weights) if max_weights else contextlib.nullcontext():
        site = Codistiller(model, config, exchange=exchange, teachers=[{"echo": 1.0}])
        for _ in range(3):
            gpu.waits.clear()
            gpu.num_default_stream_bytes = 0
            before = sum(gpu.num_launches.values()) - gpu.num_launches[threading.current_thread().name]
            for weight in model.parameters():
                weight.data *= 1.1
            site.step()
            take_echo(site, exchange)
            predicted = site.context.teachers.runner.predict(inputs, ["echo"])["echo"]
        assert not gpu.waits and not gpu.intrusions
        assert gpu.num_default_stream_bytes < model[0].bias.nbytes, "only the gate's figures"
        assert sum(gpu.num_launches.values()) - gpu.num_launches[threading.current_thread().name] > before
        site.close()
    assert torch.dist(predicted, model(inputs)) < 0.2 * predicted.norm()
