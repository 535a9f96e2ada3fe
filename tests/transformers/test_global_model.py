"""The global model in the `Trainer` and in Lightning. Members train one after the other."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import lightning
import pytest
import torch
from safetensors.torch import load_file
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.data import DataLoader, SubsetRandomSampler
from transformers import BertForSequenceClassification, Trainer, TrainerCallback

from benchmarks.board import MemoryBoard
from p2pcodistill.assembly.joining import make_codistiller
from p2pcodistill.codistiller import Codistiller
from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.core.runfolder import GLOBAL_MODEL_FILE
from p2pcodistill.errors import ConfigError
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.federated.global_model.contribution import METADATA, ContributionMetadata
from p2pcodistill.lightning import callback as lightning_integration
from p2pcodistill.transformers import trainer as integration
from p2pcodistill.transformers.logits import depends_on
from tests.lightning.test_callback import Classifier
from tests.lightning.test_callback import pytestmark as pytestmark
from tests.transformers.test_trainer import DEFAULTS, arguments, bert, llama, second_half, texts, varied
from tests.transformers.test_trainer import quick_collection as quick_collection

FILES = ("recommendation.json", GLOBAL_MODEL_FILE)
INPUTS = torch.eye(3).repeat(8, 1)


class Members:
    """Berlin and Tokyo, which do not wait for each other. What they publish stays, as it does at their nodes."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.board, self._patch = MemoryBoard(), monkeypatch

    def start(self, site: str, **table: Any) -> Callable[..., Codistiller]:
        """From now on, libraries join as `site`."""

        def join(model: nn.Module, **options: Any) -> Codistiller:
            return make_codistiller(
                model,
                CodistillationConfig(exchange_interval_steps=2),
                exchange=self.board.exchange(site, ["berlin", "tokyo"]),
                teachers=[{name: 1.0 for name in ("berlin", "tokyo") if name != site}],
                site=site,
                global_model=GlobalModelConfig(wait_s=0.0, **table),
                **options,
            )

        for module in (integration, lightning_integration):
            self._patch.setattr(module, "join", join)
        return join

    def metadata_in(self, site: str) -> ContributionMetadata:
        return ContributionMetadata.decode(self.board.newest[site].tensors[METADATA])


@pytest.fixture
def members(monkeypatch: pytest.MonkeyPatch) -> Members:
    return Members(monkeypatch)


def classifier() -> nn.Module:
    return varied(lambda: bert(BertForSequenceClassification), seed=1)


def make_trainer(folder: Path, labels: list[int], kind: type[Trainer] = Trainer, **options: Any) -> Trainer:
    rows = [row | {"labels": label} for row, label in zip(texts(len, len(labels)), labels, strict=True)]
    options = {"max_steps": 4, "learning_rate": 0.01} | options
    trainer = kind(classifier(), arguments(folder, **options), train_dataset=rows, eval_dataset=rows)
    integration.codistil(trainer)
    return trainer


def trained(*given: Any, resume: bool = False, **options: Any) -> Trainer:
    trainer = make_trainer(*given, **options)
    trainer.train(resume_from_checkpoint=resume)
    return trainer


def are_equal(one: dict[str, Tensor], other: dict[str, Tensor]) -> bool:
    return all(torch.equal(tensor, other[name]) for name, tensor in one.items())


BERLIN, TOKYO = [0] * 7 + [1], [2] * 20 + [1] * 4


def test_trainers_end_with_one_model_and_the_same_script_takes_a_late_member_in(
    members: Members, tmp_path: Path
) -> None:
    saving = {"save_strategy": "steps", "save_steps": 3, "max_steps": 10}
    members.start("berlin")
    early = trained(tmp_path / "berlin", BERLIN, **saving)
    members.start("tokyo")
    best = {"load_best_model_at_end": True, "eval_strategy": "steps", "eval_steps": 3}
    late = trained(
        tmp_path / "tokyo", TOKYO, **saving | best, metric_for_best_model="loss", greater_is_better=True
    )
    assert any(record.get("distillation_loss") for record in late.state.log_history), "from the early one"
    assert not are_equal(early.model.state_dict(), late.model.state_dict())
    members.start("berlin")
    again = trained(tmp_path / "berlin", BERLIN, resume=True, **saving)
    for trainer, name in ((again, "one"), (late, "other")):
        trainer.save_model(str(tmp_path / name))
    assert are_equal(*(load_file(tmp_path / name / "model.safetensors") for name in ("one", "other")))
    described = json.loads((tmp_path / "one" / GLOBAL_MODEL_FILE).read_text())["members"]
    assert {name: (told["weight"], told["step"]) for name, told in described.items()} == {
        "berlin": (8, 10),
        "tokyo": (24, 10),
    }
    metadata = members.metadata_in("tokyo")
    assert metadata.has_importance and metadata.num_steps == 10


