"""A site that resumes with another number of ranks reads nothing twice, and skips little."""

import functools
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest
import torch
from gpu.test_tasks import TABLES
from helpers.lone_sites import spec_of

from p2pcodistill.assembly.config import Place
from p2pcodistill.core.strategies.shared_examples import Shared
from p2pcodistill.core.strategies.shared_examples.predictions import SharedPredictions
from p2pcodistill.training.data.examples import ExampleOrder
from p2pcodistill.training.tasks.base import load_task
from p2pcodistill.training.tasks.images.batches import BatchesAhead, ImageBatches
from p2pcodistill.training.tasks.language_model.passages import PassageStreams, TokensInMemory
from p2pcodistill.training.tasks.language_model.token_streams import DocumentStreams, TokenStreams
from p2pcodistill.training.tasks.language_model.vocabulary import ByteVocabulary
from p2pcodistill.training.tasks.offers import Offers

BATCH_SIZE, WINDOW_TOKENS, NUM_WINDOWS = 2, 4, 1024
TOKENS = torch.arange(WINDOW_TOKENS * NUM_WINDOWS + 1)
SIZES = {"batch_size": BATCH_SIZE, "window_tokens": WINDOW_TOKENS}
CHANGES = [(1, 3, 3), (4, 1, 2), (2, 3, 3, 2)]


def launches(make: Callable[..., Any], rank_counts: Sequence[int]) -> Iterator[list[Any]]:
    """The readers of one launch after the other, each of which goes on from the one before."""
    states: list[Any] = []
    for num_ranks in rank_counts:
        readers = [make(rank=rank, num_ranks=num_ranks) for rank in range(num_ranks)]
        for rank, reader in enumerate(readers if states else ()):
            reader.load_state_dict(states[rank]) if len(states) == num_ranks else reader.resume_from_ranks(
                states
            )
        yield readers
        states = [reader.state_dict() for reader in readers]


def tokens_of(readers: Sequence[Any], num_batches: int) -> list[int]:
    return [
        int(token) for _ in range(num_batches) for each in readers for token in each.next_batch()[0].flatten()
    ]


@pytest.mark.parametrize("rank_counts", CHANGES)
def test_examples_come_in_the_order_of_a_single_rank(rank_counts: Sequence[int]) -> None:
    make = functools.partial(ExampleOrder, 200, batch_size=BATCH_SIZE, seed=1)
    read = [
        each.next_indices() for readers in launches(make, rank_counts) for _ in range(5) for each in readers
    ]
    alone = make(rank=0, num_ranks=1)
    assert torch.equal(torch.cat(read), torch.cat([alone.next_indices() for _ in read]))


def test_a_position_in_batches_of_an_earlier_release_counts_the_ranks_that_saved_it() -> None:
    resumed, alone = (ExampleOrder(200, batch_size=BATCH_SIZE, seed=1, rank=0, num_ranks=1) for _ in range(2))
    resumed.resume_from_ranks([{"epoch": 0, "batch": 5}] * 3)
    assert torch.equal(resumed.next_indices(), [alone.next_indices() for _ in range(16)][-1])


def test_images_are_dealt_anew_and_each_rank_keeps_augmentations_of_its_own() -> None:
    class Images:
        labels_N = torch.arange(60)

        def __init__(self) -> None:
            self.images = self

        def read(self, indices_B: torch.Tensor) -> torch.Tensor:
            return torch.zeros(len(indices_B), 1, 2, 2)

    def make(**place: int) -> BatchesAhead:
        return BatchesAhead(ImageBatches(Images(), batch_size=BATCH_SIZE, flip=True, seed=0, **place))

    labels = []
    for readers in launches(make, (1, 3, 2)):
        labels += [int(label) for _ in range(5) for each in readers for label in each.next_batch()[1]]
        assert len({bytes(each.state_dict()["generator"].numpy()) for each in readers}) == len(readers)
    assert sorted(labels) == [*range(60)]


