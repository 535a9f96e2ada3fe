"""The ledger, the table `[privacy]`, and the command that joins the two."""

from __future__ import annotations

import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import tomli_w
from federated.privacy.clinics import PLAN, PRIVACY, TABLE, make_ledger, site_table
from federated.privacy.killed import NUM_KILLS, NUM_STEPS
from helpers.ports import free_ports
from helpers.ranks import ranks_environment
from helpers.wording import Naming

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.cli import main
from p2pcodistill.core.config.strict import parse_model
from p2pcodistill.core.identity import Identity
from p2pcodistill.errors import ConfigError
from p2pcodistill.federated.privacy.ledger import charge, read_ledger

STORED = (
    b'{"version":1,"plan":{"epsilon":3.0,"delta":0.00001,"num_units":100,"unit_column":null,"clip_norm":2.0,'
    b'"batch_size":20,"num_steps":20},"noise_multiplier":1.7}\n..\0'
)
TEXTS = {"name": "text-classification", "pretrained": "bert", "classes": ["well", "ill"]}
PICTURES = TEXTS | {"name": "images"}


def test_a_stored_ledger_is_read_and_every_byte_counts(tmp_path: Path) -> None:
    (path := tmp_path / "run.ledger").write_bytes(STORED)
    assert (read_ledger(path).header.plan, read_ledger(path).num_charged) == (PLAN, 3)
    for length in range(STORED.index(b"\n") + 1):
        path.write_bytes(STORED[:length])
        with pytest.raises(ConfigError, match="is corrupted"):
            read_ledger(path)


def test_launches_that_share_a_ledger_share_its_budget(tmp_path: Path) -> None:
    path = make_ledger(tmp_path).ledger
    header = read_ledger(path).header
    with ThreadPoolExecutor(8) as pool:
        futures = [pool.submit(charge, path, header) for _ in range(40)]
    assert sorted(each.result().num_charged for each in futures if not each.exception()) == [*range(1, 21)]


def test_thirty_kills_neither_exceed_the_budget_nor_repeat_noise(tmp_path: Path) -> None:
    subprocess.run(
        [sys.executable, Path(__file__).with_name("killed.py"), tmp_path], env=ranks_environment(), check=True
    )
    drawn = (tmp_path / "noise").read_text().splitlines()
    assert read_ledger(tmp_path / "run.ledger").num_charged == NUM_STEPS
    assert NUM_STEPS - NUM_KILLS <= len({*drawn}) == len(drawn) <= NUM_STEPS


@pytest.mark.parametrize(
    ("tables", "why"),
    [
        ({"global_model": None}, r"needs the table \[global_model\]"),
        ({"privacy": {"epsilon": 3.0, "num_units": 100}}, "say what is protected"),
        ({"privacy": PRIVACY | {"num_units": 200_000}}, "set delta to 5e-07"),
        ({"privacy": PRIVACY | {"unit_column": "fever"}}, "neither .* feature .* label"),
        ({"group": {"num_ranks": 2}}, "one rank"),
        ({"job": {"listen": "tcp://127.0.0.1:5610"}}, "a job cannot be charged"),
        ({"training": {"batch_size": 101}}, "lower training.batch_size"),
        ({"training": {"label_smoothing": 0.1}}, "label_smoothing is not covered"),
        ({"task": {"name": "language-model"}}, "the task language-model is not covered"),
        ({"task": {"name": "images"}}, "batch norm .* set task.pretrained"),
        ({"task": PICTURES | {"classes": []}}, "list them in task.classes"),
        ({"task": PICTURES | {"flip": True}}, "task.flip is not covered"),
        ({"task": PICTURES | {"crop_padding": 2}}, "task.crop_padding is not covered"),
        ({"task": PICTURES | {"adapter_rank": 0}}, "only adapters"),
        ({"task": {"name": "chat", "pretrained": "llama", "adapter_rank": 0}}, "only adapters"),
        ({"task": TABLE | {"held_out": []}}, "both have to name files"),
        ({"task": TABLE | {"max_examples": 10}}, "task.max_examples"),
        ({"task": TABLE | {"shards": [0], "num_shards": 2}}, "task.shards"),
        ({"task": TABLE | {"features": []}}, "list them in task.features"),
        ({"task": TABLE | {"scales": {}}}, "give 'fever' a rough mean"),
        ({"task": TABLE | {"categories": {"ward": []}}}, "give 'ward' a rough mean"),
        ({"task": TABLE | {"group_column": "visit"}}, "has to be privacy.unit_column"),
        ({"task": TEXTS | {"balances_classes": True}}, "balances_classes"),
        ({"task": TEXTS | {"adapter_rank": 0}}, "only adapters"),
        (
            {
                "task": TEXTS | {"group_column": "patient"},
                "privacy": {"epsilon": 3.0, "num_units": 9, "unit": "row"},
            },
            "would not protect a whole 'patient'",
        ),
    ],
)
def test_what_is_not_covered_is_refused_by_name(tmp_path: Path, tables: dict[str, Any], why: str) -> None:
    with pytest.raises(ConfigError, match=why):
        parse_model(NodeConfig, site_table(tmp_path, "north", seed=1, **tables), source="north.toml")


