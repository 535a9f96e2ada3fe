"""Real node processes for integration tests: make sites, start them, follow their events, leave nothing behind."""

from __future__ import annotations

import asyncio
import os
import random
import signal
import string
import tomllib
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import psutil
import pytest
import tomli_w
from helpers.forking import leaves_of
from helpers.living import living_descendants
from helpers.patience import GENEROUS_S, while_working
from helpers.ports import free_ports

from p2pcodistill.core.group.orphans import adopt_orphans
from p2pcodistill.core.identity import Identity
from p2pcodistill.core.telemetry.records import Record
from p2pcodistill.errors import GroupError
from p2pcodistill.simulation.loopback import loopback
from p2pcodistill.simulation.processes.site_process import NODE_COMMAND
from p2pcodistill.testing.watched import WatchedSite

TINY = {
    "task": {
        "embedding_size": 8,
        "hidden_size": 16,
        "num_layers": 1,
        "window_tokens": 16,
        "max_held_out_bytes": 512,
    },
    "training": {
        "num_steps": 60,
        "batch_size": 4,
        "evaluation_interval_steps": 20,
        "checkpoint_interval_steps": 10,
        "report_interval_steps": 5,
        "precision": "float32",
    },
    "codistillation": {
        "weight": 1.0,
        "burn_in_steps": 5,
        "exchange_interval_steps": 5,
        "agreement_interval_steps": 2,
    },
    "group": {"restart_delay_s": 0.1},
}


ENDLESS = 10_000_000
"""Steps of a training that goes on until the test ends it."""
CHILDREN = Path(__file__).parents[1] / "children"
"""On `PYTHONPATH`, its `sitecustomize` changes the processes that tests start."""


def merged(*tables: dict[str, Any]) -> dict[str, Any]:
    """Nested tables merged, later ones winning."""
    result: dict[str, Any] = {}
    for table in tables:
        for key, value in table.items():
            both_tables = isinstance(value, dict) and isinstance(result.get(key), dict)
            result[key] = merged(result[key], value) if both_tables else value
    return result


class Site(WatchedSite):
    """One site of `p2pcodistill.testing`, but with a file that tests change, any command, and no help at its start."""

    def __init__(self, folder: Path, name: str, port: int, identity: Identity) -> None:
        super().__init__(name, folder / f"{name}.log", folder / "runs" / f"test-{name}")
        self.node.has_own_session = False  # it ends with all else if the tests are interrupted
        self.folder, self.port, self.identity = folder, port, identity
        self.file = folder / f"{name}.toml"

    def write(self, table: dict[str, Any]) -> None:
        self.file.write_text(tomli_w.dumps(table))

    def set(self, **tables: Any) -> None:
        """Change keys of the site's file."""
        self.write(merged(tomllib.loads(self.file.read_text()), tables))

    def set_peer(self, name: str, **keys: str | None) -> None:
        """Change what the site's file says of a peer; None takes a key out of it."""
        table = tomllib.loads(self.file.read_text())
        for peer in table["peers"]:
            if peer["name"] == name:
                for key, value in keys.items():
                    peer.pop(key, None)
                    peer |= {} if value is None else {key: value}
        self.write(table)

    async def reload(self) -> Record:
        """Have the node read its file again; what it says of that."""
        num_before = len(self.all("config-reloaded"))
        self.kill(signal.SIGHUP)
        return await self.until("config-reloaded", count=num_before + 1)

    def model_bytes(self) -> bytes:
        return (self.run_folder / "model.safetensors").read_bytes()

    async def start(self, *arguments: str, command: tuple[str, ...] = ()) -> None:
        command = command or (*NODE_COMMAND, str(self.file))
        training = tomllib.loads(self.file.read_text()).get("training", {})
        environment = dict(os.environ)
        if training.get("num_steps") == ENDLESS:
            path = os.pathsep.join(filter(None, [str(CHILDREN), os.environ.get("PYTHONPATH")]))
            environment |= {"PYTHONPATH": path, "STEP_PAUSE_S": "0.08"}
        await self.launch([*command, *arguments], environment)

    async def pause(self) -> list[psutil.Process]:
        """Wait until training has begun, and stop the ranks there (SIGSTOP); these, to be resumed."""
        await self.until("training-started")
        ranks = leaves_of(self.tree()[0])
        for rank in ranks:
            rank.suspend()
        return ranks

    async def wait(self) -> int:
        """Wait for the node to end, while it works or tells of something new; its exit status."""
        while True:
            num_records = len(self.events)
            try:
                async with while_working():
                    return await self.node.wait()
            except TimeoutError:
                if len(self.events) == num_records:
                    raise AssertionError(f"{self.name} did not end:\n{self.log()}") from None

    def kill(self, number: int = signal.SIGKILL) -> None:
        assert self.node.is_running, self.log()
        self.node.send(number)

    def tree(self) -> list[psutil.Process]:
        """The node and all its descendants."""
        assert self.node.process is not None
        return [psutil.Process(self.node.process.pid), *self.node.descendants()]

    def all(self, event: str, **fields: Any) -> list[Record]:
        """The events of that name so far whose fields have these values."""
        return [
            record
            for record in self.events
            if record["event"] == event and all(record.get(key) == value for key, value in fields.items())
        ]

    async def until(
        self, event: str, condition: Callable[[Record], bool] = lambda _: True, *, count: int = 1
    ) -> Record:
        """With patience."""
        try:
            async with while_working():
                return await super().until(event, condition, count=count)
        except TimeoutError, GroupError:
            how = "did not say" if self.node.is_running else "ended before"
            raise AssertionError(f"{self.name} {how} {event!r}:\n{self.log()}") from None

    def log(self) -> str:
        """What there is to say about a failure."""
        texts = [
            self.node.log,
            self.run_folder / "group.log",
            self.run_folder / "events.jsonl",
        ]
        return "\n".join(f"--- {path}\n{path.read_text()[-3000:]}" for path in texts if path.exists())


