"""The checks of a site of several ranks, which all run each of them: on GPUs with NCCL, or else on CPUs with gloo.

The other site is played by the same ranks, before or beside the site that is checked.
"""

from __future__ import annotations

import importlib.util
import io
import os
import signal
import tempfile
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import CPUOffloadPolicy, MixedPrecisionPolicy, fully_shard
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.nn import functional
from torch.nn.parallel import DistributedDataParallel

from benchmarks.board import MemoryBoard
from benchmarks.gpu_check.finding import Finding
from benchmarks.gpu_check.student import MAX_FRAME_BYTES
from benchmarks.precision import half_precision
from benchmarks.sites.as_if_large import in_fragments
from p2pcodistill import HeadLogits
from p2pcodistill.assembly.joining import make_codistiller
from p2pcodistill.codistiller import Codistiller
from p2pcodistill.core.checkpoint.codec.encoder import FrameEncoder
from p2pcodistill.core.checkpoint.offer import ChainFile, CheckpointOffer
from p2pcodistill.core.checkpoint.snapshot import take_snapshot
from p2pcodistill.core.codistill.exchange import ExchangeInbox
from p2pcodistill.core.config.codistillation import CodistillationConfig, FramesConfig
from p2pcodistill.core.distributed import preemption
from p2pcodistill.core.distributed.shards import full_tensor, to_local
from p2pcodistill.core.group.receiving import FrameReceiver
from p2pcodistill.core.losses.head_logits import materialize
from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.training_events import WorkerWarned
from p2pcodistill.errors import ConfigError
from p2pcodistill.federated.global_model.config import GlobalModelConfig

_NUM_STEPS, _INTERVAL_STEPS = 6, 2
_SITES = ("berlin", "tokyo")


@dataclass(frozen=True, slots=True)
class Job:
    """This rank's device, and the size of the model."""

    device: torch.device
    width: int
    num_blocks: int
    num_words: int
    num_tokens: int
    """Of a batch."""

    @classmethod
    def start(cls) -> Job:
        """Join the ranks that torchrun has launched: on GPUs if this machine has one for each of its ranks."""
        if torch.cuda.device_count() < int(os.environ["LOCAL_WORLD_SIZE"]):
            dist.init_process_group("gloo")
            return cls(torch.device("cpu"), width=512, num_blocks=1, num_words=50, num_tokens=8)
        device = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
        torch.cuda.set_device(device)
        dist.init_process_group("nccl", device_id=device)
        return cls(device, width=1024, num_blocks=8, num_words=8192, num_tokens=2048)  # 34 million weights

    @property
    def is_gpu(self) -> bool:
        """Whether the ranks train on GPUs."""
        return self.device.type == "cuda"

    def tokens(self, seed: int) -> Tensor:
        """A batch, the same on all ranks: so all ways to spread the work have to learn the same."""
        generator = torch.Generator().manual_seed(seed)
        return torch.randint(self.num_words, (self.num_tokens,), generator=generator).to(self.device)


class _Block(nn.Module):
    def __init__(self, width: int) -> None:
        super().__init__()
        self.up, self.down = nn.Linear(width, width), nn.Linear(width, width)

    def forward(self, hidden: Tensor) -> Tensor:
        return hidden + self.down(self.up(hidden).tanh())  # type: ignore[no-any-return]


class Model(nn.Module):
    """Returns its own loss and its last hidden states, as a model with a fused loss does."""

    def __init__(self, job: Job, seed: int = 0) -> None:
        super().__init__()
        torch.manual_seed(seed)
        self.embedding = nn.Embedding(job.num_words, job.width)
        self.blocks = nn.Sequential(*(_Block(job.width) for _ in range(job.num_blocks)))
        self.head = nn.Linear(job.width, job.num_words, bias=False)
        self.to(job.device)

    def forward(self, tokens: Tensor) -> tuple[Tensor, Tensor]:
        hidden = self.blocks(self.embedding(tokens))
        return functional.cross_entropy(self.head(hidden).float(), tokens.roll(1)), hidden


# --- ways to spread the work ---------------------------------------------------------------------------------------------


def _replicate(model: Any, job: Job) -> nn.Module:
    return DistributedDataParallel(model)


