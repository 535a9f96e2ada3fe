"""The teacher bank: frozen copies that hold exactly what was in the checkpoint."""

from __future__ import annotations

import copy
import io
import threading
import types
import warnings
from pathlib import Path
from typing import Any, NamedTuple, TextIO

import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.gpu_check.values import teachers_bytes
from p2pcodistill.core.checkpoint.codec.decoder import decode_frame
from p2pcodistill.core.checkpoint.codec.encoder import FrameEncoder
from p2pcodistill.core.checkpoint.codec.reference import Reference
from p2pcodistill.core.checkpoint.manifest import Version
from p2pcodistill.core.checkpoint.snapshot import take_snapshot, unwrap
from p2pcodistill.core.config.codistillation import FramesConfig
from p2pcodistill.core.models.copying import in_training_mode
from p2pcodistill.core.models.forward import forward_stateless, map_tensors
from p2pcodistill.core.models.precision import Precision
from p2pcodistill.core.teachers.bank import TeacherBank
from p2pcodistill.errors import ConfigError, MalformedError, SchemaMismatchError
from p2pcodistill.training.tasks.device import has_bfloat16_layers


class Tied(nn.Module):
    """Tied embeddings and batch statistics, which go wrong if a checkpoint only has the parameters."""

    def __init__(self, size: int = 8) -> None:
        super().__init__()
        self.embedding = nn.Embedding(10, size)
        self.norm = nn.BatchNorm1d(size)
        self.dropout = nn.Dropout(0.5)
        self.readout = nn.Linear(size, 10, bias=False)
        self.readout.weight = self.embedding.weight

    def forward(self, tokens_B: Tensor) -> Tensor:
        logits: Tensor = self.readout(self.dropout(self.norm(self.embedding(tokens_B))))
        return logits


