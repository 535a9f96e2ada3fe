"""Each strategy, in a user's own loop on the pretended GPU: it works, and never waits in a step without an exchange."""

import importlib
import io
import itertools
import math
import pkgutil
import runpy
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import pytest
import torch
from gpu.sites import INTERVAL_STEPS, NAMES
from torch import nn
from torch.nn import functional as F

import p2pcodistill
from p2pcodistill.core import strategies
from p2pcodistill.core.models.forward import map_tensors
from p2pcodistill.core.strategies import base
from p2pcodistill.core.strategies.shared_examples import predictions
from p2pcodistill.core.validation.validator import Validator
from p2pcodistill.errors import ConfigError
from p2pcodistill.federated import global_model

FedProx = runpy.run_path(str(Path(__file__).parents[2] / "examples" / "fedprox.py"))["FedProx"]

NUM_STEPS = INTERVAL_STEPS + 8
LOSSES = {
    "classes": lambda logits, labels: F.cross_entropy(logits, labels),
    "multi-label": F.binary_cross_entropy_with_logits,
    "numbers": F.mse_loss,
}


@dataclass
class Way:
    """The `strategy` that it is about, what selects that, and an `event` that shows it at work."""

    strategy: str
    tables: dict[str, Any] = field(default_factory=dict)
    options: Callable[[], dict[str, Any]] = dict
    event: str = "TeacherSwapped"
    is_one_hot: bool = False


def distilling(**keys):
    return Way("Distillation", {"codistillation": keys})


def shared_examples(device, *, has_labels):
    inputs = torch.randn(64, 8, generator=torch.Generator().manual_seed(0), device="cpu").to(device)
    return {"shared": p2pcodistill.Shared(inputs, inputs[:, :4].argmax(1) if has_labels else None)}


def validate(model):
    inputs = torch.randn(16, 8, device="cuda")
    return F.cross_entropy(model(inputs), inputs[:, :4].argmax(1))


AVERAGING = {"averaging_share": 0.5, "final_average_wait_s": 3600.0}
WAYS = {
    "distillation": distilling(),
    "averaging": Way("Averaging", {"codistillation": AVERAGING}, event="WeightsAveraged"),
    "shared examples": Way("SharedDistillation", options=lambda: shared_examples("cpu", has_labels=False)),
    "written text": Way(
        "WrittenText", {"codistillation": {"written_text_weight": 0.1}}, event="TeacherWrites"
    ),
    "a global model": Way(
        "FrozenTeacher",
        {"global_model": {}},
        lambda: {
            "weight": 100,
            "class_counts": torch.tensor([1, 2, 3, 4], device="cuda"),
            "num_steps": NUM_STEPS,
        },
        "GlobalModelFinished",
    ),
}
VARIANTS = {
    "int8 teachers on half a batch": distilling(teacher_precision="int8", teacher_batch_share=0.5, loss="kl"),
    "frames made on the GPU": Way("Distillation", {"frames": {"device": "model"}}),
    "an outer optimizer": Way(
        "FrozenTeacher",
        {"global_model": {"outer_optimizer": "orthogonal"}},
        lambda: {"num_steps": NUM_STEPS},
        "GlobalModelFinished",
    ),
    "a validation function": Way(
        "Distillation", options=lambda: {"validate": validate}, event="TeachersWeighed"
    ),
    "averaging by validation": Way(
        "Averaging",
        {"codistillation": AVERAGING | {"averaging_share": "auto"}},
        lambda: {"validate": validate},
        "WeightsAveraged",
    ),
    "one-hot targets": Way("Distillation", is_one_hot=True),
    "labelled examples on the GPU": Way(
        "SharedDistillation", options=lambda: shared_examples("cuda", has_labels=True), is_one_hot=True
    ),
}
RARER = {
    "a published average": distilling(published_average_decay=0.5, teacher_precision="bfloat16"),
    "several labels": Way("Distillation", options=lambda: {"outputs": "multi-label"}),
    "numbers": Way("Distillation", options=lambda: {"outputs": "numbers"}),
    "averaging on the GPU": Way(
        "Averaging", {"codistillation": AVERAGING, "frames": {"device": "model"}}, event="WeightsAveraged"
    ),
    "one of the user's": Way(
        "Averaging", {"codistillation": AVERAGING}, lambda: {"strategies": [FedProx(0.1)]}
    ),
}


def all_strategies():
    walks = [pkgutil.walk_packages(each.__path__, f"{each.__name__}.") for each in (strategies, global_model)]
    for module in itertools.chain(*walks):
        for kind in vars(importlib.import_module(module.name)).values():
            is_defined_here = isinstance(kind, type) and kind.__module__ == module.name != base.__name__
            if is_defined_here and issubclass(kind, base.Strategy):
                yield kind


class Network(nn.Module):
    """Its two halves may be on two devices."""

    def __init__(self, first, second):
        super().__init__()
        self.body = nn.Sequential(nn.Linear(8, 16), nn.BatchNorm1d(16), nn.ReLU()).to(first)
        self.head = nn.Linear(16, 4).to(second)

    def forward(self, inputs):
        return self.head(self.body(inputs).to(self.head.weight.device))


