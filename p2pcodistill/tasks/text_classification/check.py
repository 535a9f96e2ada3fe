"""What is checked of a site's labelled texts before it starts."""

from __future__ import annotations

from p2pcodistill.config.tasks import TextClassificationConfig, is_hub_source
from p2pcodistill.data.labelled_texts import read_labelled_texts, read_texts


def check_data(config: TextClassificationConfig, *, batch_size: int, num_ranks: int) -> None:
    """Read the files as the workers will. Raises DataError."""
    for paths in filter(None, (config.data, config.held_out)):
        if not any(map(is_hub_source, paths)):
            read_labelled_texts(paths, config)
    if config.shared is not None and not any(map(is_hub_source, config.shared.data)):
        read_texts(config.shared.data, config)
        if config.shared.data and config.shared.num_labelled:
            read_labelled_texts(config.shared.data, config, config.shared.num_labelled)
