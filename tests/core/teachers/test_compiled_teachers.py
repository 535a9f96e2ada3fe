"""Teachers are compiled as their student is, and still compute with their own weights."""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterator
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from benchmarks.board import MemoryBoard
from p2pcodistill import CodistillationConfig
from p2pcodistill.codistiller import Codistiller
from p2pcodistill.core.checkpoint.snapshot import take_snapshot
from p2pcodistill.core.models import compilation
from p2pcodistill.core.models.compilation import only_ours_compiled

# Both come from the compiler itself.
pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore:The .grad attribute")


class Block(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.layer = nn.Linear(8, 8)

    def forward(self, inputs: Tensor) -> Tensor:
        return inputs + self.layer(inputs).relu()


class Net(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.blocks, self.head = nn.Sequential(Block(), Block()), nn.Linear(8, 4)

    def forward(self, inputs: Tensor) -> Tensor:
        return self.head(self.blocks(inputs))


class Backend:
    """Counts the graphs that need no gradient, and their runs: those of teachers."""

    def __init__(self, *, fails: bool = False) -> None:
        self.num_graphs = self.num_runs = 0
        self._fails = fails

    def __call__(self, graph: Any, inputs: list[Any]) -> Callable[..., Any]:
        if any(getattr(each, "requires_grad", False) for each in inputs):
            return graph
        if self._fails:
            raise RuntimeError("no kernel for this")
        self.num_graphs += 1

        def run(*inputs: Any) -> Any:
            self.num_runs += 1
            return graph(*inputs)

        return run


def in_place(model: Net, **settings: Any) -> nn.Module:
    model.compile(**settings)
    return model


def its_forward(model: nn.Module, **settings: Any) -> nn.Module:
    model.forward = torch.compile(model.forward, **settings)
    return model


def blocks(compile_: Callable[..., nn.Module]) -> Callable[..., nn.Module]:
    def compile_blocks(model: Net, **settings: Any) -> nn.Module:
        for index, block in enumerate(model.blocks):
            model.blocks[index] = compile_(block, **settings)
        return model

    return compile_blocks


WAYS = {
    "wrapped": (torch.compile, 1),
    "in place": (in_place, 1),
    "its forward": (its_forward, 1),
    "blocks wrapped": (blocks(torch.compile), 2),
    "blocks in place": (blocks(in_place), 2),
    "the forward of blocks": (blocks(its_forward), 2),
}
"""Each with the number of compiled calls in a pass."""


@pytest.fixture(autouse=True)
def fresh_compiler() -> Iterator[None]:
    with torch._dynamo.config.patch(recompile_limit=8):
        yield
    torch.compiler.reset()


class Pupil:
    def __init__(self, model: nn.Module, **settings: Any) -> None:
        self.teacher, board = Net().half().float(), MemoryBoard()
        board.exchange("tokyo", ()).publish(take_snapshot(self.teacher, 1))
        config = CodistillationConfig(burn_in_steps=0, weight=1.0, gate_margin=100.0, **settings)
        self.codistiller = Codistiller(
            model,
            config,
            exchange=board.exchange("lima", ["tokyo"]),
            teachers=[{"tokyo": 1.0}],
            num_students=0,
        )

    def train(self, model: nn.Module, num_steps: int) -> None:
        """The last step has to be taught by the teacher's weights."""
        for _ in range(num_steps):
            inputs, targets = torch.randn(16, 8), torch.randint(4, (16,))
            with torch.autocast("cpu", torch.bfloat16):
                logits, taught = model(inputs), self.teacher(inputs)
                term = self.codistiller.loss(logits, inputs, targets)
            (nn.functional.cross_entropy(logits.float(), targets) + term).backward()
            self.codistiller.step()
        torch.testing.assert_close(
            term, nn.functional.cross_entropy(logits.float(), taught.float().softmax(1))
        )


def runs_in_two_steps(pupil: Pupil, model: nn.Module, backend: Backend) -> int:
    pupil.train(model, 12)
    before = backend.num_runs
    pupil.train(model, 2)
    return backend.num_runs - before


@pytest.mark.each_value_once
@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("is_late", [False, True], ids=["before join", "after join"])
def test_a_teacher_is_compiled_at_the_first_batch_and_runs_its_own_weights(way: str, is_late: bool) -> None:
    (compile_, num_calls), backend, model = WAYS[way], Backend(), Net()
    pupil = Pupil(model) if is_late else None
    model = compile_(model, backend=backend)
    pupil, inputs = pupil or Pupil(model), torch.randn(16, 8)
    with torch.autocast("cpu", torch.bfloat16):
        pupil.codistiller.loss(model(inputs), inputs, torch.randint(4, (16,)))
    num_graphs = backend.num_graphs
    assert runs_in_two_steps(pupil, model, backend) == 2 * num_calls
    assert backend.num_graphs == num_graphs


@pytest.mark.parametrize("way", WAYS)
def test_teachers_stay_compiled_beside_the_scripts_cuda_graphs(
    way: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "p2pcodistill.core.codistill.codistiller.preserving_graph_outputs", lambda _: only_ours_compiled()
    )
    (compile_, num_calls), backend = WAYS[way], Backend()
    model = compile_(Net(), backend=backend)
    assert runs_in_two_steps(Pupil(model), model, backend) == 2 * num_calls


@pytest.mark.parametrize("way", ["wrapped", "blocks in place"])
def test_packed_teachers_are_compiled_too(way: str) -> None:
    backend = Backend()
    model = WAYS[way][0](Net(), backend=backend)
    assert runs_in_two_steps(Pupil(model, teacher_precision="float16"), model, backend) >= 2


def test_the_teacher_of_an_eager_student_is_not_compiled() -> None:
    backend, model = Backend(), Net()
    another = torch.compile(Net(), backend=backend)
    another(torch.randn(2, 8))
    assert runs_in_two_steps(Pupil(model), model, backend) == 0


@pytest.mark.parametrize("way", WAYS)
def test_teachers_get_the_students_settings_but_no_cuda_graphs(
    way: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    seen = {}

    def inductor(self: Any, graph: Any, inputs: list[Any], **_: Any) -> Any:
        seen[any(getattr(each, "requires_grad", False) for each in inputs)] = self.config, self.dynamic
        return graph

    monkeypatch.setattr(torch._TorchCompileInductorWrapper, "__call__", inductor)
    model = WAYS[way][0](Net(), mode="max-autotune", dynamic=False)
    Pupil(model).train(model, 12)
    assert seen[True][0]["triton.cudagraphs"]
    assert seen[False] == (seen[True][0] | {"triton.cudagraphs": False}, False)


@pytest.mark.parametrize("way", ["wrapped", "blocks in place"])
def test_a_teacher_that_does_not_compile_runs_eagerly(way: str, monkeypatch: pytest.MonkeyPatch) -> None:
    warnings: list[str] = []
    monkeypatch.setattr(compilation, "warn", warnings.append)
    model = WAYS[way][0](Net(), backend=Backend(fails=True))
    Pupil(model).train(model, 12)
    assert len(warnings) == 1 and "uncompiled" in warnings[0]


def test_the_script_gets_a_teacher_that_is_not_compiled_as_a_whole() -> None:
    backend = Backend()
    pupil = Pupil(model := torch.compile(Net(), backend=backend))
    pupil.train(model, 12)
    before, inputs = backend.num_runs, torch.randn(3, 8)
    shown = pupil.codistiller.teacher_models["tokyo"]
    assert torch.equal(copy.deepcopy(shown)(inputs), pupil.teacher(inputs))
    assert torch.equal(shown(inputs), pupil.teacher(inputs)) and backend.num_runs == before


def test_inside_and_outside_of_ddp(tmp_path: Any) -> None:
    torch.distributed.init_process_group(
        "gloo", init_method=(tmp_path / "store").as_uri(), rank=0, world_size=1
    )
    try:
        ddp = nn.parallel.DistributedDataParallel
        for wrap in (lambda net, how: ddp(how(net)), lambda net, how: how(ddp(net))):
            backend = Backend()
            model = wrap(Net(), torch.compile(backend=backend))
            assert runs_in_two_steps(Pupil(model), model, backend) == 2
    finally:
        torch.distributed.destroy_process_group()
