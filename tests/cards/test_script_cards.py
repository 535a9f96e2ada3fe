"""What the members learn of each other's scripts, at real nodes in a line whose scripts need no PyTorch."""

from __future__ import annotations

import asyncio
import math
import random
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from core.node.worlds import IDENTITIES, KEYS
from helpers.patience import GENEROUS_S
from helpers.ports import free_ports

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.assembly.node import FEATURES
from p2pcodistill.assembly.script import ignored_keys
from p2pcodistill.cards import notices
from p2pcodistill.cards import service as cards
from p2pcodistill.cards.card import Card, read_card
from p2pcodistill.cards.config import FIELDS
from p2pcodistill.core.config.strict import parse_model
from p2pcodistill.core.gossip.events import KeepStatement
from p2pcodistill.core.group.program import digest_script
from p2pcodistill.core.node import process
from p2pcodistill.core.node.process import Node
from p2pcodistill.core.node.workers import supervise
from p2pcodistill.core.node.workers.traceback_type import exception_in
from p2pcodistill.core.run_state import RunState
from p2pcodistill.core.telemetry.training_events import Evaluated, TrainingStarted
from p2pcodistill.errors import CrashLoopError
from p2pcodistill.report.federation import read_overview
from p2pcodistill.report.site_run import read_site_run
from p2pcodistill.results.events import ModelTested

NAMES = ("berlin", "tokyo", "lima")
FRAMES = 'Traceback (most recent call last):\n  File "t.py", line 1, in <module>\n    f()\n'