def _shard(model: Any, job: Job, mesh: Any = None) -> nn.Module:
    has_bfloat16 = half_precision(job.device) == torch.bfloat16
    policy = MixedPrecisionPolicy(torch.bfloat16 if has_bfloat16 else None, torch.float32)
    mesh = mesh or init_device_mesh(job.device.type, (dist.get_world_size(),))
    for module in (*model.blocks, model):
        fully_shard(module, mesh=mesh, mp_policy=policy)
    return model  # type: ignore[no-any-return]


def _compile_and_shard(model: Any, job: Job) -> nn.Module:
    """In the order of accelerate."""
    return _shard(torch.compile(model, backend="inductor" if job.is_gpu else "eager"), job)


def _split(model: Any, job: Job, mesh: Any = None) -> nn.Module:
    mesh = mesh or init_device_mesh(job.device.type, (dist.get_world_size(),))
    for block in model.blocks:
        parallelize_module(block, mesh, {"up": ColwiseParallel(), "down": RowwiseParallel()})
    return model  # type: ignore[no-any-return]


def _split_and_shard(model: Any, job: Job) -> nn.Module:
    """A 2-D mesh. With two ranks, its first axis has a length of one."""
    width = 2 - dist.get_world_size() % 2
    mesh = init_device_mesh(
        job.device.type, (dist.get_world_size() // width, width), mesh_dim_names=("data", "tensor")
    )
    return _shard(_split(model, job, mesh["tensor"]), job, mesh["data"])


WAYS: dict[str, Callable[[Any, Job], nn.Module]] = {
    "DDP": _replicate,
    "FSDP2": _shard,
    "FSDP2 with torch.compile": _compile_and_shard,
    "tensor parallelism": _split,
    "FSDP2 with tensor parallelism": _split_and_shard,
}


class _Site:
    """Trains a model in one of the `WAYS`. Unless it `is_fused`, distillation gets whole logits."""

    def __init__(
        self, job: Job, way: str, *, is_fused: bool = True, optimizer_type: Any = None, rate: float = 0.01
    ) -> None:
        self._job, self._is_fused = job, is_fused
        self.inner = Model(job)
        self.model = WAYS[way](self.inner, job)
        is_split = WAYS[way] in (_split, _split_and_shard)
        # CUDA's default updates all weights in one operator, which refuses DTensors beside plain tensors.
        one_by_one = {"foreach": False} if is_split else {}
        self.optimizer = (optimizer_type or torch.optim.SGD)(self.model.parameters(), lr=rate, **one_by_one)
        self._options: dict[str, Any] = {"forward": self._teach, "outputs": "classes"}
        if is_split:
            self._options["make_teacher"] = lambda: WAYS[way](Model(job), job)
        self.events: list[Event] = []
        self.has_distilled = False
        self.codistiller: Codistiller

    def _logits(self, hidden: Tensor, model: Any) -> Any:
        logits = HeadLogits(hidden, model.head.weight)
        return logits if self._is_fused else materialize(logits.gathered())

    def _teach(self, teacher: nn.Module, tokens: Tensor, state: None) -> tuple[Tensor, None]:
        return self._logits(teacher(tokens)[1], teacher), None

    def join(self, exchange: Any, other: str, **options: Any) -> _Site:
        """Learn from the site `other`."""
        config = CodistillationConfig(
            burn_in_steps=0,
            exchange_interval_steps=_INTERVAL_STEPS,
            agreement_interval_steps=1,
            gate_margin=1000.0,
        )
        self.codistiller = make_codistiller(
            self.model, config, exchange=exchange, teachers=[{other: 1.0}], **self._options | options
        )
        return self

    def join_global_model(
        self, board: MemoryBoard, name: str, outer_optimizer: Any = "none", density: float | None = None
    ) -> _Site:
        """As one of the `_SITES`, which do not wait for each other."""
        (other,) = {*_SITES} - {name}
        exchange = board.exchange(name, _SITES, on_event=self.events.append)
        table = GlobalModelConfig(wait_s=0.0, outer_optimizer=outer_optimizer, density=density)
        return self.join(
            exchange,
            other,
            site=name,
            global_model=table,
            weight=1,
            num_steps=_NUM_STEPS,
            optimizer=self.optimizer,
        )

    def train(self, num_steps: int, seed: int = 0) -> _Site:
        """Make so many more updates."""
        self.codistiller.wait()
        for _ in range(num_steps):
            tokens = self._job.tokens(seed + self.codistiller.num_steps)
            loss, hidden = self.model(tokens)
            loss = loss + self.codistiller.loss(self._logits(hidden, self.inner), tokens, tokens.roll(1))
            self.has_distilled |= self.codistiller.last_distillation_loss is not None
            self.optimizer.zero_grad()
            loss.backward()
            self.optimizer.step()
            self.codistiller.step(num_tokens=len(tokens))
        return self

    def weights(self) -> Tensor:
        """All weights, on the CPU."""
        tensors = ModelPart.of(self.model).parameters().values()
        return torch.cat([full_tensor(tensor.detach()).flatten().cpu() for tensor in tensors])


def at_any_rank(number: float, job: Job) -> float:
    """The largest of the ranks' numbers."""
    largest = torch.tensor(float(number), dtype=torch.float64, device=job.device)
    dist.all_reduce(largest, dist.ReduceOp.MAX)
    return float(largest)


def _distance(found: Tensor, expected: Tensor, job: Job) -> float:
    """Relative to what `expected` has learnt."""
    start = torch.cat([weight.detach().flatten().cpu() for weight in Model(job).parameters()])
    return at_any_rank(float((found - expected).norm() / (expected - start).norm()), job)


# --- teachers ------------------------------------------------------------------------------------------------------------


class _StoredTeacher:
    """An exchange that offers a keyframe and a delta frame of Tokyo, through the decoding thread of a real site."""

    def __init__(self, folder: Path, part: ModelPart, job: Job) -> None:
        model, encoder = Model(job, seed=1), FrameEncoder(FramesConfig())
        files = ChainFile(1, 1, "keyframe"), ChainFile(1, 2, "delta")
        for file in files:
            with (folder / file.file_name).open("wb") as sink, torch.no_grad():
                model.blocks[0].up.weight.mul_(1.5)  # type: ignore[union-attr, operator]
                encoder.encode(take_snapshot(model, file.step), sink)
        self.model = model
        self._offer = CheckpointOffer("tokyo", 1, 2, str(folder), files)
        send = (lambda _: None) if dist.get_rank() == 0 else None
        self._receiver = FrameReceiver(
            folder,
            MAX_FRAME_BYTES,
            send,
            part.schema(),
            gpu=job.device if job.is_gpu else None,
            cuts=part.cuts(),
        )
        self.forget, self.close = self._receiver.forget, self._receiver.close
        self.num_host_bytes = 0

    def inbox(self) -> ExchangeInbox:
        return ExchangeInbox({"tokyo": self._offer})

    def prepare(self, offer: CheckpointOffer) -> Any:
        future = self._receiver.prepare(offer)
        tensors = (
            future.result().tensors.values()
        )  # waits, so that all ways get their teacher in the same step
        self.num_host_bytes = sum(tensor.untyped_storage().nbytes() for tensor in tensors)
        return future

    def publish(self, _: object) -> None:
        pass

    report = publish


def teachers_on_ranks(job: Job) -> Iterator[Finding]:
    """All ways to spread the work learn the same from a teacher, beside a fused loss, and ranks keep only their shards."""

    def taught(way: str, **options: Any) -> tuple[_Site, _StoredTeacher]:
        site = _Site(job, way, **options)
        with tempfile.TemporaryDirectory() as folder:
            exchange = _StoredTeacher(Path(folder), ModelPart.of(site.model), job)
            try:
                site.join(exchange, "tokyo").train(_NUM_STEPS)
            finally:
                site.codistiller.close()
        return site, exchange

    expected = taught("DDP", is_fused=False)[0].weights()
    num_weights, bound = len(expected), 0.1 if job.is_gpu else 0.001  # FSDP2 may compute in bf16 there
    for way in WAYS:
        site, exchange = taught(way)
        error = _distance(site.weights(), expected, job)
        has_passed = error <= bound and site.has_distilled
        yield Finding(
            f"what {way} has learnt", error, f"at most {bound} from DDP with whole logits", has_passed
        )
        if way == "FSDP2":
            teacher = site.codistiller.teacher_models["tokyo"]
            shares = {
                "on its device": sum(to_local(weight).numel() for weight in teacher.parameters())
                / num_weights,
                "on the host": exchange.num_host_bytes / (2 * num_weights) if dist.get_rank() else 0.0,
            }
            most = 1 / dist.get_world_size() + 0.1
            for where, own_share in shares.items():
                share = at_any_rank(own_share, job)
                yield Finding(
                    f"the share of a teacher that a rank holds {where}",
                    share,
                    f"at most {most:.2f}",
                    share <= most,
                )


def offload_on_ranks(job: Job) -> Iterator[Finding]:
    """With FSDP2's CPU offload, a teacher computes with its own weights, whenever it gets its memory. Only GPUs pin."""
    tokens, mesh = job.tokens(0), init_device_mesh(job.device.type, (dist.get_world_size(),))
    for when, share in (("at once", 0.0), ("late", "auto")):
        model = Model(job)
        for module in (*model.blocks, model):
            fully_shard(module, mesh=mesh, offload_policy=CPUOffloadPolicy(pin_memory=job.is_gpu))
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
        config = CodistillationConfig(burn_in_steps=0, agreement_interval_steps=1, averaging_share=share)
        with tempfile.TemporaryDirectory() as folder:
            exchange = _StoredTeacher(Path(folder), ModelPart.of(model), job)
            codistiller = make_codistiller(
                model,
                config,
                exchange=exchange,
                teachers=[{"tokyo": 1.0}],
                outputs="numbers",
                forward=lambda teacher, tokens, _: (teacher(tokens)[1], None),
            )
            try:
                for _ in range(_NUM_STEPS):
                    loss, hidden = model(tokens)
                    optimizer.zero_grad()
                    (loss + codistiller.loss(hidden, tokens)).backward()
                    optimizer.step()
                    codistiller.step()
                with torch.no_grad():
                    found, expected = (
                        each(tokens)[1] for each in (codistiller.teacher_models["tokyo"], exchange.model)
                    )
            finally:
                codistiller.close()
        error = at_any_rank(float((found - expected).norm() / expected.norm()), job)
        name = f"the error of an offloaded teacher that gets its memory {when}"
        yield Finding(name, error, "at most 0.05", error <= 0.05)


# --- the global model ----------------------------------------------------------------------------------------------------


def _members(
    job: Job, way: str, outer_optimizer: str = "none", density: float | None = None, **options: Any
) -> tuple[Tensor, list[str]]:
    """Tokyo trains and leaves. Berlin trains, with a restart. Tokyo returns. Returns the model, and what went wrong."""
    board, faults = MemoryBoard(), []

    def member(name: str, earlier: _Site | None = None) -> _Site:
        site = _Site(job, way, **options).join_global_model(board, name, outer_optimizer, density)
        if earlier is not None:
            site.codistiller.load_state_dict(torch.load(saved.pop(name), weights_only=True))
            with torch.no_grad():
                for new, old in zip(
                    *(ModelPart.of(each.model).state().values() for each in (site, earlier)), strict=True
                ):
                    new.copy_(old)
        return site

    def save(name: str, site: _Site) -> None:
        """Like the `Trainer`, all ranks resume from the state of rank 0."""
        state, file = site.codistiller.state_dict(), io.BytesIO()
        torch.save(state, file)
        num_bytes = int(at_any_rank(0 if dist.get_rank() else file.tell(), job))
        data = torch.frombuffer(
            bytearray(file.getvalue()[:num_bytes].ljust(num_bytes)), dtype=torch.uint8
        ).to(job.device)
        dist.broadcast(data, 0)
        saved[name] = io.BytesIO(data.cpu().numpy().tobytes())

    saved: dict[str, io.BytesIO] = {}
    tokyo = member("tokyo").train(_NUM_STEPS, seed=100)
    save("tokyo", tokyo)
    tokyo.codistiller.finish()
    tokyo.codistiller.close()
    berlin = member("berlin").train(_INTERVAL_STEPS)
    save("berlin", berlin)
    berlin.codistiller.close()
    berlin = member("berlin", berlin)
    berlin.train(_NUM_STEPS - berlin.codistiller.skip_published_steps()).codistiller.finish()
    berlin.codistiller.close()
    tokyo = member("tokyo", tokyo)
    tokyo.codistiller.finish()
    tokyo.codistiller.close()
    weights = berlin.weights()
    of_rank_zero = weights.to(job.device, copy=True)
    dist.broadcast(of_rank_zero, 0)
    for fault, is_found in {
        "the members end with other bits": not torch.equal(weights, tokyo.weights()),
        "the ranks end with other bits": not torch.equal(weights, of_rank_zero.cpu()),
        "the member that has left does not teach": outer_optimizer == "none" and not berlin.has_distilled,
    }.items():
        if at_any_rank(is_found, job):
            faults.append(fault)
    return weights, faults + [event.why for event in berlin.events if isinstance(event, WorkerWarned)]


def global_model_on_ranks(job: Job) -> Iterator[Finding]:
    """Two members with a model in fragments, of which one resumes and distils from the other."""
    expected, bound = None, 0.15 if job.is_gpu else 0.05
    with in_fragments(max(job.width, job.num_words) * job.width):
        for way in WAYS:
            weights, faults = _members(job, way)
            yield Finding(f"faults with {way}", faults, "none", not faults)
            if expected is None:
                expected = weights
            else:
                error = _distance(weights, expected, job)
                yield Finding(f"what {way} has learnt", error, f"at most {bound} from DDP", error <= bound)
        _, faults = _members(job, "FSDP2 with tensor parallelism", "orthogonal")
        yield Finding("faults with the orthogonal outer step", faults, "none", not faults)
        _, faults = _members(job, "DDP", "orthogonal", density=0.03)
        yield Finding("faults with sparse outer steps", faults, "none", not faults)
        if job.is_gpu:
            others = {*range(torch.cuda.device_count())} - {job.device.index}
            num_contexts = at_any_rank(sum(map(torch._C._cuda_hasPrimaryContext, others)), job)
            yield Finding("contexts of a rank on other GPUs", num_contexts, "none", not num_contexts)
        if importlib.util.find_spec("torchao") is None:
            yield Finding("faults with 8-bit Adam", "torchao is not installed", "none", None)
            return
        eight_bits = importlib.import_module("torchao.optim").AdamW8bit
        with torch.compiler.set_stance("default" if job.is_gpu else "force_eager"):
            _, faults = _members(job, "FSDP2", optimizer_type=eight_bits, rate=1e-4)
        yield Finding("faults with 8-bit Adam", faults, "none", not faults)


# --- what must not go on -------------------------------------------------------------------------------------------------


def stops_on_ranks(job: Job) -> Iterator[Finding]:
    """Set-ups that would spoil the model in silence are refused, and SIGTERM at one rank stops all after the same step."""

    def with_masters(site: _Site) -> None:
        site.optimizer = torch.optim.SGD(
            [nn.Parameter(own.detach().clone()) for own in site.model.parameters()]
        )

    def with_own_gradients(site: _Site) -> None:
        """As in Megatron, where each rank has other rows of a weight of the same shape."""
        site.model = site.inner = Model(job)
        site.inner.head.weight.register_hook(lambda gradient: gradient.roll(dist.get_rank(), 0))  # type: ignore[no-untyped-call]
        site.optimizer = torch.optim.SGD(site.model.parameters(), lr=0.01)

    for name, spoil in (("master weights", with_masters), ("shards as plain tensors", with_own_gradients)):
        site, refusal = _Site(job, "DDP"), ""
        spoil(site)
        try:
            site.join_global_model(MemoryBoard(), "berlin").train(_NUM_STEPS)
        except ConfigError as error:
            refusal = str(error)
        yield Finding(
            f"the refusal of {name}", refusal, "one at every rank", not at_any_rank(not refusal, job)
        )

    site = _Site(job, "FSDP2").join(MemoryBoard().exchange("berlin", ["tokyo"]), "tokyo")
    handler = signal.signal(signal.SIGTERM, signal.SIG_DFL)
    preemption.listen()
    site.train(1)
    if dist.get_rank() == dist.get_world_size() - 1:
        signal.raise_signal(signal.SIGTERM)
    while not site.codistiller.stop_requested and site.codistiller.num_steps < _NUM_STEPS:
        site.train(1)
    site.codistiller.close()
    signal.signal(signal.SIGTERM, handler)
    num_steps = site.codistiller.num_steps - 1
    found = [-at_any_rank(-num_steps, job), at_any_rank(num_steps, job)]
    yield Finding(
        "the fewest and most steps after SIGTERM", found, "the same, at most 2", found[0] == found[1] <= 2
    )
