"""The ranks' side of `test=` and `cross_site`. The tests play the nodes, and copy the files."""

import contextlib
import copy
import itertools
import math
import re
import shutil
import sys
import weakref
from pathlib import Path

import pytest
import torch
from core.codistill.scripted import EACH_STEP, ScriptedExchange
from hypothesis import given
from hypothesis import strategies as st
from safetensors.torch import load_file
from torch import nn
from torch.nn.utils import prune

import p2pcodistill
from p2pcodistill.assembly.joining import make_codistiller
from p2pcodistill.core.distributed.full_tensors import LazyFullTensor
from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.core.telemetry.training_events import WorkerWarned
from p2pcodistill.errors import ConfigError, RefusedError
from p2pcodistill.federated.cross_site.consensus import save_consensus
from p2pcodistill.federated.cross_site.events import ConsensusSaved
from p2pcodistill.federated.cross_site.folder import (
    Arrivals,
    CrossSiteFolder,
    CrossSiteSpec,
    KeptFile,
    Offer,
    read_note,
    write_note,
)
from p2pcodistill.federated.cross_site.joining import CrossSiteTesting
from p2pcodistill.results import restoring, weights
from p2pcodistill.results.events import ModelNotTested, ModelTested, ResultSpec

AVERAGING = EACH_STEP.model_copy(update={"averaging_share": "auto", "final_average_wait_s": 0.0})
ROWS = torch.linspace(-1, 1, 24).reshape(8, 3)
STORED = Path(__file__).parent / "stored"


def network(seed=0, width=4):
    torch.manual_seed(seed)
    model = nn.Sequential(nn.Linear(3, width), nn.Tanh(), nn.BatchNorm1d(width), nn.Linear(width, 2))
    model.register_buffer("threshold", torch.zeros(()))
    return model


def score(model):
    return {"size": model(ROWS.to(model.threshold)).square().mean() + model.threshold}, len(ROWS)


def state_of(model):
    return {name: each.clone() for name, each in model.state_dict().items()}


def assert_same(first, second):
    torch.testing.assert_close(first, second, rtol=0, atol=0)


class Member:
    def __init__(self, root, name, model=None, *, members="abc", test=score, unlike=(), **options):
        self.name, self.model, self.exchange = name, model or network(), ScriptedExchange()
        self.folder = CrossSiteFolder(root / name)
        self.folder.members.mkdir(parents=True, exist_ok=True)
        spec = CrossSiteSpec(run_folder=root / name, members=tuple(members))
        self.codistiller = make_codistiller(
            self.model,
            AVERAGING,
            exchange=self.exchange,
            teachers=[{"neighbour": 1.0}],
            sleep=None,
            run="trial",
            result=ResultSpec(run_folder=root / name, run="trial", site=name),
            testing=CrossSiteTesting(name, test, spec, [*map(ModelPart.of, unlike)]),
            **options,
        )

    def train(self, num_steps=4, rate=0.1):
        torch.manual_seed(ord(self.name))
        self.model.threshold.fill_(ord(self.name) - 97)
        for _ in range(num_steps):
            self.model.zero_grad()
            (self.model(torch.randn(8, 3).to(self.model.threshold)) - 1).square().mean().backward()
            for weight in self.model.parameters():
                weight.data -= 0 if weight.grad is None else rate * weight.grad
            self.codistiller.step()
        return self

    def said(self, kind):
        return [event for event in self.exchange.events if isinstance(event, kind)]

    @property
    def cells(self):
        return {each.owner or each.kind: each.figures["size"] for each in self.codistiller.tested}


