"""The arms of a run, as reports know them."""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import TypeAlias

from p2pcodistill.report.history import SiteHistory

Kind: TypeAlias = str
"""The kind of an arm, as its scenario has it."""
KINDS: tuple[Kind, ...] = ("codistilled", "alone", "pooled")
"""The kinds that the headline compares."""
POOLED_SITE = "pooled"
"""The name of the site in arms that have one model for all data."""


@dataclass(frozen=True, slots=True)
class ArmResult:
    """One arm of a scenario under one seed, with the history of each of its sites."""

    name: str
    kind: Kind
    seed: int
    sites: dict[str, SiteHistory]
    is_finished: bool = True
    """Whether every site that was meant to finish has; False for a run that was stopped or still goes on."""
    num_members: int | None = None
    """The number of sites that learn from each other, if `sites` lacks some or has several pairs; None: all of `sites`."""

    @property
    def has_global_model(self) -> bool:
        """Whether its sites train one model together. Its kind is `codistilled` all the same."""
        return any(history.state.has_global_model for history in self.sites.values())

    @property
    def way(self) -> str:
        """What the sites of an arm of the kind `codistilled` have done, as a label."""
        teachers = (each for of in self.sites.values() for each in of.state.learning.teachers.values())
        way = "averaged" if any(each.has_given_weights for each in teachers) else "codistilled"
        return "global model" if self.has_global_model else way

    @property
    def num_sites(self) -> int:
        """Those that learn from each other, including sites that `sites` lacks."""
        return self.num_members or len(self.sites)


def headline_arms(arms: Iterable[tuple[Kind, str]]) -> dict[Kind, str]:
    """Which of a run's arms, given as (kind, name), the headline compares: the first of each kind.

    If there are several pooled arms, it is none of them, as only claims know which has the data of the codistilled sites.
    """
    names: dict[Kind, list[str]] = {}
    for kind, name in dict.fromkeys(arms):
        names.setdefault(kind, []).append(name)
    return {kind: of[0] for kind, of in names.items() if kind != "pooled" or len(of) == 1}


def without_repeated_seeds(arms: Sequence[ArmResult]) -> list[ArmResult]:
    """The `arms` under the seeds that differ. The runs of a script that ignores its seed are no independent samples, and
    their agreement would make any gap significant."""
    runs: dict[int, dict[tuple[str, str], SiteHistory]] = {}
    for arm in arms:
        runs.setdefault(arm.seed, {}).update({(arm.name, site): of for site, of in arm.sites.items()})
    repeated = set()
    for (_, earlier), (seed, later) in itertools.combinations(runs.items(), 2):
        both = [
            (of, later[key]) for key, of in earlier.items() if of.start and key in later and later[key].start
        ]
        if both and all(one.starts_like(other) for one, other in both):
            repeated.add(seed)
    return [arm for arm in arms if arm.seed not in repeated]


def dropouts(arms: Iterable[ArmResult]) -> set[tuple[int, str]]:
    """The seed and the site of each run that a fault has ended early in one of the finished `arms`, and that means over
    the sites therefore leave out in all of them. None if that would leave an arm without sites."""
    finished = [arm for arm in arms if arm.is_finished]
    found = {(arm.seed, site) for arm in finished for site, of in arm.sites.items() if not of.reached_end}
    return found if all({(arm.seed, site) for site in arm.sites} - found for arm in finished) else set()


def without_dropouts(arms: Sequence[ArmResult]) -> list[ArmResult]:
    """The `arms` without their `dropouts`."""
    left_out = dropouts(arms)
    return [
        replace(
            arm,
            sites={site: of for site, of in arm.sites.items() if (arm.seed, site) not in left_out}
            or arm.sites,
            num_members=arm.num_sites,
        )
        for arm in arms
    ]


def with_like_losses(arms: Sequence[ArmResult]) -> list[ArmResult]:
    """The `arms`, with final losses of one kind.

    If `finish()` has changed a site's weights, their loss is that of `validate`, and the script may log another kind. All
    sites then end with the figure of `validate`, if they have one.
    """
    lasts = [of.last_evaluation for arm in arms for of in arm.sites.values() if of.last_evaluation]
    if all(last.is_logged or last.validate_loss is None for last in lasts):
        return [*arms]

    def of_validate(history: SiteHistory) -> SiteHistory:
        last = history.last_evaluation
        if last is None or last.validate_loss is None or not history.evaluations:
            return history
        return replace(history, evaluations=[*history.evaluations[:-1], (last.step, last.validate_loss)])

    return [replace(arm, sites={name: of_validate(of) for name, of in arm.sites.items()}) for arm in arms]
