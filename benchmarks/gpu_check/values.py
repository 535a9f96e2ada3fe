"""The checks on values: what a GPU computes has to be what the CPU computes, to the bit where sites have to agree."""

from __future__ import annotations

import copy
import functools
import gc
import io
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, get_args

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

from benchmarks.board import MemoryBoard
from benchmarks.gpu_check.finding import Finding
from benchmarks.gpu_check.student import MAX_FRAME_BYTES, Scale, Student, find_waits
from benchmarks.precision import half_precision
from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.assembly.config.tasks.language_model import LanguageModelConfig
from p2pcodistill.assembly.config.training import TrainingConfig
from p2pcodistill.core.checkpoint.blocks import BLOCK_ELEMENTS
from p2pcodistill.core.checkpoint.codec.decoder import decode_frame
from p2pcodistill.core.checkpoint.codec.encoder import FrameEncoder
from p2pcodistill.core.checkpoint.codec.entries import CODABLE_DTYPES
from p2pcodistill.core.checkpoint.codec.measure import checksum_tensor, largest_of_each
from p2pcodistill.core.checkpoint.codec.quantize import ALPHABETS, Alphabet, apply_codes
from p2pcodistill.core.checkpoint.codec.reference import Reference, raw_bytes
from p2pcodistill.core.checkpoint.manifest import Version
from p2pcodistill.core.checkpoint.snapshot import Snapshot, copy_state, take_snapshot
from p2pcodistill.core.checkpoint.staging import CopyStream
from p2pcodistill.core.config.codistillation import FramesConfig
from p2pcodistill.core.config.site import GroupConfig
from p2pcodistill.core.config.strict import parse_model
from p2pcodistill.core.models.copying import in_eval_mode
from p2pcodistill.core.models.precision import Precision
from p2pcodistill.core.teachers.bank import TeacherBank
from p2pcodistill.errors import RefusedError
from p2pcodistill.simulation.arms.learner import ArmLearner
from p2pcodistill.simulation.scenario.tables import VirtualConfig
from p2pcodistill.simulation.virtual.specs import spec_of
from p2pcodistill.simulation.virtual.step_time import StepTimes
from p2pcodistill.training.tasks.base import load_task
from p2pcodistill.training.tasks.device import choose_device, choose_precision
from p2pcodistill.training.tasks.images.models import SmallCNN
from p2pcodistill.training.tasks.language_model.recurrent import LSTMModel

_MAX_ERRORS: dict[Precision, float] = {"float32": 1e-5, "float16": 2e-3, "bfloat16": 2e-2, "int8": 5e-2}
"""How far a teacher's logits may be from those of the model that was published, relative to their norm."""


def device(scale: Scale) -> Iterator[Finding]:
    """What the reference loop would train on."""
    versions = {"torch": torch.__version__, "cuda": torch.version.cuda}
    if scale.is_gpu:
        versions |= {"gpu": torch.cuda.get_device_name(), "nccl": str(torch.cuda.nccl.version())}  # type: ignore[no-untyped-call]
    yield Finding("versions", versions, "", None)
    chosen = choose_device(GroupConfig(), num_local_ranks=1, local_rank=0)
    yield Finding("device", str(chosen), str(scale.device), chosen == scale.device)
    precision = choose_precision(TrainingConfig(), chosen)
    if scale.is_gpu:
        expected = torch.bfloat16 if half_precision(chosen) == torch.bfloat16 else torch.float32
        yield Finding("precision", str(precision), str(expected), precision == expected)


# --- frames and snapshots ---------------------------------------------------------------------------------------


