"""What a member that only relays means for its own plan, and for those of the sites."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.assembly.plan import SitePlan
from p2pcodistill.assembly.state import SiteState
from p2pcodistill.core.config.strict import parse_model
from p2pcodistill.core.identity import Identity
from p2pcodistill.core.telemetry.state.ending import ending_of
from p2pcodistill.errors import ConfigError, RunFolderError

RELAY = {"name": "hub", "only_relays": True, "address": "tcp://hub.example:443"}


def plan_of(name: str, peers: list[Any], folder: Path, **keys: Any) -> SitePlan:
    if not (folder / f"{name}.key").exists():
        Identity.generate().save(folder / f"{name}.key")
    tables = [{"name": peer} if isinstance(peer, str) else peer for peer in peers]
    config = parse_model(NodeConfig, {"name": name, "peers": tables, **keys}, source=f"{name}.toml")
    return SitePlan(config, base_folder=folder)


@pytest.mark.parametrize("members", [[], ["zug", "bern"], ["hub", "zug", "bern"]])
def test_a_relay_is_dialled_by_all_and_has_no_place_in_the_topology(tmp_path, members):
    site = plan_of("zug", [RELAY, "bern"], tmp_path, members=members)
    relay = plan_of("hub", ["zug", "bern"], tmp_path, members=members, only_relays=True)

    assert site.training_members == (("zug", "bern") if members else ("bern", "zug"))
    assert list(site.keys) == list(relay.keys) == [*site.training_members, "hub"]
    assert site.topology.digest == relay.topology.digest
    assert (site.teachers, site.students, site.dialled) == (("bern",), ("bern",), ("bern", "hub"))
    assert (relay.teachers, relay.students) == ((), ())
    assert relay.students_of == {"bern": ("zug",), "zug": ("bern",)}
    assert site.out_of_reach == {}, "it listens on loopback, but need not be reached"
    assert relay.out_of_reach.keys() == {"bern", "zug"}


def test_a_teacher_is_not_called_offline_if_the_proxy_refused_the_relay():
    state = SiteState(teachers=("bern",), step=1000, has_joined=True, has_finished=True)
    state.refusals.note("hub", "proxy", "the proxy refuses to connect to hub")
    (told,) = ending_of(state).shortfalls
    assert told.endswith("connect to hub")


def test_a_run_goes_on_in_its_folder_when_a_relay_is_added(tmp_path):
    plan_of("zug", ["bern"], tmp_path).open_run_folder().close()
    plan_of("zug", ["bern", RELAY], tmp_path).check_run_folder()
    with pytest.raises(RunFolderError, match="members"):
        plan_of("zug", ["bern", "hub"], tmp_path, topology="full").check_run_folder()


@pytest.mark.parametrize(
    ("peers", "keys", "why"),
    [
        (["zug"], {}, "two sites"),
        (["zug", "bern"], {"group": {"script": "train.py"}}, "nothing trains here"),
        (["zug", "bern"], {"is_relay": False}, "would do nothing"),
    ],
)
def test_a_relay_that_makes_no_sense_is_refused(tmp_path, peers, keys, why):
    with pytest.raises(ConfigError, match=why):
        plan_of("hub", peers, tmp_path, only_relays=True, **keys)
