"""A `Trainer`, or a loop with accelerate, that is stopped and started again ends like one that was left alone."""

from __future__ import annotations

import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from accelerate import Accelerator
from accelerate.state import AcceleratorState, GradientState
from core.codistill.scripted import EACH_STEP, ScriptedExchange, reference_of
from safetensors.torch import load_file
from torch import Tensor, nn
from torch.optim import lr_scheduler
from transformers import AutoTokenizer, Trainer, TrainerCallback

from p2pcodistill.assembly.exports import read_exports
from p2pcodistill.assembly.joining import make_codistiller
from p2pcodistill.core.checkpoint.snapshot import START, own_state
from p2pcodistill.core.config.site import RUN_FOLDER_VARIABLE
from p2pcodistill.core.distributed.shards import full_tensor
from p2pcodistill.core.telemetry.training_events import RowsCounted, TrainingStarted
from p2pcodistill.transformers import trainer as integration
from tests.transformers.test_trainer import (
    DEFAULTS,
    KL,
    Site,
    arguments,
    llama,
    quick_collection,  # noqa: F401 (a fixture)
    second_half,
    texts,
    varied,
)

NUM_STEPS, STOP_STEP = 8, 5
USUAL = {"max_steps": NUM_STEPS, "per_device_train_batch_size": 2, "learning_rate": 0.01, "warmup_steps": 2}
USUAL |= {"save_strategy": "steps", "save_steps": 2}
EVALUATING = {"eval_strategy": "steps", "eval_steps": 2, "metric_for_best_model": "loss"}
BEST = EVALUATING | {"load_best_model_at_end": True, "save_total_limit": 1}
FIRST_IS_BEST = BEST | {"greater_is_better": True}
PLATEAU = EVALUATING | {"lr_scheduler_type": "reduce_lr_on_plateau"}
PLATEAU["lr_scheduler_kwargs"] = {"mode": "max", "patience": 0, "factor": 0.5}


def half_adapters() -> nn.Module:
    import peft

    config = peft.LoraConfig(r=2, task_type="CAUSAL_LM")
    return peft.get_peft_model(llama().bfloat16(), config, autocast_adapter_dtype=False)


def plain(folder: Path, model: nn.Module, **options: Any) -> Trainer:
    rows = texts(second_half)
    return Trainer(model, arguments(folder, **USUAL | options), train_dataset=rows, eval_dataset=rows[:4])


def sft(folder: Path, model: nn.Module, **options: Any) -> Trainer:
    from datasets import Dataset
    from trl import SFTConfig, SFTTrainer

    return SFTTrainer(
        model,
        SFTConfig(str(folder), bf16=True, max_length=None, **DEFAULTS | USUAL | options),
        train_dataset=Dataset.from_list(texts(second_half)),
        processing_class=AutoTokenizer.from_pretrained("EleutherAI/pythia-14m"),
    )


def scheduled(make: Callable[[Any, float], Any]) -> Callable[..., Trainer]:
    def build(folder: Path, model: nn.Module, **options: Any) -> Trainer:
        trainer = plain(folder, model, **options)
        trainer.optimizer = torch.optim.AdamW(model.parameters(), trainer.args.learning_rate)
        trainer.lr_scheduler = make(trainer.optimizer, trainer.args.learning_rate)
        return trainer

    return build


def warm_then_cosine(optimizer: Any, _: float) -> Any:
    parts = [
        lr_scheduler.LinearLR(optimizer, total_iters=2),
        lr_scheduler.CosineAnnealingLR(optimizer, NUM_STEPS),
    ]
    return lr_scheduler.SequentialLR(optimizer, parts, [2])


