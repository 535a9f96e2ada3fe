"""Calls from rank 0 to the other ranks: of any size, after those have come to their end, and when one is gone."""

import atexit
import faulthandler
import functools
import os
import random
import signal
import sys
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from pathlib import Path

import psutil
import pytest
import torch
import torch.distributed as dist
from helpers.patience import GENEROUS_S
from helpers.ranks import run_ranks

from p2pcodistill.core.distributed import rpc, stalls
from p2pcodistill.core.distributed.calls import remote
from p2pcodistill.core.group.orphans import die_with_parent
from p2pcodistill.errors import MachineError

FAILED = 3
MEETING = threading.Barrier(3)


@remote
def reverse(data: bytes) -> bytes:
    return data[::-1]


@remote
def freeze_rank_one() -> None:
    if dist.get_rank() == 1:
        os.kill(os.getpid(), signal.SIGSTOP)
        threading.Event().wait()  # the signal may reach this thread only after it has answered


@remote
def meet() -> int:
    return MEETING.wait(GENEROUS_S)


def await_looks(num_looks: int) -> None:
    """At rank 0: stand still until the watch has judged the ranks so often since one has ended."""
    verdicts, has_looked, judge = [], threading.Event(), stalls.ranks_missing_from_collective

    def noted(states: list[stalls.ScriptState]) -> list[int]:
        if any(state.has_ended for state in states):
            verdicts.append(judge(states))
        if len(verdicts) >= num_looks:
            has_looked.set()
        return judge(states)

    rpc.ranks_missing_from_collective = noted
    assert has_looked.wait(GENEROUS_S) and not any(verdicts)


def closed_rank_answers(rank: int, calls: rpc.RankRpc, store: dist.Store) -> None:
    if rank:
        rpc.MAX_IDLE_S = 0.01
        calls.close()
        dist.destroy_process_group()
        return
    await_looks(2)
    for size in [0, *range(900, 1100), 100_000, 2_500_000]:  # around the size of a head, and frames
        data = random.Random(size).randbytes(size)
        assert calls.each(reverse, data) == [data[::-1]] * 2
    calls.close()


def unclosed_rank_answers(rank: int, calls: rpc.RankRpc, store: dist.Store) -> None:
    atexit.register(calls.close)
    dist.all_reduce(torch.ones(1))
    if not rank:
        await_looks(2)
        assert calls.each(reverse, b"ab") == [b"ba"] * 2


def rank_zero_has_counted_more(rank: int, calls: rpc.RankRpc, store: dist.Store) -> None:
    atexit.register(calls.close)
    if rank:
        store.get("counted")  # a slow `irecv` would look like a wait for an ended rank
    else:
        dist.irecv(torch.ones(1), 1)  # with three ranks, `monitored_barrier` has the same effect
        store.set("counted", "")
        await_looks(2)
        assert calls.each(reverse, b"ab") == [b"ba"] * 2


def calls_of_three_threads_overlap(rank: int, calls: rpc.RankRpc, store: dist.Store) -> None:
    if not rank:
        with ThreadPoolExecutor(3) as threads:
            assert sorted(threads.map(lambda _: calls.each(meet)[1], range(3))) == [0, 1, 2]
            messages = [random.Random(size).randbytes(size) for size in range(0, 300_000, 3000)]
            answers = threads.map(lambda data: calls.each(reverse, data)[1][::-1], messages)
            assert [*answers] == messages
    calls.close()


def answer_is_not_taken(rank: int, calls: rpc.RankRpc, store: dist.Store) -> None:
    rpc.COLLECTIVE_TIMEOUT = timedelta(seconds=0.1)
    dist.barrier()
    if rank:
        calls._answering[0].join(GENEROUS_S)
        assert not calls._answering[0].is_alive()
        store.set("given up", "")
    else:
        with pytest.raises(MachineError, match="rank 1"):
            calls.at({0: remote(lambda: store.get("given up")), 1: functools.partial(reverse, b"")})
    calls.close()


def rank_exits_alone(rank: int, calls: rpc.RankRpc, store: dist.Store) -> None:
    atexit.register(calls.close)
    if rank:
        sys.exit(FAILED)
    with pytest.raises(RuntimeError, match="peer"):
        dist.all_reduce(torch.ones(1))
    with pytest.raises(MachineError, match="script of rank 1"):
        calls.each(reverse, b"")


def rank_closes_alone(rank: int, calls: rpc.RankRpc, store: dist.Store) -> None:
    group = dist.group.WORLD
    if rank:
        rpc.MAX_IDLE_S = 0.01
        atexit.register(group.size)  # keeps the group alive, as DDP does
        calls.close()
        dist.destroy_process_group()
        return
    with pytest.raises(RuntimeError, match="peer"):
        dist.all_reduce(torch.ones(1), group=group)
    calls.close()