@pytest.mark.parametrize("rank_counts", CHANGES)
def test_the_rest_of_an_epoch_of_text_is_read_once(rank_counts: Sequence[int]) -> None:
    read = []
    for readers in launches(functools.partial(TokenStreams, TOKENS, seed=3, **SIZES), rank_counts):
        read += tokens_of(readers, 21)
    assert readers[0].progress()["data_passes"] == len(read) / len(TOKENS)
    while (batch := tokens_of(readers, 1)) and not readers[0].state_dict()["epoch"]:
        read += batch
    assert len(read) == len({*read}) > 0.98 * len(TOKENS)
    fresh = TokenStreams(TOKENS, seed=3, rank=0, num_ranks=len(readers), **SIZES)
    fresh.load_state_dict({"epoch": 1, "window": 1})
    assert tokens_of(readers[:1], 3) == tokens_of([fresh], 3)


@pytest.mark.parametrize("carries_state", [False, True])
@pytest.mark.parametrize("rank_counts", CHANGES)
def test_the_rest_of_a_pass_over_passages_is_read_once(
    rank_counts: Sequence[int], carries_state: bool
) -> None:
    make = functools.partial(
        PassageStreams, TokensInMemory(TOKENS), Place(), carries_state=carries_state, **SIZES
    )
    read = []
    for readers in launches(make, rank_counts):
        read += tokens_of(readers, 21)
    while readers[0].progress()["data_passes"] < 0.9:
        read += tokens_of(readers, 1)
    num_passed = readers[0].progress()["data_passes"] * (len(TOKENS) - 1)
    assert len(read) == len({*read}) >= (0.97 if carries_state else 1) * num_passed


class Documents:
    """Of different lengths. Each consists of its number."""

    def __init__(self, _epoch: int, position: int | None) -> None:
        self.position = position or 0

    def __next__(self) -> bytes:
        self.position += 1
        return bytes([self.position]) * self.length_of(self.position)

    @staticmethod
    def length_of(number: int) -> int:
        return 8 + number * 7 % 11


@pytest.mark.parametrize("rank_counts", CHANGES)
def test_streamed_documents_that_were_begun_are_finished(rank_counts: Sequence[int]) -> None:
    make, read = functools.partial(DocumentStreams, Documents, ByteVocabulary(), **SIZES), []
    for readers in launches(make, rank_counts):
        read += tokens_of(readers, 21)
    read += [int(token) for each in readers for rest in each.state_dict()["waiting"] for token in rest]
    numbers = {*read} - {ord("\n")}
    assert all(read.count(number) == Documents.length_of(number) for number in numbers)
    assert len(numbers) > 0.85 * max(numbers)


@pytest.mark.parametrize("name", sorted(TABLES.keys() - {"custom"}))
def test_every_built_in_task_goes_on_where_two_ranks_have_stopped(name: str, tmp_path: Path) -> None:
    spec = spec_of({"name": name, **TABLES[name](tmp_path)}, tmp_path, batch_size=BATCH_SIZE)
    make = functools.partial(load_task, spec, device=torch.device("cpu"))
    pair, alone = [make(rank=rank, num_ranks=2) for rank in range(2)], make(rank=0, num_ranks=1)
    for task in pair:
        task.next_batch()
    resume_from_ranks = Offers.of(alone).resume_from_ranks
    assert resume_from_ranks is not None
    resume_from_ranks([task.state_dict() for task in pair])
    alone.next_batch()
    state = alone.state_dict()
    assert state.get("order", state)["num_read"] == 3 * BATCH_SIZE


def test_a_new_rank_draws_other_shared_examples_than_the_rank_whose_state_it_gets() -> None:
    shared = Shared(torch.randn(8, 2), batch_size=4)
    first, again, new = (SharedPredictions(torch.nn.Linear(2, 2), shared, None) for _ in range(3))
    for predictions, rank in ((first, 0), (again, 0), (new, 1)):
        predictions.seed(rank)
    first.draw()
    for predictions in (again, new):
        predictions.load_state_dict(first.state_dict())
    own, same, other = (each.state_dict()["generator"] for each in (first, again, new))
    assert torch.equal(own, same) and not torch.equal(own, other)
