"""Named tensors stay at home: they are in no snapshot, nothing overwrites them, and teachers use the site's own.

Run as a script, this file forks two ranks.
"""

from __future__ import annotations

import copy
import re
from pathlib import Path
from typing import Any

import pytest
import torch
from core.codistill.scripted import reference_of
from helpers.ranks import fork_ranks, run_ranks
from torch import Tensor, nn
from torch.nn import functional

import p2pcodistill
from benchmarks.board import MemoryBoard
from p2pcodistill.assembly.joining import make_codistiller
from p2pcodistill.core.checkpoint.initial_weights import InitFingerprint
from p2pcodistill.core.checkpoint.manifest import Version
from p2pcodistill.core.codistill.ema import MovingAverage
from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.core.distributed.shards import full_tensor
from p2pcodistill.core.models.forward import forward_stateless
from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.core.teachers.bank import TeacherBank
from p2pcodistill.errors import ConfigError, SchemaMismatchError

HEAD = ["head.*"]
INPUTS_BF = torch.randn(16, 6, generator=torch.Generator().manual_seed(0))


class Net(nn.Module):
    def __init__(self, num_classes: int = 10, seed: int = 0, width: int = 32) -> None:
        super().__init__()
        torch.manual_seed(seed)
        self.body = nn.Sequential(nn.Linear(6, width), nn.BatchNorm1d(width), nn.ReLU(), nn.Linear(width, 32))
        self.head = nn.Linear(32, num_classes)

    def forward(self, inputs: Tensor) -> Tensor:
        logits: Tensor = self.head(self.body(inputs))
        return logits


def bank_of(student: nn.Module, peer: nn.Module, patterns: list[str], **options: Any) -> TeacherBank:
    bank = TeacherBank(ModelPart.of(student, "all", patterns), ["a"], forward_stateless, **options)
    reference = reference_of(ModelPart.of(peer, "all", patterns), 1)
    bank.check("a", reference)
    bank.load("a", reference, Version(0, 1))
    return bank


def assert_teaches_with(bank: TeacherBank, body: nn.Module, head: nn.Module, tolerance: float = 2e-3) -> None:
    with torch.no_grad():
        expected = head(copy.deepcopy(body).eval()(INPUTS_BF))
    assert torch.allclose(bank.runner.predict(INPUTS_BF, ["a"])["a"], expected, atol=tolerance)


def test_what_a_state_dict_leaves_out_stays_at_home_beside_local_tensors() -> None:
    model = nn.ModuleDict({"body": nn.Linear(4, 4), "users": nn.Embedding(5, 4), "head": nn.Linear(4, 2)})
    model.register_state_dict_post_hook(lambda _module, state, *_: state.__delitem__("users.weight"))
    assert [*ModelPart.of(model, "all", ["head.*"]).state()] == ["body.weight", "body.bias"]


@pytest.mark.parametrize("published", ["all", "trained"])
@pytest.mark.parametrize("frozen", ["", "body.0", "head"])
def test_nothing_that_travels_depends_on_a_local_tensor(published: Any, frozen: str) -> None:
    sent = []
    for model in (Net(10), Net(8)):
        if frozen:
            model.get_submodule(frozen).requires_grad_(False)
        classes = [*map(str, range(model.head.out_features))]
        part = ModelPart.of(model, published, HEAD).meaning(classes=classes, vocabulary=None)
        sent.append(InitFingerprint(part.read()).mark(part.take_snapshot(1)))
        model.head.weight.data.add_(1)
        part.check_frozen()
    ours, theirs = sent
    assert (ours.schema.hash, ours.base_tag) == (theirs.schema.hash, theirs.base_tag)
    assert all(torch.equal(tensor, theirs.tensors[name]) for name, tensor in ours.tensors.items())
    assert "body.3.weight" in ours.tensors


@pytest.mark.parametrize("precision", ["float32", "int8"])
def test_a_teacher_is_the_neighbours_body_with_the_sites_present_head(precision: Any) -> None:
    student, peer = Net(10), Net(8, seed=1)
    bank, tolerance = bank_of(student, peer, HEAD, precision=precision), 0.03 if precision == "int8" else 2e-3
    assert student.head.weight.requires_grad
    assert bank.teachers["a"].module.head.weight.data_ptr() == student.head.weight.data_ptr()
    with torch.no_grad():
        student.head.weight.mul_(-1)
    assert_teaches_with(bank, peer.body, student.head, tolerance)

    earlier = student.head.weight
    before = earlier.detach().clone()
    student.head.load_state_dict(Net(10, seed=2).head.state_dict(), assign=True)
    bank.follow_local()
    assert_teaches_with(bank, peer.body, student.head, tolerance)
    assert torch.equal(earlier, before), "a script may swap its weights back"


