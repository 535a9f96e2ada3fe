"""A student that is sharded over its ranks learns exactly what one with the whole model on each rank does.

Run as a script, this file forks the ranks, which thus import PyTorch once, and go through all `CASES`.
"""

from __future__ import annotations

import functools
import io
import json
import os
import sys
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from core.codistill.scripted import EACH_STEP, ScriptedExchange, descend
from helpers.ranks import fork_ranks, run_ranks
from torch import Tensor, nn
from torch.nn import functional

from p2pcodistill.codistiller import Codistiller
from p2pcodistill.core.checkpoint.codec.decoder import decode_frame
from p2pcodistill.core.checkpoint.codec.encoder import FrameEncoder
from p2pcodistill.core.checkpoint.codec.reference import Reference
from p2pcodistill.core.checkpoint.initial_weights import InitFingerprint
from p2pcodistill.core.config.codistillation import FramesConfig
from p2pcodistill.core.distributed.shards import full_tensor, to_local
from p2pcodistill.core.losses.head_logits import HeadLogits
from p2pcodistill.core.models.part import ModelPart, Published
from p2pcodistill.core.models.sharding import has_shards
from p2pcodistill.core.models.unallocated import UnallocatedCopy
from p2pcodistill.core.telemetry.training_events import WeightsAveraged, WeightsKept
from p2pcodistill.errors import ConfigError

WIDTH, NUM_TOKENS, NUM_STEPS = 8, 11, 8  # tokens do not divide evenly