def end(*members, meanwhile=lambda: None):
    for member in members:
        member.codistiller.finish()
        assert member.codistiller.is_held
    hashes = {each.name: offer.hash for each in members if (offer := read_note(each.folder.offer, KeptFile))}
    for member in members:
        for other in members:
            if other is not member and other.name in hashes:
                shutil.copy(other.folder.file_of(other.name, hashes[other.name]), member.folder.members)
        write_note(member.folder.arrivals, Arrivals(hashes=hashes, awaited=()))
    meanwhile()
    for member in members:
        for _ in range(len(members) + 1):
            member.codistiller.poll()
        assert not member.codistiller.is_held


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_the_consensus_has_no_local_tensor_and_no_constant_and_the_script_keeps_its_model(tmp_path, dtype):
    members = [Member(tmp_path, name, network().to(dtype), local=["3.*"]).train() for name in "abc"]
    states = [state_of(each.model) for each in members]
    end(*members)
    assert len({each.folder.consensus.read_bytes() for each in members}) == 1
    names = "0.weight", "0.bias", "2.weight", "2.bias", "2.running_mean", "2.running_var"
    mean = {name: torch.stack([state[name].double() for state in states]).mean(0).to(dtype) for name in names}
    torch.testing.assert_close(load_file(members[0].folder.consensus), mean)
    for member, state in zip(members, states, strict=True):
        assert_same(state_of(member.model), state)
        assert_same(load_file(member.folder.kept), state)
        assert member.model.training and not any(
            "3.weight" in load_file(path) for path in member.folder.members.iterdir()
        )
        p2pcodistill.load_weights(member.model, tmp_path / member.name, "consensus")
        assert member.said(ConsensusSaved)[0].left_out == "'3.bias', '3.weight'" + ", 'threshold'" * (
            member.name != "a"
        )
        assert member.cells["consensus"] == score(member.model.eval())[0]["size"].item()


def test_a_layer_that_was_trained_and_then_frozen_is_in_the_consensus(tmp_path):
    members = [Member(tmp_path, name).train() for name in "ab"]
    for member in members:
        member.model[0].requires_grad_(False)
        member.train(30)
    end(*members)
    assert "0.weight" in load_file(members[0].folder.consensus)


def test_another_start_is_tested_but_left_out_as_are_ruined_and_absent_members(tmp_path):
    members = [Member(tmp_path, name, network(seed=name == "a"), members="abcde").train() for name in "abcd"]
    members[3].model[0].bias.data.fill_(math.nan)
    end(*members)
    for member in members:
        (saved,) = member.said(ConsensusSaved)
        assert (saved.members, saved.missing) == (["b", "c"], ["a", "d", "e"])
        assert weights.WeightsFile(member.folder.consensus).header.members == ("b", "c")
        assert member.cells["a"] == members[0].cells["a"] and "d" not in member.cells
        assert [each.owner for each in member.said(ModelNotTested)] == ["d", "e"]
        assert member.codistiller._cross_site.diverged() == ["d"]
    for words, member in (("another start than b", members[0]), ("not all finite", members[3])):
        assert [each for each in members if words in str(each.said(WorkerWarned))] == [member]


def turned(angle):
    """Each pair of numbers in the network's matrices is turned by this angle."""
    model = network()
    for weight in (model[0].weight, model[3].weight):
        torch.view_as_complex(weight.data.view(-1, 2)).mul_(complex(math.cos(angle), math.sin(angle)))
    return model


def test_a_chain_of_near_starts_has_one_consensus(tmp_path):
    models = {
        "a": turned(0),
        "b": turned(0),
        "c": turned(0.45),
        "d": turned(0.9),
        "e": turned(1.35),
        "f": network(2),
    }
    members = [Member(tmp_path, name, model, members="abcdef").train() for name, model in models.items()]
    starts = [member.codistiller.context.link.start for member in members]
    assert not starts[0].is_like(starts[4].tell("frame")), "its ends are not near"
    end(*members)
    assert len({each.folder.consensus.read_bytes() for each in members}) == 1
    assert members[5].said(ConsensusSaved)[0].members == [*"abcde"]


def test_a_member_whose_weights_have_changed_their_order_finds_the_same_near_starts(tmp_path):
    """As after `prune.remove`, which puts a weight behind its bias."""
    models = {"a": turned(0), "b": turned(0.3)}
    for model, sign in zip(models.values(), (1, -1), strict=True):
        model[0].bias.data.fill_(sign)
    members = [Member(tmp_path, name, model, members="ab").train() for name, model in models.items()]
    prune.remove(prune.identity(models["a"][0], "weight"), "weight")
    end(*members)
    assert [[saved.members for saved in each.said(ConsensusSaved)] for each in members] == [[["a", "b"]]] * 2


