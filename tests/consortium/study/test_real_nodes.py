"""Studies at real nodes, whose scripts run under the mirror's guard."""

import contextlib
import shutil

import pytest
from consortium.study.sites import Sites
from helpers.patience import LIMIT_S

from p2pcodistill.federated.privacy.ledger import read_ledger

pytestmark = [pytest.mark.slow, pytest.mark.timeout(2 * LIMIT_S)]
FOLDS = "--parameter fold=0..9"
SCRIPT = """
import pathlib, sys, time, torch, p2pcodistill
fold, here = int(sys.argv[1]), pathlib.Path(__file__).parent
assert not pathlib.Path("model.pt").exists() and (here / "notes.csv").read_text().startswith("text")
torch.manual_seed(0)
model, inputs = torch.nn.Linear(2, 2), torch.randn(64, 2)
def loss_of(model):
    return torch.nn.functional.cross_entropy(model(inputs), inputs.argmax(1))
codistiller = p2pcodistill.join(model, num_steps=12, validate=loss_of)
while fold == 9:
    pathlib.Path("endless").touch()
    time.sleep(0.2)
    codistiller.step()
for _ in range(12):
    model.zero_grad()
    (loss_of(model) + codistiller.loss(model(inputs), inputs, inputs.argmax(1))).backward()
    model.weight.data -= 0.5 * model.weight.grad
    codistiller.step()
codistiller.finish()
codistiller.log(val_loss=loss_of(model).item(), num_rows=64)
pathlib.Path("model.pt").write_text(str(fold))
(here / "notes.csv").write_text("overwritten")
"""
PRIVATE = """
import torch, p2pcodistill
torch.manual_seed(0)
model, inputs = torch.nn.Linear(2, 2), torch.randn(100, 2)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
private = p2pcodistill.PrivateTraining(lambda rows: model(inputs[rows]).square().sum(1), num_rows=100)
codistiller = p2pcodistill.join(model, optimizer=optimizer, private=private)
while private.has_steps_left:
    private.backward()
    optimizer.step()
    codistiller.step()
codistiller.finish()
"""


def test_cancelling_leaving_and_a_run_without_the_only_reachable_site(desks):
    cards = "--cards --set cards.min_rows=1"
    sites = Sites(
        desks, f"{FOLDS} --max-runs 3 --average", "{fold}", SCRIPT, tokyo=f"--baseline {cards}", lima=""
    )
    with contextlib.closing(sites):
        sites.submit("fold=9")
        sites.start("berlin", "tokyo")
        sites.until(lambda: [*sites.runs()[0].awaited] == ["lima"])
        assert not [*desks.root.rglob("group.log")], "nothing is launched before all are ready"

        sites.submit("--repeat 1 --without lima")
        sites.until(
            lambda: all(
                (sites.folder(name) / "trial-002/work/trial/endless").exists() for name in sites.nodes
            )
        )
        sites.submit("--cancel 2")
        sites.start("lima")
        sites.submit("fold=1 --without berlin")
        assert sites.ended() == ["cancelled", "cancelled", "complete"]
        for work in ("work", "baseline/work"):
            assert (sites.folder("tokyo") / f"trial-003/{work}/trial/model.pt").read_text() == "1"
        assert not (desks.folder("tokyo") / "model.pt").exists()
        assert (desks.folder("tokyo") / "notes.csv").read_text().startswith("text")
        assert not (sites.folder() / "trial-003/store/frames").exists(), (
            "no weights for a site that is left out"
        )
        sites.until(lambda: "tokyo" in sites.runs()[2].cards)
        assert sites.runs()[2].cards["tokyo"].gain is not None and "lima" not in sites.runs()[2].cards

        assert (sites.stop("lima"), sites.stop("tokyo")) == (143, 143)
        shutil.rmtree(sites.folder("tokyo"))
        sites.start("tokyo")
        sites.submit("fold=2")
        sites.until(lambda: sites.runs()[3].awaited == {"lima": "its node was stopped"})
        assert [run.state for run in sites.runs("tokyo")] == ["cancelled", "cancelled", "complete", "waiting"]
        assert not [*sites.folder("tokyo").rglob("group.log")], "a deleted folder starts nothing twice"
        desks.do("berlin", "revoke berlin.toml lima")
        assert sites.ended()[2:] == ["complete", "incomplete"]


def test_private_sites_spend_one_budget_on_the_global_models_of_all_runs(desks):
    privacy = """--set 'privacy={epsilon=3.0,num_units=100,unit="row"}' --set training.num_steps=4"""
    sites = Sites(
        desks,
        f"{FOLDS} --max-runs 2 --set global_model={{}}",
        "{fold}",
        PRIVATE,
        berlin=privacy,
        tokyo=privacy,
    )
    assert "no privacy ledger" in desks.type("tokyo", "node tokyo.toml --follow").err
    for name in ("berlin", "tokyo"):
        assert "up to 2 trainings of 4 steps" in " ".join(desks.do(name, f"privacy {name}.toml").out.split())
    with contextlib.closing(sites):
        sites.submit("fold=0,1")
        sites.start("berlin", "tokyo")
        assert sites.ended() == ["complete", "complete"]
    (ledger,) = (desks.folder("tokyo") / "tokyo.ledgers").glob("*.ledger")
    assert (read_ledger(ledger).num_charged, read_ledger(ledger).num_left) == (8, 0)
    assert (sites.folder("tokyo") / "trial-002/privacy-start").read_text() == "4"
    ledger.unlink()
    assert "would hide what has been sent" in desks.refuse("tokyo", "privacy tokyo.toml")
