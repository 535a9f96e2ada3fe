"""Each way of saving the codistiller resumes to the same bits, with any number of ranks."""

from __future__ import annotations

import contextlib
import os
import pickle
import shutil
import sys
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from federated.global_model.spread_site import SAVED_STEP, Loop
from helpers.ranks import fork_ranks, run_ranks
from torch import nn
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save

from benchmarks.board import MemoryBoard
from benchmarks.sites.as_if_large import in_fragments
from p2pcodistill.assembly.joining import join, make_codistiller
from p2pcodistill.core.codistill.saved_state import unpack
from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.core.distributed import barriers
from p2pcodistill.core.distributed.shards import full_tensor
from p2pcodistill.errors import GroupError
from p2pcodistill.federated.global_model import vectors
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.federated.global_model.owners import VectorShards
from p2pcodistill.federated.global_model.training.storages import ReusedStorages
from p2pcodistill.training.trainer.checkpoints import TrainingCheckpoints

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is (disabled|unavailable)")
WAYS = ("dcp", "async", "rank-0", "after-close", "built-in")
MOMENTS = {index: {"exp_avg": torch.full((index + 1,), 1.0)} for index in range(5)}


def save(rank: int, folder: Path) -> None:
    site = Loop("a", board := MemoryBoard(), "nesterov")
    for _ in range(SAVED_STEP):
        site.update()
    codistiller = site.codistiller
    if rank == 0:
        (folder / "board").write_bytes(pickle.dumps(board))
        torch.save(codistiller.state_dict(), folder / "rank-0")
        kept = codistiller.state_dict()
    dcp.save({"codistiller": codistiller}, checkpoint_id=folder / "dcp")
    shared = {"model": site.model.state_dict(), "optimizer": {"state": MOMENTS}}
    TrainingCheckpoints(folder / "built-in", dist.group.WORLD).save(
        1, shared=shared, own=codistiller.state_dict(sharded=True)
    )
    written = dcp.async_save(
        {"codistiller": codistiller.state_dict()},
        checkpoint_id=folder / "async",
        process_group=dist.new_group(),
    )
    for _ in range(8):  # which must not reach the states that are still to be written
        site.update()
    written.result()
    codistiller.close()
    if rank == 0:
        torch.save(kept, folder / "after-close")


def resume(rank: int, folder: Path) -> None:
    checkpoint = TrainingCheckpoints(folder / "built-in", dist.group.WORLD).load()
    torch.testing.assert_close(checkpoint.shared["optimizer"]["state"], MOMENTS)
    for way in (*WAYS, "nothing"):
        site = Loop("a", pickle.loads((folder / "board").read_bytes()), "nesterov")  # noqa: S301
        codistiller = site.codistiller
        site.model.load_state_dict(checkpoint.shared["model"])
        if way in ("dcp", "async"):
            dcp.load({"codistiller": codistiller}, checkpoint_id=folder / way)
        elif way == "built-in":
            with pytest.raises(GroupError, match="lacks fragments"):
                codistiller.load_state_dict(checkpoint.earlier_ranks[0])
            fragments = {
                key: each for own in checkpoint.earlier_ranks for key, each in own["fragments"].items()
            }
            codistiller.load_state_dict(checkpoint.own | {"fragments": fragments})
        elif way != "nothing":
            state = torch.load(folder / way, weights_only=True)
            if rank and way == "rank-0":
                state["other_fragments"] = None  # so that rank 0 has to deal them
            codistiller.load_state_dict(state)
        codistiller.wait()
        torch.save(site.finish()[0], folder / f"{way}-{dist.get_world_size()}-{rank}.weights")


def load_late_and_evaluate_alone(rank: int, folder: Path) -> None:
    site = Loop("a", MemoryBoard(), "nesterov", kind="fsdp")
    for weight in site.model.parameters():
        weight.detach().fill_(0.25)
    with mock.patch.object(site.codistiller, "wait"):  # so that the hooks have to notice
        site.update()
    site.codistiller.wait()
    with site.codistiller.global_weights():
        assert all([(full_tensor(weight) == 0.25).all() for weight in site.model.parameters()])  # noqa: C419
    if rank:
        with contextlib.suppress(RuntimeError):  # rank 0 ends
            dist.barrier()
        return
    with (
        mock.patch.multiple(barriers, PATIENCE_S=0.0, MAX_WAIT_S=1.0),
        pytest.raises(GroupError, match="on every rank"),
        site.codistiller.global_weights(),
    ):
        pass


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    run_ranks(__file__, folder := tmp_path_factory.mktemp("saving"))
    return folder


