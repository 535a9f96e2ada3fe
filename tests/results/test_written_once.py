"""No launch overwrites a result, and only a run that has reached its end has one."""

import copy
import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from results.test_kept_model import FILE, Site, build
from safetensors.torch import save_file
from torch import nn

from p2pcodistill import load_weights
from p2pcodistill.core.run_state import RunState
from p2pcodistill.errors import ConfigError, RunFolderError
from p2pcodistill.results.events import ModelSaved, WeightsSetAside
from p2pcodistill.results.writing import earlier_results, write_result


def saving(value, **metadata):
    def write(path):
        path.mkdir()
        save_file({"weight": torch.tensor([value])}, path / "model.safetensors", metadata)
        (path / "README.md").write_text(repr(metadata))

    return write


def names(folder):
    return sorted(str(each.relative_to(folder)) for each in earlier_results(folder))


def test_the_same_model_stays_and_another_takes_along_what_was_made_from_it(tmp_path):
    assert write_result(tmp_path / "model", saving(1, a="1", b="2", c="3"))
    write_result(tmp_path / "own-model", saving(5))
    (tmp_path / "model/notes.txt").touch()
    assert not write_result(tmp_path / "model", saving(1, c="3", b="2", a="1")) and not names(tmp_path)
    assert write_result(tmp_path / "model", saving(2))
    assert names(tmp_path) == ["earlier-results/1/model", "earlier-results/1/own-model"]
    assert (tmp_path / "earlier-results/1/model/notes.txt").exists()


def test_a_failure_to_write_leaves_the_result_in_its_place(tmp_path):
    write_result(tmp_path / "model", saving(1))
    with pytest.raises(FileNotFoundError):
        write_result(tmp_path / "model", Path.read_bytes)
    assert [each.name for each in tmp_path.iterdir()] == ["model"]


def test_a_launch_that_passes_through_a_draft_to_the_same_result_leaves_no_copy(tmp_path):
    for _ in range(2):
        is_draft = write_result(tmp_path / "model", saving(1))
        write_result(tmp_path / "model", saving(2), replaces_draft=is_draft)
        if not (tmp_path / "own-model").exists():
            write_result(tmp_path / "own-model", saving(5))
        assert not names(tmp_path)


def test_a_training_is_refused_if_its_result_would_not_fit_beside_the_last(tmp_path, monkeypatch):
    Site(tmp_path).train().finish()
    Site(tmp_path).train(3.0).finish()
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=200))
    with pytest.raises(RunFolderError, match=f"earlier-results/1/{FILE}.*{tmp_path.name}/{FILE}"):
        Site(tmp_path).train(4.0)


def test_a_finished_run_gives_its_result_again_and_needs_no_room(tmp_path, monkeypatch):
    first = Site(tmp_path, num_steps=5).train(1.0)
    state = copy.deepcopy(first.codistiller.state_dict())
    first.train().train().finish()
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=0))
    for num_updates in range(5):  # it stops early wherever it likes
        again = Site(tmp_path, num_steps=5)
        again.codistiller.load_state_dict(state)
        for _ in range(num_updates):
            again.train(7.0)
        assert (again.finish().model.head.weight == 2).all() and again.said(ModelSaved)
    monkeypatch.undo()
    longer = Site(tmp_path, num_steps=9)
    longer.codistiller.load_state_dict(state)
    assert (longer.train(7.0).finish().model.head.weight == 7).all()
    assert names(tmp_path) == [f"earlier-results/1/{FILE}"]


def test_buffers_that_training_has_changed_are_in_the_file(tmp_path):
    def with_buffers():
        model = build()
        for name in ("constant", "moved", "grown"):
            model.norm.register_buffer(name, torch.ones(2) / 3, persistent=False)
        return model

    site = Site(tmp_path, with_buffers()).train()
    site.model.norm.moved += 1
    site.model.norm.grown = torch.arange(5.0)
    site.model.register_buffer("made", torch.tensor(3), persistent=False)
    site.finish()
    loaded = load_weights(with_buffers(), tmp_path)
    torch.testing.assert_close(dict(loaded.named_buffers()), dict(site.model.named_buffers()))
    assert loaded.state_dict().keys() == build().state_dict().keys()


def test_a_stored_file_with_such_a_buffer_loads():
    model = nn.Linear(2, 1)
    model.register_buffer("centre", torch.zeros(2), persistent=False)
    assert load_weights(model, Path(__file__).with_name("stored-buffers.safetensors")).centre.tolist() == [
        1,
        2,
    ]


def ends_in(site, error):
    """The states that the node has been told of."""
    told = []
    site.codistiller.ending.subscribe_to_states(told.append)
    with pytest.raises(type(error)):
        try:
            raise error
        finally:
            site.finish()
    site.finish().codistiller.close()
    return told[-1]


@pytest.mark.parametrize("num_steps", [None, 2])
@pytest.mark.parametrize("error", [MemoryError(), KeyboardInterrupt(), SystemExit(0)])
def test_an_exception_before_the_end_finishes_nothing(tmp_path, error, num_steps):
    site = Site(tmp_path, num_steps=num_steps).train()
    assert ends_in(site, error) is RunState.BEGUN and not (tmp_path / FILE).exists()
    (file,), (told,) = earlier_results(tmp_path), site.said(WeightsSetAside)
    assert (told.path, told.error) == (str(file), type(error).__name__)
    assert (load_weights(build(), file).head.weight == 2).all()


def test_an_exception_after_the_declared_steps_does(tmp_path):
    assert ends_in(Site(tmp_path, num_steps=1).train(), MemoryError()) is RunState.FINISHED
    assert (tmp_path / FILE).exists()


def test_a_script_may_train_while_it_handles_an_exception(tmp_path):
    try:
        (tmp_path / "checkpoint.pt").read_bytes()
    except FileNotFoundError:
        assert Site(tmp_path).train().finish().codistiller.ending.is_finished


@pytest.mark.parametrize("length", [{"num_steps": 5}, {"num_tokens": 50}, {"num_steps": 0}])
def test_a_script_that_makes_none_of_its_steps_has_failed(tmp_path, length):
    site, told = Site(tmp_path, **length), []
    site.codistiller.ending.subscribe_to_states(told.append)
    with pytest.raises(ConfigError, match="without any step"):
        site.finish()
    site.codistiller.close()
    assert told[-1] is RunState.BEGUN and not [*tmp_path.iterdir()]


@pytest.mark.parametrize("num_steps", [None, 1])
def test_an_exit_only_ends_a_training_that_the_script_has_closed(tmp_path, num_steps):
    site, told = Site(tmp_path, num_steps=num_steps).train(), []
    site.codistiller.ending.subscribe_to_states(told.append)
    site.codistiller.close()
    assert told == [RunState.BEGUN, RunState.TRAINED]
