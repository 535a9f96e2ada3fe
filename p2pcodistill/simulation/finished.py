"""The finished jobs of a run folder: `jobs.json`, written when a job ends and read when a simulation is resumed.

    {"scenario": digest of scenario.toml, "graphs": digest of its graph files, "arms": {arm: digest of its settings},
     "finished": {job: {"duration_s": 12.3, "files": {"relative path": bytes}}}}

`duration_s` counts from the job's last start. A listed job is not run again if its files still exist in the same size. Jobs
are added once all their sites have finished training and the files are safely on disk; the existence of a folder alone means
nothing. Only the files that the report needs are listed: logs and predictions. Models are large, and may be removed.

If the scenario or a graph has changed, `arms` tells which jobs are still valid. Releases before 0.13.0 did not write it.
"""

from __future__ import annotations

import hashlib
import json
import math
from pathlib import Path
from typing import Any

from p2pcodistill.core.files.atomic import sync, write_durably
from p2pcodistill.core.runfolder import PREDICTIONS_FILE, SCENARIO_FILE
from p2pcodistill.core.telemetry.log import read_events
from p2pcodistill.core.telemetry.training_events import TrainingEnded, TrainingStarted
from p2pcodistill.core.topology.build import files_of
from p2pcodistill.errors import GroupError, RunFolderError
from p2pcodistill.report.recorded import digest_of
from p2pcodistill.simulation.files import NodeFiles, node_files, rewrite_scenario, set_aside, simulator_events
from p2pcodistill.simulation.jobs import Job
from p2pcodistill.simulation.processes.job_run import expected_to_finish, failure
from p2pcodistill.simulation.scenario.digests import arm_digest
from p2pcodistill.simulation.scenario.model import ScenarioConfig
from p2pcodistill.simulation.scenario.synthetic import RESULT_FILE

JOBS_FILE = "jobs.json"


def total_duration_s(folder: Path) -> float:
    """The sum of the durations of a run's finished jobs, whether they ran side by side or not; 0 if unknown."""
    try:
        finished = json.loads((folder / JOBS_FILE).read_bytes())["finished"]
        return math.fsum(entry["duration_s"] for entry in finished.values())
    except OSError, ValueError, KeyError, TypeError, AttributeError:
        return 0.0


def has_other_scenario(folder: Path) -> bool:
    """Whether the scenario in the run folder has changed since its jobs began. Raises RunFolderError."""
    return bool(_read(folder)["scenario"] != _digest(folder))


def require_arm_digests(folder: Path) -> None:
    """Raise RunFolderError if the record cannot tell which arms a correction of the scenario changes."""
    if "arms" not in _read(folder):
        raise RunFolderError(
            f"{folder} was started by an earlier release, and only resumes with its {SCENARIO_FILE} as it was: start a "
            "new run with the corrected scenario"
        )


def has_finished_jobs(folder: Path) -> bool:
    """Whether the record in `folder` lists any. Raises RunFolderError."""
    return (folder / JOBS_FILE).exists() and bool(_read(folder)["finished"])


def set_all_aside(folder: Path) -> None:
    """Let all jobs begin anew, and keep what they have left. That includes arms which the scenario no longer has."""
    record = _read(folder)
    for arm in {*record.get("arms", {}), *map(_arm_of, record["finished"])}:
        set_aside(arm, folder)
    _write(folder, record | {"finished": {}})


def keeps_nothing(scenario: ScenarioConfig, folder: Path) -> bool:
    """Whether the run has finished jobs, and none of them would count for this `scenario`."""
    record = _read(folder)
    finished, were = {*map(_arm_of, record["finished"])}, record.get("arms", {})
    kept = (
        arm
        for arm in scenario.arms
        if arm.name in finished and were.get(arm.name) == arm_digest(scenario, arm)
    )
    return bool(finished and were) and not any(kept)