def test_no_consensus_is_saved_if_a_layer_that_only_others_have_trained_is_ruined(tmp_path):
    model = network()
    model[0].requires_grad_(False)
    a, b = Member(tmp_path, "a").train(), Member(tmp_path, "b", model).train()
    model[0].bias.data.fill_(math.nan)
    end(a, b)
    assert not a.folder.consensus.exists() and "not finite" in a.said(ModelNotTested)[0].reason


def test_another_architecture_needs_an_instance_and_other_classes_are_refused(tmp_path):
    a = Member(tmp_path, "a", unlike=[network(width=5)]).train()
    b = Member(tmp_path, "b", network(width=5)).train()
    end(a, b, Member(tmp_path, "c", classes=["yes", "no"]).train())
    assert a.cells["b"] == b.cells["b"] and not a.folder.consensus.exists()
    assert (
        "classes= is declared there" in a.said(ModelNotTested)[0].reason
        and "architecture" in b.said(ModelNotTested)[0].reason
    )


def test_a_file_in_a_type_that_pytorch_only_stores_is_left_out(tmp_path, monkeypatch):
    members = [Member(tmp_path, name).train() for name in "abc"]
    packed = LazyFullTensor.of(torch.zeros(4, dtype=torch.uint8).view(torch.float4_e2m1fn_x2))
    send = (odd := members[2].codistiller._cross_site)._send
    monkeypatch.setattr(odd, "_send", lambda sent, *rest: send(sent | {"0.bias": packed}, *rest))
    end(*members)
    assert members[0].said(ConsensusSaved)[0].missing == ["c"]
    assert "0.bias" in members[0].said(ModelNotTested)[0].reason


def test_a_file_that_the_disk_has_changed_is_left_out(tmp_path):
    members = [Member(tmp_path, name).train() for name in "abc"]

    def damage():
        (path,) = members[0].folder.members.glob("c.*")
        path.write_bytes(path.read_bytes()[:-4] + bytes(4))

    end(*members, meanwhile=damage)
    assert members[0].said(ConsensusSaved)[0].missing == ["c"] and "c" not in members[0].cells


def ruin(model):
    model[3].weight.zero_()
    model.half().train()
    raise ValueError("only one class")


@pytest.mark.parametrize(
    ("test", "reason"),
    [
        (ruin, "ValueError: only one class"),
        (lambda _: sys.exit(1), "SystemExit"),
        (lambda _: {"auc": 0.5}, "number of examples"),
        (lambda _: ({"auc": ROWS}, 8), "single number"),
        (lambda _: ({"\x1b[2J": 1}, 8), "printable"),
        (lambda _: ({"auc": 1}, 0), "0 examples"),
    ],
)
def test_a_failing_test_loses_no_model(tmp_path, test, reason):
    failing, other = Member(tmp_path, "a", members="ab", test=test).train(), Member(tmp_path, "b").train()
    state = state_of(failing.model)
    end(failing, other)
    assert_same(state_of(failing.model), state)
    assert [reason in each.reason for each in failing.said(ModelNotTested)] == [True] * 3
    assert failing.folder.consensus.read_bytes() == other.folder.consensus.read_bytes()


def fold(model):
    model[3], model[2] = nn.Linear(4, 2), nn.Identity()
    del model[1]


DESTROYERS = {
    "fold": fold,
    "merge into frozen weights": lambda model: model[0].weight.data.add_(1),
    "cast and freeze": lambda model: model.double().requires_grad_(False),
    "shrink": lambda model: setattr(model[0].weight, "data", torch.zeros(1)),
    "assign": lambda model: model.load_state_dict(state_of(model), assign=True),
    "hook": lambda model: model.register_forward_hook(lambda *_: torch.zeros(1)),
    "backward pass": lambda model: torch.enable_grad()(lambda: model(ROWS).sum().backward())(),
    "patch forward": lambda model: setattr(model[2], "forward", lambda rows: rows),
    "remove weight norm": lambda model: nn.utils.parametrize.remove_parametrizations(model[3], "weight"),
    "add weight norm": lambda model: nn.utils.parametrizations.weight_norm(model[0]),
}


def partly_frozen():
    model = network()
    model[0].requires_grad_(False)
    nn.utils.parametrizations.weight_norm(model[3])
    return model


