"""The parts of a language model's text, each with its documents joined."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from p2pcodistill.training.tasks.language_model.site_text import SiteText
from p2pcodistill.training.tasks.language_model.text import TextSplit, find_text


def text_files(paths: Sequence[Path]) -> list[Path]:
    return find_text(paths)[0]


def train_of(text: SiteText) -> bytes:
    return b"".join(text.train_documents)


def held_out_of(text: SiteText | TextSplit) -> bytes:
    return b"".join(text.held_out_documents)


def shards_of(split: TextSplit) -> tuple[bytes, ...]:
    return tuple(map(b"".join, split.shard_documents))
