"""What is checked of a site's labelled texts before it starts."""

from __future__ import annotations

from p2pcodistill.assembly.config.tasks.base import is_hub_source
from p2pcodistill.training.config.text_classification import TextClassificationConfig
from p2pcodistill.training.data.labelled_texts import RowKeys, labelled_rows, read_labelled_texts, read_texts


def check_data(config: TextClassificationConfig, *, batch_size: int, num_ranks: int) -> None:
    """Read the files as the workers will, without keeping the texts. Raises DataError."""
    keys, held_out_keys = RowKeys(), RowKeys()
    for paths, own_keys in ((config.data, keys), (config.held_out, held_out_keys)):
        if paths and not any(map(is_hub_source, paths)):
            for _ in labelled_rows(paths, config, own_keys):
                pass
    if held_out_keys.texts:
        keys.apart_from(held_out_keys, config)
    if config.shared is not None and not any(map(is_hub_source, config.shared.data)):
        read_texts(config.shared.data, config)
        if config.shared.data and config.shared.num_labelled:
            read_labelled_texts(config.shared.data, config, config.shared.num_labelled)
