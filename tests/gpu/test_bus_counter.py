"""The benchmark `bus_traffic` sees each kind of work that an exchange could hide from it."""

import threading

import torch

from benchmarks.cost.bus_counter import BusCounter


def test_copies_writes_numpy_and_waits_are_counted(gpu):
    weights, pinned = torch.ones(1000, device="cuda"), torch.empty(1000, pin_memory=True)
    torch.cuda.synchronize()
    counter = BusCounter(gpu)

    def work():
        with torch.cuda.stream(stream := torch.cuda.Stream()):
            pinned.copy_(weights * 2, non_blocking=True)
            stream.synchronize()
        pinned[:100].numpy()
        torch.empty(500)

    with counter.counting():
        before = counter.totals()
        (thread := threading.Thread(target=work)).start()
        thread.join()
        (weights[:10].cpu() + 1).cuda()
        counts = counter.totals() - before

    assert counts.pop("other_ns") > 0
    assert counts == {
        "down": 4040,
        "up": 40,
        "blocking": 80,
        "in_line": 80,
        "host": 10,
        "numpy": 400,
        "launches": 2,
        "waits": 2,
        "thread_waits": 1,
    }
    assert all("test_bus_counter.py" in wait for wait in gpu.waits)