def rank_freezes_in_call(rank: int, calls: rpc.RankRpc, store: dist.Store) -> None:
    if rank:
        store.set("pid", str(os.getpid()))
        threading.Event().wait()
    pid = int(store.get("pid"))
    with pytest.raises(MachineError, match="rank 1"):
        calls.each(freeze_rank_one)
    calls.close()
    os.kill(pid, signal.SIGKILL)


def answer_breaks_off(rank: int, calls: rpc.RankRpc, store: dist.Store) -> None:
    packets = rpc._packets
    if rank:
        rpc._packets = lambda message: [next(packets(message))]
    dist.barrier()
    if not rank:
        rpc.MAX_SILENCE_S = 0.5
        with pytest.raises(MachineError, match="rank 1"):
            calls.each(reverse, bytes(100_000))
    calls.close()


def rank_takes_no_message(rank: int, calls: rpc.RankRpc, store: dist.Store) -> None:
    if rank:
        store.set("pid", str(os.getpid()))
        threading.Event().wait()
    pid, rpc.MAX_SILENCE_S = int(store.get("pid")), 0.5
    os.kill(pid, signal.SIGSTOP)
    while psutil.Process(pid).status() != psutil.STATUS_STOPPED:
        os.sched_yield()
    with pytest.raises(MachineError, match="rank 1"):
        calls.each(reverse, bytes(16 << 20))
    calls.close()
    os.kill(pid, signal.SIGKILL)


def rank_zero_freezes(rank: int, calls: rpc.RankRpc, store: dist.Store) -> None:
    if not rank:
        store.set("pid", str(os.getpid()))
        os.kill(os.getpid(), signal.SIGSTOP)
    pid, rpc.MAX_SILENCE_S = int(store.get("pid")), 0.1
    calls.close()
    assert all(thread.daemon for thread in threading.enumerate()[1:])
    os.kill(pid, signal.SIGKILL)
    os._exit(0)


CASES: dict[Callable[[int, rpc.RankRpc, dist.Store], None], list[int]] = {
    # How the two ranks end.
    closed_rank_answers: [0, 0],
    unclosed_rank_answers: [0, 0],
    rank_zero_has_counted_more: [0, 0],
    calls_of_three_threads_overlap: [0, 0],
    answer_is_not_taken: [0, 0],
    rank_exits_alone: [0, FAILED],
    rank_closes_alone: [0, 0],
    rank_freezes_in_call: [0, -signal.SIGKILL],
    answer_breaks_off: [0, 0],
    rank_takes_no_message: [0, -signal.SIGKILL],
    rank_zero_freezes: [-signal.SIGKILL, 0],
}


def launch(case: Callable[[int, rpc.RankRpc, dist.Store], None], rank: int, folder: Path) -> int:
    if pid := os.fork():
        return pid
    die_with_parent()
    faulthandler.dump_traceback_later(GENEROUS_S)  # shows where a case hangs
    store = dist.FileStore(str(folder / case.__name__), -1)
    store.set_timeout(timedelta(seconds=GENEROUS_S))
    dist.init_process_group("gloo", store=store, rank=rank, world_size=2)
    # These end by a message's own timeout. A ping just as that closes the connection would take all of `MAX_SILENCE_S`.
    is_unwatched = case in (answer_is_not_taken, answer_breaks_off, rank_takes_no_message)
    rpc.WATCH_INTERVAL_S = GENEROUS_S if is_unwatched else 0.02
    rpc.MAX_STALL_S = 0.05
    if case is rank_freezes_in_call:  # before the first ping, since one that is under way keeps its limit
        rpc.MAX_SILENCE_S = 1.0
    case(rank, rpc.RankRpc.of_all_ranks(), store)
    sys.exit(0)


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    run_ranks(__file__, folder := tmp_path_factory.mktemp("rpc"))
    return folder


@pytest.mark.parametrize("case", CASES)
def test_a_rank_stays_while_rank_zero_needs_it_and_none_waits_in_vain(folder: Path, case: Callable) -> None:
    assert (folder / f"{case.__name__}.ends").read_text() == str(CASES[case])


def test_a_stall_is_also_found_in_a_group_without_rank_zero() -> None:
    def state(has_ended: bool, **counts: int) -> stalls.ScriptState:
        return stalls.ScriptState(has_ended, (0, 0), counts)

    rank_zero, ended = state(False, world=5, first=9), state(True, world=5, second=7)
    assert stalls.ranks_missing_from_collective([rank_zero, state(False, world=5, second=8), ended]) == [2]
    assert stalls.ranks_missing_from_collective([rank_zero, state(False, world=5, second=7), ended]) == []


if __name__ == "__main__":
    for each in CASES:
        ranks = [psutil.Process(launch(each, rank, Path(sys.argv[1]))) for rank in range(2)]
        _, hanging = psutil.wait_procs(ranks, 2 * GENEROUS_S)
        for process in hanging:
            process.kill()
        ends = ["hangs" if process in hanging else int(process.wait()) for process in ranks]
        Path(sys.argv[1], f"{each.__name__}.ends").write_text(str(ends))
