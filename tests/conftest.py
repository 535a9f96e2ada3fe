"""Settings for all tests. None of them depends on the user or the machine."""

import atexit
import gc
import logging
import os
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

import pytest
import zmq
from children.processor import hide_bfloat16
from helpers import durations, forking, isolation, patience, ports, variants
from hypothesis import HealthCheck, settings
from hypothesis.internal.conjecture import providers

from p2pcodistill.core import diagnostics

if TYPE_CHECKING:
    from core.codistill.scripted import ScriptedExchange

_ISOLATION = None if "PYTEST_XDIST_WORKER" in os.environ else isolation.Isolation()
hide_bfloat16()

# Neither a busy machine nor chance may fail a test. `--hypothesis-profile=default` draws new examples.
settings.register_profile(
    "p2pcodistill", derandomize=True, deadline=None, suppress_health_check=[HealthCheck.too_slow]
)
settings.load_profile("p2pcodistill")
# Hypothesis also draws the constants of whichever of our modules a worker has imported, which no seed controls.
providers._get_local_constants = lambda: providers._local_constants


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Iterator[None]:
    """Keep the garbage collector away from what is imported: a million objects, of which hardly any ever die."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        if "triton" in sys.modules:  # it would report its frozen objects as leaks
            atexit.register(gc.unfreeze)
        gc.set_threshold(10_000, 10)
        gc.enable()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--log-durations", metavar="FILE", help="append each test's duration to FILE")


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config: pytest.Config) -> None:
    """On Python 3.14, Hypothesis takes its own generator for garbage, as the collector overlooks frozen objects."""
    config.addinivalue_line("filterwarnings", "ignore:It looks like `register_random` was passed")
    config.pluginmanager.register(variants)
    if _ISOLATION is None:  # a worker of xdist, which reports to the first process and uses its servers
        return
    config.pluginmanager.register(_ISOLATION)
    forking.start_servers(config)
    if log := config.getoption("--log-durations"):
        config.pluginmanager.register(durations.Log(Path(log).absolute()))


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    forking.prepare(item)


def pytest_itemcollected(item: pytest.Item) -> None:
    # Those for root take no time in a run that skips them.
    is_slow = durations.is_slow(item.nodeid) or item.get_closest_marker("root")
    if is_slow and not item.get_closest_marker("smoke"):
        item.add_marker(pytest.mark.slow)
    if item.nodeid.startswith(durations.FOLDER) and not item.get_closest_marker("timeout"):
        item.add_marker(pytest.mark.timeout(2 * patience.LIMIT_S))  # their waits go by progress


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Order the files for xdist, which hands each to one worker, so that its fixtures are made once.

    Those whose selected tests take longest come first, or one of them would run alone at the end.
    """
    seconds = durations.expected_s(item.nodeid for item in items)
    items.sort(key=lambda item: -seconds[item.nodeid.partition("::")[0]])


@pytest.fixture(autouse=True, scope="module")
def _ports_of_the_file() -> Iterator[None]:
    yield
    ports.release_ports()


@pytest.fixture(autouse=True, scope="module")
def _templates_of_the_file() -> Iterator[None]:
    """Later tests would take those of `testing.sites` for processes that they have left behind."""
    yield
    if (templates := sys.modules.get("p2pcodistill.testing.templates")) is not None:
        templates.close_idle_templates()


@pytest.fixture(autouse=True)
def _fresh_warnings() -> None:
    """A real rank meets one node in its life, but a worker runs many tests."""
    diagnostics.warn.connect(None)


@pytest.fixture(autouse=True)
def _same_chance() -> None:
    """What a test draws must not depend on the files that its worker happened to run before."""
    if (torch := sys.modules.get("torch")) is not None:
        torch.default_generator.manual_seed(0)


@pytest.fixture(scope="session")
def zero_copy() -> None:
    """Start pyzmq's thread for zero-copy messages now: it starts with the first such message, and never ends."""
    with zmq.Context() as context, context.socket(zmq.PAIR) as ours, context.socket(zmq.PAIR) as theirs:
        ours.bind("inproc://zero-copy")
        theirs.connect("inproc://zero-copy")
        ours.send(bytes(2 * zmq.COPY_THRESHOLD), copy=False)
        theirs.recv()


@pytest.fixture
def exchange() -> ScriptedExchange:
    """An exchange whose answers the test sets."""
    from core.codistill.scripted import ScriptedExchange  # late: most tests need no torch

    return ScriptedExchange()


@pytest.fixture
def shared_plots(monkeypatch: pytest.MonkeyPatch) -> None:
    """A forest plot that has been drawn before is copied."""
    from helpers.shared_plots import draw_forest_once  # late: most tests need no matplotlib

    monkeypatch.setattr("p2pcodistill.training.regression.forest.draw_forest", draw_forest_once)


@pytest.fixture
def warns_of_nothing(caplog: pytest.LogCaptureFixture) -> Iterator[None]:
    """The test fails if a rank in this process warns. Without a node, it may say that it trains alone."""
    yield
    ours = (each for each in caplog.get_records("call") if each.name.startswith("p2pcodistill"))
    told = [each.getMessage() for each in ours if each.levelno >= logging.WARNING]
    assert [why for why in told if "it trains alone" not in why] == []


@pytest.fixture
def any_confidence(monkeypatch: pytest.MonkeyPatch) -> None:
    """For tests of the fit whose weak student is just the truth with smaller logits, and would hardly be taught."""
    monkeypatch.setattr("p2pcodistill.core.validation.fit.MAX_UNDERCONFIDENT_WEIGHT", 2.0)
