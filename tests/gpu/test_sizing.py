"""What the manual's page on sizing says of memory, held against the tensors on the pretended GPU."""

import gc

import pytest
import torch
from gpu.hardware import PINNED
from gpu.sites import NAMES
from torch import nn
from torch.nn import functional as F

import p2pcodistill
from p2pcodistill.core.checkpoint import staging
from p2pcodistill.core.observer import sampling
from p2pcodistill.federated.global_model.training import trained_weights

WIDTH, NUM_LAYERS = 128, 8
NUM_PARAMETERS = NUM_LAYERS * WIDTH**2
INTERVALS = {
    "burn_in_steps": 0,
    "exchange_interval_steps": 4,
    "agreement_interval_steps": 1,
    "gate_margin": 100.0,
}


def measure(sites, gpu, *, tables, options=dict, num_frozen=0):
    """Bytes per parameter beyond training alone: what berlin keeps on its GPU, its peak there, and a site's pinned peak."""
    tables = tables | {"codistillation": INTERVALS | tables.get("codistillation", {})}

    def script(name, device):
        torch.manual_seed(0)
        model = nn.Sequential(*(nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(NUM_LAYERS))).to(device)
        model[:num_frozen].requires_grad_(False)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
        codistiller = None
        if name is not None:
            sites.launch(name, **tables)
            codistiller = p2pcodistill.join(model, **options())

        def step():
            inputs, targets = torch.ones(2, WIDTH, device=device), torch.zeros(2, dtype=int, device=device)
            optimizer.zero_grad(set_to_none=False)
            logits = model(inputs)
            loss = F.cross_entropy(logits, targets)
            (loss + codistiller.loss(logits, inputs, targets) if codistiller else loss).backward()
            optimizer.step()
            if codistiller:
                codistiller.step()

        return step

    alone = script(None, "cuda:0")
    alone(), alone()
    kept_alone, peak_alone = gpu.num_bytes["cuda:0"], gpu.peak_bytes["cuda:0"]
    del alone
    gc.collect()
    assert gpu.num_bytes["cuda:0"] == 0
    steps = {name: script(name, f"cuda:{index}") for index, name in enumerate(NAMES)}
    for _ in range(11):
        for name, step in steps.items():
            sites.step(name, step)
    found = (
        gpu.num_bytes["cuda:0"] - kept_alone,
        gpu.peak_bytes["cuda:0"] - peak_alone,
        gpu.peak_bytes[PINNED] / len(NAMES),
    )
    return [num_bytes / NUM_PARAMETERS for num_bytes in found]


def distilling(**keys):
    return {"tables": {"codistillation": keys}}


def on_shared_examples():
    return {"shared": p2pcodistill.Shared(torch.ones(8, WIDTH))}


# The settings; bytes per parameter that stay, and at the peak; how many layers in float32 may come on top of that.
CASES = {
    "a teacher": (distilling(), 4, 4, 0),
    "in bfloat16": (distilling(teacher_precision="bfloat16"), 2, 2, 2),
    "in int8": (distilling(teacher_precision="int8"), 1, 1, 2),
    "a quarter is trained": (
        distilling() | {"num_frozen": 6, "options": lambda: {"published": "trained"}},
        1,
        1,
        0,
    ),
    "frames made on the GPU": ({"tables": {"frames": {"device": "model"}}}, 4 + 2, 4 + 5, 2),
    "averaging by a fixed share": (distilling(averaging_share=0.5), 4 + 4, 4 + 4, 2),
    "averaging": (distilling(averaging_share="auto"), 0, 0, 3),
    "a global model": ({"tables": {"global_model": {"weight": 1, "wait_s": 0.0}}}, 0, 4, 0),
    "one that never distils": (
        {"tables": {"global_model": {"weight": 1, "wait_s": 0.0, "distillation_weight": 0.0}}},
        0,
        0,
        0,
    ),
    "shared examples": (distilling() | {"options": on_shared_examples}, 0, 0, 0),
}


@pytest.mark.parametrize("name", CASES)
def test_memory_is_what_the_manual_says(name, sites, gpu, nothing_borrowed, monkeypatch):
    case, kept_bytes, peak_bytes, num_layers = CASES[name]
    if name.startswith("averaging"):  # as with a real model, a piece is a small part of it
        monkeypatch.setattr(staging, "MAX_GPU_PIECE_ELEMENTS", WIDTH**2)
    # Nor is a real model small beside the observer's sample, or copied after each step.
    monkeypatch.setattr(sampling, "_MAX_NUMBERS", 2)
    monkeypatch.setattr(trained_weights, "MAX_SMALL_BYTES", 0)
    kept, peak, pinned = measure(sites, gpu, **case)
    assert kept == pytest.approx(kept_bytes, abs=0.1)
    assert peak_bytes <= peak <= peak_bytes + num_layers * 4 / NUM_LAYERS + 0.1
    averaging = 4 * 4 * name.startswith("averaging")
    if "global_model" in case["tables"]:
        assert pinned <= 4 + 4 + 5 * 2 + 2 + 2, (
            "the correction, the start, contributions, importance, and a frame that a late thread still holds"
        )
    else:
        assert pinned <= 4 + 2 + 2 * 2 + 1 + averaging, (
            "a snapshot, its reference, two of a teacher, and codes"
        )


def test_an_exchange_borrows_no_more_of_the_spare_memory_than_a_snapshot_takes(sites, gpu, monkeypatch):
    monkeypatch.setattr(staging, "MIN_GPU_PIECE_ELEMENTS", 1)
    kept, peak, _ = measure(sites, gpu, **distilling())
    assert kept == pytest.approx(4, abs=0.1) and 4 + 3 <= peak <= 4 + 4 + 1.5
