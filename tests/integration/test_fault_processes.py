"""Fault scenarios in real processes, with tiny models: kill -9, broken connections, machines, clocks, strange neighbours."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest
from helpers.living import living_descendants
from helpers.patience import GENEROUS_S
from integration.fault_runs import FaultRun

from p2pcodistill.simulation.faults import impostor_of

A_DAY_S = 86_400.0
LOSSY = {"between": ["berlin", "tokyo"], "loss_ratio": 0.05}


@pytest.fixture(autouse=True)
def nothing_is_left() -> Iterator[None]:
    yield
    _, left = psutil.wait_procs(living_descendants("p2pcodistill"), timeout=GENEROUS_S)
    for process in left:
        process.kill()
    assert left == [], f"processes outlived the simulation: {left}"


@pytest.mark.soak
def test_two_sites_are_cut_off_and_find_each_other_again(tmp_path: Path) -> None:
    run = FaultRun(
        tmp_path,
        "partition",
        num_steps=100,
        num_more_steps=100,
        mode="processes",
        topology="pair",
        sites=[{"name": "berlin"}, {"name": "tokyo"}],
        links=[LOSSY],
        faults=[
            {"kind": "partition", "sites": ["tokyo"], "at_step": 600},
            {"kind": "heal", "sites": ["tokyo"], "at_step": 900},
        ],
    )
    require_cut_and_healed(run, ("berlin", "tokyo"), ("tokyo", "berlin"))


@pytest.mark.soak
def test_a_ring_falls_apart_and_heals(tmp_path: Path) -> None:
    # Who could not be reached for long is dialled less and less often: time to find each other again.
    run = FaultRun(tmp_path, "partition", num_steps=150, num_more_steps=150, mode="processes", links=[LOSSY])
    require_cut_and_healed(run, ("tokyo", "lima"), ("berlin", "accra"))
    (cut_s, *_), (healed_s, *_) = run.fault_times_s("partition"), run.fault_times_s("heal")
    within = [r["time_unix_s"] for r in run.events("berlin", "teacher-swapped", teacher="tokyo")]
    assert [time_s for time_s in within if cut_s < time_s < healed_s], "the two sides go on"


def require_cut_and_healed(run: FaultRun, *edges: tuple[str, str]) -> None:
    (cut_s, *_), (healed_s, *_) = run.fault_times_s("partition"), run.fault_times_s("heal")
    for here, there in edges:
        swapped = [r["time_unix_s"] for r in run.events(here, "teacher-swapped", teacher=there)]
        assert min(swapped) < cut_s and max(swapped) > healed_s, "before and after, they learn"
        # What came just before the cut may be told of later, but nothing comes that was published after it.
        published_s = {
            (r["incarnation"], r["step"]): r["time_unix_s"]
            for r in reversed(run.events(there, "frame-published"))  # keyframes may follow their delta frames
        }
        fetched = [r for r in run.events(here, "frame-fetched", origin=there) if r["time_unix_s"] < healed_s]
        assert max(published_s[r["incarnation"], r["step"]] for r in fetched) < cut_s + 0.5
        assert run.events(here, "peer-disconnected", peer=there)
        assert run.link(here, there)["num_cuts"] >= 2
    assert run.link("berlin", "tokyo")["num_packets_lost"] > 0
    run.require_healthy()
    run.require_whole_stores()


@pytest.mark.soak
def test_a_new_machine_with_a_wrong_clock_beside_a_peer_gone_bad(tmp_path: Path) -> None:
    faults = [
        {"kind": "clock", "sites": ["tokyo"], "at_s": 0, "offset_s": A_DAY_S},
        {"kind": "hostile", "sites": ["accra"], "at_step": 300, "does": "garbage"},
        # Changes nothing, but faults of one site wait for each other, and this one for the site's own steps: a replacement
        # alone would come when any site is that far, which can be before this one has taught anything.
        {"kind": "clock", "sites": ["tokyo"], "at_step": 400, "offset_s": A_DAY_S},
        {"kind": "replace", "sites": ["tokyo"], "at_step": 400},
        {"kind": "clock", "sites": ["tokyo"], "at_step": 1000, "offset_s": -A_DAY_S},
    ]
    run = FaultRun(
        tmp_path, "replaced-machine", num_steps=150, num_more_steps=150, mode="processes", faults=faults
    )
    (replaced_s,), (turned_s,) = run.fault_times_s("replace"), run.fault_times_s("hostile")
    started = run.events("tokyo", "training-started")
    assert [r["start_step"] for r in started] == [0, 0], "nothing was left of the old machine"
    for r in started:
        assert r["time_unix_s"] - replaced_s > A_DAY_S / 2, "it is tomorrow there"
    ended = run.events("tokyo", "training-ended")[-1]
    assert ended["finished"] and ended["time_unix_s"] - replaced_s < -A_DAY_S / 2, "and yesterday"
    assert run.incarnation("tokyo") > 1, "it was reminded, if only after its training"
    for neighbour in ("berlin", "lima"):
        fetched = run.events(neighbour, "frame-fetched", origin="tokyo")
        assert {r["incarnation"] for r in fetched if r["time_unix_s"] < replaced_s} == {1}
        refused = run.events(neighbour, "refused", peer="accra")
        assert {r["reason"] for r in refused} >= {"malformed", "oversized"}
        assert min(r["time_unix_s"] for r in refused) > turned_s - 1.0
        assert run.events(neighbour, "peer-quarantined", peer="accra")
        assert not run.events(neighbour, "teacher-refused")
    run.require_healthy("accra")
    run.require_whole_stores()


@pytest.mark.soak
def test_two_machines_with_one_identity_beside_ruined_weights_and_a_black_hole(tmp_path: Path) -> None:
    faults = [
        {"kind": "impostor", "sites": ["tokyo"], "at_step": 300},
        {"kind": "corrupt", "sites": ["accra"], "at_step": 300},
        {"kind": "black-hole", "sites": ["lima"], "from_sites": ["accra"], "at_step": 500},
        {"kind": "heal", "sites": ["lima"], "at_step": 2000},
    ]
    # The second machine and the ruined one first import torch, which takes as long as some 100 of these steps.
    run = FaultRun(
        tmp_path, "two-machines", num_steps=150, num_more_steps=250, mode="processes", faults=faults
    )
    (ruined_s,) = run.fault_times_s("corrupt")
    refused = run.events("berlin", "refused", peer="tokyo", reason="replayed")
    assert [r for r in refused if "two processes hold its key" in r["why"]]
    assert run.incarnation(impostor_of("tokyo")) > 1, "it was told of the other's past"
    for neighbour in ("berlin", "lima"):
        gated = run.events(neighbour, "teacher-gated", teacher="accra")[-1]
        assert gated["time_unix_s"] > ruined_s and gated["loss"] > gated["student_loss"]
        readmitted = run.events(neighbour, "teacher-readmitted", teacher="accra")
        assert not [r for r in readmitted if r["time_unix_s"] > gated["time_unix_s"]]
        assert not run.events(neighbour, "teacher-refused", teacher="accra"), "they are valid"
    assert run.link("lima", "accra")["num_swallowed"] > 0
    run.require_healthy("accra")
    run.require_whole_stores()
