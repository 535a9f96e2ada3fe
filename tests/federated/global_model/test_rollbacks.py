"""Sites write checkpoints of the global model and go back to them, in virtual time."""

import errno
import functools
import math
import random
import shutil
import threading
from pathlib import Path
from typing import Any

import pytest
import torch
from federated.global_model import labs
from federated.global_model.audit import SPARSE, also_sparse, sparse_in_soak
from federated.global_model.hospitals import late_links
from federated.privacy.clinics import PLAN, Alone, make_ledger
from helpers.patience import GENEROUS_S
from torch.optim import lr_scheduler

from p2pcodistill.assembly.state import SiteState
from p2pcodistill.core.codistill.schedule import advance
from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.training_events import TeacherRefused, WorkerWarned
from p2pcodistill.core.topology.build import build_topology
from p2pcodistill.errors import ConfigError
from p2pcodistill.federated.global_model.checkpoints import tensors, writer
from p2pcodistill.federated.global_model.checkpoints.retention import find_loss_regression
from p2pcodistill.federated.global_model.checkpoints.store import (
    Checkpoint,
    CheckpointManifest,
    CheckpointPosition,
    CheckpointStore,
    LocalNotes,
)
from p2pcodistill.federated.global_model.checkpoints.tensors import read_tensors
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.federated.global_model.events import (
    ContributionLeftOut,
    GlobalModelFinished,
    GlobalModelJoined,
    SetbackFound,
)
from p2pcodistill.federated.global_model.status import (
    GlobalModelState,
    event_in_words,
    shortfalls_of,
)
from p2pcodistill.simulation.copies import Copies

NUM_STEPS = 70
BUDGET = 3 * NUM_STEPS * labs.BATCH_ROWS


@pytest.fixture(autouse=True)
def virtual_time_waits_for_the_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(writer, "PATIENCE_S", GENEROUS_S)


class Labs(labs.Run):
    """Three labs of unequal speed, whose frames are late."""

    def __init__(self, folder: Path, **table: Any) -> None:
        super().__init__()
        self.stores = {name: CheckpointStore(folder / name) for name in labs.NAMES}
        self.disks: dict[str, dict[str, Any]] = {name: {} for name in labs.NAMES}
        interval_steps = 4 if "density" in table else labs.INTERVAL_STEPS  # so that logs are pruned
        self.copies = Copies(
            build_topology("full", labs.NAMES),
            self._launch,
            codistillation=CodistillationConfig(exchange_interval_steps=interval_steps),
            global_model=GlobalModelConfig(
                **{"outer_optimizer": "nesterov", "num_tokens": BUDGET, "wait_s": 2.0} | table
            ),
            step_time_s={"a": 0.1, "b": 0.12, "c": 0.15},
            shapes=late_links(labs.NAMES, 0.1),
            on_event=lambda *event: self.events.append(event),
            forget=lambda name: self.disks[name].clear(),
        )
        self.nodes = self.copies.network.sites

    def _launch(self, name: str, join: Any) -> labs.Lab:
        self.stores[name].folder.mkdir(exist_ok=True)
        join = functools.partial(join, checkpoint_folder=self.stores[name].folder)
        lab = labs.Lab(
            labs.NAMES.index(name), join, self.disks[name], batch_rows=labs.BATCH_ROWS, num_steps=NUM_STEPS
        )
        self.launches.setdefault(name, []).append(lab)
        return lab

    def start(self, names: str, duration_s: float, **table: Any) -> None:
        """Start these sites anew, with other keys. Nodes in virtual time fetch no checkpoint, so that of a is copied."""
        for name in names:
            self.nodes[name].kill()
            ranks = self.copies._ranks[name]
            ranks._global_model = ranks._global_model.model_copy(update=table)
            if (digest := self.stores[name].start_of(ranks._global_model)) and not self.stores[name].has(
                digest
            ):
                shutil.copytree(self.stores["a"].path(digest), self.stores[name].path(digest))
            self.nodes[name].start()
        self.wait(duration_s)

    def wait(self, duration_s: float) -> None:
        self.copies.network.clock.run(self.copies.now_s + duration_s)

    def newest(self) -> Checkpoint:
        return self.stores["a"].listed()[-1]

    def holds(self, name: str, digest: str) -> bool:
        saved = read_tensors(self.stores["a"], digest)
        return all(
            torch.equal(saved[key], own) for key, own in self.launches[name][-1].model.state_dict().items()
        )


