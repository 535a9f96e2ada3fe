"""Copies and modes take short cuts through ordinary modules, and have to end where PyTorch's own ways do."""

from __future__ import annotations

import copy
from typing import Any, Self

import pytest
import torch
from torch import nn

from p2pcodistill.core.models.copying import copy_frozen, in_eval_mode, in_training_mode
from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.core.models.unallocated import UnallocatedCopy


class Forgetful(nn.Linear):
    """Leaves its cache out of copies."""

    def __getstate__(self) -> dict[str, Any]:
        return super().__getstate__() | {"cache": None}


class Counting(nn.Linear):
    num_calls = 0

    def train(self, mode: bool = True) -> Self:
        self.num_calls += 1
        return super().train(mode)


def tangled() -> Any:
    model: Any = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2), Forgetful(2, 2), nn.BatchNorm1d(2))
    model.append(model[0])
    model[1].weight = model[0].weight
    model[0].notes = model[1].notes = {}
    model[1].links = {"parent": model, model[0]: [model[1].bias]}
    model[2].cache = nn.Linear(2, 2).forward
    model._compiled_call_impl = model.forward  # as after `compile`
    return model


def test_a_copy_has_the_ties_and_cycles_of_a_deep_copy_and_shares_nothing() -> None:
    model = tangled()
    for copied in (copy.deepcopy(model), copy_frozen(model)):
        torch.testing.assert_close(copied.state_dict(), model.state_dict(), rtol=0, atol=0)
        assert copied[4] is copied[0] and copied[1].weight is copied[0].weight
        assert copied[0].notes is copied[1].notes and copied[1].links["parent"] is copied
        assert copied[1].links[copied[0]][0] is copied[1].bias
        assert copied[2].cache is None and copied._compiled_call_impl is None
        for own, other in zip(model.modules(), copied.modules(), strict=True):
            assert type(own) is type(other)
            tables = [name for name, each in vars(own).items() if isinstance(each, dict | set)]
            assert not any(vars(own)[name] is vars(other)[name] for name in tables)


@pytest.mark.parametrize("last", [nn.Linear, Counting])
def test_each_module_returns_to_its_own_mode(last: type[nn.Linear]) -> None:
    model = nn.Sequential(nn.Linear(2, 2), nn.Sequential(nn.Dropout()).eval(), last(2, 2))
    before = [each.training for each in model.modules()]
    for context, is_training in ((in_eval_mode, False), (in_training_mode, True)):
        with context(model):
            assert {each.training for each in model.modules()} == {is_training}
        assert [each.training for each in model.modules()] == before
    assert getattr(model[2], "num_calls", 2) >= 2


def test_a_module_whose_train_was_switched_off_keeps_its_mode() -> None:
    model: Any = nn.Sequential(nn.Linear(2, 2), nn.Dropout().eval())
    model[1].train = lambda mode=True: model[1]
    with in_training_mode(model):
        assert not model[1].training


def test_an_opened_part_is_read_once_and_keeps_nothing_afterwards() -> None:
    model, reads = nn.Linear(2, 2).eval(), list[bool]()
    model.register_state_dict_pre_hook(lambda module, *_: reads.append(module.training))
    part = ModelPart.of(model)
    with pytest.raises(KeyError), part.opened():
        with part.opened():
            part.read().tensors["bias"].fill_(3)
        assert part.read(7).step == 7 and part.read().tensors.pop("bias").tolist() == [3, 3]
        assert reads == [True] and "bias" in part.read().tensors
        raise KeyError
    model.bias = nn.Parameter(torch.zeros(2))
    with part.opened():
        assert part.read().tensors["bias"].tolist() == [0, 0]
    assert not model.training


@pytest.mark.filterwarnings("ignore:.*torch.jit")
@pytest.mark.skipif(not hasattr(torch.jit, "script"), reason="this torch makes no TorchScript")
def test_a_hollow_copy_runs_its_scripted_modules_in_eval_mode() -> None:
    def make() -> nn.Module:
        return nn.Sequential(nn.Linear(4, 64), torch.jit.script(nn.Dropout()))

    model, inputs = make(), torch.ones(2, 4)
    unallocated = UnallocatedCopy(ModelPart(model, make_copy=make))
    with unallocated.runnable():
        torch.testing.assert_close(unallocated.part.module(inputs), model[0](inputs))
    assert not unallocated.part.module.eval().get_submodule("1").training
