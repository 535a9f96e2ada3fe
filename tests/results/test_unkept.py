"""`finish` discards no trained weights, waits for a disk that fails, and the last screen says what has become of them."""

import copy
import errno
import math
import os
import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest
from results.test_kept_model import FILE, MODEL_BYTES, Site, build

from p2pcodistill import load_weights
from p2pcodistill.assembly.state import SiteState, read_state
from p2pcodistill.core.run_state import RunState
from p2pcodistill.core.telemetry.records import to_record
from p2pcodistill.core.telemetry.training_events import LoopEnded, WarningWithdrawn, WorkerWarned
from p2pcodistill.report.unkept import missing_steps_lines, set_aside_lines
from p2pcodistill.results import kept, weights
from p2pcodistill.results.events import ModelNotSaved, ModelSaved, WeightsSetAside
from p2pcodistill.results.writing import earlier_results

INTERRUPTED, REPLACED = "interrupted-model.safetensors", "replaced-model.safetensors"


def value_in(file):
    return load_weights(build(), file).head.weight[0, 0].item()


def files_in(folder):
    return {str(each.relative_to(folder)): value_in(each) for each in folder.rglob("*.safetensors")}


def screen(site, folder):
    state = SiteState()
    for event in site.exchange.events:
        state.update(to_record(event))
    return "\n".join([*set_aside_lines(folder, state), *missing_steps_lines(state)])


def end_in(error, end):
    try:
        raise error
    except type(error):
        end()


@pytest.mark.parametrize("call", ["finish", "close"])
@pytest.mark.parametrize("error", [MemoryError(), SystemExit(0)])
def test_only_the_newest_sound_weights_of_failed_launches_stay(tmp_path, call, error):
    for value in (1.0, 2.0, math.nan):
        site = Site(tmp_path, num_steps=9).train(value)
        end_in(error, getattr(site.codistiller, call))
        assert (INTERRUPTED if value < 3 else "could not be saved") in screen(site, tmp_path)
    end_in(error, getattr(Site(tmp_path, num_steps=9).codistiller, call))  # it has trained nothing
    assert files_in(tmp_path) == {INTERRUPTED: 2}


def test_a_script_that_trains_on_after_a_refused_finish_loses_nothing_either(tmp_path):
    site = Site(tmp_path, num_steps=2).train(1.0)
    end_in(MemoryError(), site.finish)
    site.train(2.0).finish()
    assert files_in(tmp_path) == {INTERRUPTED: 2}


def test_the_end_of_the_data_is_no_error(tmp_path):
    site = Site(tmp_path, num_steps=9).train()
    end_in(StopIteration(), site.finish)
    assert site.codistiller.ending.is_finished and files_in(tmp_path) == {FILE: 2}


def test_an_exit_after_an_early_finish_changes_nothing(tmp_path):
    site, told = Site(tmp_path, num_steps=9).train().finish(), []
    site.codistiller.ending.subscribe_to_states(told.append)
    end_in(SystemExit(0), site.finish)
    end_in(SystemExit(0), site.codistiller.close)
    assert {*told} == {RunState.FINISHED} and files_in(tmp_path) == {FILE: 2}


def test_an_exception_within_finish_leaves_the_weights(tmp_path, monkeypatch):
    def interrupt(*_, **__):
        raise KeyboardInterrupt

    site = Site(tmp_path, num_steps=1).train()
    monkeypatch.setattr(site.codistiller._collaboration, "publish_last", interrupt)
    with pytest.raises(KeyboardInterrupt):
        site.finish()
    assert files_in(tmp_path) == {INTERRUPTED: 2}


@pytest.mark.parametrize("checkpoint", ["none", "earlier", "at the stop"])
def test_a_stop_saves_what_no_training_checkpoint_has(tmp_path, checkpoint):
    site = Site(tmp_path, num_steps=9).train(1.0)
    if checkpoint == "earlier":
        site.codistiller.state_dict()
    site.exchange.stop_requested = True
    site.train(2.0)
    if checkpoint == "at the stop":
        site.codistiller.state_dict()
    site.finish()
    assert files_in(tmp_path) == ({} if checkpoint == "at the stop" else {INTERRUPTED: 2})