def frames(scale: Scale) -> Iterator[Finding]:
    """Frames of each kind, encoded on the device and decoded there and on the CPU; and what both measure."""
    fields = FramesConfig.model_fields
    configs = [FramesConfig(delta=delta) for delta in get_args(fields["delta"].annotation)]
    configs += [FramesConfig(keyframe=keyframe) for keyframe in get_args(fields["keyframe"].annotation)]
    for name, config in {f"{config.keyframe}, then {config.delta}": config for config in configs}.items():
        error = max(_send(scale, config, on_device=on_device) for on_device in (False, True))
        expected = "the sender's bits, and at most 0.5 from the weights (rms, relative)"
        yield Finding(name, error, expected, error <= 0.5)
    differing = [
        name
        for name, tensor in _awkward_tensors(scale)
        if _measure(tensor) != _measure(tensor.to("cpu", copy=True))
    ]
    yield Finding("checksums and largest magnitudes that differ", differing, "none", not differing)

    for name, alphabet in ALPHABETS.items():
        wrong = [str(dtype) for dtype in CODABLE_DTYPES if not _moves_alike(alphabet, dtype, scale.device)]
        yield Finding(f"{name} codes at the edges: dtypes that differ", wrong, "none", not wrong)


def _moves_alike(alphabet: Alphabet, dtype: torch.dtype, device: torch.device) -> bool:
    """For zeros of both signs, subnormal numbers and scales, and moves beyond the range of `dtype`."""
    limits = torch.finfo(dtype)
    edges = torch.tensor([0.0, limits.tiny * limits.eps, limits.tiny, 1.0, min(limits.max, 1e15)])
    scales = torch.tensor([0.0, 1e-40, 1e-38, 2**-25, 2**-11, 1.0, 1e5]).bfloat16()
    reference = (
        torch.cat([edges, -edges]).repeat_interleave(103)[:BLOCK_ELEMENTS].repeat(len(scales), 1).to(dtype)
    )
    symbols = (torch.arange(alphabet.block_symbols) * 7 % alphabet.num_symbols).byte().repeat(len(scales), 1)
    (on_host,) = apply_codes(alphabet, reference, scales, symbols)
    (there,) = apply_codes(alphabet, *(each.to(device) for each in (reference, scales, symbols)))
    return torch.equal(raw_bytes(on_host), raw_bytes(there.cpu()))


def _measure(tensor: Tensor) -> tuple[str, int]:
    return str(largest_of_each([tensor])), checksum_tensor(tensor)  # NaN is only equal as text


def _copy_stream(scale: Scale) -> CopyStream:
    return CopyStream(scale.device if scale.is_gpu else None)


def _moving_weights(scale: Scale) -> Iterator[Snapshot]:
    """Three snapshots, in sizes that fit neither blocks nor chunks. Half of the weights are new each time."""
    generator = torch.Generator(scale.device).manual_seed(0)
    shapes = {"large": (scale.num_elements,), "odd": (1025, 3), "bias": (5,)}
    dtypes = (torch.float32, torch.float16, torch.bfloat16)
    tensors = {
        f"{name}, {dtype}": torch.zeros(shape, dtype=dtype, device=scale.device)
        for name, shape in shapes.items()
        for dtype in dtypes
    }
    counter = torch.zeros((), dtype=torch.int64, device=scale.device)
    for step in (1, 2, 3):
        counter += 1
        for tensor in tensors.values():
            noise = torch.randn(tensor.shape, generator=generator, device=scale.device)
            tensor.add_(noise.to(tensor.dtype)).mul_(0.5**0.5)
        yield Snapshot(step, tensors | {"counter": counter}, {})


def _send(scale: Scale, config: FramesConfig, *, on_device: bool) -> float:
    """How far what arrives is from the last snapshot; infinitely far if its bits are not the sender's."""
    encoder, streams, held = (
        FrameEncoder(config),
        (_copy_stream(scale), CopyStream()),
        dict[CopyStream, Reference](),
    )
    for state in _moving_weights(scale):
        encoder.encode(copy_state(state, on_device=on_device, copy_stream=streams[0]), sink := io.BytesIO())
        try:
            for copy_stream in streams:
                held[copy_stream] = decode_frame(
                    sink.getvalue(), held.get(copy_stream), max_bytes=MAX_FRAME_BYTES, copy_stream=copy_stream
                )
        except RefusedError:
            return float("inf")
    assert encoder.reference is not None
    for name, sent in encoder.reference.tensors.items():
        if not all(
            torch.equal(raw_bytes(sent).cpu(), raw_bytes(each.tensors[name])) for each in held.values()
        ):
            return float("inf")
    return max(_distance(held[streams[0]].tensors[name], tensor) for name, tensor in state.tensors.items())


