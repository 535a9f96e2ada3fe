"""Three labs of unequal speed pre-train at real nodes, over slow links, while things go wrong.

Set DRILL_SEED to repeat the faults of an earlier run.
"""

from __future__ import annotations

import contextlib
import json
import os
import random
import shlex
import signal
import statistics
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import psutil
import pytest
from consortium.conftest import Desks
from consortium.test_running_nodes import Nodes
from helpers.forking import working_pid
from helpers.ports import free_ports

pytestmark = [pytest.mark.soak, pytest.mark.timeout(3000)]

SCRIPT = Path(__file__).with_name("faulty_pretraining.py")
STEP_S = {"berlin": 0.04, "tokyo": 0.05, "lima": 0.07, "oslo": 0.05}
LABS = ("berlin", "tokyo", "lima")
INTERVAL_STEPS = 20
BUDGET = 128 * 6000
PATIENCE_S = 900


class Drill(Nodes):
    def __init__(self, root: Path, *settings: str, lima_mbit: float = 1) -> None:
        """Lima uploads at this rate. With 0, it is no member."""
        super().__init__(Desks(root))
        self._labs = LABS if lima_mbit else LABS[:2]
        self._lima_mbit = lima_mbit
        self.slow = root / "slow"
        """While this file exists, the labs crawl, so that a slow launch does not cost most of the run."""
        self._ports = dict(zip(STEP_S, free_ports(len(STEP_S)), strict=True))
        table = ("outer_optimizer=orthogonal", f"num_tokens={BUDGET}", *settings)
        table += ("initial_weights_from=berlin", "shares_initial_weights=true")
        flags = " ".join(f"--set global_model.{setting}" for setting in table)
        self._desks.lead(
            f"{self._own('berlin')} {flags} --set codistillation.exchange_interval_steps={INTERVAL_STEPS}"
        )
        for name in self._labs[1:]:
            self.admit(name)
        for name in self._labs:
            self.start(name)

    def _own(self, name: str) -> str:
        (self._desks.folder(name) / "step_s").write_text(str(STEP_S[name]))
        mbit = self._lima_mbit if name == "lima" else 1
        script = shlex.quote(str(SCRIPT))
        return f"--script {script} --address 127.0.0.1:{self._ports[name]} --set max_upload_mbit={mbit} --set linger_s=10"

    def admit(self, name: str) -> None:
        self._desks.admit(self._desks.accept(name, self._own(name)))

    def as_lead(self, command: str) -> None:
        print(self._desks.do("berlin", command).err)

    def wait(self, name: str, is_done: Callable[[], object]) -> None:
        deadline_s = time.monotonic() + PATIENCE_S
        while not is_done():
            assert time.monotonic() < deadline_s and self.processes[name].poll() is None, self.log(name)
            time.sleep(1)

    def reach(self, share: float, name: str = "berlin", num_exchanges: int = 2) -> None:
        """Until the site has made so many more exchanges, and that share of the budget is spent."""
        first = len(self.events(name, "budget-spent")) + num_exchanges - 1
        self.wait(
            name, lambda: any(each["share"] >= share for each in self.events(name, "budget-spent")[first:])
        )

    def spoil(self, fault: str, *names: str) -> None:
        files = [self._desks.folder(name) / "fault" for name in names]
        for file in files:
            file.with_suffix(".part").write_text(f"{fault} " * 3 * INTERVAL_STEPS)
            file.with_suffix(".part").rename(file)
        self.wait(names[0], lambda: not any(map(Path.exists, files)))
        self.reach(0, names[-1], 5)

    def signal(self, name: str, number: int) -> None:
        """To the node and its workers."""
        node = psutil.Process(self.processes[name].pid)
        for process in (node, *node.children(recursive=True)):
            with contextlib.suppress(psutil.NoSuchProcess):
                psutil.Process(working_pid(process.pid)).send_signal(number)
        if number == signal.SIGKILL:
            self.processes[name].wait()

    def measured(self) -> list[dict[str, Any]]:
        listed = json.loads(self._desks.do("berlin", "checkpoints runs/trial-berlin --json").out)
        return [each for each in listed if each["val_loss"] and "abandoned" not in each["remarks"]]

    def go_back(self, *, offline: str, killed: str) -> None:
        """To the best checkpoint. One site hears nothing of it, and one is killed as soon as it does."""
        self.slow.touch()
        self.signal(offline, signal.SIGKILL)
        best = min(self.measured(), key=lambda each: each["val_loss"])["digest"]
        num_lists = len(self.events(killed, "members-changed"))
        self.as_lead(f"continue berlin.toml --from {best}")
        self.until(killed, "members-changed", num_lists + 1)
        self.signal(killed, signal.SIGKILL)
        for name in (killed, offline):
            self.start(name)
            self.wait(name, lambda name=name: self.events(name, "rolled-back", checkpoint=best))
        self.slow.unlink()

    def final_loss(self) -> float:
        for name in self._labs:
            assert self.processes[name].wait(PATIENCE_S) == 0, self.log(name)
        assert len({self.events(name, "global-model-finished")[-1]["digest"] for name in self._labs}) == 1
        last = self.measured()[-1]
        print("the run has ended with", last)
        assert last["members"].keys() == {*self._labs} and last["num_tokens"] == pytest.approx(
            BUDGET, rel=0.03
        )
        return float(last["val_loss"])

    def close(self) -> None:
        for name, process in self.processes.items():
            if process.poll() is None:
                self.signal(name, signal.SIGKILL)