class Block(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.up, self.down = nn.Linear(WIDTH, 2 * WIDTH), nn.Linear(2 * WIDTH, WIDTH)
        self.gain, self.shift = (
            nn.Parameter(torch.ones(1)),
            nn.Parameter(torch.zeros(1)),
        )  # one rank gets nothing
        self.register_buffer("scale", torch.rand(WIDTH))

    def forward(self, x: Tensor) -> Tensor:
        return x + self.down(self.up(x).relu()) * self.gain * self.scale + self.shift


class Model(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.embedding, self.head = nn.Embedding(NUM_TOKENS, WIDTH), nn.Linear(WIDTH, NUM_TOKENS, bias=False)
        self.head.weight = self.embedding.weight
        self.blocks, self.norm = nn.Sequential(Block(), Block()), nn.LayerNorm(WIDTH)

    def forward(self, tokens: Tensor) -> Tensor:
        return self.head(self.norm(self.blocks(self.embedding(tokens))))


class FusedModel(Model):
    """Returns its own loss and the hidden states, and keeps its logits to itself."""

    def __init__(self) -> None:
        super().__init__()
        self.head.weight = nn.Parameter(self.head.weight.detach().clone())

    def forward(self, tokens: Tensor) -> tuple[Tensor, Tensor]:
        hidden = self.norm(self.blocks(self.embedding(tokens)))
        return functional.cross_entropy(self.head(hidden), tokens.roll(1)), hidden


def mostly_frozen() -> Model:
    model = Model().requires_grad_(False)
    model.blocks[1].down.requires_grad_()
    return model


def shard(model: Model, **options: Any) -> Model:
    from torch.distributed.fsdp import fully_shard

    for block in model.blocks:
        fully_shard(block, **options)
    return fully_shard(model, **options)


def shard_like_accelerate(model: Model) -> Model:
    from torch.distributed.fsdp import fully_shard

    for block in model.blocks:
        fully_shard(block)
    fully_shard([model.norm, model.embedding, model.head], reshard_after_forward=False)
    return fully_shard(model)


def split(model: Model) -> Model:
    """Tensor parallelism; with four ranks, under FSDP2."""
    from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

    mesh = dist.init_device_mesh("cpu", (dist.get_world_size() // 2, 2), mesh_dim_names=("data", "tensor"))
    for block in model.blocks:
        parallelize_module(block, mesh["tensor"], {"up": ColwiseParallel(), "down": RowwiseParallel()})
    return model if dist.get_world_size() == 2 else shard(model, mesh=mesh["data"])


def neighbour(make: Callable[[], Model], published: Published, step: int) -> Reference:
    """The checkpoint of a site with a whole model and the same start."""
    part = ModelPart.of(make(), published)
    start = InitFingerprint(part.read())
    torch.manual_seed(step)
    with torch.no_grad():
        for parameter in filter(lambda own: own.requires_grad, part.module.parameters()):
            parameter += 0.05 * torch.randn_like(parameter)
    frame = io.BytesIO()
    FrameEncoder(FramesConfig()).encode(start.mark(part.take_snapshot(step)), frame)
    return decode_frame(frame.getvalue(), None, max_bytes=1 << 20)


class Run:
    """Trains `prepare(make())` with a teacher that is renewed every few steps, and keeps what happens."""

    def __init__(
        self,
        prepare: Callable[[Model], Model] = lambda model: model,
        make: Callable[[], Model] = Model,
        *,
        published: Published = "all",
        make_teacher: Callable[[], Model] | None = None,
        validate: Callable[[nn.Module], Tensor] | None = None,
        forward: Any = None,
        **config: Any,
    ) -> None:
        self.model, self.exchange = prepare(make()), ScriptedExchange()
        self.join = lambda: Codistiller(
            self.model,
            EACH_STEP.model_copy(update={"gate_margin": 0.0, "exchange_interval_steps": 4, **config}),
            exchange=self.exchange,
            teachers=[{"tokyo": 1.0}],
            published=published,
            make_teacher=make_teacher,
            validate=validate,
            forward=forward,
        )
        self.codistiller = self.join()
        self.values: list[Tensor] = []
        for step in range(NUM_STEPS):
            if step % 4 == 0:
                self.exchange.ready = neighbour(make, published, step + 1)
                self.exchange.offer(step + 1)
            self._advance(torch.randint(NUM_TOKENS, (6,), generator=torch.Generator().manual_seed(step)))
        assert self.codistiller.teacher_versions == {"tokyo": (0, 5)}
        self.teacher = self.codistiller.teacher_models["tokyo"]
        with torch.no_grad():
            self.values.append(self.teacher(torch.arange(NUM_TOKENS)))

    def _advance(self, tokens: Tensor) -> None:
        logits = self.model(tokens)
        psi = self.codistiller.loss(logits, tokens)
        (functional.cross_entropy(logits, tokens.roll(1)) + psi).backward()
        trained = nn.ParameterList(own for own in self.model.parameters() if own.requires_grad)
        self.values += [logits.detach(), psi.detach()]
        is_last = self.codistiller.num_steps == NUM_STEPS - 1
        if is_last:
            self.values += [full_tensor(own.grad).clone() for own in trained]
        descend(trained, 0.02)
        if is_last:
            with torch.no_grad():
                self.model(tokens)  # an evaluation leaves weights gathered
        self.codistiller.step()

    def assert_like(self, other: Run, tolerance: float = 1e-5) -> None:
        torch.testing.assert_close(self.values, other.values, rtol=tolerance, atol=tolerance)
        assert self.values[-1].abs().sum() > 0 and self.codistiller.last_distillation_loss > 0
        if dist.get_rank() == 0:
            assert self.exchange.published[-1].schema == other.exchange.published[-1].schema
        else:
            assert not self.exchange.published


usual = functools.cache(Run)  # for the cases that only look at one


def num_bytes(model: nn.Module) -> int:
    """Held by all ranks together, if each holds as much as it should."""
    total = torch.tensor(sum(to_local(parameter).nbytes for parameter in model.parameters()))
    assert total < 0.6 * sum(parameter.numel() * parameter.itemsize for parameter in model.parameters())
    dist.all_reduce(total)
    return int(total)


def logits_and_gradients_are_those_of_the_whole_model() -> None:
    usual(shard).assert_like(usual())
    Run(shard_like_accelerate).assert_like(usual())


def fitted_weights(prepare: Callable[[Model], Model], tokens: Tensor | None) -> dict[str, float]:
    run = Run(prepare)
    if tokens is not None:
        with torch.no_grad():
            logits = run.model(tokens)
            run.codistiller.loss(logits, tokens, (run.teacher(tokens) - logits).argmax(1))
    for _ in range(2):
        run.codistiller.step()
    return run.codistiller.context.fit.weights


def all_ranks_fit_one_weight_whichever_of_them_validate() -> None:
    tokens = torch.arange(NUM_TOKENS)
    of_rank_zero = fitted_weights(lambda model: model, None if dist.get_rank() else tokens)
    assert 0 < of_rank_zero["tokyo"] != 1
    assert fitted_weights(shard, tokens[dist.get_rank() :: 2]) == pytest.approx(of_rank_zero, abs=2e-3)


def a_forward_may_read_the_variables_of_the_loop() -> None:
    def weights(prepare: Callable[[Model], Model], tokens: Tensor | None) -> dict[str, float]:
        shift = 0
        run = Run(prepare, forward=lambda model, inputs, _: (model(inputs.roll(shift)), None))
        if tokens is not None:
            shift = 1
            with torch.no_grad():
                logits = run.model(tokens)
                run.codistiller.loss(logits, tokens.roll(-1), (run.teacher(tokens) - logits).argmax(1))
            shift = 0
        run._advance(torch.arange(6))
        run.codistiller.step()
        return run.codistiller.context.fit.weights

    tokens = torch.arange(NUM_TOKENS)
    expected = fitted_weights(lambda model: model, tokens)
    assert expected["tokyo"] > 0
    assert weights(lambda model: model, None if dist.get_rank() else tokens) == expected
    assert weights(shard, tokens[dist.get_rank() :: 2]) == expected


def a_script_may_call_loss_on_more_validation_batches_at_one_rank() -> None:
    tokens = torch.arange(NUM_TOKENS)
    for num_common in (0, 1):
        run = Run(shard)
        with torch.no_grad():
            for index in range(3):
                logits = run.model(tokens)
                if index < num_common or dist.get_rank() == 0:
                    run.codistiller.loss(logits, tokens, tokens)
        for _ in range(2):
            run.codistiller.step()
        fit = run.codistiller.context.fit
        assert fit.weights if num_common else fit.probed


def the_ranks_own_losses_give_one_weight() -> None:
    tokens = torch.arange(NUM_TOKENS)[dist.get_rank() :: 2].repeat(32)  # few rows would cap the weight
    for prepare in (shard, nn.parallel.DistributedDataParallel):
        run = Run(prepare)
        with torch.no_grad():  # so the best mixture has equal shares
            targets = (run.model(tokens).softmax(1) + run.teacher(tokens).softmax(1)) / 2

        def validate(model: nn.Module, targets: Tensor = targets) -> Tensor | None:
            if has_shards(model) or dist.get_rank() == 0:
                return functional.cross_entropy(model(tokens), targets)
            return None

        run.codistiller.context.validator.serve(validate=validate, advice="")
        run.codistiller.step()
        assert run.codistiller.context.fit.weights == {"tokyo": 1.0}
        run._advance(tokens)


def an_error_in_a_sharded_teacher_is_raised_in_a_validation() -> None:
    run = Run(shard)
    run.teacher.forward = mock.Mock(side_effect=torch.OutOfMemoryError)
    tokens = torch.arange(NUM_TOKENS)
    with torch.no_grad():
        run.codistiller.loss(run.model(tokens), tokens, tokens)
    with pytest.raises(torch.OutOfMemoryError):
        run.codistiller.step()


def snapshots_are_exact() -> None:
    run = usual(shard)
    weights = {name: full_tensor(tensor) for name, tensor in run.model.state_dict().items()}
    if dist.get_rank() == 0:
        snapshot = run.exchange.published[-1]
        assert snapshot.step == NUM_STEPS and snapshot.aliases == {"head.weight": "embedding.weight"}
        assert all(
            torch.equal(snapshot.tensors[snapshot.aliases.get(name, name)], weights[name]) for name in weights
        )


def each_rank_holds_its_share_of_a_teacher_and_no_more_with_time() -> None:
    teacher = usual(shard).teacher
    assert num_bytes(teacher) == sum(parameter.nbytes for parameter in Model().parameters())
    assert not teacher._get_fsdp_state()._comm_ctx.post_forward_order


def teachers_can_take_fewer_bytes() -> None:
    run = Run(shard, teacher_precision="float16")
    run.assert_like(usual())  # they travelled as fp16
    assert num_bytes(run.teacher) < 0.6 * num_bytes(run.model)


def teachers_compute_in_the_students_mixed_precision() -> None:
    from torch.distributed.fsdp import MixedPrecisionPolicy

    model = shard(Model(), mp_policy=MixedPrecisionPolicy(param_dtype=torch.bfloat16))
    for block in model.blocks:
        block.scale = block.scale.bfloat16()
    teacher, tokens = ModelPart.of(model).copy(torch.bfloat16).module, torch.arange(NUM_TOKENS)
    with torch.no_grad():
        assert teacher(tokens).dtype == torch.bfloat16 and torch.equal(teacher(tokens), model(tokens))


def teachers_keep_in_float32_what_the_student_does() -> None:
    from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

    class Router(nn.Linear):
        def forward(self, x: Tensor) -> Tensor:
            return super().forward(x.float())

    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(WIDTH, WIDTH), Router(WIDTH, 2))
    kept = dict.fromkeys(model[1].parameters(), torch.float32)
    policy = MixedPrecisionPolicy(torch.bfloat16, torch.float32, param_dtype_override_fn=kept.get)
    fully_shard(model, mp_policy=policy)
    inputs = torch.randn(3, WIDTH)
    for dtype in (None, torch.bfloat16):
        teacher = ModelPart.of(model).copy(dtype).module
        with torch.no_grad():
            assert torch.equal(teacher(inputs), model(inputs))


def teachers_share_a_frozen_base() -> None:
    run = Run(shard, mostly_frozen, published="trained")
    run.assert_like(Run(make=mostly_frozen, published="trained"))
    own, theirs = (ModelPart.of(model).state() for model in (run.model, run.teacher))
    assert own["blocks.0.up.weight"].data_ptr() == theirs["blocks.0.up.weight"].data_ptr()
    assert own["blocks.1.down.weight"].data_ptr() != theirs["blocks.1.down.weight"].data_ptr()


def weights_are_averaged_part_by_part() -> None:
    run = Run(shard, averaging_share=0.5)
    run.assert_like(usual(averaging_share=0.5))
    assert any(isinstance(event, WeightsAveraged) for event in run.exchange.events)


def an_offloaded_teacher_that_gets_its_memory_late_computes_with_its_own_weights() -> None:
    from torch.distributed.fsdp import CPUOffloadPolicy

    pinned: dict[int, Tensor] = {}

    def pin_memory(tensor: Tensor) -> Tensor:
        """A CPU build cannot pin. As on a GPU, this makes a copy, whose clones are not pinned."""
        copy = tensor.clone()
        return pinned.setdefault(copy.untyped_storage().data_ptr(), copy) if copy.numel() else copy

    def is_pinned(tensor: Tensor) -> bool:
        return type(tensor) is Tensor and tensor.untyped_storage().data_ptr() in pinned

    with mock.patch.multiple(Tensor, pin_memory=pin_memory, is_pinned=is_pinned):
        model = shard(Model(), offload_policy=CPUOffloadPolicy())
        model(tokens := torch.arange(NUM_TOKENS))
        copy, other = UnallocatedCopy(ModelPart.of(model)), Model()
        with torch.no_grad(), copy.runnable():
            copy.part.module(tokens)
        for _ in range(2):
            copy.allocate()
            with torch.no_grad():
                for each in (*copy.part.module.parameters(), *other.parameters()):
                    to_local(each).mul_(0.5)
                torch.testing.assert_close(copy.part.module(tokens), other(tokens))
            copy.free()
            other = Model()


def the_validation_judges_the_same_means_however_the_model_is_spread() -> None:
    tokens = torch.arange(NUM_TOKENS)[dist.get_rank() :: 2]

    def validate(model: nn.Module) -> Tensor:
        return functional.cross_entropy(model(tokens), tokens.roll(1))

    # The neighbour's weights are noise, which the validation refuses unless they pass for sound.
    for ratio, outcome in ((1e9, WeightsAveraged), (0.0, WeightsKept)):
        with (
            mock.patch("p2pcodistill.core.validation.time_budget.TIME_SHARE", float("inf")),
            mock.patch("p2pcodistill.core.strategies.averaging.steps.MAX_DISTANCE_RATIO", ratio),
        ):
            sharded, replicated = (
                Run(prepare, averaging_share="auto", weight=1.0, validate=validate)
                for prepare in (shard, nn.parallel.DistributedDataParallel)
            )
        sharded.assert_like(replicated)
        for run in (sharded, replicated):
            assert any(isinstance(each, outcome) for each in run.exchange.events), run.exchange.events


def it_resumes_with_its_teacher() -> None:
    run, saved = usual(shard), io.BytesIO()
    torch.save(run.codistiller.state_dict(), saved)
    resumed = run.join()
    resumed.load_state_dict(torch.load(io.BytesIO(saved.getvalue()), weights_only=True))
    with torch.no_grad():
        assert torch.equal(resumed.teacher_models["tokyo"](torch.arange(NUM_TOKENS)), run.values[-1])
    assert resumed.num_steps == NUM_STEPS


def one_rank_may_save_for_all() -> None:
    run, tokens = usual(shard), torch.arange(NUM_TOKENS)
    with torch.no_grad():
        before = run.model(tokens)
        if dist.get_rank() == 0:
            run.codistiller.state_dict()
        assert torch.equal(run.model(tokens), before)


def activation_checkpointing_changes_nothing() -> None:
    from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper

    def prepare(model: Model) -> Model:
        model.blocks[1] = checkpoint_wrapper(model.blocks[1])
        return shard(model)

    Run(prepare, averaging_share=0.5).assert_like(usual(averaging_share=0.5))


def tensor_parallelism_works_with_a_function_that_builds_the_teacher() -> None:
    run = Run(split, make_teacher=lambda: split(Model()), averaging_share=0.5)
    run.assert_like(usual(averaging_share=0.5))


def fused_gradients(prepare: Callable[[Model], Model], **options: Any) -> list[Tensor]:
    """The mean over the ranks of one step's gradients, beside a fused loss."""
    model, exchange = prepare(FusedModel()), ScriptedExchange(ready=neighbour(FusedModel, "all", 1))
    codistiller = Codistiller(
        model,
        EACH_STEP.model_copy(update={"gate_margin": 0.0, "weight": 30.0}),
        exchange=exchange,
        teachers=[{"tokyo": 1.0}],
        forward=lambda teacher, tokens, _: (HeadLogits(teacher(tokens)[1], teacher.head.weight), None),
        **options,
    )
    exchange.offer(1)
    for _ in range(3):
        codistiller.step()
    seed = 0 if "make_teacher" in options else dist.get_rank()  # ranks that split tensors see one batch
    tokens = torch.randint(NUM_TOKENS, (6,), generator=torch.Generator().manual_seed(seed))
    loss, hidden = model(tokens)
    (loss + codistiller.loss(HeadLogits(hidden, model.head.weight), tokens)).backward()
    assert codistiller.last_distillation_loss > 0
    gradients = [full_tensor(own.grad).clone() for own in model.parameters()]
    for gradient in gradients:
        dist.all_reduce(gradient.div_(dist.get_world_size()))
    return gradients


def a_sharded_head_gets_its_gradient_beside_a_fused_loss() -> None:
    from torch.distributed.fsdp import fully_shard
    from torch.distributed.tensor import Replicate
    from torch.distributed.tensor.parallel import ColwiseParallel, parallelize_module

    def shard_head_alone(model: Model) -> Model:
        fully_shard(model.head)
        return shard(model)

    def split_head(model: Model) -> Model:
        mesh = dist.init_device_mesh("cpu", (2,))
        return parallelize_module(model, mesh, {"head": ColwiseParallel(output_layouts=Replicate())})

    expected = fused_gradients(lambda model: model)
    for prepare in (shard, shard_head_alone, functools.partial(shard, reshard_after_forward=True)):
        torch.testing.assert_close(fused_gradients(prepare), expected)
    torch.testing.assert_close(
        fused_gradients(split_head, make_teacher=lambda: split_head(FusedModel())),
        fused_gradients(lambda model: model, make_teacher=FusedModel),
    )


def the_wrapper_of_torch_compile_may_be_what_is_sharded() -> None:
    run = Run(lambda model: shard(torch.compile(model, backend="eager")), averaging_share=0.5)
    run.assert_like(usual(averaging_share=0.5))


def sharded_logits_are_only_gathered_for_a_teacher() -> None:
    from torch.distributed.tensor import DTensor, Shard, distribute_tensor

    model, tokens = Model(), torch.arange(6)
    exchange = ScriptedExchange(ready=neighbour(Model, "all", 1))
    codistiller = Codistiller(
        model, EACH_STEP, exchange=exchange, teachers=[{"tokyo": 1.0}], outputs="classes"
    )
    logits = distribute_tensor(model(tokens).detach(), dist.init_device_mesh("cpu", (2,)), [Shard(1)])

    def num_collectives() -> int:
        with mock.patch.object(
            DTensor, "full_tensor", autospec=True, side_effect=DTensor.full_tensor
        ) as gather:
            codistiller.loss(logits, tokens)
        return gather.call_count

    assert [num_collectives(), num_collectives()] == [1, 0], "the first batch tries a teacher"
    exchange.offer(1)
    for _ in range(3):
        codistiller.step()
    assert num_collectives() == 1 and codistiller.last_distillation_loss > 0


def all_ranks_forget_a_teacher_that_one_refuses() -> None:
    model, exchange = shard(Model()), ScriptedExchange()
    exchange.ready = neighbour(FusedModel if dist.get_rank() == 0 else Model, "all", 1)
    codistiller = Codistiller(model, EACH_STEP, exchange=exchange, teachers=[{"tokyo": 1.0}])
    exchange.offer(1)
    for _ in range(3):
        codistiller.step()
    assert exchange.forgotten == ["tokyo"] and not codistiller.teacher_versions


def what_cannot_work_is_refused_at_once() -> None:
    for why, options in {
        "give p2pcodistill.join a make_teacher=": {"prepare": split},
        "'blocks.0.up.weight' is of the shape .16, 8. in the model from": {
            "prepare": split,
            "make_teacher": Model,
        },
        'teacher_precision = "int8" cannot be had': {"prepare": shard, "teacher_precision": "int8"},
        "published_average_decay needs the whole model": {"prepare": shard, "published_average_decay": 0.9},
    }.items():
        with pytest.raises(ConfigError, match=why):
            Run(**options)


CASES = {
    case.__name__: case
    for case in (
        logits_and_gradients_are_those_of_the_whole_model,
        all_ranks_fit_one_weight_whichever_of_them_validate,
        a_forward_may_read_the_variables_of_the_loop,
        a_script_may_call_loss_on_more_validation_batches_at_one_rank,
        the_ranks_own_losses_give_one_weight,
        an_error_in_a_sharded_teacher_is_raised_in_a_validation,
        snapshots_are_exact,
        each_rank_holds_its_share_of_a_teacher_and_no_more_with_time,
        teachers_can_take_fewer_bytes,
        teachers_compute_in_the_students_mixed_precision,
        teachers_share_a_frozen_base,
        weights_are_averaged_part_by_part,
        an_offloaded_teacher_that_gets_its_memory_late_computes_with_its_own_weights,
        the_validation_judges_the_same_means_however_the_model_is_spread,
        it_resumes_with_its_teacher,
        one_rank_may_save_for_all,
        activation_checkpointing_changes_nothing,
        tensor_parallelism_works_with_a_function_that_builds_the_teacher,
        a_sharded_head_gets_its_gradient_beside_a_fused_loss,
        the_wrapper_of_torch_compile_may_be_what_is_sharded,
        sharded_logits_are_only_gathered_for_a_teacher,
        all_ranks_forget_a_teacher_that_one_refuses,
        what_cannot_work_is_refused_at_once,
        *([teachers_keep_in_float32_what_the_student_does] if torch.__version__ >= "2.16" else []),
    )
}


def rank_main(rank: int, num_ranks: int, folder: Path, names: list[str]) -> None:
    dist.init_process_group(
        "gloo", init_method=f"file://{folder}/rendezvous", rank=rank, world_size=num_ranks
    )
    for name in names:
        try:
            CASES[name]()
        except BaseException:  # the other ranks fail, too, once this one is gone
            traceback.print_exc()
            os._exit(1)
    dist.barrier()
    (folder / f"rank-{rank}.json").write_text(json.dumps(names))
    os._exit(0)  # see `test_swapping`


def passed_on(num_ranks: int, names: list[str], folder: Path) -> list[list[str]]:
    run_ranks(__file__, folder, str(num_ranks), *names)
    return [json.loads((folder / f"rank-{rank}.json").read_text()) for rank in range(num_ranks)]


def test_two_ranks_that_shard_their_model_learn_like_two_that_do_not(tmp_path: Path) -> None:
    assert passed_on(2, [*CASES], tmp_path) == [[*CASES]] * 2


@pytest.mark.soak
def test_four_ranks_with_fsdp2_and_tensor_parallelism_do_so_too(tmp_path: Path) -> None:
    names = [tensor_parallelism_works_with_a_function_that_builds_the_teacher.__name__]
    assert passed_on(4, names, tmp_path) == [names] * 4


if __name__ == "__main__":
    import torch._dynamo.eval_frame
    import torch.distributed.fsdp
    import torch.distributed.tensor.parallel

    num_ranks = int(sys.argv[2])
    fork_ranks(lambda rank, folder: rank_main(rank, num_ranks, folder, sys.argv[3:]), num_ranks)