class Launch(TrainerCallback):
    """One start of a script under a node, with a teacher. The node asks it to stop in the step `stops_at`."""

    def __init__(self, trainer: Trainer, make: Callable[[], nn.Module] = llama, *, stops_at: int = 0) -> None:
        self._stops_at, self.rates = stops_at, list[float]()
        with pytest.MonkeyPatch.context() as patch:
            site = Site(patch)
            site.config = KL.model_copy(update={"gate_margin": 0.0, "weight": 1.0})
            site.start_node()
            site.teach(varied(make, seed=1))
            site.exchange = self.exchange = ScriptedExchange(ready=site.board.newest["tokyo"])
            self.exchange.offer(7)
            patch.setattr(
                integration, "lock", lambda _: integration.os.dup(0)
            )  # earlier launches are still in memory
            trainer.add_callback(self)
            integration.codistil(trainer)
            trainer.train()
        assert trainer.codistiller.last_distillation_loss > 0
        self.weights: dict[str, Tensor] = {
            name: full_tensor(each) for name, each in own_state(trainer.model).items()
        }

    def on_pre_optimizer_step(self, _: Any, state: Any, *__: Any, optimizer: Any, **___: Any) -> None:
        self.rates.append(optimizer.param_groups[0]["lr"])
        self.exchange.stop_requested |= state.global_step + 1 == self._stops_at

    def told(self, kind: type) -> list[Any]:
        return [each for each in self.exchange.events if isinstance(each, kind)]


def assert_resumes(
    build: Callable[[Path], Trainer], folder: Path, make: Callable[[], nn.Module] = llama
) -> None:
    whole = Launch(build(folder / "whole"), make)
    stopped = Launch(build(folder / "stopped"), make, stops_at=STOP_STEP)
    resumed = Launch(build(folder / "stopped"), make)
    assert stopped.rates and resumed.rates and stopped.rates + resumed.rates == pytest.approx(whole.rates)
    torch.testing.assert_close(resumed.weights, whole.weights)
    if stopped.exchange.published:  # only rank 0 has
        last, same = (
            next(each for each in reversed(launch.exchange.published) if each.step <= bound)
            for launch, bound in ((stopped, NUM_STEPS), (whole, len(stopped.rates)))
        )
        assert last.step == len(stopped.rates) == resumed.told(TrainingStarted)[0].start_step
        assert all(name == START or each.equal(same.tensors[name]) for name, each in last.tensors.items())
    left = [sorted(each.name for each in (folder / name).iterdir()) for name in ("whole", "stopped")]
    assert {*left[1]} - {*left[0]} <= {f"checkpoint-{len(stopped.rates)}"}


@pytest.mark.parametrize(
    ("build", "make", "options"),
    [
        pytest.param(plain, llama, {"gradient_accumulation_steps": 2}, id="accumulation"),
        pytest.param(
            plain, llama, {"max_steps": -1, "num_train_epochs": 2, "save_strategy": "epoch"}, id="epochs"
        ),
        pytest.param(plain, llama, BEST, id="best"),
        pytest.param(plain, llama, FIRST_IS_BEST, id="an-early-best"),
        pytest.param(plain, llama, {"save_only_model": True}, id="only-model"),
        pytest.param(plain, llama, PLATEAU, id="plateau"),
        pytest.param(plain, half_adapters, FIRST_IS_BEST, id="adapters-in-bf16"),
        pytest.param(sft, half_adapters, {}, id="trl"),
    ],
)
def test_a_stop_changes_nothing(
    build: Callable[..., Trainer], make: Callable[[], nn.Module], options: dict[str, Any], tmp_path: Path
) -> None:
    assert_resumes(lambda folder: build(folder, varied(make, seed=2), **options), tmp_path, make)
    if options.get("save_total_limit"):
        assert len([*(tmp_path / "stopped").glob("checkpoint-*")]) == 1