@pytest.mark.parametrize("way", WAYS)
def test_two_ranks_are_resumed_by_one_or_three(folder: Path, way: str) -> None:
    expected = torch.load(folder / "rank-0-1-0.weights")
    ends = [*map(torch.load, folder.glob(f"{way}-?-?.weights"))]
    assert len(ends) == 4 and all(torch.equal(each, expected) for each in ends)
    assert not torch.equal(expected, torch.load(folder / "nothing-1-0.weights"))


@pytest.mark.parametrize("way", ["dcp", "async"])
def test_each_rank_writes_its_own_fragments_and_no_others(folder: Path, way: str) -> None:
    stored = dcp.FileSystemReader(folder / way).read_metadata().storage_data
    assert len({each.relative_path for index, each in stored.items() if ".fragments." in index.fqn}) == 2
    dcp_to_torch_save(folder / way, folder / "whole")
    assert torch.load(folder / "whole")["codistiller"]["other_fragments"] == set()


def small_site(
    *, is_global: bool, board: MemoryBoard | None = None, name: str = "a", **options: Any
) -> tuple[nn.Module, Any]:
    model = nn.Linear(4, 2)
    nn.utils.vector_to_parameters(torch.arange(10.0), model.parameters())
    other = "ab".replace(name, "")
    return model, make_codistiller(
        model,
        CodistillationConfig(
            exchange_interval_steps=2, burn_in_steps=0, published_average_decay=0.0 if is_global else 0.5
        ),
        exchange=(board or MemoryBoard()).exchange(name, "ab" if is_global else other),
        teachers=[{other: 1.0}],
        site=name,
        global_model=GlobalModelConfig(wait_s=0, outer_optimizer="nesterov") if is_global else None,
        **options,
    )


def test_each_sharded_state_has_the_storages_of_the_one_before() -> None:
    """The stager of an asynchronous save finds its pinned memory by these objects."""
    model, codistiller = small_site(is_global=True)
    codistiller.wait()
    storages = []
    for _ in range(5):  # every other state has no unsynced updates, and so a vector less
        model.weight.data += 0.1
        codistiller.step()
        pieces = codistiller.state_dict(sharded=True)["fragments"]["0"][1:]
        storages.append([each.untyped_storage() for each in pieces])
        torch.testing.assert_close(pieces, codistiller.state_dict()["fragments"]["0"][1:], atol=0, rtol=0)
        del pieces
    assert [*map(id, storages[4])] == [*map(id, storages[2])]


def test_reused_storages_on_the_disk_hold_the_newest_values(tmp_path: Path) -> None:
    storages = ReusedStorages(VectorShards([2, 1], folder=tmp_path))
    with mock.patch.object(vectors, "LARGE", 0):
        (first,) = storages.pieces_of([vectors.ConcatenatedVector(torch.ones(3))])
        storages.release()
        assert torch.cat(first).tolist() == [1, 1, 1]
        storage = first[1].untyped_storage()
        del first
        (second,) = storages.pieces_of([vectors.ConcatenatedVector(torch.arange(3.0))])
    assert [each.tolist() for each in second] == [[0, 1], [2]]
    assert storage is second[1].untyped_storage()


@pytest.mark.parametrize("large", [0, 100])
def test_a_sharded_state_that_is_still_held_keeps_its_values(tmp_path: Path, large: int) -> None:
    storages = ReusedStorages(VectorShards([2, 1], folder=tmp_path))
    with mock.patch.object(vectors, "LARGE", large):
        held = [
            storages.pieces_of([vectors.ConcatenatedVector(torch.full((3,), each))])[0][1].numpy()
            for each in (1.0, 2.0)
        ]
    assert [each.tolist() for each in held] == [[1], [2]]