@pytest.mark.parametrize("habit", DESTROYERS)
def test_a_test_that_reaches_the_model_by_itself_leaves_no_trace(tmp_path, habit):
    def test(_):
        assert (tmp_path / "a/kept-model.safetensors").exists()
        figures = score(model)
        DESTROYERS[habit](model)
        return figures

    def parts():
        return [
            (id(each), type(each), getattr(each, "requires_grad", None))
            for each in (*model.modules(), *model.parameters())
        ]

    a = Member(tmp_path, "a", model := partly_frozen(), test=test, published="trained").train()
    b = Member(tmp_path, "b", partly_frozen(), published="trained").train()
    state, before, num_warnings = state_of(model), parts(), len(a.said(WorkerWarned))
    gradient = model[2].weight.grad.clone()
    end(a, b)
    assert_same(state_of(model), state)
    assert_same(model[2].weight.grad, gradient)
    assert parts() == before and model.training and len(a.said(WorkerWarned)) == num_warnings
    assert a.cells == pytest.approx({name: size - 1 for name, size in b.cells.items()}, abs=1e-5)
    assert score(model.eval())[0]["size"] == a.cells["a"]


def test_what_a_test_stores_on_the_model_is_that_of_the_kept_weights(tmp_path):
    def test(model):
        model.outputs.append(size := score(model)[0]["size"].item())
        model.last, model.is_fused = size, True
        return score(model)

    a = Member(tmp_path, "a", test=test).train()
    a.model.outputs = []
    end(a, Member(tmp_path, "b").train())
    assert a.model.outputs == [a.model.last] == [a.cells["a"]] and not hasattr(a.model, "is_fused")


def test_frozen_weights_that_the_host_had_no_room_for_are_named_with_the_file(tmp_path, monkeypatch):
    monkeypatch.setattr(restoring, "spare_bytes", lambda: 0)
    member = Member(
        tmp_path, "a", partly_frozen(), test=DESTROYERS["merge into frozen weights"], published="trained"
    )
    member.train().codistiller.finish()
    assert re.search("'0.weight'.*kept-model", member.said(WorkerWarned)[-1].why)


@pytest.mark.parametrize(
    ("habit", "num_calls", "is_shown"),
    [
        ("plain", 3, True),
        ("copy", 3, True),
        ("cast copy", 5, True),
        ("tie", 3, True),
        ("average", 5, False),
        ("checkpoint", 5, False),
        ("cached", 5, False),
        ("cast", 3, True),
        ("useless own model", 5, True),
    ],
)
def test_figures_that_are_not_of_the_given_weights_are_not_shown(
    tmp_path, monkeypatch, habit, num_calls, is_shown
):
    def test(model):
        calls.append(habit)
        if habit == "checkpoint":
            model.load_state_dict(other.state_dict())
        if habit == "cast":
            model.double()
        if habit == "useless own model" and len(calls) <= 3:
            return score(other)
        scored = {"copy": copy.deepcopy(model), "cast copy": copy.deepcopy(model).double(), "average": other}
        figures = None if habit == "cached" else score(scored.get(habit, model))
        return ({"size": 1.0}, 8) if habit in ("tie", "cached") else figures

    monkeypatch.setattr("torch._dynamo.utils.counters", {"stats": {"unique_graphs": 0}})
    calls, other = [], network(seed=1).eval()
    end(a := Member(tmp_path, "a", members="ab", test=test).train(), Member(tmp_path, "b").train())
    last = {each.kind: type(each) for each in a.said((ModelTested, ModelNotTested))}
    assert [*last.values()] == [ModelTested if is_shown else ModelNotTested] * 3 and len(calls) == num_calls


