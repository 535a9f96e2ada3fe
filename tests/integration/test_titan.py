"""The recipe for torchtitan against the published packages: one rank at one site, two at the other, and a kill."""

import asyncio
import json
import os
import re
import runpy
import sys
import sysconfig
import warnings
from pathlib import Path
from unittest.mock import MagicMock, Mock

import pytest
import tokenizers
import tomli_w
import torch
import torch.distributed.checkpoint as dcp
from helpers import forking
from helpers.ports import free_ports

ON_CPU = str(Path(__file__).with_name("titan_on_cpu.py"))
RECIPE = str(Path(__file__).parents[2] / "examples/titan.py")
NEWEST = Path(sys.prefix, "newest-torchtitan")
LIBRARIES = (
    "datasets",
    "torch._inductor.compile_fx",
    "torch.distributed.checkpoint",
    "torch.utils.tensorboard",
    "tyro",
)
"""What torchtitan 0.2.0 loads. It cannot be imported before the fork itself, since it then reads the command line."""
BATCH_SIZE, WINDOW, INTERVAL_STEPS = 8, 32, 10
PARTS = ("berlin", "tokyo", "held-out")


@pytest.fixture
def folder(sites, monkeypatch):
    """With a tokenizer of bytes, and three parts of Python's sources as data sets."""
    monkeypatch.setenv("PYTHONPATH", str(Path(ON_CPU).parent), prepend=os.pathsep)  # for the fork server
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


async def train_together(sites, arguments_of):
    """The weights with which both sites end, after the site with two ranks has been killed."""
    table = {"outer_optimizer": "orthogonal", "initial_weights_from": "berlin"}
    berlin, tokyo = sites.make(
        *PARTS[:2], global_model=table, codistillation={"exchange_interval_steps": INTERVAL_STEPS}
    )
    berlin.set(global_model={"shares_initial_weights": True})
    for num_ranks, site in enumerate((berlin, tokyo), start=1):
        arguments = ["titan", *arguments_of(site.name, num_ranks)]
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


async def start_by_hand(*arguments):
    """The exit status and the errors of a rank without a node."""
    rank = {"RANK": "0", "LOCAL_RANK": "0", "WORLD_SIZE": "1", "MASTER_ADDR": "127.0.0.1"}
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, ON_CPU, *arguments),
        env=os.environ | rank | {"MASTER_PORT": str(free_ports(1)[0])},
        stderr=asyncio.subprocess.PIPE,
    )
    _, errors = await process.communicate()
    return process.returncode, errors.decode()


def jobs_of(folder, flavor, num_steps):
    return lambda name, num_ranks: [job(folder, name, flavor, num_steps, num_ranks=num_ranks)]


@pytest.mark.soak
async def test_both_sites_save_the_same_model_and_a_start_by_hand_leaves_it(sites, folder):
    def files():
        return {file: file.stat().st_mtime_ns for file in folder.glob("berlin-out/*/step-*/*")}

    with forking.serving(*LIBRARIES):
        assert "output.weight" in await train_together(sites, jobs_of(folder, "tiny", 50))
        saved = files()
        status, errors = await start_by_hand("titan", job(folder, "berlin", "tiny", 50))
    assert status == 1 and "through the site's node" in errors and "Traceback" not in errors
    assert saved and files() == saved


@pytest.mark.oldest
@pytest.mark.skipif(not NEWEST.exists(), reason="`make test-oldest` installs torchtitan 0.4.0")
async def test_both_sites_save_the_same_model_with_the_newest_release(sites, folder, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(NEWEST), prepend=os.pathsep)
    monkeypatch.setenv("TITAN_FOLDER", str(folder))
    with forking.serving("cpu_for_titan", "torchtitan.train", "torchtitan.models.llama3"):
        weights = await train_together(sites, lambda name, _: ["--module=titan_jobs", f"--config={name}"])
    assert "lm_head.weight" in weights


def test_a_checkpoint_does_not_override_a_corrected_rate(monkeypatch):
    def scheduled(rate):
        optimizer = torch.optim.SGD([torch.nn.Parameter(torch.zeros(1))], lr=rate)
        scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / 10)
        optimizer.step()
        return scheduler

    for name in ("config", "tools.logging", "train"):
        monkeypatch.setitem(sys.modules, f"torchtitan.{name}", Mock(Trainer=object))
    monkeypatch.setattr("p2pcodistill.join", lambda *_, **__: Mock(progress=0.5, updates=lambda: iter([5])))
    site, old, new = runpy.run_path(RECIPE)["Site"](), scheduled(3.0), scheduled(0.02)
    site.tokenizer = site.metrics_processor = Mock()
    site.join(Mock(), [new.optimizer], [new], MagicMock(), Mock(steps=10))
    for _ in range(5):
        old.step()
    new.optimizer.load_state_dict(old.optimizer.state_dict())
    new.load_state_dict(old.state_dict())

    assert site.should_continue_training() and new.optimizer.param_groups[0]["lr"] == 0.01


def test_another_release_is_refused_in_one_line(monkeypatch):
    monkeypatch.setattr("importlib.metadata.version", lambda _: "0.3.0")
    with pytest.raises(SystemExit, match=r"^.*0\.4\.0 and 0\.2\.0.*0\.3\.0.*$"):
        runpy.run_path(RECIPE)


@pytest.mark.parametrize(
    ("steps", "is_connected", "saved"),
    [([], True, [0]), ([], False, []), ([8], False, [8]), ([9, 10], True, [0])],
)
def test_only_new_steps_and_a_global_model_are_saved_at_the_end(steps, is_connected, saved, monkeypatch):
    class Resumed:
        def __init__(self, _config):
            self.step = 7
            self.checkpointer = MagicMock(interval=5)

        def __getattr__(self, _name):
            return MagicMock()

        def train_step(self, step):
            self.step = step

        def train(self):
            for step in steps:
                self.train_step(step)

    for name in ("config", "tools.logging", "train"):
        monkeypatch.setitem(sys.modules, f"torchtitan.{name}", Mock(Trainer=Resumed))
    monkeypatch.setattr(
        "p2pcodistill.join", lambda *_, **__: Mock(is_connected=is_connected, stop_requested=False)
    )
    trainer = runpy.run_path(RECIPE)["SiteTrainer"](Mock(checkpoint=Mock(load_only=False)))
    trainer.train()
    assert [call.args[0] for call in trainer.checkpointer.save.call_args_list] == saved


@pytest.mark.soak
@pytest.mark.timeout(1800)
@pytest.mark.filterwarnings("ignore")
async def test_two_sites_end_below_torchtitan_alone_in_as_many_steps(sites, folder, monkeypatch):
    monkeypatch.setitem(sys.modules, "torchtitan.models.moe.kernels", Mock())
    from torchtitan.models.llama3 import Transformer, llama3_args

    num_steps = 100
    together = await train_together(sites, jobs_of(folder, "debugmodel", num_steps))
    status, errors = await start_by_hand(
        "torchtitan.train", job(folder, "lone", "debugmodel", num_steps, data="berlin")
    )
    assert status == 0, errors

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
