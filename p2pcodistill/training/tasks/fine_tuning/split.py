"""Which of a site's sentences or chats it trains on, and which it is evaluated on."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Protocol

import numpy as np

from p2pcodistill.errors import DataError
from p2pcodistill.training.config.fine_tuning import SequenceTaskConfig
from p2pcodistill.training.data.examples import half_of, split_examples, spread_evenly
from p2pcodistill.training.data.kept_split import NEW_SPLIT, KeptSplit
from p2pcodistill.training.data.overlap import copied_texts, keep_apart, shared
from p2pcodistill.training.data.validation import split_validation


class Keyed(Protocol):
    """An example that knows with which others it has to stay."""

    @property
    def key(self) -> int:
        """`data.validation.key_of` its group, or else of what the model is given."""


def split_site[Config: SequenceTaskConfig, Example: Keyed](
    config: Config,
    read: Callable[[Sequence[Path], Config], Iterable[Example]],
    split: KeptSplit = NEW_SPLIT,
) -> tuple[list[Example], list[Example]]:
    """The examples to train on, and those to evaluate on: those of `held_out`, or else one in eight. Raises DataError."""
    train = list(read(config.data, config))
    held_out = list(read(config.held_out, config)) if config.held_out else []
    keys, rows = np.array([each.key for each in train], np.uint64), np.arange(len(train))
    if held_out:
        find, held_keys = shared if config.group_column else copied_texts, [each.key for each in held_out]
        rows, held = keep_apart(
            find, keys, held_keys, config.held_out, by=config.group_column, is_private=split.is_private
        )
        held_out = [held_out[index] for index in held]
    try:
        if not held_out:
            apart = split.held_out(keys, split_validation(keys, max_rows=config.max_held_out_examples)[1])
            rows, held_out = np.delete(rows, apart), [train[index] for index in apart]
        train = [train[index] for index in split_examples(config, rows, hashes=keys).train]
    except DataError as error:
        raise DataError(f"{', '.join(map(str, config.data)) or 'the example data'}: {error}") from None
    chosen = spread_evenly(config.max_held_out_examples or len(held_out), len(held_out))
    held_out = [held_out[index] for index in chosen.tolist()]
    held_keys = [each.key for each in held_out]
    return train, [held_out[index] for index in half_of(len(held_out), config.held_out_half, held_keys)]