class Recurrent(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.lstm = nn.LSTM(4, 6, 2, batch_first=True)

    def forward(self, inputs: Tensor, hidden: Any = None) -> tuple[Tensor, Any]:
        logits, hidden = self.lstm(inputs, hidden)
        return logits, hidden


def run_recurrent(model: nn.Module, inputs: Any, state: Any) -> tuple[Tensor, Any]:
    logits, state = model(inputs, state)
    return logits, state


def reference_of(model: nn.Module, step: int = 1) -> Reference:
    """`model` as its students receive it."""
    frame = io.BytesIO()
    FrameEncoder(FramesConfig()).encode(take_snapshot(model, step), frame)
    return decode_frame(frame.getvalue(), None, max_bytes=1 << 20)


def test_a_teacher_predicts_like_the_checkpointed_model_in_eval_mode() -> None:
    student, peer = Tied(), Tied()
    peer(torch.arange(10))  # updates its running statistics
    bank = TeacherBank(student, ["tokyo"], forward_stateless)
    bank.load("tokyo", reference_of(peer), (1, 5))
    logits = bank.runner.predict(torch.arange(10), ["tokyo"])["tokyo"]
    peer.eval()
    torch.testing.assert_close(logits, peer(torch.arange(10)), rtol=1e-2, atol=1e-2)
    module = bank.teachers["tokyo"].module
    assert torch.equal(module.get_buffer("norm.running_mean"), peer.norm.running_mean), "buffers are exact"
    assert module.get_parameter("readout.weight") is module.get_parameter("embedding.weight"), "ties stay"


@pytest.mark.parametrize(
    ("precision", "matrix_bytes"),
    [("float32", 10_240), ("float16", 5_124), ("bfloat16", 5_124), ("int8", 2_600)],
)
def test_a_bank_in_lower_precision_is_smaller_and_loads_in_place(
    precision: Precision, matrix_bytes: int
) -> None:
    student, peers = Tied(256), [Tied(256), Tied(256)]
    bank = TeacherBank(student, ["a", "b"], forward_stateless, precision=precision)
    num_bytes = 2 * (matrix_bytes + 4 * 256 * 4 + 8)  # the batch norm does not change
    assert teachers_bytes(bank) == num_bytes
    for step, peer in enumerate(peers):
        peer(torch.arange(10))
        reference = reference_of(peer)
        bank.check("a", reference)
        bank.load("b", reference, (0, step))
        for tensor in reference.tensors.values():
            tensor.zero_()  # the next delta frame moves it
        logits = bank.runner.predict(torch.arange(10), ["b"])["b"]
        expected = peer.eval()(torch.arange(10))
        assert logits.dtype == torch.float32
        assert (logits - expected).norm() < 0.02 * expected.norm()
        assert torch.equal(bank.teachers["b"].module.get_buffer("norm.running_mean"), peer.norm.running_mean)
    assert teachers_bytes(bank) == num_bytes


def test_teachers_neither_learn_nor_share_memory_with_the_student() -> None:
    student = Tied()
    before = {name: tensor.clone() for name, tensor in student.state_dict().items()}
    bank = TeacherBank(student, ["tokyo"], forward_stateless)
    bank.load("tokyo", reference_of(Tied()), (0, 1))
    module = bank.teachers["tokyo"].module
    statistics = module.get_buffer("norm.running_mean").clone()
    logits = bank.runner.predict(torch.arange(10), ["tokyo"])["tokyo"]
    assert not logits.requires_grad
    assert not module.training and not any(parameter.requires_grad for parameter in module.parameters())
    assert torch.equal(module.get_buffer("norm.running_mean"), statistics)
    assert all(torch.equal(before[name], tensor) for name, tensor in student.state_dict().items())


def test_only_those_who_are_asked_run_and_have_a_version_once_loaded() -> None:
    bank = TeacherBank(Tied(), ["a", "b", "c"], forward_stateless)
    assert bank.versions == {}
    bank.load("a", reference_of(Tied()), (0, 1))
    bank.load("c", reference_of(Tied()), (0, 2))
    assert bank.versions == {"a": (0, 1), "c": (0, 2)}
    assert bank.runner.predict(torch.arange(10), ["c", "a"]).keys() == {"a", "c"}
    assert bank.runner.predict(torch.arange(10), ["c"]).keys() == {"c"}
    assert bank.runner.predict(torch.arange(10), []) == {}


def test_inputs_may_be_a_tuple() -> None:
    model = nn.Bilinear(2, 3, 4)
    bank = TeacherBank(model, ["a"], forward_stateless)
    bank.load("a", reference_of(model), (0, 1))
    logits = bank.runner.predict((torch.ones(5, 2), torch.ones(5, 3)), ["a"])["a"]
    assert logits.shape == (5, 4)


@pytest.mark.parametrize(
    "autocast",
    [False, pytest.param(True, marks=pytest.mark.skipif(not has_bfloat16_layers(), reason="no AVX-512"))],
)
def test_a_carried_state_survives_swaps_and_resumes(autocast: bool) -> None:
    torch.manual_seed(0)
    student = Recurrent()
    windows = torch.randn(3, 2, 5, 4)  # windows, batch, time, features

    def bank_of(reference: Reference) -> TeacherBank:
        bank = TeacherBank(student, ["a"], run_recurrent)
        bank.load("a", reference, (0, 1))
        return bank

    with torch.autocast("cpu", torch.bfloat16, enabled=autocast):
        bank = bank_of(reference_of(student))
        bank.runner.predict(windows[0], ["a"])
        saved = bank.state_dict()
        bank.load("a", reference_of(student, step=2), (0, 2))
        carried = bank.runner.predict(windows[1], ["a"])["a"]
        resumed = bank_of(reference_of(student))
        resumed.load_state_dict(saved)
        again = resumed.runner.predict(windows[1], ["a"])["a"]
        fresh = bank_of(reference_of(student)).runner.predict(windows[1], ["a"])["a"]
    assert saved["a"]["version"] == [0, 1]
    assert torch.equal(carried, again)
    assert not torch.equal(carried, fresh)
    assert carried.dtype == (torch.bfloat16 if autocast else torch.float32)


def test_a_teacher_that_does_not_run_starts_from_no_state_again() -> None:
    torch.manual_seed(0)
    student = Recurrent()
    windows = torch.randn(2, 2, 5, 4)
    bank = TeacherBank(student, ["a", "b"], run_recurrent)
    for name in "ab":
        bank.load(name, reference_of(student), (0, 1))
    bank.runner.predict(windows[0], ["a", "b"])
    bank.runner.predict(windows[0], ["a"])
    logits = bank.runner.predict(windows[1], ["a", "b"])
    fresh = TeacherBank(student, ["a"], run_recurrent)
    fresh.load("a", reference_of(student), (0, 1))
    assert torch.equal(logits["b"], fresh.runner.predict(windows[1], ["a"])["a"])
    assert not torch.equal(logits["a"], logits["b"])
    bank.runner.forget_state("a")
    assert torch.equal(bank.runner.predict(windows[1], ["a"])["a"], logits["b"])


def test_a_state_of_a_former_teacher_is_left_out() -> None:
    bank = TeacherBank(Recurrent(), ["a"], run_recurrent)
    bank.load_state_dict({"gone": {"version": [0, 1], "state": None}})
    assert bank.state_dict() == {}


@pytest.mark.parametrize(
    ("peer", "sentence"),
    [
        (Tied(size=4), r"'embedding.weight' is \(10, 4\) there and \(10, 8\) here"),
        (Recurrent(), "'embedding.weight' is missing there"),
        (Tied().double(), "is float64 there and float32 here: all sites must keep"),
    ],
)
def test_another_model_is_refused_and_the_difference_named(peer: nn.Module, sentence: str) -> None:
    bank = TeacherBank(Tied(), ["a"], forward_stateless)
    with pytest.raises(SchemaMismatchError, match=sentence):
        bank.check("a", reference_of(peer))
    bank.check("a", reference_of(Tied()))


class Remembering(nn.Module):
    """Has a buffer as long as the longest input so far."""

    def __init__(self) -> None:
        super().__init__()
        self.readout = nn.Linear(1, 2)
        self.register_buffer("positions", torch.zeros(3))

    def forward(self, inputs: Tensor) -> Tensor:
        if len(inputs) > len(self.positions):
            self.positions = torch.arange(len(inputs)).float()
        logits: Tensor = self.readout(self.positions[: len(inputs), None])
        return logits


def test_a_teacher_that_has_resized_a_buffer_gets_the_next_checkpoint() -> None:
    student = nn.Sequential(Remembering())
    bank = TeacherBank(student, ["tokyo"], forward_stateless)
    reference = reference_of(student)
    bank.load("tokyo", reference, Version(0, 1))
    bank.runner.predict(torch.zeros(5), ["tokyo"])
    assert len(bank.teachers["tokyo"].module[0].positions) == 5
    bank.load("tokyo", reference, Version(0, 2))
    positions = bank.teachers["tokyo"].module[0].positions
    assert positions.tolist() == [0, 0, 0]
    assert positions.data_ptr() != reference.tensors["0.positions"].data_ptr(), "a copy"


def test_an_index_beyond_all_of_the_students_is_refused() -> None:
    student, teacher = (nn.Sequential(nn.Linear(2, 2)) for _ in range(2))
    for model in (student, teacher):
        model.register_buffer("indices", torch.arange(4))
        model.register_buffer("num_seen", torch.zeros(4, dtype=torch.int64))
    bank = TeacherBank(student, ["tokyo"], forward_stateless)
    bank.check("tokyo", reference_of(teacher))
    teacher.num_seen += 9  # counts, which may be anything
    bank.check("tokyo", reference_of(teacher))
    teacher.indices[2] = 4
    with pytest.raises(MalformedError, match="'indices' has values"):
        bank.check("tokyo", reference_of(teacher))
    teacher.indices[2] = 3
    student.num_seen += torch.arange(4)
    resumed = TeacherBank(student, ["tokyo"], forward_stateless)
    with pytest.raises(MalformedError, match="'num_seen'"):  # which may be another list of indices
        resumed.check("tokyo", reference_of(teacher))
    resumed.note_counters(bank.counters())
    resumed.check("tokyo", reference_of(teacher))


def test_the_student_may_be_compiled() -> None:
    model = Tied()
    compiled = torch.compile(model, backend="eager")
    assert unwrap(compiled) is model
    TeacherBank(compiled, ["a"], forward_stateless).check("a", reference_of(model))


def test_older_weight_and_spectral_norms_can_be_taught_by() -> None:
    def make() -> nn.Module:
        with warnings.catch_warnings(action="ignore", category=FutureWarning):
            return nn.Sequential(
                nn.utils.weight_norm(nn.Linear(3, 4)), nn.utils.spectral_norm(nn.Linear(4, 5))
            )

    student, peer, inputs = make(), make(), torch.ones(2, 3)
    student(inputs).sum().backward()  # leaves the result in the module
    bank = TeacherBank(student, ["a"], forward_stateless)
    bank.load("a", reference_of(peer), (0, 1))
    torch.testing.assert_close(
        bank.runner.predict(inputs, ["a"])["a"], peer.eval()(inputs), rtol=1e-2, atol=1e-2
    )


def test_hooks_of_the_students_stay_with_the_student() -> None:
    num_calls = 0

    def hook(*_arguments: object) -> None:
        nonlocal num_calls
        num_calls += 1

    student = nn.Sequential(nn.utils.spectral_norm(nn.Linear(3, 4)), nn.Linear(4, 5))
    for part in student.modules():
        part.register_forward_pre_hook(hook)
        part.register_forward_hook(hook)
        part.register_forward_hook(hook, with_kwargs=False, always_call=True)
        part.register_full_backward_pre_hook(hook)
        part.register_full_backward_hook(hook)
    bank = TeacherBank(student, ["a"], forward_stateless)
    peer = nn.Sequential(nn.utils.spectral_norm(nn.Linear(3, 4)), nn.Linear(4, 5))
    bank.load("a", reference_of(peer), (0, 1))
    inputs = torch.ones(2, 3)
    logits = bank.runner.predict(inputs, ["a"])["a"]
    assert num_calls == 0
    peer.eval()
    torch.testing.assert_close(logits, peer(inputs), rtol=1e-2, atol=1e-2)
    student(inputs.requires_grad_()).sum().backward()
    assert num_calls == 3 * 5, "five kinds of hooks on three modules"


def test_transformers_may_add_its_hooks_to_a_teacher_as_well() -> None:
    student = nn.Sequential(nn.Linear(3, 4))
    student._output_capturing_hooks_installed = True  # type: ignore[assignment]
    bank = TeacherBank(student, ["a"], forward_stateless)
    assert not hasattr(bank.teachers["a"].module, "_output_capturing_hooks_installed")
    assert student._output_capturing_hooks_installed


def test_a_student_can_start_from_a_teacher_whose_weights_are_all_packed() -> None:
    teacher, student = nn.Linear(64, 64, bias=False), nn.Linear(64, 64, bias=False)
    bank = TeacherBank(student, ["a"], forward_stateless, precision="int8")
    bank.load("a", reference_of(teacher), (0, 1))
    bank.copy_to_student("a")
    torch.testing.assert_close(student.weight, teacher.weight, atol=0.01, rtol=0)


class Carried(NamedTuple):
    """A state with named fields."""

    hidden: Tensor
    cell: Tensor


def test_a_hook_may_belong_to_what_cannot_be_copied(tmp_path: Path) -> None:
    with (tmp_path / "log").open("w") as log:
        student = nn.Linear(3, 4)
        student.register_forward_hook(lambda *_: None)
        student.register_forward_hook(Recorder(log).record)
        TeacherBank(student, ["a"], forward_stateless).runner.dry_run(torch.ones(2, 3), "a")
        assert log.tell() == 0, "nor is a teacher recorded"
        student(torch.ones(2, 3))
        assert log.tell() > 0


def test_a_hook_may_belong_to_a_module_around_the_model() -> None:
    trainer = nn.Module()
    trainer.lock, trainer.net, trainer.seen = threading.Lock(), nn.Linear(3, 4), []
    trainer.keep = types.MethodType(lambda trainer, *_: trainer.seen.append(1), trainer)
    trainer.net.register_forward_hook(trainer.keep)
    TeacherBank(trainer.net, ["a"], forward_stateless).runner.dry_run(torch.ones(2, 3), "a")
    assert not trainer.seen
    trainer.net(torch.ones(2, 3))
    assert trainer.seen


class Recorder:
    """Something that a script might use for logging."""

    def __init__(self, log: TextIO) -> None:
        self.log = log

    def record(self, _module: nn.Module, _inputs: Any, output: Tensor) -> None:
        self.log.write(f"{output.sum().item()}\n")


class Merged(nn.Module):
    """Low-rank adaptation as in loralib: in eval mode, the update is already merged into the weight."""

    def __init__(self) -> None:
        super().__init__()
        self.weight, self.update = nn.Parameter(torch.randn(4, 3)), nn.Parameter(torch.randn(4, 3))
        self.is_merged = False

    def train(self, mode: bool = True) -> Merged:
        if self.is_merged == mode:
            self.weight.data += -self.update if mode else self.update
            self.is_merged = not mode
        return super().train(mode)

    def forward(self, inputs: Tensor) -> Tensor:
        return functional.linear(inputs, self.weight if self.is_merged else self.weight + self.update)


def test_a_frozen_part_that_two_modules_share_stays_frozen() -> None:
    backbone = nn.BatchNorm1d(3)
    model = nn.ModuleDict({"backbone": backbone, "head": nn.Sequential(backbone, nn.Linear(3, 4))})
    backbone.eval()
    with in_training_mode(model):
        assert backbone.training
    assert not backbone.training and model["head"].training


def test_weights_that_are_merged_in_eval_mode_are_loaded_and_copied_unmerged() -> None:
    student, peer, inputs = Merged(), Merged(), torch.ones(2, 3)
    bank = TeacherBank(student, ["a"], forward_stateless)
    bank.runner.dry_run(inputs, "a")
    bank.load("a", reference_of(peer), (0, 1))
    expected = peer(inputs)
    torch.testing.assert_close(bank.runner.predict(inputs, ["a"])["a"], expected, rtol=1e-2, atol=1e-2)
    bank.copy_to_student("a")
    torch.testing.assert_close(student(inputs), expected, rtol=1e-2, atol=1e-2)


def test_states_are_mapped_through_their_containers() -> None:
    named = map_tensors(lambda tensor: tensor * 2, Carried(torch.ones(2), torch.zeros(1)))
    assert isinstance(named, Carried) and torch.equal(named.hidden, torch.full((2,), 2.0))
    state = {"h": (torch.ones(2), [torch.zeros(1)]), "n": 3, "none": None}
    doubled = map_tensors(lambda tensor: tensor * 2, state)
    assert torch.equal(doubled["h"][0], torch.full((2,), 2.0))
    assert isinstance(doubled["h"], tuple) and isinstance(doubled["h"][1], list)
    assert doubled["n"] == 3 and doubled["none"] is None


def test_unsigned_indices_are_checked_like_others() -> None:
    model = nn.Linear(3, 4)
    model.register_buffer("order", torch.tensor([2, 0, 1], dtype=torch.uint16))
    bank = TeacherBank(model, ["a"], forward_stateless)
    bank.check("a", reference_of(model, 1))
    assert bank.counters() == []
    other = copy.deepcopy(model)
    other.order = torch.tensor([2, 0, 9], dtype=torch.uint16)
    with pytest.raises(MalformedError, match="'order' has values"):
        bank.check("a", reference_of(other, 1))


def test_a_numeric_site_name_does_not_read_as_a_value(monkeypatch: pytest.MonkeyPatch) -> None:
    bank = TeacherBank(nn.Linear(2, 2), ["0"], forward_stateless, on_host=True)
    monkeypatch.setattr("p2pcodistill.core.teachers.bank.has_free_memory", lambda *_: False)
    with pytest.raises(ConfigError, match="the model of site 0 on cpu"):
        bank.models(["0"])
