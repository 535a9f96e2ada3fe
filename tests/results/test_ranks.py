"""Two ranks write the kept model, test it without a trace, and load it."""

import contextlib
import math
import time
from pathlib import Path
from unittest import mock

import torch
import torch.distributed as dist
from core.codistill.scripted import EACH_STEP, ScriptedExchange
from helpers.ranks import fork_ranks, run_ranks
from safetensors.torch import load_file
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

from p2pcodistill import load_weights
from p2pcodistill.assembly.joining import make_codistiller
from p2pcodistill.core.distributed import barriers
from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.results import restoring, weights
from p2pcodistill.results.changes import Changes, checksum_of
from p2pcodistill.results.events import ResultSpec, WeightsSetAside

ROWS = torch.linspace(-1, 1, 12).view(4, 3)


def build(wrapper=None):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(3, 5).requires_grad_(False), nn.Tanh(), nn.Linear(5, 1))
    if wrapper == "fsdp":
        for part in (model[0], model):
            fully_shard(part, mesh=init_device_mesh("cpu", (2,)))
    return nn.parallel.DistributedDataParallel(model) if wrapper == "ddp" else model


def destroy(model):
    figures = {"size": model(ROWS).sum()}
    model[0].weight.mul_(2)
    del model[1]
    return figures, len(ROWS)


def rank_main(rank: int, root: Path) -> None:
    dist.init_process_group("gloo", store=dist.FileStore(str(root / "store"), 2), rank=rank, world_size=2)
    for wrapper in ("ddp", "fsdp"):
        (folder := root / wrapper).mkdir(exist_ok=True)
        model, result = build(wrapper), ResultSpec(run_folder=folder, run="trial", site="a")
        site = make_codistiller(
            model, EACH_STEP, exchange=ScriptedExchange(), teachers=[], result=result, test=destroy
        )
        for _ in range(2):  # the model still trains after a test
            model(ROWS + rank).sum().backward()
            torch.optim.SGD(model.parameters(), 0.1).step()
            site.step()
            site.finish()
        (tested,) = site.tested
        for each in (model, load_weights(build(wrapper), folder), load_weights(build(), folder)):
            with torch.no_grad():
                assert math.isclose(each(ROWS).sum(), tested.figures["size"], rel_tol=1e-5)
        site.close()
    check_statistics(rank, root)
    check_waiting(root)
    check_finishing_alone(rank, root)
    check_short_disk(rank, root / "short")
    check_unkept_weights(rank, root)
    check_other_shards()
    check_backup(rank, root)
    dist.destroy_process_group()


def check_short_disk(rank: int, folder: Path) -> None:
    """At its exit, rank 0 needs no other rank for the weights of a sharded model."""
    folder.mkdir(exist_ok=True)
    model, result = build("fsdp"), ResultSpec(run_folder=folder, run="trial", site="a")
    site = make_codistiller(model, EACH_STEP, exchange=ScriptedExchange(), teachers=[], result=result)
    site.step()
    with mock.patch("shutil.disk_usage", lambda _: mock.Mock(free=40)):
        site.finish()
        site.close()
        if rank == 0:
            assert not [*folder.iterdir()]
            site.kept.save_deferred()
            other = build()
            other[2].reset_parameters()
            torch.testing.assert_close(load_weights(other, folder).state_dict(), build().state_dict())


def check_unkept_weights(rank: int, root: Path) -> None:
    """An exception at rank 0 alone meets no other rank. A stop, and an earlier result, also let a sharded model be saved."""

    def trained(wrapper, folder, value, state=None):
        folder.mkdir(exist_ok=True)
        model, exchange = build(wrapper), ScriptedExchange()
        result = ResultSpec(run_folder=folder, run="trial", site="a")
        site = make_codistiller(model, EACH_STEP, exchange=exchange, teachers=[], result=result, num_steps=9)
        if state is not None:
            site.load_state_dict(state)
        nn.init.constant_([*model.parameters()][-1], value)
        site.step()
        return site, exchange

    def bias_in(file):
        return load_weights(build(), file)[2].bias.item()

    for wrapper in ("ddp", "fsdp"):
        site, exchange = trained(wrapper, folder := root / f"failed {wrapper}", 1.0)
        if rank == 0:
            with contextlib.suppress(MemoryError):
                try:
                    raise MemoryError
                finally:
                    site.finish()
            (told,) = (each for each in exchange.events if isinstance(each, WeightsSetAside))
            assert "sharded" in told.failure if wrapper == "fsdp" else bias_in(told.path) == 1
        dist.barrier()
        site.close()

        site, exchange = trained(wrapper, folder := root / f"stopped {wrapper}", 2.0)
        exchange.stop_requested = True
        assert site._stop_vote.poll()
        site.finish()
        assert rank or bias_in(folder / "interrupted-model.safetensors") == 2
        site.close()

        site, _ = trained(wrapper, folder := root / f"repeated {wrapper}", 3.0)
        state = site.state_dict()
        site.step()
        site.finish()
        site.close()
        site, _ = trained(wrapper, folder, 4.0, state)
        site.finish()
        assert (bias_in(folder), bias_in(folder / "replaced-model.safetensors")) == (3, 4)
        site.close()


