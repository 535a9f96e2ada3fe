"""Adapts the exchange interval, and warns, if members make unequal numbers of steps, as in training by epochs. These are
pure functions of their metadata.

With one interval in steps, a small member would contribute a few large pseudo-gradients, each stale by many of the
others' rounds. So members that agree to it exchange more often, at the same fractions of their runs, as FedAvg does after
each epoch.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from p2pcodistill.core.checks.run_length import FAR_OFF
from p2pcodistill.core.config.codistillation import MIN_INTERVAL_STEPS, USUAL_MIN_EXCHANGES
from p2pcodistill.federated.global_model.contribution import ContributionMetadata


def common_interval(
    own: ContributionMetadata,
    others: Collection[ContributionMetadata],
    interval_steps: int,
    min_exchanges: int,
) -> int:
    """The steps between the exchanges of the member `own`, whose file has this `interval_steps`.

    If the members' runs differ by an interval or more, it exchanges `min_exchanges` times, if it has the steps for that.
    No metadata of a peer can make it send more than that.
    """
    lengths = [each.num_steps for each in (own, *_training(others))]
    if not (min_exchanges and min(lengths)) or max(lengths) - min(lengths) < interval_steps:
        return interval_steps
    return min(interval_steps, max(MIN_INTERVAL_STEPS, -(-own.num_steps // min_exchanges)))


def _training(members: Collection[ContributionMetadata]) -> list[ContributionMetadata]:
    """Without those that only come for the end."""
    return [each for each in members if each.step or not each.is_final]


def rare_exchanges_warning(own: ContributionMetadata, others: Collection[ContributionMetadata]) -> str | None:
    """For a member that has not agreed to a shorter interval: the warning that is due if it would get one, and the members
    do not exchange equally often as it is."""
    counts = [each.num_steps / each.interval_steps for each in (own, *_training(others))]
    shorter = common_interval(own, others, own.interval_steps, USUAL_MIN_EXCHANGES)
    if shorter == own.interval_steps or max(counts) - min(counts) < 1:
        return None
    return (
        f"the members make unequal numbers of steps, so the global model is usually better with "
        f"codistillation.min_exchanges = {USUAL_MIN_EXCHANGES} at all sites, which --wait sets unless the file has an "
        f"interval. This site would then send an update every {shorter} steps, instead of every {own.interval_steps}"
    )


def why_weight_is_needed(others: Mapping[str, ContributionMetadata]) -> str | None:
    """Why a member that was given no weight cannot count like each of the `others`; None unless one of them has one."""
    for name, told in sorted(others.items()):
        if told.weight != 1:
            return (
                f"the global model needs to know how much this site counts, since {name} has the weight {told.weight:g}: "
                "pass its number of training examples as weight= to p2pcodistill.join, or set global_model.weight in the "
                "site's file"
            )
    return None


def wrong_length_warning(step: int, planned_steps: int) -> str | None:
    """The warning that is due if a member's last `step` is far from its `planned_steps`, which are 0 if it has declared
    none."""
    if not 0 < FAR_OFF * min(step, planned_steps) < max(step, planned_steps):
        return None
    return (
        f"training has ended after {step} steps, although {planned_steps} were planned. Members keep pace by the planned "
        "length, so the global model is usually better if num_steps= is near the real one. With early stopping, set "
        "codistillation.exchange_interval_steps to about a thirtieth of the steps that you expect"
    )


def unplanned_warning(metadata_of: Mapping[str, ContributionMetadata]) -> str | None:
    """The warning that is due once a member has finished an interval or more before another, unless all declared their
    steps."""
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
