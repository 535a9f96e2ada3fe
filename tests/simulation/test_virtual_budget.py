"""Delta frames adapt to the measured links in virtual time, too: they lose precision rather than freshness."""

from __future__ import annotations

import hashlib
import json
from typing import Any

import pytest
import torch
from torch import nn

from p2pcodistill.assembly.joining import Join
from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.core.node.world import MEASURE_INTERVAL_S
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.node_events import FramePublished
from p2pcodistill.core.telemetry.records import to_record
from p2pcodistill.core.topology.build import build_topology
from p2pcodistill.core.transport import rate_limit
from p2pcodistill.simulation.copies import Copies
from p2pcodistill.simulation.link_shape import LinkShape
from p2pcodistill.simulation.synthetic.run import SyntheticRun
from p2pcodistill.simulation.synthetic.site import SyntheticModel, SyntheticSchedule
from p2pcodistill.simulation.virtual.surroundings import VirtualSettings

NUM_STEPS = 300
THIN = LinkShape(bandwidth_mbit=0.06, latency_ms=20)
"""7.5 kB per second. At constant quality, the delta frames of a second take about 8 kB."""
WIDE = LinkShape(bandwidth_mbit=10, latency_ms=20)


class Wanderer:
    """A matrix that changes at random by a tenth of itself with each update."""

    def __init__(self, _name: str, join: Join) -> None:
        self.model = nn.Linear(256, 128, bias=False)
        self._codistiller = join(self.model)

    def update(self) -> bool:
        with torch.no_grad():
            weight = self.model.weight
            weight.add_(0.1 * weight.std() * torch.randn_like(weight))
        self._codistiller.step()
        return self._codistiller.num_steps < NUM_STEPS


class Told:
    """A run of three sites in a row, the first behind a slow link. Links are measured every `interval_s`."""

    def __init__(self, interval_s: float | None) -> None:
        self.records: list[dict[str, Any]] = []
        Copies(
            build_topology("line", ["thin", "middle", "wide"]),
            Wanderer,
            codistillation=CodistillationConfig(burn_in_steps=20, exchange_interval_steps=10),
            step_time_s=0.1,
            settings=VirtualSettings(traffic_interval_s=interval_s),
            shapes={("thin", "middle"): (THIN, THIN), ("middle", "wide"): (WIDE, WIDE)},
            on_event=self._note,
        ).run()

    def _note(self, time_s: float, site: str, event: Event) -> None:
        self.records.append({"site": site} | to_record(event, time_unix_s=time_s))

    def of(self, name: str, **fields: Any) -> list[dict[str, Any]]:
        """The records of an event with these values."""
        return [r for r in self.records if r["event"] == name and all(r[k] == v for k, v in fields.items())]

    def late_delta_bytes(self, site: str) -> float:
        """Mean size of the delta frames in the second half."""
        sizes = [r["num_bytes"] for r in self.of("frame-published", site=site, kind="delta")]
        late = sizes[len(sizes) // 2 :]
        return sum(late) / len(late)

    @property
    def digest(self) -> str:
        """Of all that the sites reported."""
        return hashlib.sha256("\n".join(map(json.dumps, self.records)).encode()).hexdigest()


@pytest.mark.soak
def test_a_thin_link_costs_precision_before_freshness() -> None:
    num_threads = torch.get_num_threads()
    torch.set_num_threads(1)
    try:
        measured, again, unmeasured = (
            Told(interval_s) for interval_s in (MEASURE_INTERVAL_S, MEASURE_INTERVAL_S, None)
        )
    finally:
        torch.set_num_threads(num_threads)
    assert measured.digest == again.digest

    link = measured.of("link-measured", site="thin")[-1]
    assert link["peer"] == "middle" and link["round_trip_ms"] == pytest.approx(40, rel=0.1)
    assert link["upload_mbit"] == pytest.approx(0.06, rel=0.15)

    assert unmeasured.late_delta_bytes("thin") > 0.95 * unmeasured.late_delta_bytes("wide")
    assert measured.late_delta_bytes("thin") < 0.8 * measured.late_delta_bytes("wide")
    assert measured.late_delta_bytes("wide") == unmeasured.late_delta_bytes("wide")

    # At the other end, each frame is later than the one before if quality is constant.
    fresh, stale = (
        run.of("teacher-swapped", site="middle", teacher="thin") for run in (measured, unmeasured)
    )
    assert len(fresh) > 2 * len(stale)
    assert fresh[-1]["teacher_step"] > stale[-1]["teacher_step"]


@pytest.mark.parametrize("is_synthetic", [True, False])
def test_sites_that_publish_at_every_step_are_limited_as_real_ranks_are(
    monkeypatch: pytest.MonkeyPatch, is_synthetic: bool
) -> None:
    monkeypatch.setattr(rate_limit, "MAX_BURST_FRAMES", 5.0)
    topology, step_time_s = build_topology("pair", ["berlin", "tokyo"]), 0.01
    steps: list[int] = []

    def note(_time_s: float, site: str, event: Event) -> None:
        if isinstance(event, FramePublished) and site == "berlin":
            steps.append(event.step)

    if is_synthetic:
        schedule = SyntheticSchedule(NUM_STEPS, 1, step_time_s)
        run = SyntheticRun(topology, SyntheticModel.of(10_000), schedule, on_event=note)
        run.run()
        assert run.is_complete and steps[-1] == NUM_STEPS - 1, "the last version is published in any case"
    else:
        codistillation = CodistillationConfig(burn_in_steps=0, exchange_interval_steps=1)
        Copies(
            topology, Wanderer, codistillation=codistillation, step_time_s=step_time_s, on_event=note
        ).run()
    assert len(set(steps)) == pytest.approx(5 + 8 * NUM_STEPS * step_time_s, abs=2)
