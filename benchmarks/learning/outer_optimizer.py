"""`outer_optimizer`: what a global model with an outer optimizer learns at unequal sites, and from a pretrained start.

    python -m benchmarks outer_optimizer FOLDER [CASE ...]

The folder has `.txt` or `.txt.xz` files. The sites run the production code in virtual time, so the load of the machine
changes nothing. Their links make each frame about a fifth of an interval late. The cases:

`unequal`: four sites share the budget of tokens that `versus_torchft` trains on. One has a third of the speed, and another
is stopped for the middle third of the budget. The baseline is data-parallel training on as many tokens, as `versus_torchft`
has stored it for this text, or else at the same rate.

`continued`: two sites go on training pythia-14m, without and with the outer optimizer, each at the best of three rates.

`muon`: the four sites of `versus_torchft` train with Muon, and take dense steps of `nesterov` with three outer settings.

Each case takes about six minutes of one core.
"""

from __future__ import annotations

import copy
import itertools
import statistics
import sys
import tempfile
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import nn
from torch.nn import functional

from benchmarks import summary
from benchmarks.figure import print_figure
from benchmarks.learning.pretraining_job import (
    BATCH_SIZE,
    INTERVAL_STEPS,
    SITES,
    WINDOW_BYTES,
    Job,
    Trainee,
    split,
    write_pieces,
)
from benchmarks.learning.simulated_sites import require_one_model, run_simulated
from benchmarks.learning.versus_torchft import MUON_RATE, SEEDS, WEAK_LINK_MBIT, run_in_one_place
from p2pcodistill.assembly.config import CodistillationConfig
from p2pcodistill.assembly.joining import Join
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.topology.build import build_topology
from p2pcodistill.errors import UserError
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.federated.global_model.events import BudgetSpent
from p2pcodistill.simulation.copies import Copies
from p2pcodistill.simulation.link_shape import LinkShape
from p2pcodistill.simulation.scenario.faults import FaultConfig
from p2pcodistill.simulation.virtual.run import Shapes

RATE = 4e-3
STEP_S = 0.06
MUON_SETTINGS = {
    "defaults": {},
    "momentum": {"outer_momentum": 0.7},
    "both": {"outer_rate": 1.0, "outer_momentum": 0.6},
}
PYTHIA = "EleutherAI/pythia-14m"
PYTHIA_RATES = (5e-6, 2e-5, 8e-5)
PYTHIA_STEPS, PYTHIA_INTERVAL_STEPS, PYTHIA_WINDOW = 160, 20, 128


class Site:
    """One launch of a site's loop. The rate warms up over the site's own steps, and decays with the run's progress."""

    def __init__(
        self,
        join: Join,
        model: nn.Module,
        optimizer: torch.optim.Optimizer,
        next_loss: Callable[[], torch.Tensor],
        *,
        rate: float,
        num_steps: int,
        step_tokens: int,
        disk: dict[str, Any],
    ) -> None:
        """`num_steps` are those of a site if all are equal. `disk` keeps the training checkpoint of a stop."""
        self.model, self._optimizer, self._next_loss = model, optimizer, next_loss
        self._rate, self._warmup_steps, self._step_tokens = rate, num_steps / 20, step_tokens
        self.codistiller = join(model, optimizer=optimizer, weight=1, num_steps=num_steps)
        self._disk = disk
        self._parts: dict[str, Any] = {
            "model": model,
            "optimizer": optimizer,
            "codistiller": self.codistiller,
        }
        for name, state in disk.items():
            self._parts[name].load_state_dict(state)

    def update(self) -> bool:
        """See `Student`."""
        codistiller = self.codistiller
        num_steps = codistiller.skip_published_steps()
        if (progress := codistiller.progress) < 1:
            factor = min(1, (num_steps + 1) / self._warmup_steps, 2 * (1 - progress))
            self._optimizer.param_groups[0]["lr"] = factor * self._rate
            self._next_loss().backward()
            nn.utils.clip_grad_norm_(self.model.parameters(), 1.0, foreach=True)
            self._optimizer.step()
            self._optimizer.zero_grad()
            codistiller.step(num_tokens=self._step_tokens)
        if codistiller.stop_requested:
            self._disk |= copy.deepcopy({name: part.state_dict() for name, part in self._parts.items()})
            return False
        if codistiller.progress < 1:
            return True
        codistiller.finish()
        return False