@pytest.mark.parametrize("dtype", [torch.complex64, torch.complex128])
def test_the_consensus_has_complex_weights_and_moving_averages(tmp_path, dtype):
    def build():
        model = network()
        # The copies in PyTorch's `AveragedModel` still ask for a gradient.
        model[0].average = nn.Parameter(model[0].weight.clone(), requires_grad=dtype == torch.complex64)
        model[0].fourier = nn.Parameter(torch.zeros(2, dtype=dtype))
        return model

    members = [Member(tmp_path, name, build()).train(num_steps) for name, num_steps in (("a", 4), ("b", 6))]
    for number, member in zip((1, 3), members, strict=True):
        member.model[0].average.data.fill_(number)
        member.model[0].fourier.data.fill_(number * 1j)
    end(*members)
    layer = p2pcodistill.load_weights(build(), tmp_path / "a", "consensus")[0]
    assert (layer.average == 2).all() and (layer.fourier == 2j).all()
    header = weights.WeightsFile(members[0].folder.consensus).header
    assert (header.kind, header.run, header.steps) == ("consensus", "trial", {"a": 4, "b": 6})


def test_the_weights_for_the_members_are_written_once_the_disk_takes_them(tmp_path, monkeypatch):
    member, sync, failures = (
        Member(tmp_path, "a").train(),
        weights.sync,
        [OSError("No space left on device")] * 2,
    )

    def fail_twice(path):
        if "cross-site" in path.parts and failures:
            raise failures.pop()
        sync(path)

    monkeypatch.setattr(weights, "sync", fail_twice)
    vars(member.codistiller.write_retries).update(patience_s=9, _sleep=lambda _: None)
    end(member)
    assert member.folder.offer.exists() and not failures


def test_a_full_disk_loses_no_model_and_holds_nothing_up(tmp_path, monkeypatch):
    def fail(*_):
        raise OSError("No space left on device")

    monkeypatch.setattr(weights, "sync", fail)
    member = Member(tmp_path, "a").train()
    member.codistiller.finish()
    assert not member.codistiller.is_held and "a" in member.cells
    assert "No space left" in member.said(WorkerWarned)[-1].why


@pytest.mark.parametrize(
    ("resumes", "num_steps", "is_recalled"), [(True, 3, True), (True, 5, False), (False, 4, False)]
)
def test_an_interrupted_ending_keeps_its_weights_unless_the_run_is_longer_or_begins_anew(
    tmp_path, resumes, num_steps, is_recalled
):
    first = Member(tmp_path, "a", local=["3.*"]).train(1)
    state = copy.deepcopy(first.codistiller.state_dict())
    first.train(3).codistiller.finish()
    again = Member(tmp_path, "a", local=["3.*"])
    if resumes:
        again.codistiller.load_state_dict(state)
    again.train(num_steps, rate=0.2)
    assert again.folder.offer.exists() == is_recalled
    expected = state_of((first if is_recalled else again).model)
    end(again)
    assert_same(state_of(again.model), expected)
    assert (tmp_path / "a/replaced-model.safetensors").exists() == is_recalled
    (sent,) = again.folder.members.iterdir()
    assert_same(load_file(sent)["0.weight"], expected["0.weight"])


def test_sixteen_models_are_read_a_piece_at_a_time(tmp_path, monkeypatch):
    names, alive, counts, read = "abcdefghijklmnop", weakref.WeakSet(), [], weights.file_backed

    def counting(*arguments):
        whole = read(*arguments)

        def read_piece(*span):
            alive.add(piece := whole.read(*span))
            counts.append(len(alive))
            return piece

        return LazyFullTensor(whole.dtype, whole.shape, read_piece)

    members = [
        Member(tmp_path, name, members=names, test=score if name == "a" else None).train(2) for name in names
    ]
    monkeypatch.setattr(weights, "file_backed", counting)
    end(*members)
    assert len(members[0].cells) == 17 and max(counts) <= 3


def test_a_member_without_a_test_is_told_at_once(tmp_path):
    assert not Member(tmp_path, "a").said(WorkerWarned)
    (warned,) = Member(tmp_path, "b", test=None).said(WorkerWarned)
    assert "cross_site has no test=" in warned.why


def test_a_member_that_only_tests_needs_a_test_and_must_not_train(tmp_path):
    with pytest.raises(ConfigError, match="test="):
        Member(tmp_path, "x", test=None)
    with pytest.raises(ConfigError, match="only_tests"):
        Member(tmp_path, "x").train()


