"""The trainers with `--cross-site` at real sites: the members get the model that its user would load."""

import asyncio

import pytest
import torch
from safetensors.torch import load_file

COMMON = """
import torch, p2pcodistill
from torch import nn

site = p2pcodistill.site()
rows = torch.randn(96, 4, generator=torch.Generator().manual_seed(site.number))
examples = [{"rows": row, "labels": (row[0] > row[1]).long()} for row in rows]
torch.manual_seed(0)
layers = nn.Sequential(nn.Linear(4, 7), nn.ReLU(), nn.Linear(7, 2))

def test(model):
    return {"size": model.layers(torch.ones(3, 4)).norm()}, 3
"""
LIGHTNING = """
import lightning, p2pcodistill.lightning
from torch.utils.data import DataLoader

class Module(lightning.LightningModule):
    def forward(self, rows):
        return self.layers(rows)

    def training_step(self, batch):
        return nn.functional.cross_entropy(self(batch["rows"]), batch["labels"])

    def validation_step(self, batch):
        self.log("val_loss", self.training_step(batch))

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.5)

model = Module()
model.layers = layers
saver = lightning.pytorch.callbacks.ModelCheckpoint(site.folder / "out", monitor="val_loss")
callbacks = [saver, p2pcodistill.lightning.Codistillation(test=test)]
trainer = lightning.Trainer(max_epochs=3, accelerator="cpu", logger=False, callbacks=callbacks)
trainer.fit(model, DataLoader(examples[:64], 8), DataLoader(examples[64:], 32))
torch.save(torch.load(saver.best_model_path)["state_dict"], site.folder / "loaded.pt")
"""
TRANSFORMERS = """
import transformers, p2pcodistill.transformers
from safetensors.torch import load_file

class Model(nn.Module):
    def forward(self, rows, labels=None):
        logits = self.layers(rows)
        return ({} if labels is None else {"loss": nn.functional.cross_entropy(logits, labels)}) | {"logits": logits}

model = Model()
model.layers = layers
args = transformers.TrainingArguments(
    str(site.folder / "out"), use_cpu=True, learning_rate=0.1, eval_strategy="epoch", save_strategy="epoch",
    load_best_model_at_end=True,
)
trainer = transformers.Trainer(model, args, train_dataset=examples[:64], eval_dataset=examples[64:])
p2pcodistill.transformers.codistil(trainer, test=lambda _: (test(model)[0] | {"loss": trainer.evaluate()["eval_loss"]}, 3))
trainer.train()
torch.save(load_file(f"{trainer.state.best_model_checkpoint}/model.safetensors"), site.folder / "loaded.pt")
"""


@pytest.mark.in_ci("transformers")
@pytest.mark.parametrize("library", ["lightning", "transformers"])
async def test_the_consensus_is_the_mean_of_the_best_checkpoints(sites, library):
    (sites.folder / "train.py").write_text(COMMON + (LIGHTNING if library == "lightning" else TRANSFORMERS))
    made = sites.make("a", "b", group={"script": "train.py"})
    await asyncio.gather(*(site.start("--average", "--wait", "600", "--cross-site") for site in made))
    for site in made:
        assert await site.wait() == 0, site.log()
    first, second = (torch.load(site.run_folder / "loaded.pt") for site in made)
    mean = {name: (first[name] + second[name]) / 2 for name in first}
    for site in made:
        torch.testing.assert_close(load_file(site.run_folder / "consensus.safetensors"), mean)
    sizes = [{each["owner"]: each["figures"]["size"] for each in site.all("model-tested")} for site in made]
    assert sizes[0] == sizes[1] and sizes[0].keys() == {"a", "b", ""}