def test_each_training_that_an_earlier_result_replaces_is_saved(tmp_path):
    first = Site(tmp_path, num_steps=2).train(1.0)
    state = copy.deepcopy(first.codistiller.state_dict())
    first.train(2.0).finish()
    for value in (2.0, 3.0, 4.0):  # the first comes out as before
        again = Site(tmp_path, num_steps=2)
        again.codistiller.load_state_dict(state)
        assert (again.train(value).finish().model.head.weight == 2).all()
        assert (REPLACED in screen(again, tmp_path)) == (value > 2)
    assert files_in(tmp_path) == {FILE: 2, REPLACED: 4, f"earlier-results/1/{REPLACED}": 3}
    assert tmp_path / REPLACED in earlier_results(tmp_path)


@pytest.mark.parametrize(
    ("length", "told"),
    [
        ({"num_steps": 8}, "6 steps are missing"),
        ({"num_steps": 2}, ""),
        ({}, ""),
        ({"num_tokens": 50}, "about 3"),
    ],
)
def test_the_screen_counts_the_missing_steps(tmp_path, length, told):
    site = Site(tmp_path, **length)
    site.codistiller.write_retries.patience_s = 1
    for _ in range(2):
        site.codistiller.step(num_tokens=10)
    site.finish().codistiller.close()
    assert told in screen(site, tmp_path) if told else not screen(site, tmp_path)
    assert len(site.said(LoopEnded)) == 1


class Disk:
    """It is full for so many pauses of the site."""

    def __init__(self, monkeypatch, num_full, fault="room"):
        self.num_pauses, sync = 0, weights.sync

        def fail(path):
            if self.num_pauses < num_full:
                raise OSError(errno.EDQUOT, os.strerror(errno.EDQUOT))
            sync(path)

        monkeypatch.setattr(kept, "atexit", SimpleNamespace(register=id, unregister=id))
        monkeypatch.setattr(kept, "_WAITING", {})
        if fault == "room":
            free = lambda _: SimpleNamespace(free=9 * MODEL_BYTES * (self.num_pauses >= num_full))  # noqa: E731
            monkeypatch.setattr(shutil, "disk_usage", free)
        else:
            monkeypatch.setattr(weights, "sync", fail)

    def sleep(self, _):
        self.num_pauses += 1

    def site(self, folder):
        site = Site(folder, sleep=self.sleep)
        site.codistiller.write_retries.patience_s = 20
        return site.train()


@pytest.mark.parametrize("fault", ["room", "quota"])
def test_the_result_is_written_once_the_disk_takes_it(tmp_path, monkeypatch, fault):
    site = (disk := Disk(monkeypatch, 3, fault)).site(tmp_path).finish()
    (warned,), (withdrawn,) = site.said(WorkerWarned), site.said(WarningWithdrawn)
    assert FILE in warned.why and withdrawn.why == warned.why and disk.num_pauses == 3
    assert site.said(ModelSaved) and not site.said(ModelNotSaved) and files_in(tmp_path) == {FILE: 2}


@pytest.mark.parametrize("is_stopped", [False, True])
def test_a_disk_that_stays_full_is_only_awaited_once_and_not_after_a_stop(tmp_path, monkeypatch, is_stopped):
    site = (disk := Disk(monkeypatch, math.inf)).site(tmp_path)
    site.exchange.stop_requested = is_stopped
    site.codistiller.write_retries.await_disk_space(tmp_path / "trainer/checkpoints", 1)
    site.finish().codistiller.kept.save_deferred()
    assert disk.num_pauses == (0 if is_stopped else 10) and site.said(ModelNotSaved)


def test_a_stored_log_with_these_events_opens():
    state = read_state(Path(__file__).with_name("stored-unkept.jsonl"))
    assert state.set_aside == WeightsSetAside(30, f"/runs/run-a/{REPLACED}", "replaced")
    assert state.loop_ended == LoopEnded(30, 0.15)