def check_statistics(rank: int, folder: Path) -> None:
    """Each rank's batch norm has seen other rows, and all have to test the model of the file."""

    def test(model):
        dist.all_reduce(size := model(ROWS).sum())
        return {"size": size / 2}, len(ROWS)

    model, result = nn.BatchNorm1d(3), ResultSpec(run_folder=folder, run="trial", site="a")
    site = make_codistiller(
        model, EACH_STEP, exchange=ScriptedExchange(), teachers=[], result=result, test=test
    )
    model(ROWS + 1 + rank)
    site.step()
    site.finish()
    size = load_weights(nn.BatchNorm1d(3), folder).eval()(ROWS).sum().item()
    assert math.isclose(site.tested[0].figures["size"], size, rel_tol=1e-5)
    site.close()


def check_waiting(root: Path) -> None:
    """No rank leaves `finish` while a slow disk takes the file."""
    (folder := root / "slow").mkdir(exist_ok=True)
    result = ResultSpec(run_folder=folder, run="trial", site="a")
    site = make_codistiller(build("ddp"), EACH_STEP, exchange=ScriptedExchange(), teachers=[], result=result)
    site.step()
    with mock.patch.object(weights, "sync", lambda _: time.sleep(0.2)):
        site.finish()
    assert (folder / "kept-model.safetensors").exists()
    site.close()


def check_finishing_alone(rank: int, root: Path) -> None:
    """Whichever rank alone calls `finish`, it comes back to the script. For rank 0 at work, the others wait longer."""
    for finishing in ({0}, {1}, {0, 1}):
        (folder := root / f"finished by {finishing}").mkdir(exist_ok=True)
        result = ResultSpec(run_folder=folder, run="trial", site="a")
        group = dist.new_group(backend="gloo")
        site = make_codistiller(
            build("ddp"),
            EACH_STEP,
            exchange=ScriptedExchange(),
            teachers=[],
            result=result,
            process_group=group,
        )
        site.step()
        if rank and 0 in finishing:
            group.get_group_store().wait(["writing"])

        def sync(_, group=group):
            group.get_group_store().set("writing", "")
            time.sleep(0.1)

        if rank in finishing:
            with mock.patch.object(barriers, "LATE_WAIT_S", 0.0), mock.patch.object(weights, "sync", sync):
                site.finish()
            assert (folder / "kept-model.safetensors").exists() == (0 in finishing)
        dist.barrier()
        site.close()


def check_other_shards() -> None:
    """The frozen base counts as unchanged after resuming with other ranks, and from the sums that 0.9.0 has stored."""
    model = build("fsdp")
    changes = Changes(model, Ranks(dist.group.WORLD))
    assert changes.start == Changes(build(), Ranks()).start and len(changes.start) == 2
    dist.all_reduce(old := torch.tensor(checksum_of(model[0].weight)))
    changes.start = {"0.weight": int(old), "0.bias": 1}
    assert changes.unchanged(model) == {"0.weight"}


def check_backup(rank: int, folder: Path) -> None:
    """Only rank 0 keeps what all ranks have alike, in a file. Each gets back its own, whichever rank has changed what."""
    for wrapper in ("ddp", "fsdp"):
        part = ModelPart.of(build(wrapper))
        part.module.register_buffer("own", torch.full((2,), float(rank)))
        before = {name: each.clone() for name, each in part.state().items()}
        with mock.patch.multiple(restoring, _SMALL_BYTES=0, spare_bytes=lambda: 0):
            backup = restoring.Backup(part, Ranks(dist.group.WORLD), folder)
        kept = [name for name, each in backup._tensors.items() if each.values is not None]
        assert backup.has_values and len(kept) == (1 if rank and wrapper == "ddp" else 5)
        for name in ("own", "2.weight", ("0.bias", "0.weight")[rank]):
            part.state()[name].add_(1)
        assert backup.restore() == []
        torch.testing.assert_close(part.state(), before, rtol=0, atol=0)


def test_ddp_and_fsdp2_write_the_same_small_file(tmp_path):
    run_ranks(__file__, tmp_path)
    ddp, fsdp = (load_file(tmp_path / each / "kept-model.safetensors") for each in ("ddp", "fsdp"))
    assert sorted(ddp) == ["2.bias", "2.weight"]
    torch.testing.assert_close(ddp, fsdp)


if __name__ == "__main__":
    fork_ranks(rank_main)
