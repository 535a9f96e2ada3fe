"""A node starts its ranks from a folder as people name them, with no more locale than a service has."""

import os

import torch

import p2pcodistill

SCRIPT = """
import pathlib, sys, torch, p2pcodistill
torch.distributed.init_process_group("gloo")
model = torch.nn.Linear(2, 2)
codistiller = p2pcodistill.join(torch.nn.parallel.DistributedDataParallel(model))
print(sys.argv[1], "begins")
with torch.no_grad():
    model.bias.fill_(7)
codistiller.step()
codistiller.finish()
pathlib.Path(f"rank-{torch.distributed.get_rank()}").write_text(sys.argv[1], encoding="utf-8")
torch.distributed.destroy_process_group()
"""


async def test_two_ranks_train_in_a_path_with_other_alphabets_and_no_locale(sites, monkeypatch):
    for name in [name for name in os.environ if name.startswith(("LANG", "LC_", "PYTHONUTF8"))]:
        monkeypatch.delenv(name)
    sites = sites.elsewhere("Zoë's Работа (1) [研究]")
    monkeypatch.chdir(sites.folder)
    (sites.folder / "übung.py").write_text(SCRIPT)
    (site,) = sites.make("berlin", peers=[])
    await site.start("--script", "übung.py", "--ranks", "2", "--", "東京")
    assert await site.wait() == 0, site.log()
    assert [path.read_text() for path in sites.folder.glob("rank-*")] == ["東京"] * 2
    assert "東京 begins" in (site.run_folder / "group.log").read_text()
    model = torch.nn.Linear(2, 2)
    p2pcodistill.load_weights(model, site.run_folder)
    assert model.bias.tolist() == [7, 7]