class Sites:
    """Makes sites that know each other, and ends whatever they left running."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.all: list[Site] = []

    def make(self, *names: str, **tables: Any) -> list[Site]:
        """Sites on loopback that list each other, with the tiny model; `tables` override it."""
        ports = free_ports(len(names))
        made = []
        for index, (name, port) in enumerate(zip(names, ports, strict=True)):
            identity = Identity.from_secrets(bytes([index + 1]) * 32, bytes([index + 101]) * 32)
            identity.save(self.folder / f"{name}.key")
            made.append(Site(self.folder, name, port, identity))
            write_text(self.folder / f"{name}.txt", seed=index)
        for site in made:
            peers = [
                {
                    "name": s.name,
                    "address": loopback(s.port),
                    "public_identity": str(s.identity.public),
                }
                for s in made
                if s is not site
            ]
            own = {
                "name": site.name,
                "run": "test",
                "listen": loopback(site.port),
                "peers": peers,
                "task": {"data": [str(self.folder / f"{site.name}.txt")]},
            }
            site.write(merged(TINY, own, tables))
        self.all += made
        return made

    @staticmethod
    async def start_together(*made: Site) -> None:
        """Start sites whose training ends soon: none of them is at the end before all others have begun."""
        for site in made:
            await site.start()
        for ranks in await asyncio.gather(*(site.pause() for site in made)):
            for rank in ranks:
                rank.resume()

    def elsewhere(self, name: str) -> Sites:
        """A folder of its own, where sites of the same names can be made; cleaned with this one."""
        folder = self.folder / name
        folder.mkdir()
        other = Sites(folder)
        other.all = self.all
        return other

    async def clean(self) -> list[psutil.Process]:
        """Kill the nodes that still run, and only them; the processes that did not go with their node."""
        for site in self.all:
            if site.node.is_running:
                site.kill()
                await site.wait()
        _, outlived = psutil.wait_procs(living_descendants("p2pcodistill"), timeout=GENEROUS_S)
        for process in outlived:
            process.kill()
        psutil.wait_procs(outlived)
        return outlived


def write_text(path: Path, *, seed: int, num_bytes: int = 40_000) -> None:
    """Text that a tiny model can learn something from: words of a seeded vocabulary."""
    rng = random.Random(seed)
    words = ["".join(rng.choices(string.ascii_lowercase, k=rng.randint(2, 7))) for _ in range(200)]
    text = ""
    while len(text) < num_bytes:
        text += " ".join(rng.choices(words, k=10)) + ".\n"
    path.write_text(text)


@pytest.fixture(scope="session", autouse=True)
def orphans_in_sight() -> None:
    """Orphans become this process's children, so that nothing escapes `Sites.clean`."""
    adopt_orphans()


@pytest.fixture
async def sites(tmp_path: Path) -> AsyncIterator[Sites]:
    made = Sites(tmp_path)
    yield made
    leftover = await made.clean()
    assert leftover == [], f"processes outlived their node: {leftover}"