@pytest.fixture(autouse=True)
def quick_cards(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(process, "keep_freed_buffers", lambda: None)
    monkeypatch.setattr(
        supervise.Supervisor, "_state_at_exit", lambda *_: RunState.TRAINED
    )  # no script joins
    monkeypatch.setattr(cards, "MIN_INTERVAL_S", 0.05)
    monkeypatch.setattr(cards, "INTERVAL_PER_MEMBER_S", 0.0)
    monkeypatch.setattr(cards, "DELIVERY_TIMEOUT_S", GENEROUS_S)


def nodes_in(folder: Path, of_lima: str = "", **keys: Any) -> list[Any]:
    """A script runs until there is a file with its site's name."""
    addresses = {name: f"tcp://127.0.0.1:{port}" for name, port in zip(NAMES, free_ports(3), strict=True)}
    script = "import os, sys, time\nwhile not os.path.exists(sys.argv[1]): time.sleep(0.05)\n"
    nodes = []
    for name in NAMES:
        IDENTITIES[name].save(folder / f"{name}.key")
        (folder / f"{name}.py").write_text(of_lima if name == "lima" and of_lima else script)
        peers = [
            {"name": of, "public_identity": str(KEYS[of]), "address": addresses[of]}
            for of in NAMES
            if of != name
        ]
        table = {
            "name": name,
            "listen": addresses[name],
            "peers": peers,
            "members": [*NAMES],
            "topology": "line:3",
        }
        group = {"script": f"{name}.py", "script_arguments": [str(folder / name)], "max_restarts": 0}
        config = parse_model(
            NodeConfig, table | {"group": group, "cards": {"fields": [*FIELDS]}} | keys, source=""
        )
        nodes.append(Node(config, base_folder=folder, features=FEATURES))
    return nodes


async def until(holds: Any) -> None:
    while not holds():  # noqa: ASYNC110
        await asyncio.sleep(0.05)


async def test_a_distant_member_learns_of_a_crash_but_not_its_message(tmp_path: Path) -> None:
    berlin, tokyo, lima = nodes_in(tmp_path, "raise KeyError('Jane Roe')")
    async with asyncio.timeout(2 * GENEROUS_S), asyncio.TaskGroup() as tasks:
        others = [tasks.create_task(node.run()) for node in (berlin, tokyo)]
        with pytest.raises(CrashLoopError, match="Jane Roe"):
            await lima.run()
        await until(lambda: "failure lima" in berlin.state.notices)
        await until(lambda: read_overview(berlin.run_folder, berlin.state).members[2].failure)
        for task in others:
            task.cancel()
    overview = read_overview(berlin.run_folder, berlin.state)
    assert "lima has not finished: failed at step 0 with KeyError" in overview.problems
    assert set(berlin.state.notices) == {"failure lima", "script lima"} and "at lima" in overview.scripts
    assert not any(b"Jane" in path.read_bytes() for path in tokyo.run_folder.rglob("*") if path.is_file())


async def test_a_node_stays_for_the_figures_of_a_member_beyond_its_neighbours(tmp_path: Path) -> None:
    berlin, _, lima = nodes = nodes_in(tmp_path, training={"learning_rate": 0.01, "seed": 3})
    async with asyncio.timeout(2 * GENEROUS_S), asyncio.TaskGroup() as tasks:
        for node in nodes:
            tasks.create_task(node.run())
        await until(
            lambda: berlin.state.site and read_overview(berlin.run_folder, berlin.state).members[2].card
        )
        for name in NAMES[:2]:
            (tmp_path / name).touch()
        await until(lambda: berlin.state.figures_awaited)
        lima._events.write(ModelTested("own", "lima", "", 60, {"auc": 0.75}))
        (tmp_path / "lima").touch()
    assert read_overview(berlin.run_folder, berlin.state).model_table.rows[0].value("lima", "auc") == 0.75

    assert "ignores training.learning_rate," in lima.warning
    run = read_site_run(lima.run_folder, "run")
    assert "learning_rate" not in run.configuration_text + "".join(run.settings)
    assert (run.settings["training.seed"], run.settings["script_digest"]) == ("3", lima.state.script_digest)


@pytest.mark.parametrize("num_rows", [49, 50])
async def test_a_long_baseline_is_awaited_if_it_will_be_told_and_leaves_time_for_the_others(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, num_rows: int
) -> None:
    berlin, tokyo, lima = nodes_in(tmp_path)
    clock = SimpleNamespace(time=time.time, monotonic=lambda: 0.0)
    monkeypatch.setattr(cards, "time", clock)
    monkeypatch.setattr(cards, "OLD_CARD_S", math.inf)
    monkeypatch.setattr(process, "ending_of", lambda _: SimpleNamespace(is_fault=False))  # nobody trains here

    def seen_at(node: Any, index: int) -> Any:
        return node.state.site and read_overview(node.run_folder, node.state).members[index].card

    async def baseline(report: Any, _stop: Any) -> None:
        clock.monotonic = lambda: 3600.0
        report(TrainingStarted(9, 9, 10, 1, "cpu", "float32"))
        report(Evaluated(9, 0.5, 0, {"num_rows": num_rows}))
        await until(lambda: (card := seen_at(lima, 0)) and card.progress.step == 9)
        assert bool(seen_at(lima, 0).is_pending) == (num_rows == 50)
        (tmp_path / "tokyo").touch()

    async def with_a_slow_disk(action: Any, perform: Any = berlin._site.perform) -> Any:
        """The baseline ends after its card has been sent, but before that is stored."""
        if isinstance(action, KeepStatement) and read_card(action.statement).progress.step == 9:
            await until(lambda: berlin.afterwards is None)
        return await perform(action)

    monkeypatch.setattr(berlin._site, "perform", with_a_slow_disk)
    async with asyncio.timeout(2 * GENEROUS_S), asyncio.TaskGroup() as tasks:
        running = [*map(tasks.create_task, (berlin.run(baseline), tokyo.run(), lima.run()))]
        await until(lambda: seen_at(berlin, 2))
        (tmp_path / "berlin").touch()
        await until(lambda: berlin.state.figures_awaited or running[0].done())
        assert berlin.state.figures_awaited
        (tmp_path / "lima").touch()


def ranked(rank: int, text: str) -> str:
    return "".join(f"[rank{rank}]: {line}\n" for line in text.splitlines())


@pytest.mark.parametrize(
    ("log", "name"),
    [
        (FRAMES + "torch.OutOfMemoryError: full", "OutOfMemoryError"),
        (FRAMES + "AssertionError\nSet HYDRA_FULL_ERROR=1", "AssertionError"),
        (FRAMES + "ValueError: bad row\nRoeError: positive", "ValueError"),
        (FRAMES + "Roe: positive\nValueError: x", None),
        (FRAMES + "KeyError: 1\n\nDuring handling:\n" + FRAMES + "f.<locals>.RowError: 2", "RowError"),
        ('  File "t.py", line 1\n    f(\n     ^\nSyntaxError: open', "SyntaxError"),
        (ranked(1, FRAMES + "KeyError: 1") + ranked(0, FRAMES + "RuntimeError: closed"), "KeyError"),
        ("ValueError: only printed", None),
    ],
    ids=range(8),
)
def test_the_type_of_an_exception_is_read_from_the_log(log: str, name: str | None) -> None:
    assert exception_in(log) == name


def test_no_message_changes_the_type() -> None:
    chance = random.Random(0)
    for _ in range(300):
        message = "".join(chance.choices(["RoeError", ": ", "\n", "\r", "  ", "[rank1]: ", ".", "é"], k=12))
        assert exception_in(f"{FRAMES}KeyError: {message}") == "KeyError"


def test_a_digest_is_of_the_code_however_it_is_saved(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("lab").mkdir()
    for name, code in {
        "lab/train": b"x = 1\n",
        "same": b"\xef\xbb\xbfx = 1\r\n",
        "other": b"x = 2\n",
    }.items():
        Path(f"{name}.py").write_bytes(code)
    assert (
        digest_script(None, "lab.train")
        == digest_script(Path("same.py"), None)
        != digest_script(Path("other.py"), None)
    )
    assert digest_script(Path("absent.py"), None) is None


def test_with_a_lead_only_its_script_counts() -> None:
    held = {"berlin": Card(script="new"), "lima": Card(script="old")}
    assert [*notices.of_others(held, "new", "berlin")] == []
    assert [notice.member for notice in notices.of_others(held, "old", "berlin")] == ["berlin"]


def test_only_keys_that_are_set_and_unread_are_warned_of() -> None:
    table = {"name": "a", "task": {"data": ["x"]}, "training": {"seed": 1, "num_steps": 5}}
    script = {"name": "a", "group": {"script": "t.py"}}
    found = [
        ignored_keys(parse_model(NodeConfig, of, source=""))
        for of in (table, script | {"task": {}}, table | script)
    ]
    assert found == [[], [], ["task.data", "training.num_steps"]]
    private = {
        "global_model": {},
        "privacy": {"epsilon": 3, "num_units": 1000, "unit": "row"},
        "training": {"num_steps": 4},
    }
    assert ignored_keys(parse_model(NodeConfig, script | private, source="")) == []