def test_neither_a_neighbours_weights_nor_an_average_overwrite_local_tensors() -> None:
    student, peer = Net(), Net(seed=1)
    peer(INPUTS_BF)
    bank = bank_of(student, peer, [*HEAD, "body.1.*"], tries_means=True)
    average = MovingAverage(bank.student, 0.9)
    average.update()
    with torch.no_grad():
        student.head.weight.add_(1)
    student(2 * INPUTS_BF)
    average.update()
    before = copy.deepcopy(student.state_dict())
    bank.follow_local()
    teacher = bank.teachers["a"].module
    assert torch.equal(teacher.body[1].running_mean, student.body[1].running_mean)

    teacher.train()(INPUTS_BF)
    bank.copy_student(like="a")
    bank.copy_to_student("a")
    travelling = {"body.0.weight", "body.0.bias", "body.3.weight", "body.3.bias"}
    assert average.part().take_snapshot(2).tensors.keys() == travelling
    with bank.opened("a") as opened:
        assert opened.keys() == travelling
    now = student.state_dict()
    assert {name for name in now if not torch.equal(now[name], before[name])} == travelling


def test_a_tied_tensor_is_local_under_all_its_names() -> None:
    model = nn.ModuleDict({"tokens": nn.Embedding(9, 4), "body": nn.Linear(4, 4), "head": nn.Linear(4, 9)})
    model["head"].weight = model["tokens"].weight
    part = ModelPart.of(model, "all", HEAD).meaning(classes=None, vocabulary={str(n): n for n in range(9)})
    assert (part.read().tensors.keys(), part.read().aliases) == ({"body.weight", "body.bias"}, {})
    teacher = TeacherBank(part, ["a"], forward_stateless).teachers["a"].module
    assert teacher["head"].weight is teacher["tokens"].weight


def test_a_tensor_that_shares_its_memory_with_a_local_one_is_local() -> None:
    model = nn.ModuleDict({"tokens": nn.Embedding(9, 4), "body": nn.Linear(4, 4), "head": nn.Linear(4, 9)})
    model["head"].weight = model["tokens"].weight
    model.load_state_dict(model.state_dict(), assign=True)
    assert ModelPart.of(model, "all", HEAD).read().tensors.keys() == {"body.weight", "body.bias"}


def test_classes_are_still_compared_if_the_head_travels() -> None:
    ours, theirs = (
        ModelPart.of(Net(2), "all", ["body.0.*", "head.bias"]).meaning(classes=classes, vocabulary=None)
        for classes in (["no", "yes"], ["yes", "no"])
    )
    with pytest.raises(SchemaMismatchError, match="same classes"):
        ours.schema().check(theirs.schema())


def test_patterns_match_the_names_without_wrappers() -> None:
    student, peer = Net(), Net(8, seed=1)
    head = student.head
    student.head = torch.compile(head, backend="eager")
    bank = bank_of(torch.compile(student, backend="eager"), peer, ["head.weight", "head.bias"])
    assert bank.teachers["a"].module.head.weight.data_ptr() == head.weight.data_ptr()


def test_local_adapters_may_have_another_rank_and_factor() -> None:
    peft = pytest.importorskip("peft")

    def schema(rank: int, shared_alpha: int) -> Any:
        config = peft.LoraConfig(
            target_modules=["head", "body.0"],
            lora_alpha=shared_alpha,
            rank_pattern={"head": rank},
            alpha_pattern={"head": 3},
        )
        return ModelPart.of(peft.get_peft_model(Net(), config), "trained", ["*.head.lora_*"]).schema()

    schema(2, 8).check(schema(4, 8))
    with pytest.raises(SchemaMismatchError, match="lora_alpha"):
        schema(2, 8).check(schema(4, 16))


def test_a_teacher_of_another_architecture_takes_the_local_tensors_that_fit() -> None:
    student, peer = Net(10), Net(8, seed=1, width=20)
    part = ModelPart.of(student, "all", HEAD)
    bank = TeacherBank(part, ["a"], forward_stateless, models={"a": part.of_teacher(Net(10, 2, 20), "all")})
    bank.check("a", reference := reference_of(ModelPart.of(peer, "all", HEAD), 1))
    bank.load("a", reference, Version(0, 1))
    assert_teaches_with(bank, peer.body, student.head)


@pytest.mark.parametrize(
    ("local", "why"),
    [
        (["head.*", "fc.*"], r"'fc\.\*' matches no tensor.*body\.0\.weight.*head\.bias"),
        (["module.head.*"], r"matches no tensor.*head\.weight"),
        ("*", "no trained weight to exchange"),
        ([nn.Linear(1, 1)], "a list of the names"),
        (True, "a list of the names"),
    ],
)
def test_wrong_patterns_are_refused_even_without_a_node(local: Any, why: str) -> None:
    with pytest.raises(ConfigError, match=why):
        p2pcodistill.join(Net(), local=local)