@pytest.mark.each_value_once
@pytest.mark.parametrize("only_model", [False, True], ids=["whole", "only-model"])
@pytest.mark.parametrize(
    ("build", "options"),
    [
        pytest.param(
            plain,
            {"lr_scheduler_type": "cosine_with_min_lr", "lr_scheduler_kwargs": {"min_lr": 1e-3}},
            id="floor",
        ),
        pytest.param(plain, PLATEAU, id="plateau"),
        pytest.param(scheduled(warm_then_cosine), {}, id="sequence"),
        pytest.param(
            scheduled(lambda each, peak: lr_scheduler.OneCycleLR(each, peak, NUM_STEPS + 1)), {}, id="cycle"
        ),
    ],
)
def test_after_a_crash_the_schedule_goes_on_with_the_corrected_rate(
    build: Callable[..., Trainer], options: dict[str, Any], only_model: bool, tmp_path: Path, caplog: Any
) -> None:
    def rates(name: str, peak: float) -> list[float]:
        model = varied(llama, seed=2)
        return Launch(
            build(tmp_path / name, model, learning_rate=peak, save_only_model=only_model, **options)
        ).rates

    expected = rates("whole", 0.01)
    rates("crashed", 0.004)
    shutil.rmtree(tmp_path / "crashed" / f"checkpoint-{NUM_STEPS}")
    assert rates("crashed", 0.01) == pytest.approx(expected[-2:]) and expected[-1] < 0.01
    assert ("has no optimizer" in caplog.text) == only_model


@pytest.mark.parametrize(("options", "name"), [({}, "checkpoint-8"), (FIRST_IS_BEST, "checkpoint-2")])
def test_the_node_is_told_the_rows_and_the_folders_of_the_result(
    options: dict[str, Any], name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(RUN_FOLDER_VARIABLE, str(tmp_path))
    launch = Launch(trainer := plain(tmp_path / "out", varied(llama, seed=2), **options))
    assert launch.told(RowsCounted) == [RowsCounted(8)]
    trainer.save_model(str(tmp_path / "shared"))
    places = read_exports(tmp_path, NUM_STEPS)
    assert places == {"kept": tmp_path / "out" / name, "script": tmp_path / "shared"}
    for place in places.values():
        torch.testing.assert_close(load_file(place / "model.safetensors"), launch.weights)
    Launch(plain(tmp_path / "anew", varied(llama, seed=2)), stops_at=2)
    assert not read_exports(tmp_path, NUM_STEPS)


def accelerated(folder: Path, stops_at: int = 0) -> tuple[int, dict[str, Tensor]]:
    """A loop as the manual has it. Returns its last step, and its weights."""
    torch.manual_seed(0)
    accelerator, model = Accelerator(cpu=True, gradient_accumulation_steps=2), nn.Linear(3, 4)
    optimizer = torch.optim.AdamW(model.parameters(), 0.05)
    model, optimizer, scheduler = accelerator.prepare(model, optimizer, warm_then_cosine(optimizer, 0.05))
    exchange = ScriptedExchange(ready=reference_of(nn.Linear(3, 4), 1))
    exchange.offer(1)
    config = EACH_STEP.model_copy(update={"weight": 1.0})
    codistiller = make_codistiller(model, config, exchange=exchange, teachers=[{"tokyo": 1.0}])
    accelerator.register_for_checkpointing(codistiller)
    if folder.exists():
        accelerator.load_state(str(folder))
    while codistiller.num_steps < NUM_STEPS and not codistiller.stop_requested:
        with accelerator.accumulate(model):
            logits = model(inputs := torch.randn(6, 3))
            loss = nn.functional.cross_entropy(logits, inputs.argmax(1))
            accelerator.backward(loss + codistiller.loss(logits, inputs, inputs.argmax(1)))
            for call in (optimizer.step, scheduler.step, optimizer.zero_grad):
                call()
        if accelerator.sync_gradients:
            exchange.stop_requested = codistiller.num_steps + 1 == stops_at
            codistiller.step()
    accelerator.save_state(str(folder))
    assert codistiller.last_distillation_loss > 0
    codistiller.close()
    return codistiller.num_steps, model.state_dict()


def test_a_stop_changes_nothing_in_a_loop_with_accelerate(
    tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    for reset in (
        GradientState._reset_state,
        lambda: AcceleratorState._reset_state(reset_partial_state=True),
    ):
        reset()  # accelerate shares these among all of a process
        request.addfinalizer(reset)
    assert accelerated(tmp_path / "stopped", STOP_STEP)[0] < NUM_STEPS
    torch.testing.assert_close(accelerated(tmp_path / "stopped"), accelerated(tmp_path / "whole"))