def _distance(tensor: Tensor, exact: Tensor) -> float:
    """The norm of the difference, relative to that of `exact`."""
    exact = exact.detach().double().cpu()
    return float((tensor.detach().double().cpu() - exact).norm() / exact.norm())


def _awkward_tensors(scale: Scale) -> Iterator[tuple[str, Tensor]]:
    generator = torch.Generator().manual_seed(0)
    numbers = 100 * torch.randn(scale.num_elements, generator=generator)
    for dtype in (torch.float32, torch.float16, torch.bfloat16, torch.int64):
        whole = numbers.to(scale.device, dtype)
        yield f"{dtype}", whole
        yield f"{dtype}, misaligned", whole[1:]
        yield f"{dtype}, short", whole[3:10]
        for odd in (torch.nan, torch.inf, -torch.inf) if dtype.is_floating_point else ():
            changed = whole.clone()
            changed[-2] = odd
            yield f"{dtype} with {odd}", changed


def snapshots(scale: Scale) -> Iterator[Finding]:
    """Snapshots between two updates, while the device is busy with what came before."""
    model = scale.large.make_model(scale.device)
    for on_device in (False, True):
        expected = {name: tensor.cpu() + 1 for name, tensor in model.state_dict().items()}
        if scale.is_gpu:
            torch.cuda._sleep(10**8)  # type: ignore[no-untyped-call]  # some 50 ms
        _add(model, 1.0)
        snapshot = copy_state(
            Snapshot(1, model.state_dict(), {}), on_device=on_device, copy_stream=_copy_stream(scale)
        )
        _add(model, 1.0)
        snapshot.wait()
        same = all(torch.equal(tensor.cpu(), expected[name]) for name, tensor in snapshot.tensors.items())
        place = "device" if on_device else "host"
        yield Finding(f"copied to the {place}", same, "the weights between two updates", same)
        if scale.is_gpu and not on_device:
            pinned = all(tensor.is_pinned() for tensor in snapshot.tensors.values())
            yield Finding("host copies are pinned", pinned, "all", pinned)


@torch.no_grad()
def _add(model: nn.Module, amount: float) -> None:
    for parameter in model.parameters():
        parameter.add_(amount)


# --- teachers and losses ----------------------------------------------------------------------------------------


def teachers(scale: Scale) -> Iterator[Finding]:
    """A teacher with a checkpoint of the student, in each precision: its logits, and the memory that it takes."""
    tokens = torch.randint(31, (8, scale.small.config.window_tokens)).to(scale.device)
    torch.manual_seed(0)
    students: dict[str, tuple[nn.Module, Tensor]] = {
        "LSTM": (LSTMModel(LanguageModelConfig()), tokens),
        "CNN": (SmallCNN(1, 10, width=32), torch.randn(8, 1, 28, 28, device=scale.device)),
        "transformer": (scale.small.make_model(scale.device), tokens),
    }
    for name, (student, inputs) in students.items():
        student.to(scale.device)
        _forward(student, inputs, None)  # batch norm counts
        with in_eval_mode(student), torch.no_grad():
            exact, _ = _forward(student, inputs, None)
        sink = io.BytesIO()
        FrameEncoder(FramesConfig(keyframe="fp32")).encode(take_snapshot(student, 1), sink)
        reference = decode_frame(sink.getvalue(), None, max_bytes=MAX_FRAME_BYTES)
        with torch.no_grad():
            for parameter in student.parameters():
                parameter.zero_()  # so the teacher, a copy, has to get them from the checkpoint
        for precision, max_error in _MAX_ERRORS.items():
            yield from _teach(scale, name, student, inputs, exact, reference, precision, max_error)


