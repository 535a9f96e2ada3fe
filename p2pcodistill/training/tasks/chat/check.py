"""What is checked of a site's chats before it starts."""

from __future__ import annotations

from p2pcodistill.assembly.config.tasks.base import is_hub_source
from p2pcodistill.training.config.chat import ChatConfig
from p2pcodistill.training.tasks.chat.chats import read_chats
from p2pcodistill.training.tasks.data_summary import noted_warnings


def check_data(config: ChatConfig, *, batch_size: int, num_ranks: int) -> None:
    """Read the files as the workers will. Raises DataError."""
    for paths in filter(None, (config.data, config.held_out)):
        if not any(map(is_hub_source, paths)):
            with noted_warnings():  # the workers give them
                for _ in read_chats(paths, config):
                    pass