@pytest.mark.parametrize("seed", [0, 1])
def test_a_member_that_only_tests_is_told_if_its_frozen_layers_are_others(tmp_path, seed):
    models = {name: network(seed * (name == "x")) for name in "abx"}
    for model in models.values():
        model[0].requires_grad_(False)
    a, b, external = (Member(tmp_path, name, model) for name, model in models.items())
    end(a.train(), b.train(), external)
    assert (external.cells == a.cells) == (not seed) and not external.exchange.published
    assert any("'0.bias'" in each.why for each in external.said(WorkerWarned)) == seed


def test_a_script_without_a_node_gets_its_figures_once():
    with pytest.raises(ConfigError, match="function"):
        p2pcodistill.join(network(), test=ROWS)
    codistiller = p2pcodistill.join(network(), test=lambda model: ({"mode": model.training, "auc": None}, 3))
    codistiller.finish()
    codistiller.finish()
    (own,) = codistiller.tested
    assert (own.kind, own.num_rows, own.figures["mode"]) == ("own", 3, 0) and math.isnan(own.figures["auc"])


class StartingExchange(ScriptedExchange):
    start_path = None

    def hold_start(self, start):
        pass

    def begin_with(self, start, run_steps, *, is_awaited):
        pass


def wide_members(root, monkeypatch, **keys):
    monkeypatch.setitem(globals(), "ScriptedExchange", StartingExchange)
    monkeypatch.setitem(globals(), "AVERAGING", AVERAGING.model_copy(update=keys))
    model = network(width=256).insert(2, nn.Linear(256, 256))
    members = [Member(root, name, copy.deepcopy(model), members="ab") for name in "ab"]
    for member in members:
        member.train(rate=1e-3).codistiller.finish()
    return {member: read_note(member.folder.offer, Offer) for member in members}


def test_changes_alone_give_one_consensus_and_the_cells_of_the_saved_files(tmp_path, monkeypatch):
    offers = wide_members(tmp_path, monkeypatch, averaging_share=0.5, shares_initial_weights=True)
    hashes = {member.name: offer.hash for member, offer in offers.items()}
    for member, other in itertools.permutations(offers):
        change = offers[other].change
        shutil.copy(other.folder.file_of(other.name, change.hash, "change"), member.folder.members)
        changes = {other.name: (hashes[other.name], change.hash)}
        write_note(member.folder.arrivals, Arrivals(hashes=hashes, awaited=(), changes=changes))
        for _ in range(3):
            member.codistiller.poll()
    a, b = offers
    assert a.folder.consensus.read_bytes() == b.folder.consensus.read_bytes()
    assert_same(load_file(a.folder.kept), state_of(a.model))
    assert b.cells["a"] == pytest.approx(score(a.model.eval())[0]["size"].item(), rel=1e-3)


@pytest.mark.parametrize("keys", [{}, {"averaging_share": 0.5}])
def test_no_change_gives_away_a_start_that_the_file_keeps_at_home(tmp_path, monkeypatch, keys):
    assert [offer.change for offer in wide_members(tmp_path, monkeypatch, **keys).values()] == [None, None]


def test_the_files_of_0_8_0_give_the_same_consensus_and_the_kept_model(tmp_path):
    folder = CrossSiteFolder(shutil.copytree(STORED, tmp_path / "a"))
    files = {path.name[0]: weights.WeightsFile(path) for path in folder.members.iterdir()}
    assert (
        save_consensus(files, tmp_path / "mean").header.digest
        == weights.WeightsFile(folder.consensus).header.digest
    )
    loaded = p2pcodistill.load_weights(network(), STORED, "consensus")
    assert_same(loaded[0].weight, load_file(folder.consensus)["0.weight"])
    state = Member(tmp_path / "elsewhere", "a").train().codistiller.state_dict()
    member = Member(tmp_path, "a")
    member.codistiller.load_state_dict(state)
    member.codistiller.finish()
    assert_same(state_of(member.model), load_file(CrossSiteFolder(STORED).kept))


@given(place=st.integers(0, 1500), noise=st.binary(min_size=1, max_size=3))
def test_a_damaged_header_is_read_or_refused(tmp_path_factory, place, noise):
    data, path = CrossSiteFolder(STORED).kept.read_bytes(), tmp_path_factory.getbasetemp() / "damaged-weights"
    path.write_bytes(data[:place] + noise + data[place + len(noise) :])
    with contextlib.suppress(RefusedError):
        weights.WeightsFile(path)