def _teach(
    scale: Scale,
    name: str,
    student: nn.Module,
    inputs: Tensor,
    exact: Tensor,
    reference: Reference,
    precision: Precision,
    max_error: float,
) -> Iterator[Finding]:
    before = _allocated_bytes(scale)
    bank = TeacherBank(student, ["tokyo"], _forward, precision=precision)
    bank.load("tokyo", reference, Version(1, 1))
    num_bytes = _allocated_bytes(scale) - before
    error = _distance(bank.runner.predict(inputs, ["tokyo"])["tokyo"], exact)
    yield Finding(f"{name}, {precision}: logits", error, f"at most {max_error} from them", error <= max_error)
    if scale.is_gpu:
        expected = teachers_bytes(bank)
        is_close = abs(num_bytes - expected) <= 0.05 * expected
        yield Finding(f"{name}, {precision}: bytes", num_bytes, f"{expected}, within 5%", is_close)


def teachers_bytes(bank: TeacherBank) -> int:
    """Memory used by the teachers' weights and buffers, without those that they share with the student."""
    teachers = bank.teachers.values()
    own = {tensor.data_ptr() for tensor in _tensors_of(bank.student.module)}
    plain = {tensor.data_ptr(): tensor.nbytes for each in teachers for tensor in _tensors_of(each.module)}
    packed = {id(tensor): tensor.num_bytes for each in teachers for tensor in each.packed.values()}
    return sum(size for address, size in plain.items() if address not in own) + sum(packed.values())


def _tensors_of(model: nn.Module) -> list[Tensor]:
    return [*model.parameters(), *model.buffers()]


def _forward(model: nn.Module, inputs: Tensor, _state: Any) -> tuple[Tensor, None]:
    output = model(inputs)
    return (output[0] if isinstance(output, tuple) else output), None


def _allocated_bytes(scale: Scale) -> int:
    """What tensors on the GPU have asked for; 0 without one."""
    if not scale.is_gpu:
        return 0
    gc.collect()
    torch.cuda.empty_cache()  # until then, freed tensors that a side stream has used still count
    return int(torch.cuda.memory_stats(scale.device)["requested_bytes.all.current"])


def losses(scale: Scale) -> Iterator[Finding]:
    """The distillation loss and its gradient against their definition in float64, and whether a step waits for the GPU."""
    student = Student(scale, scale.small, ("tokyo", "lima"))
    codistiller = student.codistiller
    for name, sound in (("two teachers", ("tokyo", "lima")), ("one of them ruined", ("lima",))):
        logits, _ = student.model(student.inputs, None)
        loss = codistiller.loss(logits, student.inputs, student.targets)
        (gradient,) = torch.autograd.grad(loss, logits)
        exact_loss, exact_gradient = _define_loss(student, logits, sound)
        error = max(_distance(loss, exact_loss), _distance(gradient, exact_gradient))
        yield Finding(f"loss and gradient, {name}", error, "at most 1e-4 from the definition", error <= 1e-4)
        with torch.no_grad():
            next(codistiller.teacher_models["tokyo"].parameters()).fill_(torch.nan)
    if scale.is_gpu:
        waits = find_waits(lambda: [student.step() for _ in range(scale.num_steps)])
        yield Finding("lines that wait for the GPU in steps without an exchange", waits, "none", not waits)


def _define_loss(student: Student, logits: Tensor, names: Sequence[str]) -> tuple[Tensor, Tensor]:
    models = student.codistiller.teacher_models
    inputs = student.inputs.cpu()
    with torch.no_grad():
        theirs = [copy.deepcopy(models[name]).cpu().double()(inputs, None)[0] for name in names]
    target = torch.stack([logits.softmax(-1) for logits in theirs]).mean(0)
    own = logits.detach().cpu().double().requires_grad_()
    loss = -(target * own.log_softmax(-1)).sum(-1).mean()
    return loss, torch.autograd.grad(loss, own)[0]