@pytest.mark.in_ci("dense-fragments")
@pytest.mark.parametrize("is_cut", [False, True], ids=["whole", "fragments"])
@sparse_in_soak
def test_all_go_back_although_one_is_offline_and_one_is_killed(
    tmp_path: Path, is_cut: bool, monkeypatch: pytest.MonkeyPatch, steps: dict[str, Any]
) -> None:
    if is_cut:
        monkeypatch.setattr("p2pcodistill.core.checkpoint.fragments.MAX_FRAGMENT_WEIGHTS", 5000)
    run = Labs(tmp_path, **steps)
    run.start("abc", 4.0)
    good = run.newest()
    run.wait(3.0)
    abandoned = run.newest()
    run.nodes["c"].kill()
    for state in run.disks["a"]["optimizer"]["state"].values():
        state["exp_avg"].fill_(torch.nan)
    rollback = {"rollback": 1, "checkpoint": good.digest}
    run.start("ab", 0.3, **rollback)
    run.start("b", 4.0)
    run.start("c", 15.0, **rollback)

    first = run.launches["a"][-1].progresses[0]
    assert 0.1 < first == good.manifest.num_tokens / BUDGET < abandoned.manifest.num_tokens / BUDGET
    assert run.launches["c"][-1].progresses[3] > first + 0.1
    assert run.of(GlobalModelFinished, "a")[-1].confirmed == ["b", "c"]
    assert all(run.holds(name, run.newest().digest) for name in "abc")
    assert run.newest().manifest.num_tokens == pytest.approx(BUDGET, rel=0.1)
    assert (len(good.manifest.files) > 2) == is_cut
    assert not run.of(ContributionLeftOut, "a") and not run.of(TeacherRefused, "a")
    assert run.stores["a"].has(abandoned.digest)


