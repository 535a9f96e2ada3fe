"""Members that make unequal numbers of steps, as in training by epochs. Pure decisions on their metadata.

With one interval in steps, a small member would contribute a few large pseudo-gradients, each many of the others' rounds
late. So short runs exchange more often, at the same shares of their runs, as with a round of FedAvg after each epoch.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.federated.global_model.contribution import Metadata


def common_interval(own: Metadata, others: Collection[Metadata], config: CodistillationConfig) -> int:
    """The steps between the exchanges of the member `own`, whose file does not set them.

    If the members' runs differ by an interval or more, each exchanges at least `config.min_exchanges` times. What a peer
    tells cannot make a member send more than that.
    """
    interval_steps = config.exchange_interval_steps
    lengths = [each.num_steps for each in (own, *others) if each is own or each.step or not each.is_final]
    if not min(lengths) or max(lengths) - min(lengths) < interval_steps:
        return interval_steps
    return min(interval_steps, -(-own.num_steps // max(1, config.min_exchanges)))


def unplanned_warning(metadata_of: Mapping[str, Metadata]) -> str | None:
    """The warning that is due once a member has finished an interval or more before another, unless all told their steps."""
    trained = {name: each for name, each in sorted(metadata_of.items()) if each.step}
    untold = [name for name, each in trained.items() if not (each.num_steps or each.work.budget_tokens)]
    finished = [name for name, each in trained.items() if each.is_final]
    if not (untold and finished):
        return None
    shortest = min(finished, key=lambda name: trained[name].step)
    longest = max(trained, key=lambda name: trained[name].step)
    if trained[longest].step - trained[shortest].step < trained[shortest].interval_steps:
        return None
    return (
        f"{shortest} has finished after {trained[shortest].step} steps and {longest} makes more, so the global model is "
        f"worse than if they had trained side by side: pass join num_steps=, the site's number of updates, at "
        f"{', '.join(untold)}"
    )