# --- loops and groups -------------------------------------------------------------------------------------------


def reference_loop(scale: Scale) -> Iterator[Finding]:
    """The reference loop on text, with a teacher; then the same from its training checkpoint."""
    with tempfile.TemporaryDirectory() as name:
        never = dict.fromkeys(
            ("num_steps", "evaluation_interval_steps", "checkpoint_interval_steps"), 1_000_000
        )
        table = {
            "name": "berlin",
            "task": {"data": [str(Path(__file__).parent)], "max_held_out_bytes": 1000},
            "training": {"batch_size": scale.small.batch_size, "seed": 0, **never},
            "codistillation": {"burn_in_steps": 0, "agreement_interval_steps": 1},
        }
        spec = spec_of(parse_model(NodeConfig, table, source="the check"), Path(name))
        spec.training_folder.mkdir()
        torch.manual_seed(0)
        teacher = load_task(spec, rank=0, num_ranks=1, device=torch.device("cpu")).make_model()
        board = MemoryBoard()
        board.exchange("tokyo", ()).publish(take_snapshot(teacher, 1))

        def launch() -> ArmLearner:
            times = StepTimes(VirtualConfig(), seed=0)
            learner = ArmLearner(spec.site, spec, lambda *_: None, times, teachers=["tokyo"])
            learner.checkpoints.update(board.newest)
            return learner

        stopped = launch()
        first, *_, last = (_update(stopped) for _ in range(5 * scale.num_steps))
        yield Finding("loss", [first, last], "falls", last < first)
        stopped.training.end()
        resumed = launch()
        same = all(
            torch.equal(own, theirs)
            for own, theirs in zip(stopped.model.parameters(), resumed.model.parameters(), strict=True)
        )
        yield Finding("weights after a resume", same, "the same bits", same)
        pairs = [(_update(stopped), _update(resumed)) for _ in range(3)]
        is_close = all(abs(one - other) <= 1e-3 * one for one, other in pairs)
        yield Finding("losses of both from then on", pairs, "equal to 1e-3", is_close)


def _update(learner: ArmLearner) -> float:
    loss = learner.compute_gradient()
    learner.training.update()
    return float(loss)


def process_groups(scale: Scale) -> Iterator[Finding]:
    """A group of one rank, on NCCL if there is a GPU: it has to train as without."""

    def train(**options: Any) -> Tensor:
        """How far each weight has moved."""
        student = Student(scale, scale.small, **options)
        before = student.weights()
        for _ in range(scale.num_steps):
            student.step()
        return student.weights() - before

    alone, taught = train(), train(teachers=("tokyo",))
    backend = "nccl" if scale.is_gpu else "gloo"
    dist.init_process_group(backend, store=dist.HashStore(), rank=0, world_size=1)  # type: ignore[attr-defined]
    try:
        mesh = init_device_mesh(scale.device.type, (1,))
        gloo = dist.new_group(backend="gloo")
        by_agreement = {"teachers": ("tokyo",), "process_group": gloo, "wrap": DistributedDataParallel}
        for name, expected, options in (
            ("DDP", alone, {"wrap": DistributedDataParallel}),
            ("DDP with a teacher, by agreement", taught, by_agreement),
            ("FSDP2", alone, {"wrap": functools.partial(fully_shard, mesh=mesh)}),
        ):
            error = _distance(train(**options), expected)
            # On a GPU, attention has no fixed order of summation, and Adam makes whole steps of tiny gradients.
            yield Finding(f"what {name} has learnt", error, "at most 0.1 from the same without", error <= 0.1)
    finally:
        dist.destroy_process_group()