def _links(sites: Sequence[str], upload_mbit: float) -> Shapes:
    """Each site's upload is divided among its links."""
    shape = LinkShape(bandwidth_mbit=upload_mbit / (len(sites) - 1), latency_ms=20)
    return dict.fromkeys(itertools.combinations(sites, 2), (shape, shape))


def run_unequal(job: Job) -> dict[str, float]:
    """The test loss, and the share of their time of training in which the two undisturbed sites make no step."""
    step_tokens, (*steady, slow, away) = BATCH_SIZE * WINDOW_BYTES, SITES
    trainees: dict[str, Trainee] = {}
    disks: dict[str, dict[str, Any]] = {site: {} for site in SITES}
    times_s: dict[str, list[float]] = {site: [] for site in SITES}

    def launch(site: str, join: Join) -> Site:
        fresh = Trainee(job, [site])
        reader = trainees.setdefault(site, fresh)  # a site that comes back reads on
        reader.model, reader.optimizers = fresh.model, fresh.optimizers
        sizes = {"num_steps": job.num_steps, "step_tokens": step_tokens}
        return Site(
            join,
            reader.model,
            reader.optimizers[0],
            reader.next_loss,
            rate=job.learning_rate,
            disk=disks[site],
            **sizes,
        )

    def note(time_s: float, site: str, event: Event) -> None:
        if isinstance(event, BudgetSpent):
            times_s[site].append(time_s)

    third_s = STEP_S * job.num_steps * len(SITES) / 3  # what one site would take for a third of the budget
    leaves_s = third_s / (3 + 1 / 3)
    copies = Copies(
        build_topology("full", SITES),
        launch,
        codistillation=CodistillationConfig(exchange_interval_steps=INTERVAL_STEPS),
        global_model=GlobalModelConfig(
            outer_optimizer="orthogonal", num_tokens=job.num_steps * len(SITES) * step_tokens
        ),
        step_time_s=dict.fromkeys(SITES, STEP_S) | {slow: 3 * STEP_S},
        shapes=_links(SITES, WEAK_LINK_MBIT),
        faults=[
            FaultConfig(kind="leave", sites=(away,), at_s=leaves_s),
            FaultConfig(kind="restart", sites=(away,), at_s=leaves_s + third_s / (2 + 1 / 3)),
        ],
        on_event=note,
    )
    copies.run()
    require_one_model([trainee.model for trainee in trainees.values()])
    steps = {site: copies.network.sites[site].ranks.num_steps for site in SITES}
    waiting = [1 - steps[site] * STEP_S / (times_s[site][-1] - times_s[site][0]) for site in steady]
    return {
        "test": trainees[SITES[0]].outcome()["test"],
        "waiting": max(0.0, *waiting),
        "steps": sum(steps.values()),
    }


def measure_unequal(pieces: Path, text: str) -> None:
    """Print the figures of the case `unequal`."""
    jobs = [Job(str(pieces), RATE, seed) for seed in SEEDS]
    runs = [run_unequal(job) for job in jobs]
    stored = [run.figures.get("pretraining adamw", {}) for run in summary.stored("versus_torchft")]
    pooled = next((line["value"] for line in stored if line.get("text") == text), None)
    if pooled is None:
        pooled = statistics.fmean(run_in_one_place(job, sites=SITES)["test"] for job in jobs)
    loss, on = (
        statistics.fmean(run["test"] for run in runs),
        f"the text {text}, seeds {[*SEEDS]}, virtual time",
    )
    more = round(100 * (loss / pooled - 1), 1)
    print_figure("unequal_sites", more, "% more loss", on=on, loss=round(loss, 3), pooled=pooled, runs=runs)
    print_figure("unequal_sites_waiting", round(100 * max(run["waiting"] for run in runs), 1), "%", on=on)


