"""Each example runs as it is, only with fewer steps, learns from a teacher, warns of nothing, and ends with a model."""

from __future__ import annotations

import functools
import os
import re
import runpy
import statistics
import subprocess
import sys
import textwrap
import warnings
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import peft
import pytest
import torch
from core.codistill.scripted import EACH_STEP
from helpers.tiny_models import save_causal_model
from helpers.variants import in_soak
from torch import nn
from transformers import AutoModelForSequenceClassification

import p2pcodistill
from p2pcodistill.assembly.joining import make_codistiller
from p2pcodistill.assembly.state import SiteState
from p2pcodistill.codistiller import Codistiller
from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.core.losses.balance import GradientJunction
from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.node_events import GroupExited
from p2pcodistill.core.telemetry.records import to_record
from p2pcodistill.core.topology.build import build_topology
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.report.site_result import site_warnings
from p2pcodistill.simulation.board import MemoryBoard
from p2pcodistill.simulation.copies import Copies

EXAMPLES = Path(__file__).parents[1] / "examples"
LOADED: dict[str, tuple[str, Callable[[str], object]]] = {
    "trainer": ("trainer/model", AutoModelForSequenceClassification.from_pretrained),
    "sft": ("sft/adapter", peft.AutoPeftModelForCausalLM.from_pretrained),
    "lightning_module": ("lightning/model", AutoModelForSequenceClassification.from_pretrained),
    "accelerate_loop": ("accelerate/model", AutoModelForSequenceClassification.from_pretrained),
    "loop": ("loop/model", AutoModelForSequenceClassification.from_pretrained),
}
read_docstrings = functools.cache(runpy.run_path(str(EXAMPLES / "docstrings.py"))["read"])
WAYS: dict[str, dict[str, Any]] = {
    "codistilled": {},
    "at once": {"codistillation": CodistillationConfig(burn_in_steps=30)},
    "averaged": {"codistillation": CodistillationConfig(averaging_share="auto", wait_s=600.0)},
    "waiting": {"codistillation": CodistillationConfig(wait_s=600.0)},
    "global": {"global_model": GlobalModelConfig()},
}
pytestmark = pytest.mark.usefixtures("warns_of_nothing")


