"""Histories with aborts whose sites also have `--cross-site`, with the real service and real files in a temporary folder."""

from __future__ import annotations

import functools
import random
import tempfile
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

from histories.averaging import attempts, playing
from histories.averaging.drawing import ROUND_S, History, draw_attempts
from histories.averaging.playing import Launch

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.core.config.site import GroupConfig, PeerConfig
from p2pcodistill.core.gossip.role import Role
from p2pcodistill.core.node.site import SiteRuntime
from p2pcodistill.core.node.world import World
from p2pcodistill.core.statement_store import StatementStore
from p2pcodistill.federated.cross_site.folder import CrossSiteFolder, CrossSiteSpec
from p2pcodistill.federated.cross_site.joining import CrossSiteTesting
from p2pcodistill.federated.cross_site.service import CrossSiteService
from p2pcodistill.results.events import ResultSpec
from p2pcodistill.simulation.virtual import node as virtual

_LINGER_S = 30.0


def draw(seed: int) -> History:
    """Most aborts fall into the ending. Sites that do not wait spend long in it, since some have far fewer steps."""
    history, rng = draw_attempts(seed), random.Random(f"cross-site {seed}")
    sites = tuple(each._replace(num_steps=min(each.num_steps, 20)) for each in history.sites)
    delay = rng.uniform(0, 2 + max(each.num_steps * each.step_s for each in sites) / ROUND_S)
    aborts = tuple(each._replace(at=round(each.at + delay, 1)) for each in history.aborts)
    return History(
        sites,
        graph=history.graph,
        wait_s=rng.choice([0.0, _LINGER_S]),
        interval_steps=2,
        latency_ms=history.latency_ms,
        aborts=aborts,
        averages=rng.random() < 0.5,
    )


class Play(playing.Play):
    """See `playing.Play`."""

    told = (*playing.Play.told, "model-tested")
    ending_s = 3 * _LINGER_S

    def _play(self) -> None:
        play = self

        class WithCrossSite(SiteRuntime):
            def __init__(self, role: Role, world: World, services: list[Any]) -> None:
                kept = StatementStore(play._folder / role.name / "store")
                super().__init__(role, world, [*services, play._make_service(role)], kept)

        self._services: dict[str, CrossSiteService] = {}
        with (
            tempfile.TemporaryDirectory() as folder,
            mock.patch.object(virtual, "SiteRuntime", WithCrossSite),
        ):
            self._folder = Path(folder)
            super()._play()

    def _make_service(self, role: Role) -> CrossSiteService:
        peers = tuple(PeerConfig(name=name) for name in self.history.names if name != role.name)
        config = NodeConfig(
            name=role.name,
            peers=peers,
            group=GroupConfig(module="train"),
            cross_site=True,
            linger_s=_LINGER_S,
        )
        service = self._services[role.name] = CrossSiteService(
            config, CrossSiteFolder(self._folder / role.name)
        )
        neighbours = [*dict.fromkeys((*role.teachers, *role.students))]
        service._state = SimpleNamespace(
            state="starting", has_finished=False, neighbours=neighbours, consensus=None
        )
        return service

    def _launch(self, name: str, join: Any) -> Any:
        folder = self._folder / name
        spec = CrossSiteSpec(run_folder=folder, members=tuple(self.history.names))
        testing = CrossSiteTesting(name, lambda model: ({"sum": model.weight.sum()}, 1), spec)
        result = ResultSpec(run_folder=folder, run="run", site=name)
        return super()._launch(name, functools.partial(join, testing=testing, result=result))

    def _step_s(self, name: str) -> float:
        if self._latest[name].updates:
            self._services[name]._state.state = "training"
        return super()._step_s(name)

    def end(self, launch: Launch) -> None:
        service = self._services[launch.site]
        service._state.state, service._state.has_finished = "finished", True
        self._nodes[launch.site]._run(lambda _site: service.finish(SimpleNamespace(state=service._state)))
        super().end(launch)


def tested(play: Play, launch: Launch, kind: str) -> Iterator[tuple[float, list[Launch]]]:
    """When it has tested a model of this `kind`, and the launches that had ended with that model."""
    for at_s, event in launch.events:
        if event.name == "model-tested" and event.kind == kind:
            yield at_s, [each for each in play.launches if (event.owner, event.digest) in _kept(each)]


def _kept(launch: Launch) -> list[tuple[str, str]]:
    events = (event for _, event in launch.events if event.name == "model-tested")
    return [(event.owner, event.digest) for event in events if event.kind == "own"]


def broken(play: Play) -> dict[str, str]:
    """All sites end, each with its own training, and none tests what a member had aborted before it began itself.
    A site that makes up for a crash in its ending has not begun anew."""
    found = {"ends": f"{sorted(play.unfinished)} never end"} if play.unfinished else {}
    for name, _, error in play.errors:
        found["fails"] = f"{name}: {error}"
    for launch in play.launches:
        who = f"{launch.site}, launched at {launch.begin_s:.1f} s,"
        is_anew = launch.attempt == launch.number
        for _, (maker, *_) in tested(play, launch, "own"):
            is_anew &= maker is launch
            between = [
                each for each in play.launches[maker.number : launch.number] if each.site == maker.site
            ]
            begun = [each for each in between if each.updates or _kept(each)]
            is_given_up = bool(begun) and begun[-1].is_stopped  # a stop that was resumed gives nothing up
            is_corrected = maker.program != launch.program and launch.updates
            if maker.attempt != launch.attempt and (is_given_up or is_corrected):
                found["recalled"] = f"{who} ends with the weights of its launch at {maker.begin_s:.1f} s"
        for at_s, makers in tested(play, launch, "member") if is_anew else ():
            if all(attempts.is_aborted(play, maker, launch, at_s) for maker in makers):
                found["aborted"] = f"{who} tests at {at_s:.1f} s what {makers[0].site} has aborted"
    return found


def notes(play: Play) -> set[str]:
    """What is worth counting."""
    ended = [each for each in play.launches if each.end_s is not None]
    found = {"aborted in its ending" for each in play.launches if _kept(each) and each.end_s is None}
    found |= {
        "recalled" for each in ended for _, makers in tested(play, each, "own") if makers[0] is not each
    }
    return found | {
        "lacks a member"
        for each in ended
        if len([*tested(play, each, "member")]) + 1 < len(play.history.sites)
    }
