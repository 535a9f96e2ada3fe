"""Whether data repeat does not depend on the number of ranks that read them. Threads play the ranks."""

from concurrent.futures import ThreadPoolExecutor
from threading import Barrier

import pytest
import torch
from helpers.patience import GENEROUS_S

from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.validation.repeats import RepeatDetector


class ThreadRanks(Ranks):
    def __init__(self, rank, barrier, given):
        super().__init__()
        self.rank = rank
        self.world_size = barrier.parties
        self._barrier = barrier
        self._given = given

    def _gather(self, value):
        self._given[self.rank] = value
        self._barrier.wait(GENEROUS_S)
        values = [*self._given.values()]
        self._barrier.wait(GENEROUS_S)
        return values

    def all_reduce(self, numbers):
        numbers.copy_(sum(self._gather(numbers.clone())))

    def min_max(self, number):
        numbers = self._gather(number)
        return min(numbers), max(numbers)


def verdicts(epochs, num_ranks):
    """For each rank: whether the data count as fresh after each of the `epochs`."""
    barrier = Barrier(num_ranks)
    given = {}

    def read(rank):
        repeats = RepeatDetector(ThreadRanks(rank, barrier, given))
        found = []
        for rows in epochs:
            for batch in rows[rank::num_ranks].tensor_split(6):
                repeats.add(batch)
                repeats.share_marks()
            found.append(repeats.are_fresh())
            repeats.load_state_dict(repeats.state_dict())
        return found

    with ThreadPoolExecutor(num_ranks) as pool:
        return [*pool.map(read, range(num_ranks))]


@pytest.mark.parametrize("num_ranks", [1, 2, 16])
@pytest.mark.parametrize("is_shuffled", [False, True])
def test_boilerplate_is_no_repeat_and_a_second_epoch_is(num_ranks, is_shuffled):
    torch.manual_seed(0)
    rows = torch.randint(1000, (1501, 20))
    rows[torch.rand(len(rows)) < 0.25] = torch.arange(20)
    again = rows[torch.randperm(len(rows))] if is_shuffled else rows
    assert verdicts([rows, again], num_ranks) == [[True, False]] * num_ranks
