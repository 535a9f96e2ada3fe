"""What is checked of a site's images before it starts."""

from __future__ import annotations

from p2pcodistill.training.config.images import ImagesConfig


def describe_data(config: ImagesConfig, *, batch_size: int, num_ranks: int) -> str:
    """Read the images as the workers will, and count them. Raises DataError."""
    from p2pcodistill.training.tasks.images.data import describe_images  # needs torch

    return describe_images(config, batch_size=batch_size, num_ranks=num_ranks)
