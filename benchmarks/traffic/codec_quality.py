"""How many bytes delta frames save, and what they cost in quality. Trains all models itself.

`run_ratio_vs_fp16`: the demo's pair with the demo's frames, against the same pair with fp16 keyframes and the same seeds:
bytes of raw fp16 checkpoints / bytes of all frames sent; difference of the final held-out losses; difference of the steps to
the final loss of students that train alone, as a share of the run.
`delta_ratio_vs_fp16`, `delta_ratio_early`, `delta_entropy_efficiency`, `keyframe_efficiency`: the checkpoints of a pair that
exchanges exact weights, encoded as one chain per site, for the demo's model and the network of `letters`, with decaying and
with constant learning rate. Losses of teachers are those of the decoded reference, against the exact weights of that step.

    python -m benchmarks codec_quality [--seeds 3] [--steps 2000] [--keep FOLDER]

This takes up to an hour and a half on two cores. With `--keep`, finished runs stay in that folder, and the same command
goes on after an interruption. Take a new folder after changing the code.
"""

from __future__ import annotations

import argparse
import statistics
import sys
import tempfile
from pathlib import Path
from typing import Any

from benchmarks.figure import print_figure
from benchmarks.traffic.quality_jobs import ChainJob, ChainResult, TrainJob, run_jobs
from benchmarks.traffic.training import EXACT, SITES, Run, SiteResult, codistillation_config, demo_scenario
from p2pcodistill.assembly.config import FramesConfig

EARLY_STEPS = 1000
LETTERS_STEPS = 1500
_TITLES = {"language-model": "demo's language model", "letters": "convolutional network with batch norm"}
_RATES = {"cosine": "decaying", "constant": "constant"}

Results = dict[Run, dict[str, SiteResult]]


def main(arguments: list[str]) -> None:
    """Train, then print all figures."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--steps", type=int, default=2000)
    parser.add_argument("--keep", type=Path, metavar="FOLDER")
    options = parser.parse_args(arguments)
    with tempfile.TemporaryDirectory() as name:
        folder = options.keep or Path(name)
        plan = Plan(list(range(options.seeds)), options.steps)
        chained = plan.chained()
        jobs = [(run, TrainJob(run, folder, keeps_checkpoints=run in chained)) for run in plan.runs()]
        print_run_ratio(plan, run_jobs(jobs, "trained"))
        chain_jobs = [
            ((run, site), ChainJob(run, site, plan.frames, folder)) for run in chained for site in SITES
        ]
        chains = run_jobs(chain_jobs, "sent")
        for run in chained:
            print_chain_figures(run, [chains[run, site] for site in SITES])


class Plan:
    """The runs that the figures need."""

    def __init__(self, seeds: list[int], num_steps: int) -> None:
        self.seeds, self.num_steps = seeds, num_steps
        self.frames: FramesConfig = demo_scenario().frames

    def pair(self, seed: int, frames: FramesConfig | None, schedule: Any = "cosine") -> Run:
        """A run of the demo's model."""
        return Run("language-model", schedule, seed, self.num_steps, frames)

    def chained(self) -> list[Run]:
        """The runs whose checkpoints are kept."""
        letters_steps = min(LETTERS_STEPS, self.num_steps)
        return [self.pair(self.seeds[0], EXACT, schedule) for schedule in _RATES] + [
            Run("letters", schedule, self.seeds[0], letters_steps, EXACT) for schedule in _RATES
        ]  # type: ignore[arg-type]

    def runs(self) -> list[Run]:
        """All runs, without duplicates."""
        paired = [self.pair(seed, frames) for seed in self.seeds for frames in (EXACT, self.frames, None)]
        return list(dict.fromkeys([*paired, *self.chained()]))


def describe(run: Run) -> str:
    """The model of a run and how it is trained."""
    interval = codistillation_config(run).exchange_interval_steps
    return (
        f"{_TITLES[run.model]}, {_RATES[run.schedule]} learning rate, {run.num_steps} steps, checkpoints "
        f"{interval} steps apart"
    )


# --- whole runs ---------------------------------------------------------------------------------------------------


