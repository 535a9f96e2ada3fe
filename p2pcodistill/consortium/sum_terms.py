"""What a site with `[sums]` agrees to, and what one without it misses, in words."""

from __future__ import annotations

from collections.abc import Iterator

from p2pcodistill.config.site import NodeConfig
from p2pcodistill.config.sums import has_head, is_of_use, takes_head


def what_is_summed(config: NodeConfig) -> Iterator[str]:
    """What the site adds to sums, and what masks do not hide; nothing without the table."""
    sums = config.sums
    if sums is None or config.only_relays:
        return
    if config.privacy is not None:
        yield "nothing, because of [privacy]: it only receives the totals of the others"
        return
    if has_head(config):
        yield "its rows of each class, the sum of their embeddings, the products of all embeddings, and their loss"
    elif not config.uses_task:
        yield "whatever its own code passes to codistiller.sum"
    elif config.task.name == "table":
        yield "the counts, means and deviations of its columns, in all and by class, and its categories: rare ones as hashes"
        yield "the loss, gradient and Hessian of a regression, also under priors on how far sites differ"
    else:
        yield "nothing for training"
    if config.uses_task:
        yield "a model's scores on its rows, if it runs `node --evaluate`"
    yield (
        f"masked, and only from at least {sums.min_rows} rows and among at least {sums.min_members} members; every member "
        "sees the totals"
    )
    yield (
        "masks do not hide a part from the other one of two members, or from all others together; nor a class that only "
        "this site has; nor the difference between two totals, as after a revocation"
    )


def what_is_missed(config: NodeConfig) -> str | None:
    """Why a site's file should have the table; None if it has it, or it would make no difference."""
    if (
        config.sums is not None
        or config.privacy is not None
        or not config.uses_task
        or not is_of_use(config.task)
    ):
        return None
    gain = (
        "the classifier's last layer starts at random, and takes many more steps to become good"
        if takes_head(config.task)
        else "a regression is trained by steps, and has neither exact coefficients nor standard errors"
    )
    return f"without the table [sums], {gain}: add it at all sites, for a new run"
