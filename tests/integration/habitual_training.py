"""A user's script, in one of several loops and with some habits; see `test_results.py`.

    habitual_training.py train|without|score LOOP SITE FOLDER HABIT...

`train` joins, `without` is the same script with our lines left out, and `score` loads the results in the run's FOLDER.
"""

import atexit
import copy
import json
import math
import os
import sys
from pathlib import Path

import lightning
import peft
import torch
import transformers
from ignite.engine import Events
from lightning.pytorch.callbacks import EarlyStopping, ModelCheckpoint, WeightAveraging
from torch import nn
from torch.nn.functional import cross_entropy
from torch.optim.swa_utils import AveragedModel, get_ema_avg_fn
from torch.utils.data import DataLoader

import p2pcodistill
import p2pcodistill.lightning
import p2pcodistill.transformers
from p2pcodistill.assembly.config import GroupSpec
from p2pcodistill.training.tasks.base import load_task

MODE, LOOP, SITE, FOLDER, *HABITS = sys.argv[1:]
JOINS, OUT, STOPS_EARLY = MODE == "train", Path(FOLDER), "early-stopping" in HABITS
LAST_EPOCH, SAVING_EPOCHS, BATCH_SIZE, RATE = 5, 3, 8, 0.05
NUM_EPOCHS = 8 if STOPS_EARLY else LAST_EPOCH
NO_GAIN = 100.0
"""No epoch lowers the loss by this much, so early stopping ends with `LAST_EPOCH`, with us and without."""

inputs = torch.randn(176, 6, generator=torch.Generator().manual_seed(len(SITE)))
labels = inputs[:, :3].argmax(1)
if SITE == "berlin":  # a small site, which overfits to wrong labels
    labels[128:132] = (labels[128:132] + 1) % 3
rows = [{"image": row, "labels": label} for row, label in zip(inputs, labels, strict=True)]
held_out, own = rows[:64], rows[128 : 144 if SITE == "berlin" else None]
EPOCH_STEPS = len(own) // BATCH_SIZE


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.first, self.norm = nn.Linear(6, 16), nn.BatchNorm1d(16)
        self.rest = nn.Sequential(nn.ReLU(), nn.Linear(16, 3))
        if "lora" in HABITS:
            peft.inject_adapter_in_model(peft.LoraConfig(r=2, target_modules=["first", "rest.1"]), self)

    def forward(self, image):
        return self.rest(self.norm(self.first(image)))


def build(kind=Net):
    model = kind()
    if "compiling" in HABITS and LOOP != "plain":  # which compiles the whole
        model.rest = torch.compile(model.rest, backend="eager")
    return model


def optimizer_of(model):
    trained = [weight for weight in model.parameters() if weight.requires_grad]
    optimizer = torch.optim.Adam(trained, RATE)

    def diverge(*_):
        diverge.num_steps += 1
        if diverge.num_steps > (LAST_EPOCH - 1) * EPOCH_STEPS:
            trained[0].data.fill_(math.nan)

    diverge.num_steps = 0
    if "divergence" in HABITS and SITE == "berlin":
        optimizer.register_step_post_hook(diverge)
    return optimizer


@torch.no_grad()
def loss_on(model, part):
    output = model(inputs[part])
    return cross_entropy(output["logits"] if isinstance(output, dict) else output, labels[part]).item()


def validate(model):
    return loss_on(model, slice(64))


def test(model):
    loss = loss_on(model, slice(64, 128))
    if "destroying-test" in HABITS:
        model.norm = nn.Identity()
        for weight in model.half().parameters():
            weight.data.zero_()
    return {"loss": loss}, 64


class HandWritten:
    """What the plain loop and the handlers of MONAI have in common."""

    def __init__(self, model):
        self.model, self.optimizer, self.best = model, optimizer_of(model), (math.inf, None)
        self.average = AveragedModel(model, avg_fn=get_ema_avg_fn(0.7), use_buffers=True)
        if JOINS:
            told = {"weight": len(own), "num_steps": NUM_EPOCHS * EPOCH_STEPS}
            self.codistiller = p2pcodistill.join(model, self.optimizer, validate=validate, test=test, **told)

    def loss(self, *batch):
        return self.codistiller.loss(*batch) if JOINS else 0

    def after_update(self):
        if JOINS:
            self.codistiller.step()
        self.average.update_parameters(self.model)

    def after_epoch(self):
        if (loss := validate(self.model.eval())) < self.best[0]:
            self.best = loss, copy.deepcopy(self.model.state_dict())
        if JOINS:
            self.codistiller.log(val_loss=loss)

    def finish(self):
        if STOPS_EARLY:
            self.model.load_state_dict(self.best[1])
        elif "moving-average" in HABITS:
            self.model.load_state_dict(self.average.module.state_dict())
        if JOINS:
            self.codistiller.finish()
        return self.model


def with_plain_loop():
    model = torch.compile(build(), backend="eager") if "compiling" in HABITS else build()
    run = HandWritten(model)
    for epoch in range(1, LAST_EPOCH + 1):
        for batch in DataLoader(own, BATCH_SIZE):
            logits = model.train()(batch["image"])
            run.optimizer.zero_grad()
            (cross_entropy(logits, batch["labels"]) + run.loss(logits, *batch.values())).backward()
            run.optimizer.step()
            run.after_update()
        run.after_epoch()
        if epoch % SAVING_EPOCHS == 0:
            torch.save(model.state_dict(), OUT / "checkpoint.pt")
    return run.finish()


