"""At real nodes, a run goes on while members that do not train in it fail, come and go."""

import contextlib

import pytest
import torch
from consortium.study.sites import Sites
from helpers.patience import LIMIT_S

SCRIPT = """
import os, sys, time, torch, p2pcodistill
torch.manual_seed(0)
model, inputs = torch.nn.Linear(2, 2), torch.randn(64, 2)
loss_of = lambda model: torch.nn.functional.cross_entropy(model(inputs), inputs.argmax(1))
test = lambda model: ({"loss": loss_of(model).item()}, 64)
if p2pcodistill.site().only_tests:
    p2pcodistill.join(model, test=test).finish()
    sys.exit()
codistiller = p2pcodistill.join(model, num_steps=12, validate=loss_of, test=test)
if os.path.exists("trial.pt"):
    torch.save(torch.load("trial.pt"), "trial.pt")
open("joined", "w").close()
while not os.path.exists("go"):
    time.sleep(0.1)
for _ in range(12):
    model.zero_grad()
    (loss_of(model) + codistiller.loss(model(inputs), inputs, inputs.argmax(1))).backward()
    model.weight.data -= 0.5 * model.weight.grad
    codistiller.step()
codistiller.finish()
"""


@pytest.mark.soak
@pytest.mark.slow
@pytest.mark.timeout(2 * LIMIT_S)
def test_a_run_outlasts_its_testers_and_a_dead_node_comes_back_to_other_members(desks):
    tester = "--only-tests --cards --set group.max_restarts=0"
    declared = "--parameter fold=0..4 --max-runs 2 --average --cross-site"
    sites = Sites(desks, declared, "{fold}", SCRIPT, tokyo="--cards", lima=tester, oslo=tester)
    (desks.folder("oslo") / "train.py").write_text("import not_installed")
    (desks.folder("perth") / "train.py").touch()
    torch.save(torch.nn.Linear(1, 1).state_dict(), desks.folder("tokyo") / "trial.pt")
    works = [sites.folder(name) / "trial-001/work/trial" for name in ("berlin", "tokyo")]

    def status(words=""):
        return desks.do("berlin", f"status runs/trial-berlin{words}").out

    with contextlib.closing(sites):
        sites.submit("fold=0")
        sites.start("berlin", "tokyo", "oslo")
        sites.until(lambda: all((work / "joined").exists() for work in works))
        sites.until(
            lambda: "run 1 are in doubt because of tokyo" in status() and "trial.pt" in sites.log("tokyo")
        )
        sites.until(lambda: "crashing" in sites.runs()[0].untested["oslo"])
        sites.stop("oslo")
        desks.admit(desks.accept("perth", "--script train.py --arguments {fold}"))
        sites.until(lambda: "admits perth" in sites.log("tokyo"))

        sites.nodes["tokyo"].kill()
        sites.nodes.pop("tokyo").wait()
        sites.until(lambda: "1 interrupted" in status())
        assert "tokyo: out of reach" in status("/trial-001 --all")
        desks.do("berlin", "revoke berlin.toml oslo")
        sites.start("tokyo", "lima")
        sites.until(lambda: "lima" in sites.runs()[0].cards and "1 running" in status())
        for work in works:
            (work / "go").touch()
        assert sites.ended() == ["complete"]
        sites.until(lambda: sites.runs()[0].cards["lima"].test)
        assert "oslo only tests, and has no figures of run 1: its script kept crashing" in status()
    assert (sites.folder() / "trial-001/group.log").read_text().count("the workers start") == 1