def test_a_trainer_starts_from_a_checkpoint_that_was_made_without_the_run(
    members: Members, tmp_path: Path
) -> None:
    rows = [row | {"labels": 0} for row in texts(len, 8)]
    before = Trainer(
        classifier(),
        arguments(tmp_path, max_steps=2, learning_rate=0.1, save_strategy="steps"),
        train_dataset=rows,
    )
    before.train()
    members.start("berlin", own_model_share=0)
    trainer = make_trainer(tmp_path / "berlin", BERLIN, max_steps=3)
    trainer.train(
        resume_from_checkpoint=str(tmp_path / "checkpoint-2")
    )  # whose learning rate has decayed to 0
    assert not are_equal(before.model.state_dict(), classifier().state_dict())
    assert are_equal(trainer.model.state_dict(), before.model.state_dict())
    assert members.metadata_in("berlin").done_share == 1


def test_a_late_site_with_trl_and_autocast_learns_from_the_model_as_it_found_it(
    members: Members, tmp_path: Path
) -> None:
    from datasets import Dataset
    from transformers import AutoTokenizer
    from trl import SFTConfig, SFTTrainer

    members.start("berlin")
    early = Trainer(varied(llama, 1), arguments(tmp_path, max_steps=10), train_dataset=texts(second_half))
    tokenizer = AutoTokenizer.from_pretrained("EleutherAI/pythia-14m")
    integration.codistil(early, vocabulary=tokenizer.get_vocab())
    early.train()
    members.start("tokyo")
    late = SFTTrainer(
        varied(llama, 1),
        SFTConfig(str(tmp_path), bf16=True, **DEFAULTS | {"max_steps": 10, "learning_rate": 0.1}),
        train_dataset=Dataset.from_list(texts(second_half)),
        processing_class=tokenizer,
    )
    integration.codistil(late)
    late.train()
    first, second = (record["distillation_loss"] for record in late.state.log_history[:2])
    assert second > first + 0.3, "the cross-entropy is lowest while the student is what its teacher still is"


def test_steps_that_were_contributed_before_a_crash_do_not_count_twice(
    members: Members, tmp_path: Path
) -> None:
    class Crash(TrainerCallback):
        def on_step_begin(self, _: Any, state: Any, *__: Any, **___: Any) -> None:
            if state.global_step == 5:
                raise KeyboardInterrupt

    members.start("berlin")
    expected = trained(tmp_path / "whole", BERLIN, max_steps=6, optim="sgd").model.state_dict()
    members.board.newest.clear()
    options = {"max_steps": 6, "optim": "sgd", "save_strategy": "steps", "save_steps": 3}
    trainer = make_trainer(tmp_path, BERLIN, **options)
    trainer.add_callback(Crash())
    with pytest.raises(KeyboardInterrupt):
        trainer.train()
    assert members.metadata_in("berlin").step == 4
    found = trained(tmp_path, BERLIN, resume=True, **options).model.state_dict()
    assert members.metadata_in("berlin").step == 6
    start = classifier().state_dict()["classifier.bias"]
    torch.testing.assert_close(
        found["classifier.bias"] - start, expected["classifier.bias"] - start, rtol=0.05, atol=0
    )


def test_a_crash_right_after_the_last_checkpoint_loses_no_step(members: Members, tmp_path: Path) -> None:
    class Crash(TrainerCallback):
        def on_save(self, *_: Any, **__: Any) -> None:
            raise KeyboardInterrupt

    members.start("berlin")
    trainer = make_trainer(tmp_path, BERLIN, save_strategy="steps")
    trainer.add_callback(Crash())
    with pytest.raises(KeyboardInterrupt):
        trainer.train()
    assert members.metadata_in("berlin").step == 2
    found = trained(tmp_path, BERLIN, resume=True, save_strategy="steps").model
    assert members.metadata_in("berlin").step == 4
    assert torch.allclose(found.classifier.bias, trainer.model.classifier.bias, atol=3e-3)


