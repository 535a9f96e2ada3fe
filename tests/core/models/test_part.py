"""Only what is trained travels, and teachers share the rest with the student."""

from __future__ import annotations

import copy
from collections.abc import Callable

import pytest
import torch
from core.codistill.scripted import reference_of
from torch import Tensor, nn

from benchmarks.gpu_check.values import teachers_bytes
from p2pcodistill.core.checkpoint.manifest import Version
from p2pcodistill.core.models.forward import forward_stateless
from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.core.teachers.bank import TeacherBank
from p2pcodistill.errors import ConfigError, SchemaMismatchError


class Adapted(nn.Module):
    """A frozen layer with an adapter, as in LoRA."""

    def __init__(self, base: nn.Module, *, seed: int = 0) -> None:
        super().__init__()
        torch.manual_seed(seed)
        self.base = base.requires_grad_(False)
        self.down, self.up = nn.Linear(64, 2, bias=False), nn.Linear(2, 128, bias=False)

    def forward(self, inputs: Tensor) -> Tensor:
        outputs: Tensor = self.base(inputs) + self.up(self.down(inputs))
        return outputs


def base(seed: int = 7) -> nn.Module:
    torch.manual_seed(seed)
    return nn.Linear(64, 128)


def test_only_adapters_travel_and_teachers_own_nothing_else() -> None:
    student, peer = Adapted(base()), Adapted(base(), seed=1)
    part = ModelPart.of(student, "trained")
    assert part.state().keys() == {"down.weight", "up.weight"}
    bank = TeacherBank(part, ["a", "b"], forward_stateless)
    adapter_bytes = student.down.weight.nbytes + student.up.weight.nbytes
    assert teachers_bytes(bank) == 2 * adapter_bytes
    reference = reference_of(ModelPart.of(peer, "trained"), 3)
    bank.check("a", reference)
    bank.load("a", reference, Version(0, 3))
    inputs = torch.randn(5, 64)
    with torch.no_grad():
        assert torch.allclose(bank.runner.predict(inputs, ["a"])["a"], peer(inputs), atol=1e-3)
    assert bank.teachers["a"].module.base.weight is student.base.weight


def test_sites_with_other_frozen_weights_are_refused_and_told_why() -> None:
    ours = ModelPart.of(Adapted(base()), "trained").schema()
    with pytest.raises(SchemaMismatchError, match=r"freeze .* pretrained"):
        ours.check(ModelPart.of(Adapted(base(8)), "trained").schema())
    ours.check(ModelPart.of(Adapted(base(), seed=5), "trained").schema())  # adapters may differ


@pytest.mark.parametrize(
    ("keyword", "value"), [("classes", ["no", "yes"]), ("features", ["age"]), ("vocabulary", {"a": 0})]
)
def test_a_declaration_that_one_site_lacks_is_named(keyword: str, value: object) -> None:
    part = ModelPart.of(Adapted(base()), "trained")
    declared = part.meaning(**{"classes": None, "vocabulary": None, keyword: value}).schema()
    with pytest.raises(SchemaMismatchError, match=f"^{keyword}= is declared here, but not there"):
        declared.check(part.schema())
    with pytest.raises(SchemaMismatchError, match=f"^{keyword}= is declared there, but not here"):
        part.schema().check(declared)


@pytest.mark.parametrize(
    ("other", "why"),
    [
        ({"classes": ["yes", "no"]}, "use the same classes"),
        ({"vocabulary": {"a": 1, "b": 0}}, "same tokenizer"),
    ],
)
def test_sites_whose_classes_or_tokens_mean_something_else_are_refused_and_told_why(
    other: dict, why: str
) -> None:
    part, meaning = (
        ModelPart.of(Adapted(base()), "trained"),
        {"classes": ["no", "yes"], "vocabulary": {"a": 0, "b": 1}},
    )
    bank = TeacherBank(part.meaning(**meaning), ["a"], forward_stateless)
    bank.check("a", reference_of(part.meaning(**meaning).copy(), 1))
    with pytest.raises(SchemaMismatchError, match=why):
        bank.check("a", reference_of(part.meaning(**meaning | other), 1))


def test_one_site_may_keep_the_frozen_weights_in_half_precision() -> None:
    whole, half = Adapted(base()), Adapted(base().bfloat16())
    assert ModelPart.of(whole, "trained").schema() == ModelPart.of(half, "trained").schema()


def test_a_model_without_frozen_weights_travels_as_a_whole() -> None:
    model = nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4))
    assert ModelPart.of(model, "trained").schema() == ModelPart.of(model, "all").schema()


def test_buffers_that_training_changes_travel() -> None:
    model = nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4), nn.Linear(4, 4), nn.Linear(4, 2))
    model[:2].requires_grad_(False)
    model.eval()  # as pretrained models are loaded
    nn.utils.parametrizations.spectral_norm(model[2])
    names = ModelPart.of(model, "trained").state().keys()
    measured = {f"1.{name}" for name in ("running_mean", "running_var", "num_batches_tracked")}
    normed = {f"2.parametrizations.weight.{name}" for name in ("original", "0._u", "0._v")}
    assert names == measured | normed | {"2.bias", "3.weight", "3.bias"}


class Kept(nn.Module):
    """What PEFT makes of a new head: a copy that trains, and the original, which is never used again."""

    def __init__(self, head: nn.Module) -> None:
        super().__init__()
        self.original_module = copy.deepcopy(head).requires_grad_(False)
        self.modules_to_save = nn.ModuleDict({"default": head})


