"""What is checked of a site's sentences before it starts."""

from __future__ import annotations

from p2pcodistill.assembly.config.tasks.base import is_hub_source
from p2pcodistill.training.config.token_classification import TokenClassificationConfig
from p2pcodistill.training.tasks.token_classification.sentences import read_sentences


def check_data(config: TokenClassificationConfig, *, batch_size: int, num_ranks: int) -> None:
    """Read the files as the workers will. Raises DataError."""
    for paths in filter(None, (config.data, config.held_out)):
        if not any(map(is_hub_source, paths)):
            for _ in read_sentences(paths, config):
                pass