@pytest.mark.parametrize("key", ["data", "held_out"])
def test_a_row_without_a_patient_is_found_before_training(
    tmp_path: Path, capfd: pytest.CaptureFixture[str], key: str
) -> None:
    table = site_table(tmp_path / "data", "north", seed=1, listen=f"tcp://127.0.0.1:{free_ports(1)[0]}")
    (file := tmp_path / "north.toml").write_text(tomli_w.dumps(table))
    Identity.generate().save(tmp_path / "north.key")
    rows = Path(table["task"][key][0])
    rows.write_text(rows.read_text() + ",38,east,no label,\n")
    assert main(["privacy", str(file)]) == 0
    rows.write_text(rows.read_text() + ",38,east,nobody,ill\n")
    for command in (["privacy", str(file)], ["node", str(file), "--check"]):
        assert main(command) == 2
        assert "has no 'patient'" in " ".join(capfd.readouterr().err.split())


def test_a_site_from_its_ledger_to_its_statement(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    table = site_table(tmp_path / "data", "north", seed=1, listen=f"tcp://127.0.0.1:{free_ports(1)[0]}")
    (file := tmp_path / "north.toml").write_text(tomli_w.dumps(table))
    (plain := tmp_path / "plain.toml").write_text(
        tomli_w.dumps({k: v for k, v in table.items() if k != "privacy"})
    )
    Identity.generate().save(tmp_path / "north.key")
    run_folder, ledger = tmp_path / "runs" / "run-north", tmp_path / "north.ledgers" / "run.ledger"

    def told(status: int, *arguments: Any) -> str:
        found = main([*map(str, arguments)])
        text = " ".join("".join(capfd.readouterr()).split())
        assert found == status, text
        return text

    assert "there is no privacy ledger" in told(2, "node", file)
    assert "nothing is guaranteed" in told(2, "privacy", plain)
    assert told(0, "privacy", file, "--set", "privacy.epsilon=5") == Naming("not", "rule out")
    assert "privacy.epsilon is 3.0, but the ledger" in told(2, "node", file, "--check")
    statement = told(0, "privacy", file)
    assert "finds at most 21 in 100" in statement and statement.endswith(f"in law. Ledger: {ledger}")
    assert "epsilon = 3 and delta = 1e-05 for each patient; 0 of 20 steps" in told(0, "node", file, "--check")
    backup = ledger.read_bytes()
    assert "restore the table" in told(2, "node", plain)
    subprocess.run([sys.executable, "-m", "p2pcodistill", "node", file], check=True)
    assert "20 of 20 steps are spent" in " ".join(capfd.readouterr().out.split())
    assert "epsilon = 3 and delta = 1e-05 for each patient; 20 of 20 steps" in told(0, "status", run_folder)
    told(0, "report", run_folder)
    assert "differential privacy: epsilon = 3 and" in (run_folder / "report.html").read_text()
    assert told(2, "privacy", file, "--set", "training.num_steps=30") == Naming(
        "20 steps", "spent", "restore"
    )
    ledger.rename(tmp_path / "moved")
    assert told(2, "privacy", file) == Naming("ledger", "hide")
    second = ("privacy", file, "--set", "run=second")
    for stale in (None, backup, backup + b"." * 19, backup.replace(b":3.0", b":1.0") + b"." * 20):
        if stale is not None:
            ledger.write_bytes(stale)
            for command in (
                ("privacy", file),
                ("privacy", file, "--set", "privacy.epsilon=1"),
                ("node", file, "--check"),
            ):
                assert told(2, *command) == Naming("20 of 20 steps", "epsilon = 3", "ledger")
            assert ledger.read_bytes() == stale
        statement = told(0, *second)
        assert statement == Naming("run folder", "at least 20 of 20", "epsilon = 3")
        assert f"add up to epsilon = {7 if stale and b':1.0,' in stale else 6} and" in statement
    ledger.write_bytes(backup)
    (run_folder / "events.jsonl").rename(tmp_path / "log")
    assert "shows 20 steps, but the privacy ledger" in told(2, "privacy", file)
    (tmp_path / "log").rename(run_folder / "events.jsonl")
    (tmp_path / "moved").rename(ledger)
    assert "run folder shows" not in told(0, *second)
    shutil.rmtree(run_folder)
    assert "Run run: 20 of 20 steps" in told(0, "privacy", file)
    assert "add up to epsilon = 6 and delta = 2e-05" in told(0, "privacy", file, "--set", "run=second")