def print_run_ratio(plan: Plan, results: Results) -> None:
    """Print the bytes that whole runs save, and what that costs."""
    rows, num_fp16_bytes, num_frame_bytes = [], 0, 0
    for seed in plan.seeds:
        exact, ours, alone = (results[plan.pair(seed, frames)] for frames in (EXACT, plan.frames, None))
        for site in SITES:
            assert len(ours[site].frame_sizes) == len(exact[site].frame_sizes)
            num_fp16_bytes += ours[site].num_fp16_bytes * len(ours[site].frame_sizes)
            num_frame_bytes += sum(ours[site].frame_sizes)
        baseline = statistics.mean(result.final_loss for result in alone.values())
        losses = [mean_final_loss(arm) for arm in (exact, ours)]
        steps = [mean_steps_to(arm, baseline, plan.num_steps) for arm in (exact, ours)]
        rows.append(
            {
                "seed": seed,
                "final_loss": [round(loss, 4) for loss in losses],
                "steps_to_baseline": [round(share, 3) for share in steps],
                "alone": round(baseline, 4),
                "loss_percent": round(100 * (losses[1] / losses[0] - 1), 3),
            }
        )
    loss_percent = statistics.mean(row["loss_percent"] for row in rows)
    steps_difference = statistics.mean(
        row["steps_to_baseline"][1] - row["steps_to_baseline"][0] for row in rows
    )
    value = num_fp16_bytes / num_frame_bytes
    print_figure(
        "run_ratio_vs_fp16",
        round(value, 2),
        "bytes of raw fp16 checkpoints / of all frames sent",
        on=f"{describe(plan.pair(0, EXACT))}, codistilled pair, keyframes included, {len(plan.seeds)} paired seeds",
        frames=plan.frames.model_dump(),
        loss_percent=round(loss_percent, 3),
        loss_percent_deviation=_deviation([row["loss_percent"] for row in rows]),
        steps_difference=round(steps_difference, 4),
        exact_then_ours_by_seed=rows,
    )


def mean_final_loss(arm: dict[str, SiteResult]) -> float:
    """The mean over the sites."""
    return statistics.mean(result.final_loss for result in arm.values())


def mean_steps_to(arm: dict[str, SiteResult], loss: float, num_steps: int) -> float:
    """The mean over the sites, as a share of the run; a site that never gets there counts as 1."""
    steps = [result.first_step_at_or_below(loss) for result in arm.values()]
    return statistics.mean(num_steps if step is None else step for step in steps) / num_steps


def _deviation(values: list[float]) -> float | None:
    return round(statistics.stdev(values), 3) if len(values) > 1 else None


# --- chains -------------------------------------------------------------------------------------------------------


def print_chain_figures(run: Run, chains: list[ChainResult]) -> None:
    """Print the means over the chains of both sites of a run."""
    on, case = describe(run), f"{run.model} {run.schedule}"
    for name, up_to_step in (("delta_ratio_vs_fp16", run.num_steps), ("delta_ratio_early", EARLY_STEPS)):
        value = statistics.mean(chain.delta_ratio(up_to_step) for chain in chains)
        percent = 100 * statistics.mean(chain.mean_excess_loss(up_to_step) for chain in chains)
        print_figure(
            name,
            round(value, 2),
            "bytes of raw fp16 checkpoints / of delta frames",
            on=on if up_to_step == run.num_steps else f"{on}, steps up to {up_to_step}",
            case=case,
            teacher_loss_percent=round(percent, 3),
            teacher_loss_percent_by_step={
                step: round(100 * loss, 2)
                for step, loss in chains[0].excess_losses.items()
                if step <= up_to_step
            },
            codecs={
                codec: chains[0].codecs[1:].count(codec) for codec in dict.fromkeys(chains[0].codecs[1:])
            },
        )
    efficiency = statistics.mean(chain.entropy_efficiency for chain in chains)
    print_figure(
        "delta_entropy_efficiency",
        round(efficiency, 4),
        "order-0 entropy of the codes by tensor, plus scales / bytes sent for them",
        on=f"{on}, all delta frames",
        case=case,
        of_all_bytes=round(statistics.mean(chain.entropy_efficiency_of_all_bytes for chain in chains), 4),
    )
    efficiency = statistics.mean(chain.keyframe_efficiency for chain in chains)
    print_figure(
        "keyframe_efficiency",
        round(efficiency, 4),
        "order-0 entropy of the fp16 byte planes / bytes sent",
        on=f"{on}, last checkpoint",
        case=case,
        by_tensor=round(statistics.mean(chain.keyframe_efficiency_by_tensor for chain in chains), 4),
    )


if __name__ == "__main__":
    main(sys.argv[1:])
