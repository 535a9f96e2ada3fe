"""Snapshots: exact names, separate copies, tied tensors only once, and the same schema hash however the model is wrapped."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from p2pcodistill.core.checkpoint.snapshot import (
    Snapshot,
    dtype_name,
    num_fp16_bytes,
    schema_of,
    take_snapshot,
)
from p2pcodistill.errors import ConfigError


class TiedModel(nn.Module):
    """Embedding and head share a weight, normalisation has buffers, and one submodule is named like a wrapper's prefix."""

    def __init__(self) -> None:
        super().__init__()
        self.embed = nn.Embedding(11, 6)
        self.module = nn.Linear(6, 6)
        self.norm = nn.BatchNorm1d(6)
        self.head = nn.Linear(6, 11, bias=False)
        self.head.weight = self.embed.weight
        self.register_buffer("mask", torch.ones(3, dtype=torch.bool))
        self.register_buffer("scratch", torch.ones(3), persistent=False)

    def forward(self, tokens_B: torch.Tensor) -> torch.Tensor:
        return self.head(self.norm(self.module(self.embed(tokens_B))))


NAMES = {
    "embed.weight",
    "module.weight",
    "module.bias",
    "norm.weight",
    "norm.bias",
    "norm.running_mean",
    "norm.running_var",
    "norm.num_batches_tracked",
    "mask",
}
BUFFERS = {"norm.running_mean", "norm.running_var", "norm.num_batches_tracked", "mask"}


@pytest.fixture
def single_process_group(tmp_path: Path) -> Iterator[None]:
    dist.init_process_group("gloo", store=dist.FileStore(str(tmp_path / "group"), 1), rank=0, world_size=1)
    try:
        yield
    finally:
        dist.destroy_process_group()


def test_names_are_exact_and_tied_tensors_travel_once() -> None:
    snapshot = take_snapshot(TiedModel(), step=7)
    assert snapshot.step == 7
    assert set(snapshot.tensors) == NAMES
    assert snapshot.aliases == {"head.weight": "embed.weight"}
    assert snapshot.buffers == BUFFERS


def test_wrapping_the_model_changes_nothing(single_process_group: None) -> None:
    model = TiedModel()
    plain = take_snapshot(model, step=1)
    compiled = torch.compile(model, backend="eager")
    for wrapped in (
        compiled,
        DistributedDataParallel(model),
        DistributedDataParallel(compiled),
        torch.compile(DistributedDataParallel(model), backend="eager"),
    ):
        snapshot = take_snapshot(wrapped, step=1)  # type: ignore[arg-type]
        assert list(snapshot.tensors) == list(plain.tensors)
        assert (snapshot.aliases, snapshot.buffers) == (plain.aliases, plain.buffers)
        assert snapshot.schema.hash == plain.schema.hash
        assert all(torch.equal(snapshot.tensors[name], tensor) for name, tensor in plain.tensors.items())


def test_parts_may_be_wrapped_too(single_process_group: None) -> None:
    def make() -> nn.Module:
        return nn.ModuleDict({"body": TiedModel(), "head": nn.Sequential(nn.Linear(2, 2))})

    model = make()
    model["body"] = DistributedDataParallel(torch.compile(model["body"], backend="eager"))
    model["head"][0] = torch.compile(model["head"][0], backend="eager")
    assert schema_of(model) == schema_of(make())


