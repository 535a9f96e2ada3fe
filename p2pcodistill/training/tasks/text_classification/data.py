"""One site's labelled texts: which it trains on, and which it is evaluated on."""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from p2pcodistill.core.losses.criterion import IGNORED_CLASS
from p2pcodistill.errors import DataError
from p2pcodistill.training.config.text_classification import TextClassificationConfig
from p2pcodistill.training.data.examples import HELD_OUT_SHARE, split_examples
from p2pcodistill.training.data.kept_split import NEW_SPLIT, KeptSplit
from p2pcodistill.training.data.labelled_texts import LabelledTexts, RowKeys, read_labelled_texts, read_texts
from p2pcodistill.training.data.validation import sample_of_classes, split_validation


def targets_of(labels: Sequence[Any], config: TextClassificationConfig) -> torch.Tensor:
    """The index of each text's class; with `multi_label`, a row with 1 for each of its labels, and 0 for the others."""
    if not config.multi_label:
        return torch.tensor(labels, device="cpu")
    targets_NK = np.zeros((len(labels), len(config.classes)), np.float32)
    for targets_K, own in zip(targets_NK, labels, strict=True):
        targets_K[own] = 1
    return torch.from_numpy(targets_NK)


def split_texts(
    config: TextClassificationConfig, kept: KeptSplit = NEW_SPLIT
) -> tuple[LabelledTexts, LabelledTexts, LabelledTexts]:
    """The texts of `config` to train on, those to evaluate on (without `held_out`, one in eight), and shared ones.

    Texts are ordered by their hash, so copies of a text are never both trained and evaluated on, and sites that share files
    agree on the parts. With a `group_column`, whole groups are held out, of each class its share. Raises DataError, which
    names the file, the row and the fix.
    """
    keys = RowKeys()
    known = replace(read_labelled_texts(config.data, config, keys=keys), groups=keys.groups)
    held_out_keys, rows = RowKeys(), np.arange(len(known.texts))
    hashes = np.asarray(keys.texts) if keys.texts else _hashes_of(known.texts)
    if config.held_out:
        held_out = read_labelled_texts(config.held_out, config, keys=held_out_keys)
        if len(held_out_keys.groups) == len(held_out.texts):
            held_out = replace(held_out, groups=held_out_keys.groups)
        if keys.texts:
            rows, held = keys.apart_from(held_out_keys, config, is_private=kept.is_private)
            held_out = held_out.take(held)
    labels, apart = np.array(known.first_labels), np.empty(0, np.int64)
    try:
        if not config.held_out:
            if known.groups:
                apart = split_validation(known.groups, labels, max_rows=config.max_held_out_examples)[1]
            else:
                apart = split_examples(
                    config, rows, held_out_share=HELD_OUT_SHARE, labels=labels, hashes=hashes
                ).held_out
            apart = kept.held_out(known.groups or hashes, apart)
        split = split_examples(config, np.delete(rows, apart), labels=labels, hashes=hashes)
    except DataError as error:
        raise DataError(f"{', '.join(map(str, config.data))}: {error}") from None
    shared = _shared_texts(config, known.take(split.shared))
    if not config.held_out:
        return known.take(split.train), known.take(apart), shared
    chosen = held_out.take(_held_out_rows(held_out.first_labels, config.max_held_out_examples))
    return known.take(split.train), chosen, shared


def _held_out_rows(labels: Sequence[int], max_rows: int | None) -> Sequence[int]:
    """The first rows, unless the file is sorted: a class has far fewer rows there than chance would give it."""
    first = range(len(labels))[:max_rows]
    counts = Counter(labels[: len(first)])
    for label, total in Counter(labels).items():
        expected = total * len(first) / len(labels)
        if counts[label] < expected - 3 * expected**0.5 or (expected >= 1 and not counts[label]):
            return sample_of_classes(labels, max_rows)
    return first


def _shared_texts(config: TextClassificationConfig, set_aside: LabelledTexts) -> LabelledTexts:
    """The texts that all sites know; most have `IGNORED_CLASS` for a label."""
    if config.shared is None:
        return set_aside
    num_labelled = config.shared.num_labelled
    if not config.shared.data:  # these may be sorted by class
        kept = set(_hashes_of(set_aside.texts).argsort()[:num_labelled].tolist())
        labels = [label if row in kept else IGNORED_CLASS for row, label in enumerate(set_aside.labels)]
        return LabelledTexts(set_aside.texts, labels)
    texts = read_texts(config.shared.data, config)[: config.shared.max_examples]
    num_labelled = min(num_labelled, len(texts))
    labelled = (
        read_labelled_texts(config.shared.data, config, num_labelled)
        if num_labelled
        else LabelledTexts([], [])
    )
    labels = labelled.labels
    # If a row without a label was left out, later ones have moved up.
    if labelled.texts != texts[:num_labelled]:
        raise DataError(
            f"{', '.join(map(str, config.shared.data))}: one of the first {num_labelled} texts has no label: fill it in, or "
            "lower task.shared.num_labelled"
        )
    return LabelledTexts(texts, labels + [IGNORED_CLASS] * (len(texts) - len(labels)))


def _hashes_of(texts: Iterable[str]) -> NDArray[np.uint64]:
    digests = (hashlib.blake2b(text.encode(errors="replace"), digest_size=8).digest() for text in texts)
    return np.frombuffer(b"".join(digests), dtype="<u8").astype(np.uint64)
