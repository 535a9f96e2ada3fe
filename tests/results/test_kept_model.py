"""What `finish` writes, and what `load_weights` makes of it."""

import math
import os
import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from core.codistill.scripted import EACH_STEP, ScriptedExchange
from torch import nn

from p2pcodistill import load_weights
from p2pcodistill.assembly.joining import make_codistiller
from p2pcodistill.core.telemetry.training_events import Evaluated, WarningWithdrawn, WorkerWarned
from p2pcodistill.errors import ConfigError, RunFolderError
from p2pcodistill.results import kept, weights
from p2pcodistill.results.events import ModelNotSaved, ModelSaved, ResultSpec
from p2pcodistill.training.trainer import main

FILE = "kept-model.safetensors"
MODEL_BYTES = 104


def build(base=1.0):
    """Only the base is the same in each."""
    model = nn.ModuleDict({name: nn.Linear(3, 3, bias=False) for name in ("base", "head", "tied", "average")})
    model.tied.weight, model.norm = model.head.weight, nn.BatchNorm1d(3, affine=False)
    model.average.requires_grad_(False)
    model.base.weight.requires_grad_(False).copy_(base * torch.arange(9).view(3, 3) / 7)
    return model


class Site:
    def __init__(self, folder, model=None, *, is_alone=False, **options):
        self.model, self.exchange = model or build(), ScriptedExchange()
        result = ResultSpec(run_folder=folder, run="trial", site="a", is_alone=is_alone)
        self.codistiller = make_codistiller(
            self.model, EACH_STEP, exchange=self.exchange, teachers=[], result=result, **options
        )

    def train(self, value=2.0):
        self.model.head.weight.data.fill_(value)
        self.model.average.weight.data.fill_(value / 2)
        self.codistiller.step()
        return self

    def finish(self):
        self.codistiller.finish()
        return self

    def said(self, kind):
        return [event for event in self.exchange.events if isinstance(event, kind)]


def test_the_file_says_what_it_is_and_holds_what_has_changed(tmp_path):
    site = Site(tmp_path).train().finish().train(3.0).finish()
    file = weights.WeightsFile(tmp_path / FILE)
    assert (file.header.kind, file.header.run, file.header.steps) == ("kept", "trial", {"a": 2})
    assert [name for name in file.names if "norm" not in name] == ["average.weight", "head.weight"]
    torch.testing.assert_close(load_weights(build(), tmp_path).state_dict(), site.model.state_dict())
    assert (load_weights(build(), tmp_path / "earlier-results/1").head.weight == 2).all()


def test_a_script_that_skips_its_training_leaves_the_result_as_it_is(tmp_path):
    Site(tmp_path).finish()
    assert weights.WeightsFile(tmp_path / FILE).header.steps == {"a": 0}
    Site(tmp_path).train().finish()
    assert not Site(tmp_path).finish().said(ModelNotSaved)
    assert (load_weights(build(), tmp_path).head.weight == 2).all()


def test_a_stored_file_loads_into_a_cast_and_compiled_model():
    model = build().bfloat16().eval()
    model["head"] = torch.compile(model.head, backend="eager")
    load_weights(torch.compile(model, backend="eager"), Path(__file__).with_name("stored-kept.safetensors"))
    assert (model.head.weight == 2).all() and (model.average.weight == 1).all() and not model.training


def test_what_has_changed_before_a_restart_is_in_the_file(tmp_path):
    first = Site(tmp_path).train()
    again = Site(tmp_path, first.model)
    again.codistiller.load_state_dict(first.codistiller.state_dict())
    again.finish()
    assert (load_weights(build(), tmp_path).average.weight == 1).all()


@pytest.mark.parametrize(
    ("make", "words"),
    [
        (lambda: nn.Sequential(nn.ModuleDict({"net": build()})), "its submodule '0.net'"),
        (lambda: build().norm, "has this one as 'norm'"),
        (lambda: build(base=1.1), "frozen 'base.weight'"),
        (lambda: nn.ModuleDict({**build(), "norm": nn.Identity()}), "has no 'norm.num_batches"),
        (lambda: nn.ModuleDict({**build(), "tied": nn.Linear(3, 4, bias=False)}), r"\[4, 3\] in the model"),
        (lambda: nn.ModuleDict({**build(), "more": nn.PReLU()}), "has no 'more.weight'"),
    ],
)
def test_a_model_that_does_not_fit_is_refused_and_left_alone(tmp_path, make, words):
    Site(tmp_path).train().finish()
    model = make()
    before = {name: each.clone() for name, each in model.state_dict().items()}
    with pytest.raises(ConfigError, match=words):
        load_weights(model, tmp_path)
    torch.testing.assert_close(model.state_dict(), before)


