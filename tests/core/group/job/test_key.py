"""From a site's file to what a job finds in its environment."""

from __future__ import annotations

import socket
import stat
import sys
import threading
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist
from helpers.patience import GENEROUS_S
from helpers.wording import Naming

from p2pcodistill.assembly.joining import find_site, join
from p2pcodistill.cli.commands import main
from p2pcodistill.core.config.site import GROUP_SPEC_VARIABLE, JOB_KEY_VARIABLE, NODE_VARIABLE
from p2pcodistill.core.diagnostics import Warner
from p2pcodistill.core.group.job import attach as attaching
from p2pcodistill.core.group.job.key import JobKey, read_job
from p2pcodistill.core.identity import Identity
from p2pcodistill.errors import IdentityError, MachineError, UserError

NODE = ["node", "--name", "berlin", "--run", "trial", "--listen", "tcp://127.0.0.1:0"]
TAKING_JOBS = [*NODE, "--set", "job.listen=tcp://127.0.0.1:0"]


@pytest.fixture(autouse=True)
def key(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    assert main(["keygen", "berlin"]) == main([*TAKING_JOBS, "--job-key", "berlin.job"]) == 0
    monkeypatch.delenv(GROUP_SPEC_VARIABLE, raising=False)
    monkeypatch.setenv(NODE_VARIABLE, "tcp://head.example:5610")
    monkeypatch.setenv(JOB_KEY_VARIABLE, "berlin.job")
    return tmp_path / "berlin.job"


def test_the_key_is_private_names_its_site_and_holds_nothing_of_the_identity(key):
    identity = Identity.load(Path("berlin.key"))
    job = read_job()
    assert (job.address, job.key) == (
        "tcp://head.example:5610",
        JobKey.of(identity, run="trial", site="berlin"),
    )
    assert find_site() == "trial/berlin" and stat.S_IMODE(key.stat().st_mode) == 0o600
    assert not any(
        secret.hex() in key.read_text() for secret in (identity.signing_secret, identity.curve_secret)
    )
    assert job.key.secret.decode() not in repr(job) and not Path("runs").exists()


def test_the_key_may_be_written_again_but_over_nothing_else(key, capsys):
    before = key.read_bytes(), Path("berlin.key").read_bytes()
    assert main([*TAKING_JOBS, "--job-key", "berlin.job"]) == 0
    assert main([*TAKING_JOBS, "--job-key", "berlin.key"]) == 2
    assert main([*TAKING_JOBS, "--run", "other", "--job-key", "berlin.job"]) == 2
    assert capsys.readouterr().err.count("this run's job key") == 2
    assert (key.read_bytes(), Path("berlin.key").read_bytes()) == before


@pytest.mark.parametrize(
    ("variable", "value", "words"),
    [
        (NODE_VARIABLE, "", "P2PCODISTILL_NODE is not set"),
        (JOB_KEY_VARIABLE, "", "P2PCODISTILL_JOB_KEY is not set"),
        (NODE_VARIABLE, "head:5610", "write tcp://HOST:PORT"),
        (NODE_VARIABLE, "tcp://0.0.0.0:5610", "with the node's machine"),
        (JOB_KEY_VARIABLE, "missing.job", "cannot read the job key missing.job.*--job-key"),
        (JOB_KEY_VARIABLE, "berlin.key", "berlin.key is not a job key"),
    ],
)
def test_mistakes_in_the_environment_are_named(monkeypatch, variable, value, words):
    monkeypatch.setenv(variable, value)
    with pytest.raises(UserError, match=words):
        read_job()


@pytest.fixture
def two_ranks(monkeypatch: pytest.MonkeyPatch) -> None:
    """This process takes itself for one of two ranks."""
    monkeypatch.setattr(dist, "is_initialized", lambda: True)
    monkeypatch.setattr(dist, "get_world_size", lambda: 2)
    monkeypatch.setattr(dist, "new_group", lambda **_: "group")
    monkeypatch.setattr(dist, "destroy_process_group", lambda _: None)
    monkeypatch.setattr(sys, "excepthook", sys.excepthook)


@pytest.mark.usefixtures("two_ranks")
def test_a_missing_key_leaves_no_rank_waiting(key, monkeypatch):
    key.unlink()
    broadcasts = []
    ranks = SimpleNamespace(broadcast_object=lambda value: broadcasts.append(value) or broadcasts[0])
    monkeypatch.setattr(attaching, "Ranks", lambda _: ranks)
    for rank in (0, 1):
        monkeypatch.setattr(dist, "get_rank", lambda rank=rank: rank)
        with pytest.raises(IdentityError, match="cannot read the job key"):
            join(torch.nn.Linear(2, 2))
    assert len(broadcasts) == 2


@pytest.mark.usefixtures("two_ranks")
def test_a_rank_that_waits_for_others_to_join_says_so(monkeypatch):
    told = threading.Event()
    monkeypatch.setattr(attaching, "WAIT_TOLD_S", 0)
    monkeypatch.setattr(attaching, "warn", Warner(lambda event: NODE_VARIABLE in event.why and told.set()))
    monkeypatch.setattr(dist, "get_rank", lambda: 0)
    monkeypatch.setattr(dist, "new_group", lambda **_: told.wait(GENEROUS_S))
    attaching._meet()
    assert told.is_set()


@pytest.mark.usefixtures("two_ranks")
def test_a_rank_gives_up_on_others_that_never_join(monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo" if sys.platform == "linux" else "lo0")
    monkeypatch.setattr(attaching, "MEETING_TIMEOUT", timedelta(seconds=0.06))
    monkeypatch.setattr(dist, "get_rank", lambda: 0)
    monkeypatch.setattr(
        dist, "new_group", lambda backend, timeout: dist.ProcessGroupGloo(dist.HashStore(), 0, 2, timeout)
    )
    with pytest.raises(MachineError, match=rf"rank 0 .* 0\.001 min .*{NODE_VARIABLE}"):
        attaching.attach(GENEROUS_S)


def test_a_key_that_others_can_read_is_refused(key):
    key.chmod(0o644)
    with pytest.raises(UserError, match="chmod 600"):
        read_job()


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        ([*NODE, "--job-key", "other.job"], "berlin takes no job"),
        (
            [*TAKING_JOBS, "--set", "group.script=train.py"],
            "group.script is for",
        ),
        (
            [*TAKING_JOBS, "--set", "group.num_ranks=8"],
            "group.num_ranks is for",
        ),
        ([*NODE, "--set", "job.listen=5610", "--check"], "job.listen"),
        ([*NODE[:-2], "--set", "job.listen=tcp://0.0.0.0:5600", "--check"], "both have port 5600"),
    ],
)
def test_settings_that_do_not_suit_a_job_are_one_line(capsys, arguments, words):
    capsys.readouterr()
    assert main(arguments) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert words in line


def test_the_check_needs_no_data_but_a_free_port_for_jobs(capsys):
    assert main([*TAKING_JOBS, "--check"]) == 0
    assert capsys.readouterr().out == Naming("waits", "job")
    with socket.create_server(("127.0.0.1", 0)) as taken:
        assert main([*NODE, "--set", f"job.listen=tcp://127.0.0.1:{taken.getsockname()[1]}", "--check"]) == 2
    assert "the port is in use" in capsys.readouterr().err
