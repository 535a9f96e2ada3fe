"""`Codistiller.metrics` in each training mode on the pretended GPU: it never waits for the device or for other ranks."""

import contextlib
from unittest import mock

import pytest
from gpu.sites import NAMES
from gpu.test_strategies import NUM_STEPS, VARIANTS, WAYS, Script

from p2pcodistill.core.distributed.ranks import Ranks

TEACHER = {"teacher_weight/tokyo", "teacher_staleness_steps/tokyo", "waiting_seconds"}
KEYS = {
    "distillation": TEACHER | {"distillation_loss"},
    "averaging": TEACHER | {"averaging_steps"},
    "shared examples": TEACHER | {"distillation_loss"},
    "a global model": TEACHER | {"outer_steps"},
    "an outer optimizer": {"teacher_staleness_steps/tokyo", "waiting_seconds", "outer_steps"},
}


@contextlib.contextmanager
def without_collectives():
    names = [name for name, each in vars(Ranks).items() if callable(each) and not name.startswith("_")]
    with mock.patch.multiple(Ranks, **dict.fromkeys(names, mock.Mock(side_effect=AssertionError))):
        yield


@pytest.mark.parametrize("mode", KEYS)
def test_metrics_are_plain_numbers_that_cost_no_wait(mode, sites, gpu):
    scripts = {name: Script(sites, name, (WAYS | VARIANTS)[mode], "cuda:0") for name in NAMES}
    codistiller, history, losses = scripts["berlin"].codistiller, [], []
    for step in range(NUM_STEPS):
        sites.wait(
            lambda name: scripts[name].codistiller.is_held, lambda name: scripts[name].codistiller.poll()
        )
        for name, script in scripts.items():
            sites.step(name, script.step, is_counted=step > 0)
        gpu.waits.clear()
        with without_collectives():
            history.append(codistiller.metrics())
        assert not gpu.waits
        losses.append(codistiller.last_distillation_loss)
    assert not sites.waits_in_plain_steps
    assert all(type(value) in (int, float) for metrics in history for value in metrics.values())
    assert KEYS[mode] <= {key for metrics in history for key in metrics}
    for metrics, loss, before in zip(history[1:], losses[1:], losses, strict=False):
        if "distillation_loss" in metrics:  # the device may be a step behind
            assert metrics["distillation_loss"] in [
                float(each) for each in (loss, before) if each is not None
            ]
    events = [type(event).__name__ for event in sites.wires["berlin"].events]
    if mode == "averaging":
        assert history[-1]["averaging_steps"] == events.count("WeightsAveraged") > 0
    if "outer_steps" in KEYS[mode]:
        assert (history[0]["outer_steps"], history[-1]["outer_steps"]) == (0, 1)