@pytest.mark.parametrize("other", ["base", "head"])
def test_weights_that_only_the_model_ties_are_refused(tmp_path, other):
    Site(tmp_path).train().finish()
    model = build()
    model.average.weight = model[other].weight
    with pytest.raises(ConfigError, match=f"ties .*'{other}.weight'"):
        load_weights(model, tmp_path)


def test_missing_and_damaged_files_are_named(tmp_path):
    Site(tmp_path).train().finish()
    with pytest.raises(RunFolderError, match="--baseline"):
        load_weights(build(), tmp_path, "alone")
    with pytest.raises(ConfigError, match="'consensus'"):
        load_weights(build(), tmp_path, "best")
    with pytest.raises(ConfigError, match="not in memory"):
        load_weights(build().to("meta"), tmp_path)
    (tmp_path / FILE).write_bytes((tmp_path / FILE).read_bytes()[:-1])
    with pytest.raises(RunFolderError, match="damaged"):
        load_weights(build(), tmp_path)


@pytest.mark.parametrize("mishap", ["diverged", "No space", "room", "device"])
def test_a_mishap_leaves_the_earlier_file_and_lets_the_script_go_on(tmp_path, monkeypatch, mishap):
    def fail(_path):
        raise OSError("No space left on device")

    site = Site(tmp_path).train().finish()
    earlier = (tmp_path / FILE).read_bytes()
    patches = {
        "No space": (weights, "sync", fail),
        "room": (shutil, "disk_usage", lambda _: SimpleNamespace(free=150)),
        "device": (weights, "bytes_of", lambda each: each.to("no device")),
    }
    if mishap in patches:
        monkeypatch.setattr(*patches[mishap])
    site.train(3.0 if mishap in patches else math.nan).finish()
    assert [each.read_bytes() for each in tmp_path.rglob("*") if each.is_file()] == [earlier]
    assert mishap in site.said(WorkerWarned)[-1].why
    assert site.said(ModelNotSaved)[-1].has_diverged == (mishap == "diverged")
    monkeypatch.undo()
    with pytest.raises(RunFolderError, match=f"earlier-results/1/{FILE}"):
        load_weights(build(), tmp_path)
    site.train(4.0).finish()
    assert (load_weights(build(), tmp_path / "earlier-results/1" / FILE).head.weight == 2).all()
    assert (load_weights(build(), tmp_path).head.weight == 4).all()


@pytest.mark.parametrize("is_there", [False, True])
def test_a_job_that_cannot_write_to_the_run_folder_was_never_to_write_a_result(
    tmp_path, monkeypatch, is_there
):
    folder, access = tmp_path / "run", os.access
    if is_there:  # root may write anywhere
        folder.mkdir()
        monkeypatch.setattr(os, "access", lambda path, mode: access(path, mode) and path != folder)
    (unsaved,) = Site(folder).train().finish().said(ModelNotSaved)
    assert unsaved.is_unwritable and not unsaved.may_follow


def limit_disk(monkeypatch, folder, num_bytes):
    def usage(_):
        used = sum(weight_bytes(each) for each in folder.rglob("*") if each.is_file())
        return SimpleNamespace(free=num_bytes - used)

    def weight_bytes(path):
        data = path.read_bytes()
        return len(data) - (8 + int.from_bytes(data[:8], "little") if path.suffix else 0)

    monkeypatch.setattr(shutil, "disk_usage", usage)


@pytest.mark.parametrize("has_memory", [True, False])
@pytest.mark.parametrize("script", ["ends", "closes", "saves", "loads other weights", "was killed before"])
def test_a_file_that_only_fits_once_is_written_at_the_exit(tmp_path, monkeypatch, script, has_memory):
    at_exit = []
    monkeypatch.setattr(kept, "atexit", SimpleNamespace(register=at_exit.append, unregister=lambda _: None))
    monkeypatch.setattr(kept, "spare_bytes", lambda: 1e9 * has_memory)
    limit_disk(monkeypatch, tmp_path, 1.7 * MODEL_BYTES)
    if script == "was killed before":
        (tmp_path / ".kept-model.part").mkdir()
        (tmp_path / ".kept-model.part/unfinished").write_bytes(bytes(MODEL_BYTES))
    site = Site(tmp_path).train().finish()
    if script == "closes":
        site.codistiller.close()
    assert not [*tmp_path.iterdir()] and site.said(ModelNotSaved)[-1].may_follow
    if script == "saves":
        (tmp_path / "own").write_bytes(bytes(MODEL_BYTES))
    if script == "loads other weights":
        site.model.head.weight.data[0, 0] = 7
    (save,) = at_exit
    save()
    if why := {"saves": "room", "loads other weights": "" if has_memory else "changed the weights"}.get(
        script
    ):
        assert why in site.said(ModelNotSaved)[-1].why and not (tmp_path / FILE).exists()
    else:
        assert (load_weights(build(), tmp_path).head.weight == 2).all()
        assert site.said(ModelSaved) and site.said(WarningWithdrawn)