def test_of_many_names_the_nearest_are_shown() -> None:
    model = nn.ModuleDict({f"block{n}": nn.Linear(1, 1) for n in range(99)})
    with pytest.raises(
        ConfigError, match=r"198 names are block0\..*block98\.bias; the nearest: block50\."
    ) as told:
        ModelPart.of(model, "all", ["block50"])
    assert len(str(told.value)) < 500


@pytest.mark.parametrize("names_classes", [False, True])
def test_the_refusal_of_unlike_shapes_proposes_a_pattern_that_mends_it(names_classes: bool) -> None:
    def schema(size: int, patterns: list[str]) -> Any:
        classes = [*map(str, range(size))] if names_classes else None
        return ModelPart.of(Net(size), "all", patterns).meaning(classes=classes, vocabulary=None).schema()

    with pytest.raises(SchemaMismatchError, match=r'local=\["head\.\*"\]') as told:
        schema(10, []).check(schema(8, []))
    proposed = re.findall('"(.*?)"', str(told.value))
    schema(10, proposed).check(schema(8, proposed))


def test_nothing_is_proposed_for_a_model_that_differs_everywhere() -> None:
    ours, theirs = (ModelPart.of(nn.Sequential(nn.Linear(3, n), nn.Linear(n, 2))).schema() for n in (4, 5))
    with pytest.raises(SchemaMismatchError, match=r"same architecture$"):
        ours.check(theirs)


@pytest.mark.parametrize("share", [0.0, 0.5, "auto"])
def test_sites_with_heads_of_two_sizes_learn_from_each_other(share: Any) -> None:
    board, models = MemoryBoard(), {"a": Net(10), "b": Net(8)}
    labels_B, table = INPUTS_BF.argmax(1), {"burn_in_steps": 0, "exchange_interval_steps": 2}
    sites = {
        name: make_codistiller(
            models[name],
            CodistillationConfig(averaging_share=share, local=("head.bias",), **table),
            local=["head.weight", "body.1.*"],
            exchange=board.exchange(name, [other]),
            teachers=[{other: 1.0}],
            validate=lambda model: functional.cross_entropy(model(INPUTS_BF), labels_B),
        )
        for name, other in ("ab", "ba")
    }
    for _ in range(12):
        for name, site in sites.items():
            model = models[name]
            logits_BK = model(INPUTS_BF)
            (
                functional.cross_entropy(logits_BK, labels_B) + site.loss(logits_BK, INPUTS_BF, labels_B)
            ).backward()
            torch.optim.SGD(model.parameters(), lr=0.1).step()
            model.zero_grad()
            own = {key: model.state_dict()[key].clone() for key in site.context.teachers.student.local}
            site.step()
            assert all(torch.equal(model.state_dict()[key], each) for key, each in own.items())
    assert not [
        key for frame in board.newest.values() for key in frame.tensors if re.match("head|body.1", key)
    ]
    teacher = sites["a"].teacher_models["b"]
    assert torch.equal(teacher.head.weight, models["a"].head.weight)
    assert torch.equal(teacher.body[1].running_var, models["a"].body[1].running_var)


def test_teachers_follow_the_local_tensors_of_several_ranks(tmp_path: Path) -> None:
    run_ranks(__file__, tmp_path)


def _rank(rank: int, folder: Path) -> None:
    import torch.distributed as dist
    from torch.distributed.fsdp import fully_shard

    dist.init_process_group("gloo", f"file://{folder}/store", rank=rank, world_size=2)
    for kind, precision in (("ddp", "float32"), ("fsdp", "float32"), ("fsdp", "bfloat16")):
        student, peer, head = Net(5), Net(8, seed=1), Net(5).head  # five rows make unequal shards
        if kind == "fsdp":
            fully_shard(student.head)
        wrapped = fully_shard(student) if kind == "fsdp" else nn.parallel.DistributedDataParallel(student)
        bank = bank_of(wrapped, peer, HEAD, precision=precision)
        for _ in range(2):
            wrapped(INPUTS_BF).square().mean().backward()
            torch.optim.SGD(student.parameters(), lr=2).step()
            bank.follow_local()
            head.load_state_dict(
                {name: full_tensor(each) for name, each in student.head.state_dict().items()}
            )
            assert_teaches_with(bank, peer.body, head, 0.05 if precision == "bfloat16" else 5e-3)
        assert not torch.allclose(head.weight, Net(5).head.weight, atol=0.05)
        assert not [name for name in bank.student.take_snapshot(1).tensors if "head" in name]
    dist.destroy_process_group()


if __name__ == "__main__":
    fork_ranks(_rank)
