"""One more task is new files, and an entry in one existing file: the steps of `docs/how-to/add-a-task.md`."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[3]
USES = """
from pathlib import Path
from tools import tables
from p2pcodistill.cli import main

Path("a.toml").write_text('''
name = "a"
listen = "tcp://127.0.0.1:0"
topology = "full"
task = { name = "circle", width = 4 }
''')
Path("s.toml").write_text('''
name = "s"
mode = "virtual"
num_sites = 2
task = { name = "circle" }
training = { num_steps = 4, evaluation_interval_steps = 2, precision = "float32" }
codistillation = { burn_in_steps = 0, exchange_interval_steps = 2 }
arms = [{ name = "together", kind = "codistilled" }]
''')
for command in ("keygen a", "node a.toml --check", "simulate s.toml"):
    assert main(command.split()) == 0
print(tables.with_tables("docs/reference/configuration.md"))
"""


def test_check_simulate_and_the_reference_know_an_added_task(tmp_path: Path) -> None:
    for folder in ("p2pcodistill", "docs", "tools"):
        shutil.copytree(ROOT / folder, tmp_path / folder, ignore=shutil.ignore_patterns("*.png"))
    page = (ROOT / "docs/how-to/add-a-task.md").read_text()
    for name, code in re.findall(r"^```python title=\"(\S+)\"\n(.*?)^```$", page, re.MULTILINE | re.DOTALL):
        assert not (tmp_path / name).exists()
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(code)
    listing = tmp_path / "p2pcodistill/training/config/__init__.py"
    entry = listing.read_text().replace(
        "        CustomTaskConfig,\n", "        CircleConfig,\n        CustomTaskConfig,\n"
    )
    listing.write_text(
        entry.replace("\nTASKS", "\nfrom p2pcodistill.training.config.circle import CircleConfig\nTASKS", 1)
    )

    path = os.pathsep.join([str(tmp_path), *filter(None, [os.environ.get("PYTHONPATH")])])
    run = subprocess.run(
        [sys.executable, "-c", USES],
        cwd=tmp_path,
        env=os.environ | {"PYTHONPATH": path},
        capture_output=True,
        text=True,
    )

    assert run.returncode == 0, run.stderr
    assert "trains 22 parameters" in run.stdout
    assert [*tmp_path.glob("runs/latest/report.html")]
    assert "| `width` | `16` | Width of the hidden layer. |" in run.stdout