def test_the_built_in_trainer_writes_it_too_although_it_runs_no_exit_functions(tmp_path, monkeypatch):
    found = []
    monkeypatch.setattr(kept, "_WAITING", {})
    monkeypatch.setattr(main, "collect_rarely", lambda: None)
    monkeypatch.setattr(main, "os", SimpleNamespace(_exit=lambda _: found.extend(tmp_path.iterdir())))
    limit_disk(monkeypatch, tmp_path, 1.7 * MODEL_BYTES)
    assert Site(tmp_path).train().finish().said(ModelNotSaved)
    main.run_and_exit(lambda: 0)
    assert found == [tmp_path / FILE]


def test_a_restart_that_ends_with_the_same_model_needs_no_room(tmp_path, monkeypatch):
    Site(tmp_path).train().finish()
    again = Site(tmp_path).train()
    limit_disk(monkeypatch, tmp_path, MODEL_BYTES)
    assert again.finish().said(ModelSaved)
    assert [*tmp_path.iterdir()] == [tmp_path / FILE]


def test_the_last_figure_is_that_of_the_file_whatever_the_script_loads_later(tmp_path):
    site = Site(tmp_path).train()
    site.codistiller.log(val_loss=0.5)
    site.finish().model.head.weight.data.fill_(7)
    site.codistiller.log(val_loss=0.3)
    site.codistiller.close()
    assert site.said(Evaluated)[-1].val_loss == 0.5 and "after finish()" in site.said(WorkerWarned)[-1].why


def test_a_figure_from_before_other_running_statistics_is_not_that_of_the_file(tmp_path):
    site = Site(tmp_path).train()
    site.codistiller.log(val_loss=0.5)
    site.model.norm(torch.eye(3))
    site.finish().codistiller.close()
    assert site.said(Evaluated)[-1].is_outdated


@pytest.mark.parametrize("dtype", [torch.float32, torch.bool])
def test_a_large_mask_whose_entries_have_only_moved_is_in_the_file(tmp_path, dtype):
    model, other = build(), build()
    for each in (model, other):
        each.register_buffer("mask", torch.eye(512).to(dtype))
    site = Site(tmp_path, model).train()
    model.mask.copy_(model.mask.flip(1))
    site.finish()
    assert load_weights(other, tmp_path).mask.equal(model.mask)


@pytest.mark.filterwarnings("ignore:.*torch.jit.script")
@pytest.mark.parametrize("convert", [getattr(torch.jit, "script", None), torch.fx.symbolic_trace])
def test_a_scripted_or_traced_model_is_put_back_after_its_test(tmp_path, convert):
    if convert is None:
        pytest.skip("this torch makes no TorchScript")

    def test(model):
        size = model(torch.eye(3)).sum()
        if convert is torch.fx.symbolic_trace:
            rows, norm, _ = model.graph.nodes
            norm.replace_all_uses_with(rows)
            model.recompile()
        model.double()
        return {"size": size}, 3

    (model := convert(nn.Sequential(nn.BatchNorm1d(3))))(torch.eye(3))
    (tested,) = Site(tmp_path, model, test=test).finish().codistiller.tested
    assert model.eval()(torch.eye(3)).sum() == tested.figures["size"]


def test_updates_after_the_file_are_told(tmp_path):
    site = Site(tmp_path).train().finish().train(3.0)
    site.codistiller.close()
    assert "lacks the updates" in site.said(WorkerWarned)[-1].why


def test_the_folder_of_a_simulation_is_refused_with_those_of_its_sites(tmp_path: Path) -> None:
    (site := tmp_path / "averaged-seed0" / "big").mkdir(parents=True)
    (site / "kept-model.safetensors").touch()
    with pytest.raises(RunFolderError, match="such as 'averaged-seed0/big'"):
        load_weights(build(), tmp_path)