@pytest.fixture
def scales(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """What the teachers' gradient has been multiplied by, whenever it has met the script's own."""
    found, scale = list[float](), GradientJunction._scale

    def noting(*arguments: Any) -> torch.Tensor:
        found.append(float(result := scale(*arguments)))
        return result

    monkeypatch.setattr(GradientJunction, "_scale", noting)
    return found


@pytest.mark.parametrize("name", LOADED)
def test_examples_learn_from_a_teacher_and_end_with_a_model(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, scales: list[float]
) -> None:
    """In this process, because importing the libraries takes much longer than the few steps."""
    code = (EXAMPLES / f"{name}.py").read_text()
    assert "300" in code
    monkeypatch.setenv("P2PCODISTILL_RUN_FOLDER", str(tmp_path))
    monkeypatch.setattr(sys, "argv", [name])
    monkeypatch.syspath_prepend(EXAMPLES)
    monkeypatch.setattr("docstrings.read", read_docstrings)
    joined = []
    events: list[Any] = []
    losses = []
    step = Codistiller.step

    def noting_step(self: Codistiller, **options: Any) -> None:
        losses.append(self.last_distillation_loss)
        step(self, **options)

    monkeypatch.setattr(Codistiller, "step", noting_step)

    def join(model: nn.Module, classes: Any = None, vocabulary: Any = None, **options: Any) -> Codistiller:
        """Its teacher is there from the start, and has other weights."""
        part = ModelPart.of(model, options["published"])
        board = MemoryBoard()
        board.exchange("tokyo", []).publish(part.take_snapshot(1))
        random = torch.Generator().manual_seed(0)
        for weight in filter(lambda each: each.requires_grad, model.parameters()):
            weight.data += 0.05 * torch.randn(weight.shape, generator=random)
        exchange = board.exchange("berlin", ["tokyo"], on_event=events.append)
        joined.append(
            make_codistiller(
                model, EACH_STEP, exchange=exchange, teachers=[{"tokyo": 1.0}], num_students=0, **options
            )
        )
        joined[0].load_state_dict(
            joined[0].state_dict() | {"teachers": {"tokyo": {"version": [0, 1], "state": None}}}
        )
        return joined[0]

    for module in ("p2pcodistill", "p2pcodistill.transformers.trainer", "p2pcodistill.lightning.callback"):
        monkeypatch.setattr(f"{module}.join", join)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # what libraries say to users of the examples
        exec(
            compile(code.replace("300", "2").replace("length=64", "length=16"), name, "exec"),
            {"__name__": "__main__"},
        )
        folder, load = LOADED[name]
        assert load(str(tmp_path / folder)) is not None
    assert losses[0] > 1e-5  # more than rounding
    assert scales and min(scales) > 0.9
    assert not joined[0].context.link.run_clock.is_assumed(1), "with --average or --wait, it would be warned"
    fits = [event.batches for event in events if event.name == "teachers-weighed"]
    assert fits[0].endswith("validation")


class Script:
    """A site that runs an example up to its `finish()`. Virtual time makes one update at a time, so it is a generator."""

    def __init__(self, name: str, folder: Path, site: str, join: Callable[..., Codistiller]) -> None:
        code = (EXAMPLES / f"{name}.py").read_text().replace("import p2pcodistill\n", "")
        code = re.sub(r"(?<![\[:])\b1[05]00\b", "300", code)  # its steps, but no slice of its data
        code = code.replace("900", "100").replace("sys.argv", repr([name, site]))  # of segmentation
        code = code.replace("codistiller.finish()", "return codistiller.finish()")
        code = re.sub(r"(?m)^( +)codistiller\.step\(\)", r"\g<0>; yield True", code)
        code = code.replace('os.environ.get("P2PCODISTILL_RUN_FOLDER", ".")', repr(str(folder / site)))
        package = SimpleNamespace(
            site=lambda: SimpleNamespace(number=int(site), num_sites=2, seed=0, folder=folder),
            join=lambda model, optimizer=None, **options: join(model, optimizer=optimizer, **options),
            Shared=p2pcodistill.Shared,
            Strategy=p2pcodistill.Strategy,
        )
        names: dict[str, Any] = {"__name__": "__main__", "p2pcodistill": package}
        exec(compile(f"def script():\n{textwrap.indent(code, '    ')}", name, "exec"), names)
        self._updates = names["script"]()
        next(self._updates)

    def update(self) -> bool:
        return next(self._updates, False)


@pytest.mark.parametrize(
    ("name", "way"),
    [
        ("minimal", "codistilled"),
        ("minimal", "averaged"),
        ("architectures", "averaged"),
        ("own_heads", "averaged"),
        ("fedprox", "codistilled"),
        ("mixed_inputs", "codistilled"),
        *in_soak(("own_heads", "at once")),
        ("segmentation", "at once"),
        *in_soak(("fedprox", "averaged")),
        ("restarts", "codistilled"),
        *in_soak(("restarts", "averaged")),
        *in_soak(("segmentation", "averaged")),
        ("shared_examples", "codistilled"),
        ("shared_examples", "waiting"),
        ("global_model", "global"),
    ],
)
def test_two_sites_end_without_a_warning(name: str, way: str, tmp_path: Path, scales: list[float]) -> None:
    states = {site: SiteState() for site in "01"}

    def note(_time_s: float, site: str, event: Event) -> None:
        states[site].update(to_record(event))

    topology = build_topology("pair", [*states])
    Copies(topology, functools.partial(Script, name, tmp_path), on_event=note, **WAYS[way]).run()
    for state in states.values():
        state.update(to_record(GroupExited(0, None)))  # virtual ranks are no processes
        assert state.has_finished and state.staleness_steps
        assert site_warnings(state) == []
    # The data of fedprox never repeat, so its teachers wait, and only its own strategy pulls.
    if way in ("codistilled", "at once") and name not in ("shared_examples", "fedprox"):
        assert len(scales) >= 20 and statistics.median(scales) > 0.5, "it has been taught"


def test_a_folder_of_transformers_is_offered_as_it_is(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    board, declared = MemoryBoard(), {}

    def join(model: nn.Module, **options: Any) -> Codistiller:
        declared.update(options)
        return make_codistiller(model, EACH_STEP, exchange=board.exchange("tokyo", []), teachers=[])

    monkeypatch.setattr("p2pcodistill.join", join)
    monkeypatch.setattr(sys, "argv", ["finished_teacher", str(save_causal_model(tmp_path / "model"))])
    names = runpy.run_path(str(EXAMPLES / "finished_teacher.py"))
    assert "tokyo" in board.newest and names["model"].can_generate()
    assert declared["classes"] is None and 1 < len(declared["vocabulary"]) <= names["config"].vocab_size


def test_the_table_that_the_example_on_branches_shows_is_the_one_that_it_prints(
    capsys: pytest.CaptureFixture[str],
) -> None:
    """Its rows and sizes; the figures take a minute."""
    code = (EXAMPLES / "branches.py").read_text()
    exec(compile(code.replace("= 600, 6,", "= 6, 2,"), "branches", "exec"), {"__name__": "__main__"})
    rows = capsys.readouterr().out.splitlines()
    assert len(rows) == 9 and all(row[:42] in code for row in rows)


def test_segmentation_is_distilled_over_the_classes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def join(model: nn.Module, **options: Any) -> Codistiller:
        board = MemoryBoard()
        board.exchange("tokyo", []).publish(ModelPart.of(type(model)()).take_snapshot(1))
        config = EACH_STEP.model_copy(
            update={"loss": "soft-cross-entropy", "gate_margin": 0.0, "weight": 1.0}
        )
        return make_codistiller(
            model, config, exchange=board.exchange("berlin", ["tokyo"]), teachers=[{"tokyo": 1.0}], **options
        )

    monkeypatch.setenv("P2PCODISTILL_RUN_FOLDER", str(tmp_path))
    monkeypatch.setattr(sys, "argv", ["segmentation"])
    monkeypatch.setattr("p2pcodistill.join", join)
    names: dict[str, Any] = {}
    exec(
        compile((EXAMPLES / "segmentation.py").read_text().replace("= 900", "= 4"), "segmentation", "exec"),
        names,
    )
    theirs = names["codistiller"].teacher_models["tokyo"](names["pictures"])
    expected = nn.functional.cross_entropy(names["logits"], theirs.softmax(1))
    assert names["codistiller"].last_distillation_loss.item() == pytest.approx(expected.item(), rel=1e-5)
    assert (tmp_path / "model.pt").exists() and 0 < names["validate"](names["model"]) <= 1


def test_a_script_in_the_style_of_nanogpt_trains_until_the_sites_budget_is_spent(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    joined = []

    def join(model: nn.Module, optimizer: Any, **options: Any) -> Codistiller:
        table = GlobalModelConfig(wait_s=0.0, outer_optimizer="nesterov", num_tokens=8 * 256)
        site = {"exchange": MemoryBoard().exchange("berlin", ["berlin"]), "teachers": [{"tokyo": 1.0}]}
        config = EACH_STEP.model_copy(update={"exchange_interval_steps": 3})
        options |= {"optimizer": optimizer, "site": "berlin", "global_model": table}
        joined.append(make_codistiller(model, config, **site, **options))
        return joined[0]

    monkeypatch.setenv("P2PCODISTILL_RUN_FOLDER", str(tmp_path))
    monkeypatch.setattr("p2pcodistill.join", join)
    code = (EXAMPLES / "nanogpt.py").read_text().replace("600_000, 8,", "600_000, 2,")
    exec(compile(code.replace("% 100 == 99", "== 4"), "nanogpt", "exec"), {})
    assert joined[0].global_model.steps == {"berlin": 8} and (tmp_path / "latest.pt").exists()
    assert float(capsys.readouterr().out.split()[-1]) < 4.5, "guessing has 5.5"


RUN_BY = {
    "test_examples.py": [
        *LOADED,
        *(
            "architectures",
            "branches",
            "docstrings",
            "fedprox",
            "finished_teacher",
            "global_model",
            "minimal",
            "mixed_inputs",
            "nanogpt",
        ),
        *("own_heads", "restarts", "segmentation", "shared_examples"),
    ],
    "test_docs.py": ["evaluator", "next_token"],
    "integration/test_main_job.py": ["ddp", "fsdp"],
    "benchmarks/test_natural_sites.py": ["speakers"],
    "benchmarks/test_photos.py": ["cifar10"],
    "integration/test_results.py": ["monai_segmentation"],
    "integration/test_titan.py": ["titan"],
    "training/trainer/test_custom_task.py": ["rings"],
}
"""The tests that fail if a script warns. integration/test_example_files.py finds the TOML files by itself."""


def test_every_example_is_run_by_a_test_that_allows_no_warning() -> None:
    listed = {name for names in RUN_BY.values() for name in names}
    assert {
        path.stem for path in EXAMPLES.glob("[!_.]*") if path.suffix != ".toml" and path.is_file()
    } == listed
    for file, names in RUN_BY.items():
        code = Path(__file__).parent.joinpath(file).read_text().partition("\nRUN_BY = ")[0]
        assert [name for name in names if name not in code] == [], file
        assert re.search(
            r'warns_of_nothing|not site.all\("worker-warned|"Warning:" not in|run.stderr\) == \[\]',
            code,
        ), file


def test_the_example_of_restarts_does_not_begin_anew_with_another_number_of_ranks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "checkpoints-of-2-ranks").mkdir()
    monkeypatch.setenv("P2PCODISTILL_RUN_FOLDER", str(tmp_path))
    with pytest.raises(SystemExit, match="number of ranks"):
        runpy.run_path(str(EXAMPLES / "restarts.py"))
    assert not (tmp_path / "checkpoints-of-1-ranks").exists()


@pytest.mark.in_ci("ddp", "fsdp")
@pytest.mark.parametrize("name", ["ddp", "restarts", "fsdp", "accelerate_loop", "lightning_module"])
def test_an_example_that_resumes_takes_a_corrected_learning_rate(name: str, tmp_path: Path) -> None:
    """Each trains alone for two steps, and then for two more with another rate."""
    code = (EXAMPLES / f"{name}.py").read_text().replace("length=64", "length=16")
    code = re.sub(
        r"% (250|100)\b|(?<=every_n_train_steps=)100", lambda found: "% 2" if found[1] else "2", code
    )
    code = re.sub(r"(Adam|AdamW)\((\w+\.parameters\(\))(, lr=3e-4)?\)", r"\1(\2, lr=RATE)", code)
    for num_steps, rate in ((2, 0.5), (4, 0.001)):
        script = re.sub(r"\b(1000|400|300)\b", str(num_steps), code.replace("3e-3", "RATE"))
        (tmp_path / f"{num_steps}.py").write_text(script.replace("RATE", str(rate)))
    twice = """
import os, runpy, sys, torch
from torch.optim.optimizer import register_optimizer_step_pre_hook
torch.distributed.init_process_group("gloo", store=torch.distributed.HashStore(), rank=0, world_size=1)
torch.distributed.init_process_group = torch.distributed.destroy_process_group = lambda *_, **__: None
rates = []
register_optimizer_step_pre_hook(lambda each, *_: rates.append(each.param_groups[0]["lr"]))
for file in ("2.py", "4.py"):
    runpy.run_path(file, run_name="__main__")
print([rate for rate in rates if rate], flush=True)  # `get_state_dict` makes a step with the rate 0
os._exit(0)
"""
    variables = {"P2PCODISTILL_RUN_FOLDER": str(tmp_path), "PYTHONPATH": str(EXAMPLES), "LOCAL_RANK": "0"}
    run = subprocess.run(
        [sys.executable, "-c", twice],
        cwd=tmp_path,
        env=os.environ | variables,
        capture_output=True,
        text=True,
    )
    assert run.stdout.endswith("[0.5, 0.5, 0.001, 0.001]\n"), run.stdout + run.stderr
