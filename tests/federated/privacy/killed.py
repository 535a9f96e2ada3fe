"""Launches a private site again and again in the folder that is its argument, and kills it at a random moment 30 times.

Each step appends a line with some of its noise to the file `noise`. Then one more launch spends what is left.
"""

from __future__ import annotations

import os
import random
import signal
import sys
import time
from pathlib import Path

from federated.privacy.clinics import Alone, make_ledger
from torch import Tensor

from p2pcodistill.federated.privacy import chance, training

NUM_KILLS, NUM_STEPS = 30, 300


def main(folder: Path) -> None:
    spec = make_ledger(folder, epsilon=1.0, batch_size=5, num_steps=NUM_STEPS)
    Alone(spec)  # imports and accounts once for all launches
    log = os.open(folder / "noise", os.O_WRONLY | os.O_CREAT | os.O_APPEND)

    def logged(count: int) -> Tensor:
        noise_N = chance.gaussian(count)
        os.write(log, f"{noise_N[:2].tolist()}\n".encode())
        return noise_N

    training.gaussian = logged
    for _ in range(NUM_KILLS):
        reader, writer = os.pipe()
        if not (child := os.fork()):
            site = Alone(spec)
            site.step()
            os.write(writer, b".")
            for _ in range(5):
                site.step()
            signal.pause()
        os.close(writer)
        assert os.read(reader, 1), "the launch has failed"
        time.sleep(random.uniform(0, 0.01))
        os.kill(child, signal.SIGKILL)
        os.waitpid(child, 0)
    Alone(spec).train()


if __name__ == "__main__":
    main(Path(sys.argv[1]))