def test_a_final_checkpoint_that_the_disk_refuses_is_written_at_the_close(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    add, close, closing = CheckpointStore.add, writer.CheckpointWriter.close, []

    def add_once_closing(store: CheckpointStore, *arguments: Any) -> str:
        if store.folder.name == "a" and not closing:
            raise OSError(errno.ENOSPC, "No space left on device")
        return add(store, *arguments)

    def note_closing(self: writer.CheckpointWriter) -> None:
        if self._store.folder.name == "a":
            closing.append(self)
        close(self)

    monkeypatch.setattr(CheckpointStore, "add", add_once_closing)
    monkeypatch.setattr(writer.CheckpointWriter, "close", note_closing)
    run = Labs(tmp_path)
    run.start("abc", 20.0)
    assert any("No space left" in each.why for each in run.of(WorkerWarned, "a"))
    (final,) = run.stores["a"].listed()
    assert final.is_pinned and run.holds("b", final.digest)


def test_a_rollback_clears_the_error_of_sparse_steps(tmp_path: Path) -> None:
    run = Labs(tmp_path, **SPARSE)
    run.start("abc", 6.0)
    assert run.nodes["a"].store.frames("b")[0].version.step > 0, "the log has been pruned"
    good = run.newest()
    run.start("abc", 12.0, rollback=1, checkpoint=good.digest, rate_factor=1e-6)

    assert run.of(GlobalModelFinished, "a")[-1].confirmed == ["b", "c"]
    ended = run.launches["a"][-1].model.state_dict()
    torch.testing.assert_close(
        dict(ended), dict(read_tensors(run.stores["a"], good.digest)), atol=1e-4, rtol=0
    )


def test_steps_go_back_with_a_lower_rate_and_that_can_be_undone(tmp_path: Path) -> None:
    run = Labs(tmp_path, outer_optimizer="none", num_tokens=None)
    run.start("abc", 8.0)
    early = run.newest()
    run.wait(10.0)
    final = run.newest()
    run.start("abc", 12.0, rollback=1, checkpoint=early.digest, rate_factor=1e-4)
    lab = run.launches["a"][-1]
    assert 0 < len(lab.progresses) == NUM_STEPS - early.manifest.members["a"].step < NUM_STEPS
    torch.testing.assert_close(
        lab.model.state_dict(), read_tensors(run.stores["a"], early.digest), atol=1e-4, rtol=0
    )
    run.start("abc", 8.0, rollback=2, checkpoint=final.digest)
    assert len(run.of(GlobalModelFinished, "b")) == 3 and run.holds("b", final.digest)
    run.start("abc", 3.0, rollback=3, checkpoint=early.digest, stage=2)
    assert run.launches["a"][-1].progresses[0] == 0


@also_sparse
def test_a_site_that_has_missed_a_rollback_is_told_the_command(tmp_path: Path, steps: dict[str, Any]) -> None:
    run = Labs(tmp_path, **steps)
    run.start("abc", 3.5)
    digest = run.newest().digest
    run.start("a", 2.0, rollback=1, checkpoint=digest)
    assert f"--from {digest} --rollback 1" in run.of(TeacherRefused, "c")[-1].why


@sparse_in_soak
def test_the_last_checkpoint_without_a_late_member_outlasts_any_cap(
    tmp_path: Path, steps: dict[str, Any]
) -> None:
    run = Labs(tmp_path, max_checkpoints_gb=1e-9, **steps)
    run.start("ab", 6.0)
    progress = run.launches["a"][-1].progresses[-1]
    run.start("c", 3.5)
    clean, newest = run.stores["a"].listed()
    assert (clean.manifest.owed_to(["c"]), newest.manifest.owed_to(["c"])) == ([], ["c"])
    assert clean.manifest.num_tokens / BUDGET == pytest.approx(progress, abs=0.1)
    assert sum("max_checkpoints_gb" in str(event) for event in run.of(WorkerWarned, "a")) == 1
    for node in run.nodes.values():
        node.kill()
    run.copies.revoke("c")
    run.start("ab", 15.0, rollback=1, checkpoint=clean.digest)
    assert run.launches["a"][-1].progresses[0] > 0.2
    assert run.holds("b", run.newest().digest) and not run.newest().manifest.owed_to(["c"])
    status = SiteState("a")
    for event in run.of(Event, "a"):
        status.learning.update(event)
        status.take(event)
    assert [name for name, teacher in status.learning.teachers.items() if teacher.in_use] == ["b"]
    with pytest.raises(ConfigError, match="revoked c"):
        run.start("a", 1.0, rollback=2, checkpoint=newest.digest)


@sparse_in_soak
def test_one_labs_weights_are_everybodys_start(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, steps: dict[str, Any]
) -> None:
    models = [labs.make_model(seed) for seed in range(3)]
    monkeypatch.setattr(labs, "make_model", models.pop)
    run = Labs(tmp_path, initial_weights_from="a", num_tokens=BUDGET // 3, **steps)
    run.start("a", 0.5, shares_initial_weights=True)
    assert run.holds("a", run.stores["a"].initial)
    for name in "bc":
        run.stores[name].set_initial(run.stores["a"].initial)
    run.start("bc", 10.0)
    assert run.of(GlobalModelFinished, "a")[-1].confirmed == ["b", "c"] and not run.differ()


@pytest.mark.parametrize("loss", [2.9, float("nan")])
@sparse_in_soak
def test_the_summary_names_the_best_checkpoint(tmp_path: Path, loss: float, steps: dict[str, Any]) -> None:
    run = Labs(tmp_path, num_tokens=BUDGET // 2, **steps)
    run.start("abc", 3.0)
    codistiller = run.launches["a"][-1].codistiller
    with codistiller.global_weights():
        codistiller.log(val_loss=2.0)
        best = run.newest()
        assert run.holds("a", best.digest)
    run.wait(10.0)
    assert not run.of(SetbackFound, "a")
    codistiller.log(val_loss=loss)
    state = GlobalModelState(run.of(GlobalModelJoined, "a")[0])
    for event in (*run.of(GlobalModelFinished, "a"), *run.of(SetbackFound, "a")):
        state.update(event)
    assert [is_fault for said, is_fault in shortfalls_of(state, "a") if f"--from {best.digest}" in said] == [
        False
    ]


def alarms(losses: list[float]) -> list[int]:
    """The validations after which a site advises to roll back."""
    measured = [
        Checkpoint(
            str(step),
            CheckpointManifest(position=CheckpointPosition(num_steps=step), members={}),
            LocalNotes(val_loss=loss),
            step,
            False,
        )
        for step, loss in enumerate(losses)
    ]
    return [step for step in range(len(losses)) if find_loss_regression(measured[: step + 1])]


def test_noisy_validations_are_no_setback() -> None:
    assert alarms([2.2, 2.1, 2.0, 2.6, 2.0]) == alarms([2.2, 2.1, 1.6, 2.0, 2.0, 2.0]) == []
    assert alarms([4.0, 2.5, 2.1, 2.0, 2.6, 2.5, 2.0]) == [5]
    assert alarms([2.0, math.nan]) == [1]
    chance = random.Random(0)
    noisy = [2 + 3 / step + chance.gauss(0, 0.1) for step in range(1, 61)]
    assert alarms([*noisy, 3.0, 3.0]) == [61]


@pytest.mark.parametrize(("final_loss", "is_advised"), [(2.1, False), (3.0, True)])
def test_the_advice_to_go_back_ends_if_the_global_model_itself_is_sound(
    final_loss: float, is_advised: bool
) -> None:
    notes = [
        *(LocalNotes(val_loss=loss) for loss in (2.2, 2.1, 2.0, 3.0, 3.0)),
        LocalNotes(val_loss=final_loss, is_exact=True),
    ]
    measured = [
        Checkpoint(
            str(step),
            CheckpointManifest(position=CheckpointPosition(num_steps=step), members={}),
            each,
            step,
            False,
        )
        for step, each in enumerate(notes)
    ]
    assert find_loss_regression(measured[:-1]) is not None
    assert (find_loss_regression(measured, final="5") is not None) == is_advised


def test_a_site_says_when_its_advice_to_go_back_no_longer_holds(tmp_path: Path) -> None:
    run = Labs(tmp_path)
    run.start("a", 1.0)
    state = GlobalModelState(run.of(GlobalModelJoined, "a")[0])
    state.update(SetbackFound("abc", 2.0, 3.0))
    assert "--from abc" in " ".join(state.in_words("a"))
    state.update(SetbackFound())
    assert "back" not in " ".join(state.in_words("a"))
    assert "no need to go back" in event_in_words(SetbackFound(), "a")


def test_training_goes_on_while_the_disk_takes_a_checkpoint(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    run = Labs(tmp_path)
    run.start("a", 5.0)
    lab = run.launches["a"][-1]
    may_write = threading.Event()
    monkeypatch.setattr(writer, "PATIENCE_S", 0.0)
    monkeypatch.setattr(tensors, "sync", lambda _: may_write.wait(GENEROUS_S))
    with lab.codistiller.global_weights():
        lab.codistiller.log(val_loss=2.0)
        measured = {name: each.clone() for name, each in lab.model.state_dict().items()}
    run.wait(3.0)
    assert run.newest().notes.val_loss is None
    may_write.set()
    lab.codistiller.close()
    assert run.newest().notes.val_loss == 2.0
    torch.testing.assert_close(read_tensors(run.stores["a"], run.newest().digest), measured, atol=0, rtol=0)


def test_a_validation_counts_while_the_checkpoint_of_an_exchange_is_written(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    may_write = threading.Event()
    monkeypatch.setattr(writer, "PATIENCE_S", 0.0)
    monkeypatch.setattr(tensors, "sync", lambda _: may_write.wait(GENEROUS_S))
    run = Labs(tmp_path)
    run.start("a", 5.0)
    codistiller = run.launches["a"][-1].codistiller
    for loss in (2.0, 1.9):  # the second finds the queue full
        codistiller.log(val_loss=loss)
        run.wait(1.0)
    may_write.set()
    codistiller.close()
    assert [each.notes.val_loss for each in run.stores["a"].listed()] == [None, 2.0]


def test_a_host_without_spare_memory_writes_at_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "memory.stat").write_text("anon 999990000\nfile 5\nshmem 5000\n")
    monkeypatch.setattr("p2pcodistill.core.group.host_memory._limited_cgroups", lambda: {tmp_path: 10**9})
    writers = set()
    monkeypatch.setattr(tensors, "sync", lambda _: writers.add(threading.current_thread()))
    Labs(tmp_path).start("a", 5.0)
    assert writers == {threading.current_thread()}


def test_a_rollback_gives_no_privacy_budget_back(tmp_path: Path) -> None:
    spec = make_ledger(tmp_path)
    first = Alone(spec, checkpoint_folder=tmp_path)
    for _ in range(5):
        first.step()
    first.codistiller.publish()
    first.codistiller.exchanging.syncer.keeper().save()
    digest = CheckpointStore(tmp_path).listed()[-1].digest
    for _ in range(7):
        first.step()
    first.codistiller.close()
    again = Alone(
        spec, checkpoint_folder=tmp_path, global_model=GlobalModelConfig(rollback=1, checkpoint=digest)
    )
    again.train().codistiller.finish()
    assert again.codistiller.global_model.steps == {"north": PLAN.num_steps - 7}


def test_training_goes_on_if_no_checkpoint_can_be_written(tmp_path: Path) -> None:
    (tmp_path / "a").mkdir()
    (tmp_path / "a/writing").touch()
    run = Labs(tmp_path, num_tokens=BUDGET // 3)
    run.start("abc", 10.0)
    assert run.of(GlobalModelFinished, "a")
    assert sum("no checkpoint" in str(event) for event in run.of(WorkerWarned, "a")) == 1


@pytest.mark.parametrize("kind", ["cosine", "restarts", "cycle", "sequential", "chained"])
def test_a_loaded_scheduler_goes_back(kind: str) -> None:
    def make() -> Any:
        optimizer = torch.optim.SGD([torch.zeros(1)], lr=0.5)

        def parts() -> list[Any]:
            return [
                lr_scheduler.LinearLR(optimizer, 0.1, total_iters=10),
                lr_scheduler.CosineAnnealingLR(optimizer, 90),
            ]

        return {
            "cosine": lambda: lr_scheduler.CosineAnnealingLR(optimizer, 100),
            "restarts": lambda: lr_scheduler.CosineAnnealingWarmRestarts(optimizer, 7, 2),
            "cycle": lambda: lr_scheduler.OneCycleLR(optimizer, 0.5, 100),
            "sequential": lambda: lr_scheduler.SequentialLR(optimizer, parts(), [10]),
            "chained": lambda: lr_scheduler.ChainedScheduler(parts()),
        }[kind]()

    abandoned, loaded, fresh = make(), make(), make()
    advance(abandoned, 0.8, 100)
    loaded.optimizer.load_state_dict(abandoned.optimizer.state_dict())
    loaded.load_state_dict(abandoned.state_dict())
    for progress in (0.05, 0.4):
        advance(loaded, progress, 100)
        advance(fresh, progress, 100)
        assert loaded.optimizer.param_groups[0]["lr"] == pytest.approx(fresh.optimizer.param_groups[0]["lr"])


@pytest.mark.parametrize("max_gb", [1e-9, 0])
def test_the_checkpoint_of_a_confirmed_model_outlasts_further_training(tmp_path: Path, max_gb: float) -> None:
    run = Labs(tmp_path, max_checkpoints_gb=max_gb)
    run.start("abc", 6.0, num_tokens=BUDGET // 4)
    confirmed = run.newest().digest
    assert run.of(GlobalModelFinished, "a")[-1].confirmed and run.holds("a", confirmed)
    run.start("abc", 6.0, num_tokens=BUDGET // 2)

    assert run.newest().digest != confirmed and run.stores["a"].has(confirmed)
    assert max_gb or (len(run.stores["a"].listed()) == 2 and not run.of(WorkerWarned, "a"))


@pytest.mark.parametrize("max_share", [None, 0.5])
def test_a_site_says_where_the_confirmed_model_is_if_a_mean_changes_it(
    tmp_path: Path, max_share: float | None
) -> None:
    run = Labs(tmp_path, max_checkpoints_gb=0, max_share=max_share)
    run.start("c", 9.0)
    run.nodes["c"].kill()
    run.start("ab", 20.0)
    confirmed = run.newest().digest
    assert run.holds("a", confirmed)
    for _ in range(2):
        run.start("abc", 10.0)

    said = " ".join(event.why for event in run.of(WorkerWarned, "a"))
    assert not run.differ() and run.holds("a", confirmed) == (max_share is None)
    assert (f"--from {confirmed}" in said) == ("take their mean" in said) == (max_share is not None)
