"""`status_long_log_s` and `report_long_log_s`: how a site is doing, and its report, from an event log of 100 MB.

The log is that of a real site (the stored run that tests read), repeated with later times and steps as if training had gone
on. It is written once as nodes write it now, and once as a single file without summaries, as older versions left it.
"""

from __future__ import annotations

import json
import resource
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

from benchmarks.figure import print_figure
from p2pcodistill.assembly.state import SiteState
from p2pcodistill.core.telemetry.log import EventLog, EventTail
from p2pcodistill.core.telemetry.records import Record
from p2pcodistill.core.telemetry.state.saving import saved

STORED_RUN = Path(__file__).parent.parent / "tests/report/stored-run"
LOG_BYTES = 100_000_000
NUM_RUNS = 3
_STEPS = ("step", "teacher_step")
_COUNTERS = ("num_bytes_sent", "num_bytes_received")


def main() -> None:
    """Measure and print the figures."""
    with tempfile.TemporaryDirectory() as name:
        folders = {"as nodes write it": Path(name, "new"), "one file of an older version": Path(name, "old")}
        for folder in folders.values():
            folder.mkdir()
            shutil.copy(STORED_RUN / "config.json", folder)
        new, old = folders.values()
        state = SiteState()
        log = EventLog(new / "events.jsonl", state.update, recap=lambda: saved(state))
        with (old / "events.jsonl").open("w") as single:
            for record in scaled_up(list(EventTail(STORED_RUN / "events.jsonl").read()), LOG_BYTES):
                log.write_record(record)
                single.write(json.dumps(record, separators=(",", ":")) + "\n")
        log.close()
        for command in ("status", "report"):
            for which, folder in folders.items():
                runs = sorted(_run(command, folder) for _ in range(NUM_RUNS))
                median_s, processor_s = runs[len(runs) // 2]
                print_figure(
                    f"{command}_long_log_s",
                    round(median_s, 2),
                    "s",
                    on=f"a log of {LOG_BYTES / 1e6:g} MB, {which}",
                    case=folder.name,
                    runs_s=[round(run_s, 2) for run_s, _ in runs],
                    processor_s=round(processor_s, 2),  # hardly depends on what else the machine does
                )


def scaled_up(records: Sequence[Record], num_bytes: int) -> Iterator[Record]:
    """The records of a finished run with its training repeated until they take about `num_bytes`."""
    names = [record["event"] for record in records]
    start, end = names.index("training-started") + 1, names.index("training-ended")
    yield from records[:start]
    training = records[start:end]
    num_steps = records[end]["step"]
    duration_s = records[end]["time_unix_s"] - records[start]["time_unix_s"]
    totals = next(r for r in reversed(records) if r["event"] == "traffic-measured")
    num_times = max(1, num_bytes // sum(len(json.dumps(r, separators=(",", ":"))) + 1 for r in training))
    for index in range(num_times):
        for record in training:
            later = record | {"time_unix_s": record["time_unix_s"] + index * duration_s}
            later |= {key: record[key] + index * num_steps for key in _STEPS if key in record}
            for key in _COUNTERS if record["event"] == "traffic-measured" else ():
                later[key] = record[key] + index * totals[key]
                by_peer = f"{key}_by_peer"
                later[by_peer] = {
                    peer: sent + index * totals[by_peer][peer] for peer, sent in record[by_peer].items()
                }
            yield later
    for record in records[end:]:
        moved = {"step": record["step"] * num_times} if "step" in record else {}
        yield record | moved | {"time_unix_s": record["time_unix_s"] + (num_times - 1) * duration_s}


def _run(command: str, folder: Path) -> tuple[float, float]:
    """Run the command on this folder. Returns the seconds that it took, and those of processor time."""
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    begun_s = time.perf_counter()
    done = subprocess.run(
        [sys.executable, "-m", "p2pcodistill", command, str(folder)], capture_output=True, text=True
    )
    if done.returncode:
        raise RuntimeError(f"{command} failed: {done.stderr}")
    duration_s = time.perf_counter() - begun_s
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return duration_s, after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


if __name__ == "__main__":
    main()