def test_a_trainer_codistils_its_own_model_from_the_global_one(members: Members, tmp_path: Path) -> None:
    members.start("tokyo")
    trained(tmp_path / "tokyo", TOKYO)
    members.start("berlin", own_model_share=2.0)
    steps = []

    class Watch(TrainerCallback):
        def on_evaluate(self, _: Any, state: Any, *__: Any, metrics: dict[str, float], **___: Any) -> None:
            steps.append((state.global_step, metrics["eval_loss"]))

    trainer = make_trainer(tmp_path, BERLIN, gradient_accumulation_steps=2)
    trainer.add_callback(Watch())
    trainer.train()
    told = json.loads((tmp_path / "recommendation.json").read_text())
    assert steps[-1] == (4, told["losses"]["global"]), "callbacks see the global model, and only that"
    assert (told["recommended"], told["place"]) == ("own", "own-model")
    assert trainer.evaluate()["eval_loss"] == pytest.approx(told["losses"]["global"]), (
        "it is left in the trainer"
    )
    own = BertForSequenceClassification.from_pretrained(tmp_path / "own-model")
    assert not torch.equal(own.classifier.weight, trainer.model.classifier.weight)
    judge = Trainer(own, arguments(tmp_path / "judge"), eval_dataset=trainer.eval_dataset)
    assert judge.evaluate()["eval_loss"] == pytest.approx(told["losses"]["own"], abs=1e-5)

    members.board.newest.pop("tokyo")
    members.start("berlin", own_model_share=0.0)
    trained(tmp_path, BERLIN)
    assert not [*tmp_path.glob("own-model"), *tmp_path.glob("recomm*")], "they were for another global model"


def test_a_trainers_own_model_begins_with_the_sites_class_frequencies(
    members: Members, tmp_path: Path
) -> None:
    for site, labels in (("tokyo", TOKYO), ("berlin", BERLIN)):
        members.start(site)
        trainer = trained(tmp_path / site, labels, learning_rate=0.0)
    own = BertForSequenceClassification.from_pretrained(tmp_path / "berlin" / "own-model")
    assert torch.allclose(
        own.classifier.bias, trainer.model.classifier.bias + trainer.codistiller.logit_shift
    )
    assert are_equal(trainer.model.state_dict(), classifier().state_dict())


