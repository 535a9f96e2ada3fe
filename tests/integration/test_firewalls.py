"""Sites that can only dial out, one of them through a proxy, train together by way of a member that only relays."""

from __future__ import annotations

import asyncio
import base64
import contextlib
import os
import re
import shutil
import signal
import sys
import tomllib
from collections.abc import Awaitable, Callable, Iterator
from importlib.metadata import packages_distributions, requires
from pathlib import Path

import pytest
from core.transport.proxies import USER, SmallProxy
from helpers.wording import Naming
from integration.conftest import CHILDREN, Site, Sites
from integration.tapped_relay import what_it_holds

from p2pcodistill.core.transport.base import split_address
from p2pcodistill.errors import NamespaceError
from p2pcodistill.simulation.processes.namespaces import SiteNetwork, require_namespaces

ROOT = Path(__file__).parents[2]
PASSWORD = "0pen5esame"
NUM_STEPS = 60
Prefix = Callable[[str], tuple[str, ...]]


def as_a_relay_is_installed(tap: Path) -> tuple[str, ...]:
    """The command `p2pcodistill`, for which only the relay's requirements, and theirs, can be imported. All that it receives
    goes into the file `tap`."""

    def plain(requirement: str) -> str:
        return re.sub("[_.]", "-", re.split(r"[^\w.-]", requirement)[0].lower())

    lines = (ROOT / "nodes/services/relay-requirements.txt").read_text().splitlines()
    needed = [line for line in lines if not line.startswith("#")]
    for name in needed:
        needed += [
            plain(one) for one in requires(name) or () if "extra ==" not in one and "_version <" not in one
        ]
    there = {*needed, "p2pcodistill"}
    absent = [
        module for module, names in packages_distributions().items() if there.isdisjoint(map(plain, names))
    ]
    assert {"torch", "numpy"} <= {*absent}
    code = f"import runpy, sys; sys.modules.update(dict.fromkeys({absent}))"
    script = str(Path(__file__).with_name("tapped_relay.py"))
    return sys.executable, "-c", f"{code}; runpy.run_path({script!r}, run_name='__main__')", str(tap)


def make_members(sites: Sites, names: list[str], *, hub_at: str | None = None) -> tuple[Site, list[Site]]:
    """The relay, and sites of unlike size that have no address but the relay's."""
    hub, *training = sites.make(
        "hub", *names, topology="full", global_model={}, training={"num_steps": NUM_STEPS}
    )
    (sites.folder / "hub.txt").unlink()
    hub.set(only_relays=True, **({"listen": hub_at} if hub_at else {}))
    for member in (hub, *training):
        table = tomllib.loads(member.file.read_text())
        for peer in table["peers"]:
            address = peer.pop("address")
            peer |= {"only_relays": True, "address": hub_at or address} if peer["name"] == "hub" else {}
        member.write(table)
    for number, site in enumerate(training, start=1):
        site.set(global_model={"weight": 100.0 * number**2}, cards={"fields": ["progress"]})
    return hub, training


def put_behind(site: Site, url: str) -> None:
    (site.folder / "proxy.password").write_text(f"{PASSWORD}\n")
    site.set(proxy=url, proxy_password_file="proxy.password")


async def train_through_restarts(
    hub: Site, training: list[Site], restart_proxy: Callable[[], Awaitable[None]], prefix: Prefix
) -> None:
    """The first site is behind the proxy. It stands still during each restart, so that training outlasts them."""
    relay = (*prefix("hub"), *as_a_relay_is_installed(hub.folder / "tap"), "node", str(hub.file))
    await hub.start(command=relay)
    path = os.pathsep.join(filter(None, [str(CHILDREN), os.environ.get("PYTHONPATH")]))
    for site in training:
        slowly = ("env", f"PYTHONPATH={path}", "STEP_PAUSE_S=0.08", "PYTHONHASHSEED=random")  # as in jobs
        await site.start(
            command=(
                *prefix(site.name),
                *slowly,
                sys.executable,
                "-m",
                "p2pcodistill",
                "node",
                str(site.file),
            )
        )
    ward = training[0]

    async def restart_relay() -> None:
        hub.kill()
        await hub.wait()
        await hub.start(command=relay)

    for number, restart in enumerate((restart_proxy, restart_relay), start=1):
        await ward.until("step-measured", lambda record, number=number: record["step"] >= 15 * number)
        ranks = await ward.pause()
        num_sessions = len(ward.all("peer-connected", relay="hub"))
        await restart()
        await ward.until("peer-connected", lambda record: record["relay"] == "hub", count=num_sessions + 1)
        for rank in ranks:
            rank.resume()

    for member in (*training, hub):
        assert await member.wait() == 0, member.log()
    assert len({site.model_bytes() for site in training}) == 1
    for site in training:
        others = {other.name for other in training} - {site.name}
        links = {(record["peer"], record["relay"]) for record in site.all("peer-connected")}
        assert links == {("hub", None), *((other, "hub") for other in others)}
        assert {record["origin"] for record in site.all("frame-fetched", step=NUM_STEPS)} == others
    assert len(hub.all("node-started")) == 2 and not hub.all("group-started")
    assert not hub.all("relay-started")
    num_fetched_bytes = sum(record["num_bytes"] for record in ward.all("frame-fetched"))
    assert (hub.folder / "tap").stat().st_size > num_fetched_bytes, "it has all gone through there"
    assert (
        what_it_holds([hub.folder / "tap", hub.folder / "hub.log", *hub.run_folder.rglob("*")], training)
        == set()
    )


