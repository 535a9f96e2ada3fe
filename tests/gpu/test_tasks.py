"""Each task in the reference loop on the pretended GPU: two sites teach each other, evaluate, resume and save models."""

import functools
import sys
from pathlib import Path

import pytest
from federated.privacy import wards
from gpu.sites import INTERVAL_STEPS, NAMES
from helpers import tiny_models

from p2pcodistill.assembly.joining import make_codistiller
from p2pcodistill.core.validation import fit
from p2pcodistill.federated.global_model.training.frozen_teacher import TRIAL_UPDATE
from p2pcodistill.federated.privacy.ledger import write_ledger
from p2pcodistill.own_model.events import ModelsCompared
from p2pcodistill.training.config import TASKS
from p2pcodistill.training.tasks.device import choose_device
from p2pcodistill.training.trainer.home.after_run import finish_at_home
from p2pcodistill.training.trainer.home.loading import load_weights
from p2pcodistill.training.trainer.home.verdict import measure
from p2pcodistill.training.trainer.loop import Training
from p2pcodistill.training.trainer.model_file import saved_as

NUM_STEPS = INTERVAL_STEPS
RESTART_STEP = NUM_STEPS - 2
NOT_OURS = (
    "transformers/masking_utils.py",  # in each forward pass, it looks whether a batch has any padding
    "examples/rings.py",  # to stay short, it copies its batches without pinning them
)
WORDS = ("snow", "sand")


def write_rows(folder, make_row):
    rows = (make_row(row, WORDS[row % 2]) for row in range(60))
    return [str(tiny_models.write_rows(folder / "rows.jsonl", rows))]


def language_model(folder, **keys):
    path = folder / "text.txt"
    path.write_text("".join(f"line {index} of the text\n" for index in range(400)))
    sizes = {"embedding_size": 8, "hidden_size": 8, "num_layers": 1, "num_heads": 2}
    return {"data": [str(path)], "window_tokens": 4, "max_held_out_bytes": 64, **sizes, **keys}


def text_classification(folder):
    return {
        "pretrained": str(tiny_models.save_encoder(folder / "base")),
        "classes": list(WORDS),
        "max_tokens": 16,
        "data": write_rows(folder, lambda row, word: {"text": f"{word} {row}", "label": word}),
    }


def token_classification(folder):
    return {
        "pretrained": str(tiny_models.save_encoder(folder / "base")),
        "entities": list(WORDS),
        "max_tokens": 16,
        "data": write_rows(
            folder, lambda row, word: {"tokens": [word, str(row)], "tags": [f"B-{word}", "O"]}
        ),
    }


def chat(folder):
    return {
        "pretrained": str(tiny_models.save_causal_model(folder / "base")),
        "data": write_rows(folder, lambda row, word: {"prompt": str(row), "completion": word}),
    }


def pretrained_images(folder):
    return {"pretrained": str(tiny_models.save_image_model(folder / "base", "vit")), **FEW_IMAGES}


FEW_IMAGES = {"max_examples": 40, "max_held_out_examples": 20, "crop_padding": 1, "flip": True}
TABLES = {
    "token-classification": token_classification,
    "chat": chat,
    "language-model": language_model,
    "clicks": lambda _: {"num_generated_examples": 400, "num_buckets": 8, "hidden_sizes": [8]},
    "images": lambda _: {"width": 2, **FEW_IMAGES},
    "text-classification": text_classification,
    "table": lambda folder: {
        "classes": list(WORDS),
        "hidden_sizes": [4],
        "num_buckets": 8,
        "data": write_rows(
            folder, lambda row, word: {"age": row % 7, "ground": WORDS[row % 3 % 2], "label": word}
        ),
    },
    "custom": lambda _: {"task": "rings:Rings", "options": {"noise": 0.1}},
}
VARIANTS = {
    "bfloat16, as on most GPUs": ("chat", chat, {"precision": "bfloat16"}),
    "a number to predict": (
        "table",
        lambda folder: {"data": write_rows(folder, lambda row, _: {"age": row % 7, "label": 0.37 * row})},
        {},
    ),
    "all weights of an encoder": (
        "text-classification",
        lambda folder: text_classification(folder) | {"adapter_rank": 0},
        {},
    ),
    "shared pictures": ("images", lambda _: {"width": 2, **FEW_IMAGES, "shared": {"max_examples": 8}}, {}),
    "a pretrained model of images": ("images", pretrained_images, {}),
    "a transformer with smoothed labels and an average": (
        "language-model",
        lambda folder: language_model(folder, model="transformer"),
        {"label_smoothing": 0.1, "label_smoothing_prior": "unigram", "average_decay": 0.5},
    ),
}
GLOBAL_VARIANTS = ("a number to predict", "a pretrained model of images", "all weights of an encoder")
CASES = {name: (name, table, {}) for name, table in TABLES.items()} | VARIANTS


@pytest.fixture(autouse=True)
def examples(monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[2] / "examples")
    yield
    sys.modules.pop("rings", None)  # other tests have their own


def test_no_task_is_left_out():
    assert TABLES.keys() == TASKS.keys()


