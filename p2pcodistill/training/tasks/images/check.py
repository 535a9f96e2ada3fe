"""What is checked of a site's images before it starts."""

from __future__ import annotations

from p2pcodistill.training.config.images import ImagesConfig


def describe_data(config: ImagesConfig, *, batch_size: int, num_ranks: int) -> str:
    """Read the images as the workers will, and count them. Only some are decoded. Raises DataError, also
    if they are too few for a batch."""
    # Late, because they need torch.
    from p2pcodistill.training.data.examples import ExampleOrder
    from p2pcodistill.training.tasks.images.data import load_site_images, summarise

    images = load_site_images(config, may_hold=False)
    ExampleOrder(len(images.train.labels_N), batch_size=batch_size, seed=0, rank=0, num_ranks=num_ranks)
    return summarise(images)