def require_no_password(folder: Path, user: str) -> None:
    secrets = PASSWORD.encode(), base64.b64encode(f"{user}:{PASSWORD}".encode())
    written = [*folder.glob("*.log"), *(path for path in (folder / "runs").rglob("*") if path.is_file())]
    assert len(written) > 10
    assert not [path for path in written if any(secret in path.read_bytes() for secret in secrets)]


async def test_sites_that_only_dial_out_end_with_one_model_although_proxy_and_relay_restart(
    sites: Sites,
) -> None:
    hub, training = make_members(sites, ["north", "south"])
    async with SmallProxy("http", password=PASSWORD) as proxy:
        put_behind(training[0], f"http://{USER}@127.0.0.1:{proxy.port}")

        async def restart_proxy() -> None:
            await proxy.stop()
            await proxy.start()

        await train_through_restarts(hub, training, restart_proxy, lambda _: ())
    assert len(proxy.carried) > sum(record["num_bytes"] for record in training[0].all("frame-fetched"))
    require_no_password(sites.folder, USER)


async def test_a_relay_is_checked_and_stopped_without_torch(sites: Sites) -> None:
    hub, _ = make_members(sites, ["north", "south"])
    relay = (*as_a_relay_is_installed(hub.folder / "tap"), "node", str(hub.file))
    await hub.start("--check", command=relay)
    assert await hub.wait() == 0, hub.log()
    assert hub.log() == Naming("trains nothing", "north, south", "cannot read")
    await hub.start(command=relay)
    await hub.until("node-started")
    hub.kill(signal.SIGTERM)
    assert await hub.wait() == 128 + signal.SIGTERM, hub.log()


@pytest.fixture
def hospitals() -> Iterator[SiteNetwork]:
    """`north` has a route to the proxy and nowhere else; the other sites have one to the relay."""
    network = SiteNetwork(["hub", "proxy", "north", "south", "west"])
    try:
        require_namespaces()
        network.open(
            dict.fromkeys(
                [("north", "proxy"), *((of, "hub") for of in ("proxy", "south", "west"))], (None, None)
            )
        )
        yield network
    except NamespaceError as error:
        pytest.skip(str(error))
    finally:
        network.close()


@pytest.mark.soak
@pytest.mark.skipif(not shutil.which("tinyproxy"), reason="needs tinyproxy: apt-get install tinyproxy-bin")
async def test_three_hospitals_behind_firewalls_and_a_real_proxy(
    sites: Sites, hospitals: SiteNetwork
) -> None:
    hub_host, proxy_host = (split_address(hospitals.addresses[name])[0] for name in ("hub", "proxy"))
    hub, training = make_members(sites, ["north", "south", "west"], hub_at=f"tcp://{hub_host}:443")
    put_behind(training[0], f"http://north@{proxy_host}:3128")
    settings = sites.folder / "tinyproxy.conf"
    settings.write_text(
        f"Port 3128\nListen {proxy_host}\nTimeout 60\nConnectPort 443\nBasicAuth north {PASSWORD}\n"
    )
    command = (*hospitals.command_prefix("proxy"), "tinyproxy", "-d", "-c", str(settings))
    running: list[asyncio.subprocess.Process] = []

    async def stop_proxy() -> None:
        while running:
            with contextlib.suppress(ProcessLookupError):
                running[-1].kill()
            await running.pop().wait()

    async def restart_proxy() -> None:
        await stop_proxy()
        running.append(await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.DEVNULL))

    try:
        await restart_proxy()
        await train_through_restarts(hub, training, restart_proxy, hospitals.command_prefix)
    finally:
        await stop_proxy()
    require_no_password(sites.folder, "north")


@pytest.mark.soak
async def test_sites_catch_up_when_their_relay_was_gone_for_most_of_the_run(sites: Sites) -> None:
    """They run ahead without it, and one of them is killed meanwhile. The new relay has lost its run folder."""
    hub, training = make_members(sites, ["north", "south", "west"])
    await hub.start()
    for site in training:
        site.set(global_model={"max_lead_intervals": 1000}, training={"num_steps": 5 * NUM_STEPS})
        await site.start()
    for site in training:  # one that has not heard of the others yet would wait for them
        await site.until("step-measured")
    hub.kill()
    await hub.wait()
    shutil.rmtree(hub.run_folder)
    await training[1].until("step-measured", lambda record: record["step"] >= 2 * NUM_STEPS)
    training[1].kill()
    await training[1].wait()
    await training[1].start()
    await training[0].until("frame-published", lambda record: record["step"] > 4 * NUM_STEPS)
    await hub.start()

    for member in (*training, hub):
        assert await member.wait() == 0, member.log()
    assert len({site.model_bytes() for site in training}) == 1
    for site in training:
        assert set(site.all("global-model-finished")[-1]["steps"].values()) == {5 * NUM_STEPS}