def test_a_state_that_went_to_another_process_leaves_no_stale_values() -> None:
    storages = ReusedStorages(VectorShards([2]))
    velocity_N = torch.zeros(2)
    for value in (1.0, 2.0):
        saved = [velocity_N.fill_(value), vectors.ConcatenatedVector(velocity_N.clone())]
        sent = [piece.share_memory_().tolist() for (piece,) in storages.pieces_of(saved)]  # as a queue does
        assert sent == [[value, value]] * 2


def test_a_student_of_teachers_gets_all_its_state_back(tmp_path: Path) -> None:
    board = MemoryBoard()
    sites = [small_site(is_global=False, board=board, name=name)[1] for name in "ab"]
    for codistiller in 6 * sites:
        codistiller.step()
    dcp.save({"codistiller": sites[0]}, checkpoint_id=tmp_path)
    _, resumed = small_site(is_global=False, board=board)
    dcp.load({"codistiller": resumed}, checkpoint_id=tmp_path)
    assert resumed.num_steps == 6 and [*resumed.teacher_versions] == ["b"]
    for key in ("average", "start"):
        torch.testing.assert_close(*(unpack(each.state_dict())[key] for each in (resumed, sites[0])))


def test_steps_count_on_from_a_state_that_was_saved_outside_the_run() -> None:
    board = MemoryBoard()
    outside = join(nn.Linear(4, 2)).state_dict() | {"num_steps": 101}
    _, first = small_site(is_global=True, board=board, num_steps=110)
    first.load_state_dict(outside)
    first.wait()
    first.step()
    own = first.state_dict()
    for _ in range(3):
        first.step()
    for state in (own, outside):
        _, resumed = small_site(is_global=True, board=board, num_steps=110)
        resumed.load_state_dict(state)
        assert resumed.skip_published_steps() == 105


@pytest.mark.parametrize("kind", ["teachers", "alone"])
def test_a_distributed_checkpoint_of_0_3_0_loads_as_it_is(kind: str, tmp_path: Path) -> None:
    """It is from step 6 of a site that began with other weights."""
    shutil.unpack_archive(Path(__file__).with_name("stored-dcp-0.3.0.zip"), tmp_path)
    resumed = small_site(is_global=False)[1] if kind == "teachers" else join(nn.Linear(4, 2))
    dcp.load({"codistiller": resumed}, checkpoint_id=tmp_path / kind)
    assert (resumed.num_steps, resumed.num_tokens) == (6, 60)
    assert kind == "alone" or (resumed.context.link.start.describe() == 7).all()
    resumed.step()


@pytest.mark.parametrize("is_converted", [False, True])
@pytest.mark.parametrize("version", ["0.3.0", "0.4.0"])
def test_stored_states_resume_as_they_did(
    version: str, is_converted: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each file has the state of a `small_site` after five steps, and the weights to which that version has resumed it.
    That contributed the fifth step at once."""
    monkeypatch.setattr("p2pcodistill.core.config.codistillation.MIN_INTERVAL_STEPS", 1)
    stored = torch.load(Path(__file__).with_name(f"stored-state-{version}.pt"), weights_only=True)
    if is_converted:
        dcp.save(stored, checkpoint_id=tmp_path)
        dcp_to_torch_save(tmp_path, tmp_path / "whole")
        stored = torch.load(tmp_path / "whole", weights_only=True)
    model, codistiller = small_site(is_global=True)
    codistiller.load_state_dict(stored["codistiller"])
    assert codistiller.skip_published_steps() == 5
    torch.testing.assert_close(model.state_dict(), stored["resumed"], atol=1e-3, rtol=0)


if __name__ == "__main__":
    import torch._dynamo  # once, instead of at every rank

    torch.set_num_threads(1)
    if hasattr(os, "SCHED_BATCH"):  # otherwise, gloo spins on a busy machine
        os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))

    def launch(rank: int, folder: Path) -> None:
        dist.init_process_group(
            "gloo", f"file://{folder}/{job.__name__}{num_ranks}", rank=rank, world_size=num_ranks
        )
        with in_fragments(60):
            job(rank, folder)
        os._exit(0)

    for job, num_ranks in ((save, 2), (resume, 1), (resume, 3), (load_late_and_evaluate_alone, 2)):
        if not os.fork():
            fork_ranks(launch, num_ranks)
        if os.wait()[1]:
            sys.exit(f"{job.__name__} has failed")
