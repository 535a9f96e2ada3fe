"""Three ranks that own the fragments of a teacher and of their own model do what one rank does.

Run as a script, this file forks the ranks, which go through all cases. Their teacher is an echo of their own checkpoints.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from helpers.echo import EchoExchange, take_echo
from helpers.ranks import fork_ranks, run_ranks
from torch import nn

from benchmarks.sites.as_if_large import in_fragments
from p2pcodistill.codistiller import Codistiller
from p2pcodistill.core.codistill import saved_init
from p2pcodistill.core.config.codistillation import CodistillationConfig, FramesConfig
from p2pcodistill.core.distributed import transfers
from p2pcodistill.core.distributed.shards import full_tensor, local_shard_like, to_local
from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.core.series.teachers import SeriesReader, ShardedTeacher
from p2pcodistill.errors import MachineError

NUM_RANKS, NUM_STEPS, WIDTH, MAX_WEIGHTS = 3, 3, 40, 2000
CASES: dict[str, dict[str, Any]] = {
    "replicas": {},
    "shards": {"teacher_precision": "float16"},
    "average": {"published_average_decay": 0.5, "teacher_precision": "int8"},
    "indices": {},
    "start": {},
    "shards-start": {},
    "alone-at-the-end": {},  # the other ranks end with it
}
BELOW_THE_CUT = {"below-in-fp16": "fp16", "below-in-fp32": "fp32", "shards-below-in-fp32": "fp32"}
"""The keyframes of cases in which the model has nearly enough weights to be cut in any precision."""


def make_model() -> nn.Module:
    torch.manual_seed(0)
    model = nn.Sequential(*(nn.Linear(WIDTH, WIDTH) for _ in range(7)), nn.BatchNorm1d(WIDTH))
    model[6].weight = model[5].weight
    model[1].register_buffer("order", torch.arange(WIDTH))
    return model


@torch.no_grad()
def walk(model: nn.Module, seed: int) -> None:
    generator = torch.Generator().manual_seed(seed)
    for weight in model.parameters():
        to_local(weight).add_(
            local_shard_like(torch.randn(weight.shape, generator=generator), weight), alpha=0.01
        )


def run_case(case: str, folder: Path, rank: int = 0, *, is_sharded: bool = False) -> dict[str, Any]:
    """What this rank has seen. Only rank 0 publishes at the end, with other weights, unless the model is sharded."""
    folder.mkdir(exist_ok=True)
    model = make_model()
    if is_sharded:
        from torch.distributed.fsdp import fully_shard

        for module in (*model[:5], model):
            fully_shard(module)
    exchange, references = (
        EchoExchange(
            folder,
            rank,
            frames=FramesConfig(keyframe=BELOW_THE_CUT.get(case, "fp16")),
            student=ModelPart.of(model),
        ),
        [],
    )
    prepare = exchange.prepare
    exchange.prepare = lambda offer: references.append(prepare(offer)) or references[-1]
    config = CodistillationConfig(burn_in_steps=0, exchange_interval_steps=1, **CASES.get(case, {}))
    with (
        mock.patch.object(saved_init, "MIN_WEIGHTS", 0),
        mock.patch.object(CodistillationConfig, "shares_start", case.endswith("start")),
    ):
        codistiller = Codistiller(model, config, exchange=exchange, teachers=[{"echo": 1.0}])
        for step in range(NUM_STEPS):
            walk(model, step)
            codistiller.step()
            take_echo(codistiller, exchange)
    with codistiller.context.teachers.opened("echo") as tensors:
        seen: dict[str, Any] = {"teacher": {name: tensor.clone() for name, tensor in tensors.items()}}
    if is_sharded:
        seen["teacher"] = {
            name: full_tensor(each) for name, each in codistiller.teacher_models["echo"].state_dict().items()
        }
    last = references[-1].result()
    seen["held"] = {name: tensor.numel() for name, tensor in last.tensors.items() if not tensor.is_meta}
    if case == "indices":
        seen["owner"] = last.owners["1.order"] if isinstance(last, ShardedTeacher) else 0
        model[1].order += 1000
        codistiller.step()
        model[1].order -= 1000
        with pytest.raises(RuntimeError, match="refused"):
            take_echo(codistiller, exchange)
        codistiller.step()
        take_echo(codistiller, exchange)
    if case == "alone-at-the-end" and dist.is_initialized():
        dist.barrier()
        if rank:
            return seen
        # Until gloo has noticed their end: a message that it sends in that very moment is never done.
        for other in range(1, NUM_RANKS):
            with pytest.raises(MachineError):
                exchange._receiver.teacher_fragments.rpc._receive(other, channel=0)
    if is_sharded or not rank:
        walk(model, NUM_STEPS)
        codistiller.publish(has_changed=True)
    codistiller.close()
    seen["frames"] = [(folder / file.file_name).read_bytes() for file in exchange.chain]
    return seen


def rank_main(rank: int, folder: Path) -> None:
    dist.init_process_group("gloo", f"file://{folder}/ranks", rank=rank, world_size=NUM_RANKS)
    transfers._PIECE_NUMBERS = 700
    for case in (*BELOW_THE_CUT, *CASES):
        with in_fragments(MAX_WEIGHTS if case in CASES else 11_000):
            seen = run_case(case, folder / case, rank, is_sharded=case.startswith("shards"))
            torch.save(seen, folder / f"{case}-{rank}.pt")
    os._exit(0)


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    made = tmp_path_factory.mktemp("fragment-owners")
    run_ranks(__file__, made)
    return made


def seen_by_ranks(folder: Path, case: str) -> list[dict[str, Any]]:
    return [torch.load(folder / f"{case}-{rank}.pt") for rank in range(NUM_RANKS)]


@pytest.mark.parametrize("case", ["replicas", "shards", "average", "start", "shards-start"])
def test_the_number_of_ranks_changes_neither_frames_nor_teacher(
    folder: Path, tmp_path: Path, case: str
) -> None:
    with in_fragments(MAX_WEIGHTS):
        alone = run_case(case, tmp_path)
    ranks = seen_by_ranks(folder, case)
    assert ranks[0]["frames"] == alone["frames"] and len(alone["frames"]) > 2 * NUM_RANKS
    for seen in ranks:
        torch.testing.assert_close(seen["teacher"], alone["teacher"], rtol=0, atol=0, check_dtype=False)
    assert not torch.equal(alone["teacher"]["0.weight"].float(), make_model()[0].weight)
    held = [sum(seen["held"].values()) for seen in ranks]
    assert sum(held) == sum(alone["held"].values()) and max(held) < 0.4 * sum(held)


@pytest.mark.parametrize("case", ["start", "shards-start"])
def test_the_owners_begin_their_chains_with_the_initial_weights(folder: Path, case: str) -> None:
    frames, reader = seen_by_ranks(folder, case)[0]["frames"], SeriesReader(max_bytes=1 << 20)
    for frame in frames[: len(frames) // (NUM_STEPS + 2)]:
        reader.apply(frame)
    for name, weight in make_model().named_parameters():
        assert torch.equal(reader.reference().tensors[name].half(), weight.half())


@pytest.mark.parametrize("case", BELOW_THE_CUT)
def test_rank_0_alone_decides_whether_a_smaller_model_is_cut(folder: Path, tmp_path: Path, case: str) -> None:
    with in_fragments(11_000):
        alone = run_case(case, tmp_path)
    ranks = seen_by_ranks(folder, case)
    assert ranks[0]["frames"] == alone["frames"]
    assert (len(alone["frames"]) > NUM_STEPS + 1) == case.endswith("fp32")
    for seen in ranks:
        torch.testing.assert_close(seen["teacher"], alone["teacher"], rtol=0, atol=0, check_dtype=False)


def test_all_ranks_refuse_what_only_its_owner_can_check_and_take_the_next_version(folder: Path) -> None:
    assert all(seen["owner"] > 0 for seen in seen_by_ranks(folder, "indices"))


def test_rank_0_publishes_the_last_weights_although_the_other_ranks_have_ended(folder: Path) -> None:
    model, reader = make_model(), SeriesReader(max_bytes=1 << 20)
    for step in range(NUM_STEPS + 1):
        walk(model, step)
    for frame in seen_by_ranks(folder, "alone-at-the-end")[0]["frames"]:
        reader.apply(frame)
    assert torch.equal(reader.reference().tensors["3.weight"], model[3].weight.half())


if __name__ == "__main__":
    fork_ranks(rank_main, NUM_RANKS)
