"""What is checked of a site's clicks before it starts."""

from __future__ import annotations

from p2pcodistill.training.config.clicks import ClicksConfig


def check_data(config: ClicksConfig, *, batch_size: int, num_ranks: int) -> None:
    """Raise DataError if the files begin with malformed rows, or have too few."""
    if not config.data and not config.held_out:
        return
    from p2pcodistill.training.tasks.clicks.files import require_click_files  # needs numpy

    for paths, num_needed in ((config.data, batch_size * num_ranks), (config.held_out, 1)):
        if paths:
            require_click_files(paths, config.malformed_rows, num_needed=num_needed)


def describe_data(config: ClicksConfig, *, batch_size: int, num_ranks: int) -> str:
    """How many of the first rows can be read. Raises DataError."""
    from p2pcodistill.training.tasks.clicks.files import require_click_files

    parts = []
    for what, paths in (("to train on", config.data), ("to evaluate on", config.held_out)):
        if paths:
            first = require_click_files(paths, config.malformed_rows)
            num_clicked = int(first.labels_N.sum())
            parts.append(
                f"{len(first)} of the first {len(first) + first.num_skipped} rows {what} can be read, {num_clicked} clicked"
            )
    return ", ".join(parts)