@pytest.fixture(scope="module", params=[(), ("density=0.03",)], ids=["dense", "sparse"])
def settings(request: pytest.FixtureRequest) -> tuple[str, ...]:
    return tuple(request.param)


@pytest.fixture(scope="module")
def undisturbed_loss(tmp_path_factory: pytest.TempPathFactory, settings: tuple[str, ...]) -> float:
    with contextlib.closing(Drill(tmp_path_factory.mktemp("undisturbed"), *settings)) as drill:
        loss = drill.final_loss()
        for name in LABS:
            assert len(drill.events(name, "contribution-left-out")) < 0.02 * len(
                drill.events(name, "budget-spent")
            )
        return loss


def test_a_site_on_a_slow_link_holds_nobody_up(tmp_path_factory: pytest.TempPathFactory) -> None:
    with contextlib.closing(Drill(tmp_path_factory.mktemp("without"), lima_mbit=0)) as drill:
        loss_without = drill.final_loss()
        frame_bytes = statistics.median(
            each["num_bytes"] for each in drill.events("tokyo", "frame-published")
        )
    needed_mbit = 2 * 8e-6 * frame_bytes / (INTERVAL_STEPS * STEP_S["berlin"])
    with contextlib.closing(Drill(tmp_path_factory.mktemp("slow"), lima_mbit=needed_mbit / 5)) as drill:
        assert drill.final_loss() < 1.02 * loss_without
        assert all(drill.events(name, "troubles-changed", troubles={"lima": "slow-link"}) for name in LABS)


def test_the_way_back_from_a_spike_at_all_sites(
    tmp_path: Path, settings: tuple[str, ...], undisturbed_loss: float
) -> None:
    with contextlib.closing(Drill(tmp_path, "guards_spikes=false", *settings)) as drill:
        drill.reach(0.4)
        drill.spoil("30", *LABS)
        drill.until("berlin", "setback-found")
        drill.go_back(offline="lima", killed="tokyo")
        assert drill.final_loss() < 1.02 * undisturbed_loss


def test_faults_at_random(tmp_path: Path, settings: tuple[str, ...], undisturbed_loss: float) -> None:
    seed = int(os.environ.get("DRILL_SEED", random.SystemRandom().randrange(10**6)))
    chance = random.Random(seed)
    with contextlib.closing(Drill(tmp_path, *settings)) as drill:
        for index, fault in enumerate(
            chance.sample(["spike", "garbage", "freeze", "way back", "revocation"], 5)
        ):
            one, other = chance.sample(LABS, 2)
            for name in LABS:
                drill.reach(0.1 + 0.08 * (index + chance.random()), name, 1)
            print(f"DRILL_SEED={seed}: {fault}, at {one}")
            match fault:
                case "spike" | "garbage":
                    drill.spoil(chance.choice(["5", "20", "100"]) if fault == "spike" else fault, one)
                case "freeze":
                    drill.signal(one, signal.SIGSTOP)
                    drill.reach(0, other, 8)
                    drill.signal(one, signal.SIGCONT)
                case "way back":
                    offline = chance.choice(LABS[1:])
                    drill.go_back(offline=offline, killed=other if one == offline else one)
                case "revocation":
                    drill.admit("oslo")
                    drill.start("oslo")
                    drill.wait("berlin", lambda: "oslo" in drill.measured()[-1]["members"])
                    count = len(drill.events("berlin", "rolled-back"))
                    drill.as_lead("revoke berlin.toml oslo")
                    drill.wait("berlin", lambda count=count: drill.events("berlin", "rolled-back")[count:])
        assert drill.final_loss() < 1.02 * undisturbed_loss