def test_a_failure_of_the_own_model_does_not_cost_the_global_one(
    members: Members, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    class Short(Trainer):
        def training_step(self, *given: Any) -> Tensor:
            if self.state.global_step == 4:
                self.model.classifier.bias.data.fill_(9.0)
                raise torch.OutOfMemoryError("no room")
            return super().training_step(*given)

    members.start("berlin")
    trainer = trained(tmp_path, BERLIN, Short)
    assert "there is no own model (OutOfMemoryError: no room)" in caplog.text
    assert trainer.model.classifier.bias.max() < 1 and not (tmp_path / "own-model").exists()
    assert json.loads((tmp_path / "recommendation.json").read_text())["recommended"] == "global"


@pytest.mark.parametrize("options", [{}, {"label_smoothing_factor": 0.1}])
def test_a_classifier_is_trained_on_corrected_logits(
    options: dict[str, Any], members: Members, tmp_path: Path
) -> None:
    members.start("tokyo")
    trained(tmp_path, TOKYO, learning_rate=0.0)
    members.start("berlin", distillation_weight=0.0)
    trainer, gradients = make_trainer(tmp_path, BERLIN, max_steps=1, **options), []
    trainer.model.classifier.bias.register_hook(gradients.append)
    trainer.train()
    shift, model = trainer.codistiller.logit_shift, classifier()
    assert shift[0] > 0.5 > -0.5 > shift[2]
    logits = model(torch.tensor([row["input_ids"] for row in trainer.train_dataset])).logits
    smoothing = options.get("label_smoothing_factor", 0.0)
    functional.cross_entropy(logits + shift, torch.tensor(BERLIN), label_smoothing=smoothing).backward()
    torch.testing.assert_close(gradients[0], model.classifier.bias.grad)


def test_a_keyword_that_fsdp2_only_passes_on_does_not_count_as_part_of_the_loss() -> None:
    from torch.distributed.fsdp._fully_shard._fsdp_param_group import RegisterPostBackwardFunction

    given = [torch.ones((), requires_grad=True) for _ in range(2)]
    hidden, num_items = RegisterPostBackwardFunction.apply(None, *given)
    assert not depends_on(2 * hidden, given[1]), "or the correction would be divided by the number of ranks"
    assert depends_on(hidden / num_items, given[1])


def test_a_loss_of_the_scripts_own_is_not_corrected(
    members: Members, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    class Weighted(Trainer):
        def compute_loss(self, model: nn.Module, inputs: Any, return_outputs: bool = False, **_: Any) -> Any:
            output = model(**inputs)
            loss = functional.cross_entropy(output.logits, inputs["labels"], torch.tensor([1.0, 7.0, 1.0]))
            return (loss, output) if return_outputs else loss

    members.start("berlin")
    assert trained(tmp_path, BERLIN, Weighted, max_steps=1).codistiller.logit_shift is None
    assert "codistiller.correct(logits)" in caplog.text


def test_a_stream_of_examples_needs_a_weight(members: Members, tmp_path: Path) -> None:
    class Stream(torch.utils.data.IterableDataset[Any]):
        def __iter__(self) -> Any:
            return iter(texts(lambda row: row[0] % 3))

    def train(**options: Any) -> None:
        trainer = Trainer(classifier(), arguments(tmp_path), train_dataset=Stream())
        integration.codistil(trainer, **options)
        trainer.train()

    members.start("berlin")
    with pytest.raises(ConfigError, match="weight= to"):
        train()
    train(weight=500)
    assert members.metadata_in("berlin").weight == 500


def test_a_loop_of_ones_own_is_asked_what_its_outputs_mean(members: Members) -> None:
    model, images = nn.Conv2d(3, 5, 1), torch.randn(2, 3, 4, 6)
    with pytest.raises(ConfigError, match="class_axis=1"):
        members.start("berlin")(model, weight=2).loss(model(images), images, images.argmax(1))


class Adaptive(Classifier):
    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.Adam(self.parameters(), lr=0.05)


def fit(folder: Path, num_rows: int) -> lightning.LightningModule:
    quiet = {
        "enable_progress_bar": False,
        "enable_model_summary": False,
        "logger": False,
        "accelerator": "cpu",
    }
    quiet["log_every_n_steps"] = 1
    saving = lightning.pytorch.callbacks.ModelCheckpoint(folder, save_last=True)
    trainer = lightning.Trainer(
        max_epochs=2, callbacks=[lightning_integration.Codistillation(), saving], **quiet
    )
    torch.manual_seed(0)
    model, rows = Adaptive(), DataLoader(INPUTS, batch_size=4, sampler=SubsetRandomSampler(range(num_rows)))
    trainer.fit(model, rows, DataLoader(INPUTS, batch_size=24), ckpt_path="last")
    assert ("distillation_loss" in trainer.callback_metrics) == (folder.name == "tokyo"), "the late one"
    return model


def test_lightning_ends_with_the_global_model_in_the_module_and_its_last_checkpoint(
    members: Members, tmp_path: Path
) -> None:
    models = []
    for site, num_rows in (("berlin", 20), ("tokyo", 8), ("berlin", 20)):
        members.start(site)
        models.append(fit(tmp_path / site, num_rows).state_dict())
    early, late, again = models
    assert are_equal(late, again) and not are_equal(early, again)
    for site in ("berlin", "tokyo"):
        assert are_equal(torch.load(tmp_path / site / "last.ckpt", weights_only=True)["state_dict"], again)
        told, described = (json.loads((tmp_path / site / name).read_text()) for name in FILES)
        assert told["global_model_digest"] == described["digest"] and told["losses"]["own"] is not None
    metadata_of = [members.metadata_in(site) for site in ("berlin", "tokyo")]
    assert [
        (metadata.weight, metadata.step, metadata.num_steps, metadata.has_importance)
        for metadata in metadata_of
    ] == [
        (20, 10, 10, True),
        (8, 4, 4, True),
    ]


@pytest.mark.parametrize(("num_epochs", "told"), [(2, (8, 12)), (3, (10, 18))])
def test_the_members_learn_the_length_that_lightning_really_has(
    members: Members, tmp_path: Path, num_epochs: int, told: tuple[int, int]
) -> None:
    for _ in range(2):  # the second launch only comes for the end
        members.start("berlin", own_model_share=0)
        callbacks = [
            lightning_integration.Codistillation(),
            lightning.pytorch.callbacks.GradientAccumulationScheduler({1: 3}),
            lightning.pytorch.callbacks.ModelCheckpoint(tmp_path, save_last=True),
        ]
        trainer = lightning.Trainer(
            max_epochs=num_epochs, callbacks=callbacks, accelerator="cpu", logger=False
        )
        torch.manual_seed(0)
        trainer.fit(Adaptive(), rows := DataLoader(INPUTS, batch_size=4), rows, ckpt_path="last")
        metadata = members.metadata_in("berlin")
        assert (metadata.num_steps, metadata.work.first_steps) == told and metadata.done_share == 1


def test_lightning_starts_from_what_the_module_loads_when_fitting_begins(
    members: Members, tmp_path: Path
) -> None:
    class Loading(Adaptive):
        def on_fit_start(self) -> None:
            for weight in self.parameters():
                weight.data.fill_(5.0)

    members.start("berlin", own_model_share=0)
    callbacks = [lightning_integration.Codistillation()]
    trainer = lightning.Trainer(
        max_steps=1, callbacks=callbacks, accelerator="cpu", logger=False, default_root_dir=tmp_path
    )
    trainer.fit(model := Loading(), DataLoader(INPUTS, batch_size=4), DataLoader(INPUTS, batch_size=24))
    assert all((weight > 4).all() for weight in model.parameters())


def test_lightning_warns_if_other_weights_than_the_global_model_are_tested(
    members: Members, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    members.start("berlin", own_model_share=0)
    each_step = lightning.pytorch.callbacks.ModelCheckpoint(
        tmp_path, "{step}", save_top_k=-1, every_n_train_steps=1
    )
    callbacks = [lightning_integration.Codistillation(), each_step]
    trainer = lightning.Trainer(max_steps=2, callbacks=callbacks, accelerator="cpu", logger=False)
    trainer.fit(model := Adaptive(), rows := DataLoader(INPUTS, batch_size=4), rows)
    for checkpoint in (None, tmp_path / "step=1.ckpt"):
        trainer.validate(model, rows, ckpt_path=checkpoint)
        assert ("best checkpoint" in caplog.text) == (checkpoint is not None)


def fit_skewed(folder: Path, label: int, module: lightning.LightningModule, **options: Any) -> None:
    rows = DataLoader(torch.eye(3)[[label] * 8], batch_size=4)
    callbacks = [
        lightning_integration.Codistillation(class_counts=[8 * (each == label) for each in range(4)]),
        lightning.pytorch.callbacks.ModelCheckpoint(folder, save_last=True),
    ]
    quiet = {"enable_progress_bar": False, "enable_model_summary": False, "logger": False}
    trainer = lightning.Trainer(max_epochs=2, callbacks=callbacks, accelerator="cpu", **quiet, **options)
    trainer.fit(module, rows, rows)


def test_lightning_codistils_the_sites_own_model(members: Members, tmp_path: Path) -> None:
    for label, site in enumerate(("berlin", "tokyo")):
        members.start(site)
        torch.manual_seed(0)
        fit_skewed(tmp_path / site, label, module := Adaptive())
    told = json.loads((tmp_path / "tokyo" / "recommendation.json").read_text())
    assert told["place"] == "own-model.ckpt" and told["losses"]["own"] < told["losses"]["global"]
    own, last = (
        Adaptive.load_from_checkpoint(tmp_path / "tokyo" / name, weights_only=True)
        for name in ("own-model.ckpt", "last.ckpt")
    )
    assert are_equal(last.state_dict(), module.state_dict())
    assert own(INPUTS[1]).softmax(0)[1] > last(INPUTS[1]).softmax(0)[1] + 0.1
    changed = [name for name, tensor in own.state_dict().items() if not tensor.equal(last.state_dict()[name])]
    assert len(changed) > 1, "not only the bias"
