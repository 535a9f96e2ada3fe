"""What `topology` says of peers and bytes is what happens in a short simulation, in virtual time."""

from __future__ import annotations

import functools
import json
from collections import defaultdict
from statistics import fmean
from typing import Any

import pytest
import torch
from torch import nn
from torch.nn import functional

from p2pcodistill.assembly.joining import Join
from p2pcodistill.cli.commands import main
from p2pcodistill.core.config.codistillation import CodistillationConfig, FramesConfig
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.training_events import TeacherSwapped, WeightsAveraged
from p2pcodistill.core.topology import named
from p2pcodistill.core.topology.build import build_topology, default_members
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.simulation.copies import Copies

GRAPHS = {
    "pair": 2,
    "ring": 4,
    "full": 3,
    "star": 4,
    "line": 4,
    "torus:2x2": 4,
    "hypercube": 4,
    "exponential": 4,
    "random-regular:4,2": 4,
    "small-world:5,2,0.5": 5,
    "tree:2,1": 3,
    "one-peer-exponential": 4,
    "random-matching:1,2": 5,
    "alternating:star,ring": 4,
}
MODES: dict[str, dict[str, Any]] = {
    "": {"weight": 1.0},
    "--average": {"averaging_share": "auto"},
    "--global-model": {},
}
INTERVAL_STEPS, WIDTH = 4, 128


class Student:
    """It is stopped long before its planned length, so that every mean is taken by rule, and no final choice follows."""

    def __init__(self, _name: str, join: Join, *, num_inputs: int) -> None:
        with torch.random.fork_rng():
            torch.manual_seed(0)
            self.model = nn.Linear(num_inputs, WIDTH, bias=False)
        self.optimizer = torch.optim.SGD(self.model.parameters(), 0.1)
        self.codistiller = join(self.model, num_steps=1000, weight=1)
        self.num_teachers: list[int] = []

    def update(self) -> bool:
        inputs = torch.randn(8, self.model.in_features)
        logits, labels = self.model(inputs), inputs[:, :WIDTH].argmax(1)
        (functional.cross_entropy(logits, labels) + self.codistiller.loss(logits, inputs, labels)).backward()
        self.num_teachers.append(self.codistiller.num_running_teachers)
        self.optimizer.step()
        self.optimizer.zero_grad()
        self.codistiller.step()
        return True


class Simulation:
    """So many exchanges, and the steps in which the last one arrives."""

    def __init__(
        self, spec: str, mode: str, num_exchanges: int, frames: FramesConfig, num_inputs: int = WIDTH
    ) -> None:
        topology = build_topology(spec, default_members(spec, num_sites=GRAPHS[spec]) or ())
        self.mode, self.num_exchanges, self.num_parameters = mode, num_exchanges, num_inputs * WIDTH
        self.events: dict[str, list[Event]] = defaultdict(list)
        num_steps = INTERVAL_STEPS * (num_exchanges + 1) - 1
        self.copies = Copies(
            topology,
            functools.partial(Student, num_inputs=num_inputs),
            codistillation=CodistillationConfig(
                burn_in_steps=0, exchange_interval_steps=INTERVAL_STEPS, gate_margin=0.0, **MODES[mode]
            ),
            frames=frames,
            global_model=GlobalModelConfig(own_model_share=0.0) if mode == "--global-model" else None,
            step_time_s=1.0,
            on_event=lambda _time_s, site, event: self.events[site].append(event),
        )
        self.copies.run(until_s=num_steps + 0.5)

    def num_peers(self) -> list[int]:
        """For each site and exchange: whose weights went into the site's, or whose predictions into its loss."""
        counts = []
        for site, student in self.copies.students.items():
            assert isinstance(student, Student)
            for step in range(INTERVAL_STEPS, INTERVAL_STEPS * self.num_exchanges + 1, INTERVAL_STEPS):
                kind = WeightsAveraged if self.mode == "--average" else TeacherSwapped
                peers = {
                    each.teacher
                    for each in self.events[site]
                    if isinstance(each, kind) and each.teacher_step == step
                }
                counts.append(len(peers) if self.mode else student.num_teachers[step + 2])
        return counts

    def uploads(self) -> list[float]:
        """The bytes of each site on its links, for one exchange."""
        nodes = self.copies.network.sites
        sent = [
            sum(link.wire_from(name).num_bytes_sent for link in node.links.values())
            for name, node in nodes.items()
        ]
        return [num_bytes / self.num_exchanges for num_bytes in sent]


def predicted(
    capsys: pytest.CaptureFixture[str], spec: str, run: Simulation, *flags: object
) -> dict[str, Any]:
    words = [
        spec,
        "-n",
        GRAPHS[spec],
        "--parameters",
        run.num_parameters,
        "--exchanges",
        run.num_exchanges,
        *flags,
    ]
    assert main(["topology", *map(str, words), *run.mode.split(), "--json"]) == 0
    return dict(json.loads(capsys.readouterr().out))


def test_every_named_graph_is_simulated() -> None:
    assert {spec.partition(":")[0] for spec in GRAPHS} >= named._GENERATORS.keys()


@pytest.mark.each_value_once
@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("spec", GRAPHS)
def test_peers_and_bytes_of_an_exchange(spec: str, mode: str, capsys: pytest.CaptureFixture[str]) -> None:
    """The size of a keyframe does not depend on the training. A global model has its default frames."""
    has_global_model = mode == "--global-model"
    if has_global_model:  # beside the frames of a smaller model, the protocol's own messages would count
        run = Simulation(spec, mode, 2, FramesConfig(), num_inputs=2 * WIDTH)
        facts = predicted(capsys, spec, run)
    else:
        run = Simulation(spec, mode, 2, FramesConfig(delta="off"))
        facts = predicted(capsys, spec, run, "--codec", "keyframes")
    peers, uploads, said = run.num_peers(), run.uploads(), facts["upload_bytes"]
    assert facts["teachers_at_once"] == {
        "least": min(peers),
        "mean": pytest.approx(fmean(peers)),
        "most": max(peers),
    }
    assert said["mean"] == pytest.approx(fmean(uploads), rel=1 / 3)
    if has_global_model:  # timing decides where in the range a site is
        assert said["least"] * 2 / 3 <= min(uploads) and max(uploads) <= said["most"] * 4 / 3
        assert max(uploads) < facts["max_traffic_bytes"]
    else:
        assert [said["least"], said["most"]] == pytest.approx([min(uploads), max(uploads)], rel=1 / 3)


@pytest.mark.parametrize("mode", MODES)
def test_adaptive_frames_stay_below_the_bound(mode: str, capsys: pytest.CaptureFixture[str]) -> None:
    run = Simulation("pair", mode, 8, FramesConfig(), num_inputs=512)
    facts = predicted(capsys, "pair", run)
    assert max(run.uploads()) < facts["max_traffic_bytes"]
    assert facts["upload_bytes"]["mean"] == pytest.approx(fmean(run.uploads()), rel=1 / 3)