@pytest.mark.in_ci("language-model", "images", "text-classification", "table")
@pytest.mark.parametrize(
    "case", [*TABLES, *(pytest.param(name, marks=pytest.mark.soak) for name in VARIANTS)]
)
def test_two_sites_codistil(case, sites, tmp_path, monkeypatch):
    weigh = fit.select_teacher_weights  # no teacher is to rest
    monkeypatch.setattr(
        fit, "select_teacher_weights", lambda *args, **kwargs: dict.fromkeys(weigh(*args, **kwargs), 1.0)
    )
    for last in train(sites, tmp_path, case, codistillation={"gate_margin": 100.0}):
        assert last["StepMeasured"].distillation_loss > 0
    if case not in ("custom", "shared pictures"):
        fits = [event for event in sites.wires["tokyo"].events if event.name == "teachers-weighed"]
        assert fits[0].batches == "validation"


@pytest.mark.parametrize(
    "case",
    [
        name if name == "table" else pytest.param(name, marks=pytest.mark.soak)
        for name in [*TABLES, *GLOBAL_VARIANTS]
    ],
)
def test_two_sites_train_a_global_model(case, sites, tmp_path):
    berlin, tokyo = train(sites, tmp_path, case, global_model={"weight": 1})
    assert berlin["GlobalModelFinished"].digest == tokyo["GlobalModelFinished"].digest
    losses = berlin["ModelsCompared"].losses
    assert losses["own"] != losses["global"]


def test_a_head_comes_from_sums(sites, tmp_path):
    task = {"name": "text-classification", **text_classification(tmp_path)}
    spec = sites.launch("berlin", task=task, training={"num_steps": 0}, sums={})
    device = choose_device(spec.group, num_local_ranks=1, local_rank=0)
    alone = functools.partial(make_codistiller, config=spec.codistillation, exchange=None, teachers=[])
    training = Training(spec, device, None, join=alone)
    training.run()
    assert all(weights.is_cuda for weights in training.model.parameters())
    assert training.learner.evaluate(training.model).metrics["accuracy"] == 1


def train(sites, folder, case, **tables):
    """Berlin is restarted on the way. Returns the last event of each kind, for each site."""
    name, make_table, keys = CASES[case]
    task = {"name": name, **make_table(folder)}
    keys = {
        "num_steps": NUM_STEPS,
        "batch_size": 4,
        "report_interval_steps": NUM_STEPS,
        "initialisation_seed": 0,
        **keys,
    }
    trainings = {}

    def start(site):
        spec = sites.launch(site, task=task, training=keys | {"seed": NAMES.index(site)}, **tables)
        device = choose_device(spec.group, num_local_ranks=1, local_rank=0)
        trainings[site] = Training(spec, device, None, may_diverge=False)
        trainings[site].begin()

    def wait():
        sites.wait(
            lambda site: trainings[site].phase is not None,
            lambda site: trainings[site].advance(),
        )

    # A launch looks at its first batch, and a member at the weights that it copies to try its frozen teacher.
    may_wait = {0, RESTART_STEP, *([TRIAL_UPDATE - 2] if "global_model" in tables else ())}
    for site in NAMES:
        start(site)
    for step in range(NUM_STEPS):
        if step == RESTART_STEP:
            trainings["berlin"].end()
            sites.wires["berlin"].close()
            start("berlin")
            assert trainings["berlin"].num_steps == step
        wait()
        for site, training in trainings.items():
            if training.num_steps == step:  # one that has waited has made its step
                sites.step(site, training.advance, is_counted=step not in may_wait)
    wait()
    for site, training in trainings.items():
        training.end()
        finish_at_home(training)
        sites.wires[site].close()
        if "global_model" in tables:  # what the command own-model does first
            compared = next(event for event in sites.wires[site].events if isinstance(event, ModelsCompared))
            load_weights(training.learner, saved_as(folder / site / "own-model.safetensors"))
            assert measure(training.learner, training.model).loss == pytest.approx(
                compared.losses["own"], rel=1e-4
            )
        assert all(weights.is_cuda for weights in training.model.parameters())
        assert list((folder / site).glob("model*"))
    assert sites.num_plain_steps >= NUM_STEPS
    waits = [wait for wait in sites.waits_in_plain_steps if not any(place in wait for place in NOT_OURS)]
    # The fit reads a task's own loss on the batches that it measures.
    assert not [wait for wait in waits if not (name == "custom" and "validation/predictions.py" in wait)]
    return [{type(event).__name__: event for event in sites.wires[site].events} for site in NAMES]


@pytest.mark.in_ci("table", "chat")
@pytest.mark.parametrize("name", wards.NAMES)
def test_a_site_trains_with_differential_privacy(name, sites, tmp_path):
    """Each step waits for the device, to check that nothing but the noisy gradient changes the model."""
    task = wards.task_named(name, tmp_path) | wards.files_of(tmp_path, seed=1, num_patients=12)
    lengths = {"batch_size": 4, "num_steps": 2}
    plan = {"epsilon": 8.0, "delta": 1e-5, "num_units": 18, "unit_column": None, "clip_norm": 1.0, **lengths}
    privacy = {"plan": plan, "ledger": str(tmp_path / "ledger.json"), "max_rows_at_once": 4}
    spec = sites.launch("berlin", task=task, training=lengths, privacy=privacy, global_model={"wait_s": 0.0})
    write_ledger(spec.privacy, noise_multiplier=1.0)
    training = Training(spec, choose_device(spec.group, num_local_ranks=1, local_rank=0), None)
    before = [weights.detach().cpu() for weights in training.model.parameters()]
    training.run()
    after = list(training.model.parameters())
    assert all(weights.is_cuda and weights.isfinite().all() for weights in after)
    assert any(not weights.cpu().equal(start) for weights, start in zip(after, before, strict=True))