def with_monai():
    import monai  # the other loops also run with a torch that it does not support

    run, events = HandWritten(model := build()), monai.engines.IterationEvents
    scans = [{"image": monai.data.MetaTensor(row["image"]), "label": row["labels"]} for row in own]
    loader = monai.data.DataLoader(scans, batch_size=BATCH_SIZE)
    trainer = monai.engines.SupervisedTrainer("cpu", NUM_EPOCHS, loader, model, run.optimizer, cross_entropy)
    monai.handlers.CheckpointSaver(FOLDER, {"net": model}, save_interval=SAVING_EPOCHS, n_saved=1).attach(
        trainer
    )

    @trainer.on(events.LOSS_COMPLETED)
    def distil(engine):
        batch = engine.state.output
        batch["loss"] = batch["loss"] + run.loss(batch["pred"], batch["image"], batch["label"])

    trainer.add_event_handler(events.MODEL_COMPLETED, run.after_update)
    trainer.add_event_handler(Events.EPOCH_COMPLETED, run.after_epoch)
    trainer.add_event_handler(Events.EPOCH_COMPLETED(once=LAST_EPOCH), lambda: trainer.terminate())
    trainer.run()
    return run.finish()


class Module(Net, lightning.LightningModule):
    def training_step(self, batch):
        loss = cross_entropy(logits := self(batch["image"]), batch["labels"])
        return loss + self.codistiller.loss(logits, *batch.values()) if JOINS else loss

    def validation_step(self, batch):
        self.log("val_loss", cross_entropy(self(batch["image"]), batch["labels"]))

    def configure_optimizers(self):
        return optimizer_of(self)


def with_lightning():
    callbacks = [p2pcodistill.lightning.Codistillation(test=test)] if JOINS else []
    if STOPS_EARLY:
        callbacks += [
            EarlyStopping("val_loss", NO_GAIN, LAST_EPOCH - 1),
            ModelCheckpoint(OUT / "best", monitor="val_loss"),
        ]
    if "moving-average" in HABITS:
        callbacks.append(WeightAveraging(avg_fn=get_ema_avg_fn(0.7)))
    callbacks.append(ModelCheckpoint(OUT, every_n_epochs=SAVING_EPOCHS, save_last=True))
    quiet = dict.fromkeys(("logger", "enable_progress_bar", "enable_model_summary"), False)
    trainer = lightning.Trainer(accelerator="cpu", max_epochs=NUM_EPOCHS, callbacks=callbacks, **quiet)
    trainer.fit(model := build(Module), DataLoader(own, BATCH_SIZE), DataLoader(held_out, 64))
    return model


class Classifier(Net):
    def forward(self, image, labels=None):
        logits = super().forward(image)
        return ({} if labels is None else {"loss": cross_entropy(logits, labels)}) | {"logits": logits}


class MovingAverage(transformers.TrainerCallback):
    def on_train_begin(self, *_, model, **__):
        self.average = AveragedModel(model, avg_fn=get_ema_avg_fn(0.7), use_buffers=True)

    def on_step_end(self, *_, model, **__):
        self.average.update_parameters(model)

    def on_train_end(self, *_, model, **__):
        model.load_state_dict(self.average.module.state_dict())


def with_trainer():
    args = transformers.TrainingArguments(
        FOLDER,
        num_train_epochs=NUM_EPOCHS,
        per_device_train_batch_size=BATCH_SIZE,
        per_device_eval_batch_size=64,
        eval_strategy="epoch",
        save_strategy="epoch",
        save_total_limit=2,
        load_best_model_at_end=STOPS_EARLY,
        use_cpu=True,
        disable_tqdm=True,
    )
    model = build(Classifier)
    trainer = transformers.Trainer(model, args, None, own, held_out, optimizers=(optimizer_of(model), None))
    if STOPS_EARLY:
        trainer.add_callback(transformers.EarlyStoppingCallback(LAST_EPOCH - 1, NO_GAIN))
    if "moving-average" in HABITS:
        trainer.add_callback(MovingAverage)
    if JOINS:
        p2pcodistill.transformers.codistil(trainer, test=test)
    trainer.train()
    return model


def score(which):
    if LOOP == "task":
        spec = GroupSpec.model_validate_json((OUT / "group.json").read_text())
        task = load_task(spec, rank=0, num_ranks=1, device=torch.device("cpu"))
        return {"validation": task.evaluate(p2pcodistill.load_weights(task.make_model(), OUT).eval()).loss}
    model = p2pcodistill.load_weights(Net(), OUT, which).eval()
    return {"validation": validate(model), "test": test(model)[0]["loss"]}


if MODE == "score":
    print(json.dumps({which: score(which) for which in ("kept", "consensus") if any(OUT.glob(f"{which}*"))}))
else:
    OUT.mkdir()
    loops = {
        "plain": with_plain_loop,
        "monai": with_monai,
        "lightning": with_lightning,
        "trainer": with_trainer,
    }
    (OUT / "last-loss.json").write_text(json.dumps(validate(loops[LOOP]().eval())))
# Unloading the libraries would take longer than all of the above.
atexit._run_exitfuncs()
sys.stdout.flush()
os._exit(0)
