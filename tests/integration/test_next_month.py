"""Real sites with unlike classes go on from their results of an earlier run, by the lines of the manual."""

import re
import tomllib
from pathlib import Path

import pytest

MANUAL = Path(__file__).parents[2] / "docs/how-to/training-loop.md"
TRAIN = """
import sys, torch, p2pcodistill
from torch.nn.functional import cross_entropy
site, is_february = p2pcodistill.site(), "february" in sys.argv
torch.manual_seed(0)
labels = torch.arange(1200) % 4
rows = torch.randn(4, 16)[labels] + torch.randn(1200, 16)
own = torch.arange(1200)[(labels // 2 == site.number) | (torch.arange(1200) % 28 < 4)]
held_out, own = own[-200:], own[: 120 if is_february else 60]
model = torch.nn.Sequential(torch.nn.Linear(16, 32), torch.nn.ReLU(), torch.nn.Linear(32, 4))
def validate(model):
    return cross_entropy(model(rows[held_out]), labels[held_out])
num_steps = 20
if is_february:
    exec(sys.argv[-1])
    load_january(model)
codistiller = p2pcodistill.join(model, validate=validate, num_steps=num_steps)
losses = [validate(model).item()]
optimizer = torch.optim.SGD(model.parameters(), 0.01 if is_february else 0.2)
for _ in range(num_steps):
    logits = model(rows[own])
    optimizer.zero_grad()
    (cross_entropy(logits, labels[own]) + codistiller.loss(logits, rows[own], labels[own])).backward()
    optimizer.step()
    codistiller.step()
codistiller.finish()
(site.folder / "losses.txt").write_text(f"{losses[0]} {validate(model).item()}")
"""


def losses_in(folder):
    return [*map(float, (folder / "losses.txt").read_text().split())]


async def test_sites_that_load_their_own_results_try_means_and_have_one_consensus(sites, monkeypatch):
    monkeypatch.chdir(sites.folder)
    Path("train.py").write_text(TRAIN)
    (lines,) = re.findall(r"## Going on from a result.*?```python\n(.*?)```", MANUAL.read_text(), re.DOTALL)
    berlin, _ = made = sites.make("berlin", "lagos")
    for site in made:
        table = tomllib.loads(site.file.read_text())
        site.write({key: table[key] for key in ("name", "run", "listen", "peers")})
        site.set(group={"script": "train.py"}, codistillation={"averaging_share": "auto", "wait_s": 600})
        await site.start("--run", "january")
    assert [await site.wait() for site in made] == [0, 0], berlin.log()
    january = {path: path.read_bytes() for path in Path("runs").glob("january-*/*.safetensors")}
    assert len({*january.values()}) == 2

    for site in made:
        site.set(group={"script_arguments": ["february", lines]})
        await site.start("--cross-site", *["--baseline"] * (site is berlin))
    assert [await site.wait() for site in made] == [0, 0], berlin.log()
    for site in made:
        refused = site.all("weights-kept", why="their mean did not lower the validation loss")
        assert (refused or site.all("weights-averaged")) and "other weights" not in site.log(), site.log()
        assert not [each for each in site.all("weights-adopted") if each["step"] < 20]
        assert losses_in(site.run_folder)[0] == pytest.approx(losses_in(Path(f"runs/january-{site.name}"))[1])
    assert len({(site.run_folder / "consensus.safetensors").read_bytes() for site in made}) == 1
    assert losses_in(berlin.run_folder / "baseline")[0] == losses_in(berlin.run_folder)[0]
    assert berlin.all("script-compared")[-1]["verdict"] != "unknown"
    assert {path: path.read_bytes() for path in january} == january