class Script:
    """What a user would write."""

    def __init__(self, sites, name, way, second_device):
        sites.launch(name, **way.tables)
        torch.manual_seed(0)
        self.model, options = Network("cuda:0", second_device), way.options()
        self.reads_tokens = way.strategy == "WrittenText"
        if self.reads_tokens:
            self.model.body = nn.Embedding(4, 16).to("cuda:0")
        self.optimizer = torch.optim.Adam(self.model.parameters(), lr=0.02)
        self.outputs, self.is_one_hot = options.get("outputs", "classes"), way.is_one_hot
        self.codistiller = p2pcodistill.join(self.model, optimizer=self.optimizer, **options)

    def measure(self):
        if self.reads_tokens:
            logits = self.model(tokens := torch.randint(4, (8, 4), device="cuda:0"))
            targets = tokens.to(logits.device)
            return F.cross_entropy(logits.flatten(0, 1), targets.flatten()), (logits, tokens, targets)
        inputs = torch.randn(32, 8, device="cuda:0")
        logits = self.model(inputs)
        targets = inputs[:, :4].to(logits.device)
        targets = targets.argmax(1) if self.outputs == "classes" else (targets > 0).float()
        if self.is_one_hot:
            targets = F.one_hot(targets, 4).float()
        return LOSSES[self.outputs](self.codistiller.correct(logits), targets), (logits, inputs, targets)

    def step(self):
        loss, batch = self.measure()
        self.optimizer.zero_grad()
        (loss + self.codistiller.loss(*batch)).backward()
        self.optimizer.step()
        self.codistiller.step()

    @torch.no_grad()
    def evaluate(self):
        return self.measure()[0].item()

    def save_and_load(self):
        """As users do who let `torch.load` put everything on their GPU."""
        torch.save(self.codistiller.state_dict(), file := io.BytesIO())
        state = torch.load(io.BytesIO(file.getvalue()), weights_only=True)
        self.codistiller.load_state_dict(map_tensors(lambda tensor: tensor.to("cuda"), state))


def train(sites, way, monkeypatch, second_device="cuda:0"):
    (kind,) = (kind for kind in all_strategies() if kind.__name__ == way.strategy)
    set_up, setup = [], kind.setup
    monkeypatch.setattr(kind, "setup", lambda self, context: (set_up.append(self), setup(self, context)))
    asking = Validator.asking

    def ask(judge, *purpose):  # a step in which the site validates is no plain one
        for wire in sites.wires.values():
            wire.num_uses += 1
        return asking(judge, *purpose)

    monkeypatch.setattr(Validator, "asking", ask)
    # On a busy machine, an exchange would be declined once it is due, and its step be taken for a plain one.
    monkeypatch.setattr(predictions, "MAX_RENEWAL_SHARE", math.inf)
    scripts = {name: Script(sites, name, way, second_device) for name in NAMES}
    assert len(set_up) == len(NAMES)
    losses_before = [script.evaluate() for script in scripts.values()]

    def wait():
        sites.wait(
            lambda name: scripts[name].codistiller.is_held, lambda name: scripts[name].codistiller.poll()
        )

    for step in range(NUM_STEPS):
        wait()
        for name, script in scripts.items():
            sites.step(name, script.step, is_counted=step > 0)  # the first batch is looked at
    for name, script in scripts.items():
        script.codistiller.publish()
        sites.wires[name].tell_finished()
        script.save_and_load()
    wait()
    for script in scripts.values():
        script.codistiller.finish(script.evaluate)
    wait()
    for (name, script), before in zip(scripts.items(), losses_before, strict=True):
        script.codistiller.close()
        assert script.evaluate() < 0.8 * before
        assert way.event in sites.wires[name].names_of_events(), sites.wires[name].events
    assert sites.num_plain_steps >= NUM_STEPS
    assert not sites.waits_in_plain_steps


def test_no_strategy_is_left_out():
    assert {way.strategy for way in WAYS.values()} == {kind.__name__ for kind in all_strategies()}


@pytest.mark.parametrize("name", [*VARIANTS, *(pytest.param(name, marks=pytest.mark.soak) for name in RARER)])
def test_other_settings(name, sites, monkeypatch):
    train(sites, (VARIANTS | RARER)[name], monkeypatch)


@pytest.mark.parametrize("name", WAYS)
def test_with_a_model_on_two_gpus(name, sites, monkeypatch):
    train(sites, WAYS[name], monkeypatch, "cuda:1")


@pytest.mark.parametrize("name", WAYS)
def test_with_the_gpu_as_the_default_device(name, sites, monkeypatch):
    with torch.device("cuda"):  # what `torch.set_default_device` enters for good
        train(sites, WAYS[name], monkeypatch)


def test_a_late_member_of_a_global_model_learns_from_the_predictions_of_the_others(sites):
    way = replace(
        WAYS["a global model"],
        tables={"global_model": {"wait_s": 0.0}, "codistillation": {"exchange_interval_steps": 4}},
    )
    for name in NAMES:
        script = Script(sites, name, way, "cuda:1")
        for step in range(NUM_STEPS):
            sites.step(name, script.step, is_counted=step > 0)
        script.codistiller.publish()
        sites.wires[name].tell_finished()
    assert script.codistiller.last_distillation_loss > 0
    assert not sites.waits_in_plain_steps


def test_labels_that_look_like_classes_at_first_are_refused_by_the_next_exchange(sites):
    script = Script(sites, "berlin", VARIANTS["one-hot targets"], "cuda:0")
    script.step()
    inputs = torch.randn(32, 8, device="cuda")
    script.codistiller.loss(script.model(inputs), inputs, (inputs[:, :4] > 0).float())
    with pytest.raises(ConfigError, match="multi-label"):
        for _ in range(INTERVAL_STEPS - 1):
            script.step()
