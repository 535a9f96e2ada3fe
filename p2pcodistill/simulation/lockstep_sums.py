"""Sums among sites in one process, without nodes, masks or traffic: for ways of training that have no sums of their own."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import astuple

from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.distributed.stopping import StopVote
from p2pcodistill.core.group.link_messages import ServiceAnswer, ServiceRequest
from p2pcodistill.federated.sums import masks
from p2pcodistill.federated.sums.asking import Joiner, SumAnswered, SumAsked, SumLink, read_fields
from p2pcodistill.federated.sums.config import SumsConfig
from p2pcodistill.federated.sums.summing import Steps, Sums, SumSetup


def sum_in_lockstep[T](sites: Mapping[str, tuple[SumsConfig, Callable[[Sums], Steps[T]]]]) -> dict[str, T]:
    """Run the work of each site, which asks for the same sums in the same order, and return the results by site."""
    asked: dict[str, SumAsked] = {}

    def link_of(site: str) -> SumLink:
        joiner: Joiner[SumAsked] = Joiner()

        def send(request: ServiceRequest) -> None:
            if (whole := joiner.add(read_fields(SumAsked, request.fields))) is not None:
                asked[site] = whole

        return SumLink(send)

    links = {site: link_of(site) for site in sites}
    running = {
        site: work(Sums(SumSetup(config, links[site]), Ranks(), StopVote(Ranks(), lambda: False), None))
        for site, (config, work) in sites.items()
    }
    results: dict[str, T] = {}
    while running:
        for site, steps in list(running.items()):
            try:
                next(steps)
            except StopIteration as end:
                results[site] = end.value
                del running[site]
        members = sorted(
            site for site, it in asked.items() if it.data and site in (it.among.split() or sites)
        )
        data = b"".join(masks.add([[asked[site].data] for site in members]))
        for site, it in asked.items():
            present = " ".join(sorted(sites))
            answer = SumAnswered(
                it.name, it.number, " ".join(members), "", site in members, present=present, data=data
            )
            links[site].hear(ServiceAnswer(astuple(answer)))
        asked.clear()
    return results