def test_a_module_that_passes_on_what_is_inside_of_it_is_no_wrapper() -> None:
    class Prompted(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.prompt = nn.Parameter(torch.zeros(3))
            self.base = torch.compile(nn.Linear(3, 3), backend="eager")

        def __getattr__(self, name: str) -> Any:
            try:
                return super().__getattr__(name)
            except AttributeError:
                if name == "base":
                    raise
                return getattr(self.base, name)

    assert take_snapshot(Prompted(), 0).tensors.keys() == {"prompt", "base.weight", "base.bias"}


def test_copies_are_private_contiguous_and_without_gradients() -> None:
    model = TiedModel()
    model.strided = nn.Parameter(torch.arange(12.0).reshape(3, 4).t())
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    snapshot = take_snapshot(model, step=1)
    before = {name: tensor.clone() for name, tensor in snapshot.tensors.items()}
    model.train()
    loss = model(torch.arange(8)).square().mean() + model.strided.sum()
    loss.backward()
    optimizer.step()
    assert not torch.equal(model.embed.weight, before["embed.weight"])
    assert not torch.equal(model.norm.running_mean, before["norm.running_mean"])
    assert torch.equal(snapshot.tensors["strided"], torch.arange(12.0).reshape(3, 4).t())
    for name, tensor in snapshot.tensors.items():
        assert torch.equal(tensor, before[name])
        assert tensor.is_contiguous() and not tensor.requires_grad and tensor.device.type == "cpu"


def test_only_the_same_view_of_the_same_memory_is_tied() -> None:
    storage = torch.randn(12)
    model = nn.Module()
    model.whole = nn.Parameter(storage.view(3, 4))
    model.reshaped = nn.Parameter(storage.view(4, 3))
    model.shifted = nn.Parameter(storage[6:].view(2, 3))
    model.start = nn.Parameter(storage[:6].view(2, 3))
    model.equal = nn.Parameter(storage.clone().view(3, 4))
    model.same = model.whole
    model.empty, model.other_empty = nn.Parameter(torch.empty(0, 3)), nn.Parameter(torch.empty(0, 3))
    snapshot = take_snapshot(model, step=1)
    assert snapshot.aliases == {"same": "whole"}
    assert len(snapshot.tensors) == 7
    model.tied_no_more = nn.Parameter(storage.view(3, 4))
    with pytest.raises(ConfigError, match="'whole' and 'tied_no_more'"):
        schema_of(model)


def test_a_shared_buffer_is_in_the_schema_as_if_it_were_not() -> None:
    model = nn.ModuleList(nn.Module() for _ in range(2))
    mask = torch.ones(4, 4)
    for module in model:
        module.register_buffer("mask", mask)
    shared = schema_of(model)
    assert shared == schema_of(model.double().float()), "as after a move to a GPU and back"
    assert take_snapshot(model, step=1).buffers == {"0.mask", "1.mask"}


def test_a_snapshot_loads_into_a_model_of_the_same_make() -> None:
    snapshot = take_snapshot(TiedModel(), step=1)
    state = snapshot.tensors | {name: snapshot.tensors[target] for name, target in snapshot.aliases.items()}
    twin = TiedModel()
    twin.load_state_dict(state, strict=True)
    assert all(torch.equal(twin.state_dict()[name], tensor) for name, tensor in state.items())


def test_fp16_bytes_count_floating_numbers_as_two_bytes() -> None:
    def count(model: nn.Module) -> int:
        return sum(map(num_fp16_bytes, take_snapshot(model, step=1).tensors.values()))

    num_floats = 11 * 6 + 6 * 6 + 6 + 2 * 6 + 2 * 6
    assert count(TiedModel()) == 2 * num_floats + 8 + 3
    model = nn.Module()
    model.weights = nn.Parameter(torch.zeros(5, dtype=torch.float64))
    model.phases = nn.Parameter(torch.zeros(5, dtype=torch.complex128))
    assert count(model) == 5 * 2 + 5 * 4


def test_the_schema_hash_covers_names_shapes_dtypes_and_ties_but_neither_values_nor_order() -> None:
    def schema_hash(tensors: dict[str, torch.Tensor], aliases: dict[str, str]) -> bytes:
        return Snapshot(0, tensors, aliases).schema.hash

    tensors = {"a": torch.zeros(2, 3), "b": torch.zeros(4, dtype=torch.int64)}
    aliases = {"c": "a"}
    schema = schema_hash(tensors, aliases)
    assert len(schema) == 32
    assert schema == schema_hash({"b": torch.ones(4, dtype=torch.int64), "a": torch.ones(2, 3)}, aliases)
    others: list[tuple[dict[str, Any], dict[str, str]]] = [
        ({"A": tensors["a"], "b": tensors["b"]}, {"c": "A"}),
        (tensors | {"a": torch.zeros(3, 2)}, aliases),
        (tensors | {"a": torch.zeros(6)}, aliases),
        (tensors | {"a": torch.zeros(2, 3, dtype=torch.float16)}, aliases),
        (tensors | {"c": torch.zeros(2, 3)}, {}),
        (tensors, {"c": "b"}),
        (tensors, {}),
    ]
    assert len({schema, *(schema_hash(*other) for other in others)}) == 1 + len(others)


class ExtraState(nn.Linear):
    extra: Any

    def get_extra_state(self) -> Any:
        return self.extra

    def set_extra_state(self, state: Any) -> None:
        raise AssertionError("never reached")


@pytest.mark.parametrize("extra", [{"calls": 1}, torch.ones(1)])
def test_state_other_than_parameters_and_buffers_is_refused_by_name(extra: Any) -> None:
    model = nn.Sequential(ExtraState(2, 2))
    model[0].extra = extra
    with pytest.raises(ConfigError, match=r"'0\._extra_state' is neither"):
        take_snapshot(model, step=1)


def test_the_schema_of_a_model_is_that_of_its_snapshots() -> None:
    model = TiedModel()
    snapshot, schema = take_snapshot(model, 0), schema_of(model)
    assert schema.aliases == snapshot.aliases == {"head.weight": "embed.weight"}
    assert schema.tensors == {
        name: (dtype_name(tensor.dtype), tuple(tensor.shape)) for name, tensor in snapshot.tensors.items()
    }
    schema.check(schema_of(TiedModel()))


class Halving(nn.Linear):
    def state_dict(self, *args: Any, **keywords: Any) -> dict[str, Any]:
        return {name: value.half() for name, value in super().state_dict(*args, **keywords).items()}


def with_buffer(buffer: Tensor) -> nn.Module:
    model = nn.Linear(2, 2)
    model.register_buffer("extra", buffer)
    return model


@pytest.mark.parametrize(
    ("make", "why"),
    [
        (lambda: Halving(2, 2), "copy of 'weight'"),
        (lambda: with_buffer(torch.eye(3).to_sparse()), r"'extra' is sparse.*persistent=False"),
        (lambda: with_buffer(torch.empty(3, device="meta")), "'extra' .* offloaded"),
        (lambda: with_buffer(torch.zeros(1).expand(3)), "'extra' is an expanded view"),
    ],
)
def test_state_that_could_not_be_loaded_into_a_teacher_is_refused(
    make: Callable[[], nn.Module], why: str
) -> None:
    with pytest.raises(ConfigError, match=why):
        schema_of(make())
