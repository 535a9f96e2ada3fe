"""The workers of one model, each of which computes gradients on the data of a site."""

from __future__ import annotations

from p2pcodistill.simulation.arms.learner import Learner
from p2pcodistill.simulation.arms.run import ArmRun


def make_workers(arm: ArmRun, *, first_reports: bool) -> list[Learner]:
    """One worker for each site, or `num_workers` of them, assigned to the sites in turn.

    Workers at the same site share its data. With `first_reports`, the first worker writes the arm's log and model.
    """
    num_workers = arm.config.num_workers or len(arm.sites)
    workers = []
    for index in range(num_workers):
        turn, place = divmod(index, len(arm.sites))
        site = arm.sites[place]
        num_at_site = len(range(place, num_workers, len(arm.sites)))
        workers.append(
            arm.learner(
                site,
                name=f"{site}+{turn}" if turn else site,
                is_result=index == 0 and first_reports,
                tell=arm.tell() if index == 0 and first_reports else None,
                num_workers=num_workers,
                share=(turn, num_at_site),
            )
        )
    return workers