class FinishedJobs:
    """The finished jobs of the scenario in the run folder `folder`."""

    def __init__(self, scenario: ScenarioConfig, folder: Path) -> None:
        """Raises RunFolderError if the record is damaged. Call `follow_scenario` before any job runs."""
        self._scenario, self._folder = scenario, folder
        self._record = _read(folder)

    def follow_scenario(self) -> list[str]:
        """Record the scenario as it is now. Arms that it has changed are set aside, and returned by name.

        Raises RunFolderError if the record is too old to tell which these are.
        """
        if has_other_scenario(self._folder):
            require_arm_digests(self._folder)
        were = self._record.get("arms", {})
        digests = {arm.name: arm_digest(self._scenario, arm) for arm in self._scenario.arms}
        files = [Path(file) for spec in self._scenario.topologies() for file in files_of(spec)]
        read = {"scenario": _digest(self._folder), "graphs": digest_of(*map(Path.read_bytes, files))}
        # Only if a file has changed: a release with further keys has other digests for the same arms.
        is_corrected = any(self._record.get(key) != digest for key, digest in read.items())
        changed = [
            name for name, digest in digests.items() if is_corrected and were.get(name, digest) != digest
        ]
        self._record["finished"] = {
            job: entry for job, entry in self._record["finished"].items() if _arm_of(job) not in changed
        }
        for name in changed:
            set_aside(name, self._folder)
        # Arms that the scenario no longer has stay on record, since it may get them back.
        self._record |= read | {"arms": were | digests}
        self._write()
        return changed

    def leave_out(self, name: str) -> None:
        """Take this arm out of the folder's scenario. The jobs of the others stay finished."""
        arms = tuple(arm for arm in self._scenario.arms if arm.name != name)
        self.replace_scenario(self._scenario.model_copy(update={"arms": arms}))

    def replace_scenario(self, scenario: ScenarioConfig) -> None:
        """Write a `scenario` that only has more or fewer arms. The jobs of the others stay finished."""
        rewrite_scenario(scenario, self._folder)
        self._record["scenario"] = _digest(self._folder)
        self._write()

    def duration_s(self, job: Job) -> float | None:
        """How long the job ran since its last start; None if it has not finished or a file is missing."""
        entry = self._record["finished"].get(job.name)
        if entry is None or any(self._size(path) != size for path, size in entry["files"].items()):
            return None
        return float(entry["duration_s"])

    def add(self, job: Job, duration_s: float) -> None:
        """Add a job whose processes have ended. Raises GroupError if its training had not finished."""
        if (
            self._scenario.synthetic is None and not self._scenario.has_script
        ):  # a script need not log its end
            self._require_end(job)
        files = {path: size for path in self._results(job) if (size := self._size(path)) is not None}
        for path in files:
            sync(self._folder / path)
        self._record["finished"][job.name] = {"duration_s": round(duration_s, 3), "files": files}
        self._write()

    def _write(self) -> None:
        _write(self._folder, self._record)

    def _require_end(self, job: Job) -> None:
        expected = expected_to_finish(job, self._scenario)
        for place in node_files(job, self._folder):
            if place.site in expected and not _has_finished(place):
                raise GroupError(failure(job, place, "ended before its training had finished"))

    def _results(self, job: Job) -> list[str]:
        """The files that the report needs, relative to the run folder."""
        paths = [simulator_events(job, self._folder), self._folder / job.run / RESULT_FILE]
        for place in node_files(job, self._folder):
            paths += [place.events, place.run_folder / PREDICTIONS_FILE]
        return [path.relative_to(self._folder).as_posix() for path in paths]

    def _size(self, path: str) -> int | None:
        try:
            return (self._folder / path).stat().st_size
        except FileNotFoundError:
            return None


def _digest(folder: Path) -> str:
    return hashlib.sha256((folder / SCENARIO_FILE).read_bytes()).hexdigest()


def _read(folder: Path) -> dict[str, Any]:
    """The record of the run folder; an empty one if there is none. Raises RunFolderError if it is damaged."""
    path = folder / JOBS_FILE
    if not path.exists():
        return {"scenario": _digest(folder), "arms": {}, "finished": {}}
    try:
        record: dict[str, Any] = json.loads(path.read_bytes())
        if not isinstance(record["scenario"], str) or not isinstance(record.get("arms", {}), dict):
            raise TypeError
        for entry in record["finished"].values():
            _check_entry(entry)
    except ValueError, KeyError, TypeError, AttributeError:
        raise RunFolderError(f"{path} is damaged: remove it to run all jobs again") from None
    return record


def _write(folder: Path, record: dict[str, Any]) -> None:
    write_durably(folder / JOBS_FILE, (json.dumps(record, indent=2) + "\n").encode())


def _arm_of(job: str) -> str:
    return job.partition("/")[0].rpartition("-seed")[0]


def _check_entry(entry: Any) -> None:
    """Raise ValueError, KeyError, TypeError or AttributeError if the entry of a job is damaged."""
    sizes = entry["files"].values()
    if not isinstance(entry["duration_s"], int | float) or not all(isinstance(size, int) for size in sizes):
        raise TypeError


def _has_finished(place: NodeFiles) -> bool:
    finished = False
    for record in read_events(place.events):
        if record.get("event") == TrainingStarted.name:
            finished = False
        elif record.get("event") == TrainingEnded.name:
            finished = bool(record.get("finished"))
    return finished
