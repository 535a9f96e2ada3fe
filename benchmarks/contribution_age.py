"""`contribution_age`: whether a global model trains as well after many exchanges as it does with new contributions.

    python -m benchmarks contribution_age [OUTER_OPTIMIZER [NUM_EXCHANGES]]

Three sites train a tiny network in virtual time, with frames a step late. Two read code and one prose, so they pull against
each other for ever. After 1000 exchanges at a constant learning rate, that rate decays to 0 in 100 more. The baseline is
a new run of only these last exchanges: it starts from the global weights at that moment, and reads the same batches.

The size of the largest contribution is measured against that of their sum, halfway and before the decay. If that no longer
grows, a longer run rounds no worse. A thousand exchanges take about four minutes.
"""

from __future__ import annotations

import copy
import itertools
import statistics
import sys
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.figure import print_figure
from benchmarks.unlike_sites import Network, rows_of
from p2pcodistill.assembly.config import CodistillationConfig
from p2pcodistill.assembly.joining import Join
from p2pcodistill.core.topology.build import build_topology
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.simulation.copies import Copies
from p2pcodistill.simulation.link_shape import LinkShape

TEXTS = {"a": "code", "b": "prose", "c": "code"}
NUM_EXCHANGES = 1000
INTERVAL_STEPS = 4
DECAY_STEPS = 100 * INTERVAL_STEPS
_LEARNING_RATE = 3e-3
_STEP_S = 0.05
_NUM_TEST_ROWS = 1000


def _loss(model: nn.Module, rows_BT: Tensor) -> Tensor:
    return functional.cross_entropy(model(rows_BT[:, :-1], None)[0].flatten(0, 1), rows_BT[:, 1:].flatten())


def _relative_size(global_model: Any) -> float:
    counted = global_model._coordinator.member.known.counted.values()
    amounts_MN = torch.stack([each.amounts.flat_N for each in counted]).float()
    return round(float(amounts_MN.norm(dim=1).max() / amounts_MN.sum(0).norm()), 2)


class _Site:
    """See `copies.Student`."""

    def __init__(self, name: str, join: Join, start: nn.Module, num_steps: int) -> None:
        self.model = copy.deepcopy(start)
        self.before_decay = copy.deepcopy(start)
        self.sizes: list[float] = []
        self._name = name
        self._num_steps = num_steps
        self._optimizer = torch.optim.AdamW(self.model.parameters(), betas=(0.9, 0.95), fused=True)
        self.codistiller = join(
            self.model, outputs="none", optimizer=self._optimizer, weight=1, num_steps=num_steps
        )

    def update(self) -> bool:
        num_left = self._num_steps - self.codistiller.num_steps
        if num_left == DECAY_STEPS + 1:  # all frames of the last exchange have arrived
            with self.codistiller.global_weights():
                self.before_decay.load_state_dict(self.model.state_dict())
        if num_left - 1 in (DECAY_STEPS, (self._num_steps + DECAY_STEPS) // 2):
            self.sizes.append(_relative_size(self.codistiller.exchanging))
        rows = rows_of(TEXTS[self._name])[_NUM_TEST_ROWS:]
        generator = torch.Generator().manual_seed(256 * num_left + ord(self._name))
        self._optimizer.param_groups[0]["lr"] = _LEARNING_RATE * min(1.0, num_left / DECAY_STEPS)
        _loss(self.model, rows[torch.randint(len(rows), [4], generator=generator)]).backward()  # type: ignore[no-untyped-call]
        self._optimizer.step()
        self._optimizer.zero_grad()
        self.codistiller.step(num_tokens=1)
        if num_left == 1:
            self.codistiller.finish()
        return num_left > 1


def train(start: nn.Module, outer_optimizer: Any, num_exchanges: int) -> tuple[float, _Site]:
    """The test loss after `num_exchanges` and the decay, and one of the sites."""
    sites: dict[str, _Site] = {}

    def launch(name: str, join: Join) -> _Site:
        sites[name] = _Site(name, join, start, num_exchanges * INTERVAL_STEPS + DECAY_STEPS)
        return sites[name]

    link = LinkShape(latency_ms=1000 * _STEP_S / 3)  # an announcement, a request, and the frame
    Copies(
        build_topology("full", [*TEXTS]),
        launch,
        codistillation=CodistillationConfig(exchange_interval_steps=INTERVAL_STEPS),
        global_model=GlobalModelConfig(outer_optimizer=outer_optimizer, max_lead_intervals=0.5),
        step_time_s=_STEP_S,
        shapes=dict.fromkeys(itertools.combinations(TEXTS, 2), (link, link)),
    ).run()
    with torch.no_grad():
        losses = [float(_loss(sites["a"].model, rows_of(text)[:_NUM_TEST_ROWS])) for text in TEXTS.values()]
    return statistics.fmean(losses), sites["a"]


def main(arguments: Sequence[str]) -> None:
    """Print the figure."""
    if len(arguments) > 2 or not all(map(str.isdecimal, arguments[1:])):
        sys.exit(__doc__)
    outer_optimizer = arguments[0] if arguments else "orthogonal"
    num_exchanges = int(arguments[1]) if arguments[1:] else NUM_EXCHANGES
    torch.set_num_threads(1)
    torch.manual_seed(0)
    old, site = train(Network(32), outer_optimizer, num_exchanges)
    young, _ = train(site.before_decay, outer_optimizer, 0)
    print_figure(
        "contribution_age",
        round(100 * (old / young - 1), 2),
        "% more loss",
        on="one seed, virtual time",
        case=outer_optimizer,
        num_exchanges=num_exchanges,
        size_halfway=site.sizes[0],
        size=site.sizes[-1],
        old=round(old, 4),
        young=round(young, 4),
    )


if __name__ == "__main__":
    main(sys.argv[1:])