def test_what_peft_keeps_of_a_new_head_may_differ() -> None:
    torch.manual_seed(0)
    frozen = nn.Linear(3, 4).requires_grad_(False)
    schemas = {
        ModelPart.of(nn.Sequential(frozen, Kept(nn.Linear(4, 2))), "trained").schema().hash for _ in range(2)
    }
    assert len(schemas) == 1


def test_ranks_take_over_the_digest_of_rank_0() -> None:
    rank_0, other = (ModelPart.of(Adapted(base(seed)), "trained") for seed in (0, 1))
    said: list[object] = []
    assert (
        rank_0.with_digest_of(lambda told: said.append(told) or told).digest == rank_0.digest != other.digest
    )
    other = other.with_digest_of(lambda _: said[0])
    assert other.digest == rank_0.digest
    with pytest.raises(ConfigError, match="have changed"):
        other.module.base.weight.add_(1)  # type: ignore[operator, union-attr]
        other.check_frozen()
    other.module.load_state_dict(rank_0.module.state_dict())  # as DDP does
    other.check_frozen()


def test_nothing_to_train_is_an_error() -> None:
    with pytest.raises(ConfigError, match=r"no weight .* trained"):
        ModelPart.of(base().requires_grad_(False), "trained")


@pytest.mark.filterwarnings("ignore:`torch.jit.")  # it is deprecated
@pytest.mark.skipif(not hasattr(torch.jit, "script"), reason="this torch makes no TorchScript")
def test_torchscript_models_travel_but_are_refused_as_teachers() -> None:
    part = ModelPart.of(torch.jit.script(nn.Sequential(nn.Linear(2, 3))))
    assert part.state().keys() == {"0.weight", "0.bias"}
    with pytest.raises(ConfigError, match=r"TorchScript module.*use the Python module"):
        TeacherBank(part, ["a"], forward_stateless)


def test_frozen_weights_that_change_after_all_are_an_error() -> None:
    student = Adapted(base())
    part = ModelPart.of(student, "trained")
    part.check_frozen()
    student.load_state_dict(copy.deepcopy(student.state_dict()))
    part.check_frozen()  # written to, but with the same values
    student.base.weight.data.mul_(2)
    student.base.bias.add_(0)  # whatever PyTorch counts
    with pytest.raises(ConfigError, match=r"frozen .*p2pcodistill\.join .* changed"):
        part.check_frozen()
    student.base.requires_grad_(True)
    with pytest.raises(ConfigError, match="now train"):
        part.check_frozen()


@pytest.mark.parametrize("bits", [4, 8])
@pytest.mark.parametrize("has_run", [False, True])
@pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::FutureWarning", "ignore::UserWarning")
def test_teachers_share_a_base_that_bitsandbytes_has_quantised(bits: int, has_run: bool) -> None:
    from bitsandbytes import nn as quantised

    layer = (
        quantised.Linear4bit(64, 128)
        if bits == 4
        else quantised.Linear8bitLt(64, 128, has_fp16_weights=False)
    )
    layer.load_state_dict(base().state_dict(), strict=False)
    student = Adapted(layer.to("cpu"))
    for adapter in (student.down, student.up):
        adapter.half().float()  # as they would travel
    inputs = torch.randn(5, 64)
    if has_run:
        student(inputs)
    part = ModelPart.of(student, "trained")
    assert part.state().keys() == {"down.weight", "up.weight"}
    bank = TeacherBank(part, ["a"], forward_stateless)
    theirs = bank.runner.dry_run(inputs, "a")
    assert teachers_bytes(bank) == student.down.weight.nbytes + student.up.weight.nbytes
    assert torch.equal(student.eval()(inputs), theirs)


def _hooked(model: nn.Sequential) -> None:
    def leave_out(_: nn.Module, state: dict[str, Tensor], prefix: str, __: object) -> None:
        state.pop(f"{prefix}bias").data = torch.zeros(1)  # which must not reach the parameter

    model[2].register_state_dict_post_hook(leave_out)


@pytest.mark.parametrize(
    "change",
    [
        lambda model: setattr(model[0], "weight", nn.Parameter(torch.ones(4, 4))),
        lambda model: setattr(model[0].weight, "data", torch.ones(4, 4)),
        lambda model: setattr(model[1], "running_mean", torch.ones(4)),
        lambda model: setattr(model[2], "weight", model[0].weight),
        lambda model: model.register_buffer("scratch", torch.ones(2), persistent=False),
        lambda model: model.append(model[0]),
        lambda model: model.half(),
        _hooked,
    ],
)
def test_a_part_is_read_as_its_state_dict_is_now(change: Callable[[nn.Sequential], object]) -> None:
    model = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Linear(4, 4))
    part = ModelPart.of(model)
    part.read()
    change(model)
    read, state = part.read(), model.state_dict()
    assert [*part.state()] == [*state] and model[2].bias.shape == (4,)
    assert [*read.tensors] == [name for name in state if name not in read.aliases]
    assert all(read.tensors[read.aliases.get(name, name)].is_set_to(each) for name, each in state.items())
    assert len(read.aliases) == len(state) - len({each.data_ptr() for each in state.values()})
    assert [*part.parameters()] == [name for name, _ in model.named_parameters()]
