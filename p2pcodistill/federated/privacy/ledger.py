"""The ledger of a run: a line of JSON with the plan, and then one byte for each step that has been charged.

A step is on the disk before its batch is drawn, so a crash can cost a step, but never privacy. Any byte counts, also one
that a power failure has left zero.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import BinaryIO, Literal

from pydantic import ValidationError

from p2pcodistill.core.config.strict import PositiveFloat, StrictModel
from p2pcodistill.core.files.atomic import sync, write_durably
from p2pcodistill.core.files.private import FOLDER_MODE
from p2pcodistill.errors import ConfigError
from p2pcodistill.federated.privacy.config import PrivacyPlan, PrivacySpec
from p2pcodistill.federated.privacy.events import PrivacySpent
from p2pcodistill.federated.privacy.traces import last_checkpoint_step, logged_spending

_MAX_HEADER_BYTES = 1 << 16
_COMMAND = "`p2pcodistill privacy` with the site's file"
_KEYS = {"batch_size": "training.batch_size", "num_steps": "training.num_steps"}


class LedgerHeader(StrictModel):
    """The first line of a ledger."""

    version: Literal[1] = 1
    plan: PrivacyPlan
    noise_multiplier: PositiveFloat
    """The standard deviation of the noise, in clip norms."""


@dataclass(frozen=True, slots=True)
class Balance:
    """What the ledger of the `run` held when it was read."""

    run: str
    header: LedgerHeader
    num_charged: int

    @property
    def num_left(self) -> int:
        """The steps that may still be made."""
        return max(0, self.header.plan.num_steps - self.num_charged)

    @property
    def spent(self) -> PrivacySpent:
        """The event that tells of this."""
        plan = self.header.plan
        return PrivacySpent(self.num_charged, plan.num_steps, plan.epsilon, plan.delta, plan.unit)

    def accounts_for(self, logged: PrivacySpent) -> bool:
        """Whether this has all the steps that a run's log tells of, with the same guarantee."""
        return self.num_charged >= logged.num_charged and logged == replace(
            self.spent, num_charged=logged.num_charged
        )


def read_ledger(path: Path) -> Balance:
    """Raises ConfigError if the ledger is missing or corrupted."""
    with _opened(path, "rb") as file:
        return _read(file, path)


def require_ledger(spec: PrivacySpec) -> Balance:
    """Like `read_ledger`, and also raises ConfigError if the ledger was made for another plan."""
    balance = read_ledger(spec.ledger)
    require_plan(balance, spec)
    return balance


def read_current(path: Path, run_folder: Path) -> Balance:
    """Like `read_ledger`, and also raises ConfigError if `run_folder` shows steps that the ledger lacks, as after a backup
    was put back."""
    logged, step = logged_spending(run_folder), last_checkpoint_step(run_folder)
    balance = read_ledger(path)  # last, since a running site goes on charging
    if logged is not None and not balance.accounts_for(logged):
        shown = f"{logged.num_charged} of {logged.num_steps} steps with epsilon = {logged.epsilon:g}"
    elif step > balance.num_charged:
        shown = f"{step} steps"
    else:
        return balance
    raise ConfigError(
        f"the run folder {run_folder} shows {shown}, but the privacy ledger {path} has {balance.num_charged} with epsilon = "
        f"{balance.header.plan.epsilon:g}, so it is an older copy: put the newest back, or begin a run with another name"
    )


def charged_before(path: Path, run_folder: Path) -> int:
    """The steps that the ledger of a study had when the run in `run_folder` began, which is now unless the folder tells.
    Raises ConfigError if the folders of the study's runs show more steps than the ledger has."""
    note = run_folder / "privacy-start"
    with contextlib.suppress(FileNotFoundError, ValueError):
        return int(note.read_bytes())
    num_charged = read_current(path, run_folder.parent).num_charged
    run_folder.mkdir(FOLDER_MODE, exist_ok=True)
    write_durably(note, str(num_charged).encode())
    return num_charged


def require_plan(balance: Balance, spec: PrivacySpec) -> None:
    """Raise ConfigError, which names the first difference, unless `balance` has the plan of `spec`."""
    for key, was in balance.header.plan:
        if was != (now := getattr(spec.plan, key)):
            fix = f"run {_COMMAND} again"
            if balance.num_charged:
                fix = (
                    f"{balance.num_charged} steps are spent, so restore it, or begin a run with another name"
                )
            times = " times study.max_runs" if spec.share and key == "num_steps" else ""
            raise ConfigError(
                f"{_KEYS.get(key, f'privacy.{key}')}{times} is {now}, but the ledger {spec.ledger} has {was}: {fix}"
            )


def write_ledger(spec: PrivacySpec, noise_multiplier: float) -> Balance:
    """Create the ledger, or replace one to which nothing has been charged. Raises ConfigError if a used one has another
    plan."""
    path = spec.ledger
    path.parent.mkdir(mode=0o700, exist_ok=True)
    sync(path.parent.parent)
    with _locked(path):
        if not path.exists() or not read_ledger(path).num_charged:
            header = LedgerHeader(plan=spec.plan, noise_multiplier=noise_multiplier)
            write_durably(path, header.model_dump_json().encode() + b"\n")
        return require_ledger(spec)


def charge(path: Path, header: LedgerHeader) -> Balance:
    """Charge one step of the plan in `header`, durably. Raises ConfigError if none is left, or if the ledger has changed."""
    with _locked(path), _opened(path, "r+b") as file:
        before = _read(file, path)
        if before.header != header:
            raise ConfigError(f"the ledger {path} has been replaced during training: start the node again")
        if not before.num_left:
            raise ConfigError(
                f"all {header.plan.num_steps} steps of the privacy budget are spent: end the loop when has_steps_left is "
                "false, and call codistiller.finish()"
            )
        file.seek(0, os.SEEK_END)
        file.write(b".")
        file.flush()
        os.fsync(file.fileno())
    return Balance(before.run, header, before.num_charged + 1)


def all_ledgers(path: Path) -> list[Balance]:
    """The ledgers of all runs of the site to which the one at `path` belongs. Raises ConfigError."""
    return [read_ledger(each) for each in sorted(path.parent.glob(f"*{path.suffix}"))]


@contextlib.contextmanager
def _locked(path: Path) -> Iterator[None]:
    with (path.parent / "lock").open("ab") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def _opened(path: Path, mode: Literal["rb", "r+b"]) -> BinaryIO:
    try:
        return path.open(mode)
    except FileNotFoundError:
        raise ConfigError(
            f"there is no privacy ledger {path}: before the run's first start, create it by running {_COMMAND}"
        ) from None


def _read(file: BinaryIO, path: Path) -> Balance:
    line = file.readline(_MAX_HEADER_BYTES)
    try:
        header = LedgerHeader.model_validate_json(line if line.endswith(b"\n") else b"")
    except ValidationError:
        raise ConfigError(
            f"the privacy ledger {path} is corrupted, or from a newer release: count its run's whole epsilon as spent, "
            "move it away, and begin a run with another name"
        ) from None
    return Balance(path.stem, header, os.fstat(file.fileno()).st_size - len(line))
