"""Run the benchmarks one after the other, each in its own process. Missing a bound is not a failure."""

import subprocess
import sys

BENCHMARKS = (
    "node_start",
    "goodput",
    "wan_goodput",
    "resent",
    "cap",
    "idle",
    "exchange_overhead",
    "job_step",
    "fine_tuned_pair",
    "teachers",
    "global_model_cost",
    "skewed_labels",
    "virtual_1000",
    "virtual_steps",
    "faults",
    "long_log",
    "codec_speed",
    "exchange_100m",
    "exchange_vs_hivemind",
    "versus_flower",
    "codec_quality",
)


def main(names: list[str]) -> int:
    """Run the named benchmarks, or all. Returns 2 for an unknown name, 1 if a benchmark failed to run."""
    unknown = [name for name in names if name not in BENCHMARKS]
    if unknown:
        print(f"no benchmark {unknown[0]!r}: choose from {', '.join(BENCHMARKS)}", file=sys.stderr)
        return 2
    runs = [subprocess.run([sys.executable, "-m", f"benchmarks.{name}"]) for name in names or BENCHMARKS]
    return int(any(run.returncode for run in runs))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
