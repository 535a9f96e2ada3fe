"""The recipe for torchtitan against the published package: one rank at one site, two at the other, and a kill."""

import asyncio
import json
import os
import re
import sys
import sysconfig
import warnings
from pathlib import Path
from unittest.mock import Mock

import pytest
import tokenizers
import tomli_w
import torch
import torch.distributed.checkpoint as dcp
from ports import free_ports

ON_CPU = str(Path(__file__).with_name("titan_on_cpu.py"))
BATCH_SIZE, WINDOW, INTERVAL_STEPS = 8, 32, 10
PARTS = ("berlin", "tokyo", "held-out")


@pytest.fixture
def folder(sites, monkeypatch):
    """With a tokenizer of bytes, and three parts of Python's sources as data sets."""
    monkeypatch.setenv("HF_HOME", str(sites.folder / "hub"))
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    alphabet = sorted(tokenizers.pre_tokenizers.ByteLevel.alphabet())
    tokenizer = tokenizers.ByteLevelBPETokenizer({token: index for index, token in enumerate(alphabet)}, [])
    tokenizer.save(str(sites.folder / "tokenizer.json"))
    texts = [path.read_text("latin-1") for path in sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))]
    documents = [
        text[start:][:64] for start in range(2000, 12_000, 400) for text in texts if len(text) > 12_000
    ]
    for index, name in enumerate(PARTS):
        (sites.folder / name).mkdir()
        lines = (json.dumps({"text": text}) for text in documents[index :: len(PARTS)])
        (sites.folder / name / "train.jsonl").write_text("\n".join(lines))
    return sites.folder


def job(folder, name, flavor, num_steps, *, data=None, num_ranks=1):
    """Write torchtitan's file, and return the argument that names it."""
    rows = {"dataset": "c4_test", "seq_len": WINDOW, "local_batch_size": BATCH_SIZE // num_ranks}
    table = {
        "job": {"dump_folder": str(folder / f"{name}-out")},
        "model": {"name": "llama3", "flavor": flavor, "hf_assets_path": str(folder)},
        "optimizer": {"lr": 8e-3 if flavor == "tiny" else 8e-4},
        "lr_scheduler": {"warmup_steps": 5, "decay_ratio": 0.8},
        "training": rows
        | {
            "dataset_path": str(folder / (data or name)),
            "steps": num_steps,
            "seed": 0,
            "mixed_precision_param": "float32",
        },
        "validation": rows
        | {"dataset_path": str(folder / "held-out"), "enable": True, "freq": num_steps, "steps": 2},
        "activation_checkpoint": {"mode": "none"},
        "metrics": {"log_freq": 1},
        "checkpoint": {"enable": True, "interval": 15},
    }
    (file := folder / f"{name}-job.toml").write_text(tomli_w.dumps(table))
    return f"--job.config_file={file}"


def weights_in(checkpoint):
    entries = dcp.FileSystemReader(checkpoint).read_metadata().state_dict_metadata
    weights = {name: torch.empty(entry.size) for name, entry in entries.items()}
    with warnings.catch_warnings(action="ignore"):  # of loading without a process group
        dcp.load(weights, checkpoint_id=checkpoint)
    return weights


async def train_together(sites, flavor, num_steps):
    """The weights with which both sites end, after the site with two ranks has been killed."""
    table = {"outer_optimizer": "orthogonal", "initial_weights_from": "berlin"}
    berlin, tokyo = sites.make(
        *PARTS[:2], global_model=table, codistillation={"exchange_interval_steps": INTERVAL_STEPS}
    )
    berlin.set(global_model={"shares_initial_weights": True})
    for num_ranks, site in enumerate((berlin, tokyo), start=1):
        arguments = ["titan", job(sites.folder, site.name, flavor, num_steps, num_ranks=num_ranks)]
        site.set(
            group={"script": ON_CPU, "script_arguments": arguments, "num_ranks": num_ranks, "max_restarts": 0}
        )
        await site.start()
    await berlin.until("group-joined")
    await tokyo.until("group-joined")
    await tokyo.until("step-measured", lambda record: record["step"] >= 17)
    tokyo.kill()
    await tokyo.wait()
    await tokyo.start()
    for site in (tokyo, berlin):
        assert await site.wait() == 0, site.log()
        assert site.all("evaluated") and not site.all("worker-warned")

    assert (
        int(re.findall(r"Training starts at step (\d+)", (tokyo.run_folder / "group.log").read_text())[-1])
        > 15
    )
    weights, others = (weights_in(sites.folder / f"{name}-out/global-model/step-0") for name in PARTS[:2])
    torch.testing.assert_close(weights, others, rtol=0, atol=0)
    losses = [record["loss"] for record in berlin.all("step-measured")]
    assert losses[-1] < 0.7 * losses[0]
    return weights


async def test_both_sites_save_the_same_model(sites, folder):
    assert "output.weight" in await train_together(sites, "tiny", 50)


@pytest.mark.soak
@pytest.mark.timeout(1800)
@pytest.mark.filterwarnings("ignore")
async def test_two_sites_end_below_torchtitan_alone_in_as_many_steps(sites, folder, monkeypatch):
    monkeypatch.setitem(sys.modules, "torchtitan.models.moe.kernels", Mock())
    from torchtitan.models.llama3 import Transformer, llama3_args

    num_steps = 100
    together = await train_together(sites, "debugmodel", num_steps)
    rank = {"RANK": "0", "LOCAL_RANK": "0", "WORLD_SIZE": "1", "MASTER_ADDR": "127.0.0.1"}
    lone = await asyncio.create_subprocess_exec(
        *(
            sys.executable,
            ON_CPU,
            "torchtitan.train",
            job(folder, "lone", "debugmodel", num_steps, data="berlin"),
        ),
        env=os.environ | rank | {"MASTER_PORT": str(free_ports(1)[0])},
    )
    assert await lone.wait() == 0

    text = "".join(
        json.loads(line)["text"] for line in (folder / "held-out/train.jsonl").read_text().splitlines()
    )
    ids = tokenizers.Tokenizer.from_file(str(folder / "tokenizer.json")).encode(text).ids
    rows = torch.tensor(ids[: 256 * (WINDOW + 1)]).view(256, -1)
    model = Transformer(llama3_args["debugmodel"]).requires_grad_(False)
    losses = []
    for weights in (together, weights_in(folder / f"lone-out/checkpoint/step-{num_steps}")):
        model.load_state_dict(weights)
        losses.append(float(torch.nn.functional.cross_entropy(model(rows[:, :-1]).mT, rows[:, 1:])))
    print("held-out loss together and alone:", losses)
    assert losses[0] < losses[1]