def run_continued(ids: Mapping[str, torch.Tensor], outer_optimizer: Any, rate: float) -> dict[str, float]:
    """The losses of pythia-14m after two sites have trained it on their `ids`; with a rate of 0, those before."""
    from transformers import AutoModelForCausalLM

    def load() -> nn.Module:
        model: nn.Module = AutoModelForCausalLM.from_pretrained(PYTHIA, dtype=torch.float32)
        return model

    def loss_of(model: nn.Module, part: str, rng: np.random.Generator) -> torch.Tensor:
        start = rng.integers(len(ids[part]) - PYTHIA_WINDOW)
        window = ids[part][start : start + PYTHIA_WINDOW + 1]
        return functional.cross_entropy(model(window[None, :-1]).logits[0], window[1:])

    def launch(site: str, join: Join) -> Site:
        models[site], rng = (model := load()), np.random.default_rng(SITES.index(site))
        optimizer = torch.optim.AdamW(model.parameters(), betas=(0.9, 0.99), fused=True)
        sizes = {"num_steps": PYTHIA_STEPS, "step_tokens": PYTHIA_WINDOW}
        return Site(join, model, optimizer, lambda: loss_of(model, site, rng), rate=rate, disk={}, **sizes)

    sites, models = SITES[:2], dict[str, nn.Module]()
    if rate:
        Copies(
            build_topology("full", sites),
            launch,
            codistillation=CodistillationConfig(exchange_interval_steps=PYTHIA_INTERVAL_STEPS),
            global_model=GlobalModelConfig(outer_optimizer=outer_optimizer),
            step_time_s=1.0,
            shapes=_links(sites, upload_mbit=10),
        ).run()
        require_one_model([*models.values()])
    model, losses = models[sites[0]] if rate else load(), {}
    with torch.no_grad():
        for part in ("validation", "test"):
            rng = np.random.default_rng(0)
            losses[part] = round(statistics.fmean(float(loss_of(model, part, rng)) for _ in range(64)), 3)
    return losses


def measure_continued(pieces: Path, text: str) -> None:
    """Print the figure of the case `continued`."""
    from transformers import AutoTokenizer

    tokenizer = AutoTokenizer.from_pretrained(PYTHIA)
    ids = {
        part: torch.tensor(tokenizer(rows[:200].tobytes().decode(errors="ignore"))["input_ids"])
        for part, rows in split(np.load(pieces)).items()
    }
    trials = {
        outer: {rate: run_continued(ids, outer, rate) for rate in PYTHIA_RATES}
        for outer in ("none", "orthogonal")
    }
    best = {
        outer: min(of.values(), key=lambda run: run["validation"])["test"] for outer, of in trials.items()
    }
    print_figure(
        "continued_pretraining",
        best["orthogonal"],
        "nats a token",
        on=f"the text {text}, one seed, virtual time",
        without=best["none"],
        before=run_continued(ids, "none", 0.0)["test"],
        trials=trials,
    )


def measure_muon(pieces: Path, text: str) -> None:
    """Print the figures of the case `muon`."""
    job = Job(str(pieces), MUON_RATE, SEEDS[0], uses_muon=True)
    on = f"the text {text}, one seed, virtual time"
    for case, settings in MUON_SETTINGS.items():
        run = run_simulated(job, interval_steps=INTERVAL_STEPS, outer_optimizer="nesterov", **settings)
        loss = run.pop("validation")
        print_figure(
            "nesterov_with_muon", loss, "nats a byte of validation text", on=on, case=case, **settings, **run
        )


CASES = {"unequal": measure_unequal, "continued": measure_continued, "muon": measure_muon}


def main(arguments: list[str]) -> None:
    """Measure the named cases, or all. Raises UserError for an unknown case or too little text."""
    names = arguments[1:] or [*CASES]
    if unknown := [name for name in names if name not in CASES]:
        raise UserError(f"no case {unknown[0]!r}: choose from {', '.join(CASES)}")
    if not arguments:
        print_figure("outer_optimizer", None, "", why="it needs a folder of texts", on="nothing")
        return
    torch.set_num_threads(1)
    with tempfile.TemporaryDirectory() as temporary:
        pieces = Path(temporary, "pieces.npy")
        text = write_pieces(Path(arguments[0]), pieces)
        for name in names:
            CASES[name](pieces, text)


if __name__ == "__main__":
    try:
        main(sys.argv[1:])
    except UserError as error:
        sys.exit(str(error))
