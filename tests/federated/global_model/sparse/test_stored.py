"""Runs that earlier commits have begun go on.

Each archive is of a `SparseConsortium` of a and b that was stopped half-way. It has their frames,
their training checkpoints, and the newest checkpoint of the global model at a.
"""

import shutil
from pathlib import Path

import msgpack
import pytest
import torch
from federated.global_model.audit import audited
from federated.global_model.consortia import NUM_STEPS, SparseConsortium
from helpers.wording import Naming

from p2pcodistill.core.checkpoint.manifest import Manifest, SignedManifest
from p2pcodistill.core.telemetry.node_events import FramePublished, SumFetched
from p2pcodistill.core.telemetry.training_events import TeacherRefused, WorkerWarned
from p2pcodistill.federated.global_model.checkpoints.store import CheckpointStore
from p2pcodistill.federated.global_model.checkpoints.tensors import read_tensors


def stored_by(commit: str, folder: Path) -> SparseConsortium:
    shutil.unpack_archive(Path(__file__).with_name(f"stored-{commit}.zip"), folder)
    consortium = SparseConsortium("ab")
    consortium.checkpoints = torch.load(folder / "training.pt", weights_only=True)
    for site, frames in msgpack.unpackb((folder / "frames.msgpack").read_bytes()).items():
        for body, signature, data in frames:
            consortium.nodes[site].store.adopt(
                SignedManifest(Manifest.from_bytes(body), body, signature), data
            )
    return consortium


def stopped(names: str, density: float | None, folder: Path) -> SparseConsortium:
    consortium = SparseConsortium(names, density=density)
    consortium.folder = folder
    consortium.start(names)
    consortium.wait(8.0)
    for name in reversed(names):
        consortium.nodes[name].leave()
        consortium.wait(1.0)
    consortium.launched.clear()
    return consortium


def begins_from_newest(consortium: SparseConsortium, store: CheckpointStore) -> None:
    expected = read_tensors(store, store.listed()[-1].digest)
    consortium.start("a")
    consortium.wait_for(FramePublished, "a")
    student = dict(consortium.launched)["a"]
    with student.codistiller.global_weights():
        assert all(torch.equal(each, expected[name]) for name, each in student.model.named_parameters())


def test_pruned_logs_and_their_checkpoint_give_the_model_that_they_gave(tmp_path: Path) -> None:
    consortium = stored_by("15596c67", tmp_path)
    assert consortium.nodes["a"].store.frames("b")[0].version.step > 0
    begins_from_newest(consortium, CheckpointStore(tmp_path / "a"))

    assert consortium.run("ab").agreed("ab").loss < 1.1
    assert consortium.num_updates("a") < NUM_STEPS / 2
    assert not any(isinstance(event, SumFetched | WorkerWarned) for _, event in consortium.events)


@pytest.mark.parametrize(
    ("begun_with", "names"), [("an earlier format", "ab"), ("dense", "ab"), ("dense", "a"), ("sparse", "ab")]
)
def test_a_run_with_other_steps_goes_on_from_its_newest_checkpoint(
    begun_with: str, names: str, tmp_path: Path
) -> None:
    for name in names:
        (tmp_path / name).mkdir()
    if begun_with == "an earlier format":
        consortium = stored_by("237855a5", tmp_path)
        consortium.folder = tmp_path
    else:
        consortium = stopped(names, 0.1 if begun_with == "sparse" else None, tmp_path)
        consortium.configure(names, density=None if begun_with == "sparse" else 0.1)
    consortium.checkpoints.pop("b", None)  # so only its frames tell
    frames = [consortium.nodes[name].store.chain(name) for name in names]
    consortium.run(names)

    for name in names:
        assert consortium.outcomes[name].said == Naming(f"begun with {begun_with}", "--from")
    assert [consortium.nodes[name].store.chain(name) for name in names] == frames

    store = CheckpointStore(tmp_path / "a")
    newest = store.listed()[-1]
    shutil.copytree(store.folder, tmp_path / "b", dirs_exist_ok=True)
    consortium.configure(names, rollback=1, checkpoint=newest.digest)
    with audited():
        begins_from_newest(consortium, store)
        assert consortium.run(names).agreed(names).loss < 1.15
    for name in names:
        assert NUM_STEPS - consortium.num_updates(name) == newest.manifest.members[name].step >= 24
    assert not consortium.of(TeacherRefused, "a")


def test_a_members_stored_steps_of_the_earlier_format_are_not_added_to_sparse_ones(tmp_path: Path) -> None:
    consortium = stored_by("237855a5", tmp_path)
    consortium.nodes["a"].store.drop("a")
    consortium.checkpoints.clear()
    consortium.start("a")
    consortium.wait(1.0)

    (refused,) = consortium.of(TeacherRefused, "a")
    assert refused.why == Naming("global_model.density")
