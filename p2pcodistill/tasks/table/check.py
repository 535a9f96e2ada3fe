"""What is checked of a site's tables before it starts."""

from __future__ import annotations

from p2pcodistill.config.tasks.table import TableConfig
from p2pcodistill.tasks.table.features import find_features
from p2pcodistill.tasks.table.sources import labelled_tables


def check_data(config: TableConfig, *, batch_size: int, num_ranks: int) -> None:
    """Raise DataError if a table lacks a column, or its first rows have one that cannot be learnt from."""
    if config.data:
        features = find_features(config)
        for table in labelled_tables([*config.data, *config.held_out], config):
            features.require_in(table)
