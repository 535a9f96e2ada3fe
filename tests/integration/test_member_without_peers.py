"""The only member of a global model continues from its stored contribution, as a member with peers does."""

import tomllib
from pathlib import Path

import pytest
from safetensors.torch import load_file

TRAIN = """
import torch, p2pcodistill
model = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.zeros_(model.weight)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
codistiller = p2pcodistill.join(model, num_steps=40, weight=1)
for _ in range(40):
    optimizer.zero_grad()
    (-model.weight.sum()).backward()
    optimizer.step()
    codistiller.step()
codistiller.finish()
"""


async def test_a_second_stage_adds_to_the_first(sites, monkeypatch):
    monkeypatch.chdir(sites.folder)
    Path("train.py").write_text(TRAIN)
    (site,) = sites.make("berlin", peers=[])
    table = tomllib.loads(site.file.read_text())
    site.write({key: table[key] for key in ("name", "run", "listen")})
    for stage in (1, 2):
        site.set(group={"script": "train.py"}, global_model={"stage": stage})
        await site.start()
        assert await site.wait() == 0, site.log()
        weight = load_file(site.run_folder / "kept-model.safetensors")["weight"].item()
        assert weight == pytest.approx(0.4 * stage, abs=0.03)
