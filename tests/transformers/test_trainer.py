"""One line in a `Trainer`: what it compares, counts, logs, saves and restores. Teachers are in this process."""

from __future__ import annotations

import gc
import json
import pickle
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from core.codistill.scripted import ScriptedExchange
from torch import Tensor, nn
from torch.nn import functional
from torch.optim.optimizer import register_optimizer_step_pre_hook
from transformers import (
    AutoTokenizer,
    BertConfig,
    BertForMaskedLM,
    BertForQuestionAnswering,
    BertForSequenceClassification,
    BertForTokenClassification,
    DataCollatorWithFlattening,
    EarlyStoppingCallback,
    GPT2Config,
    GPT2LMHeadModel,
    LlamaConfig,
    LlamaForCausalLM,
    T5Config,
    T5ForConditionalGeneration,
    Trainer,
    TrainingArguments,
    YolosConfig,
    YolosForObjectDetection,
    default_data_collator,
)

from benchmarks.board import MemoryBoard
from p2pcodistill.assembly.joining import make_codistiller
from p2pcodistill.codistiller import Codistiller
from p2pcodistill.core.checkpoint.initial_weights import InitFingerprint
from p2pcodistill.core.checkpoint.snapshot import START
from p2pcodistill.core.codistill.exchange import Exchange
from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.core.strategies.shared_examples import Shared
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.training_events import (
    Evaluated,
    FinalMeanTried,
    StepMeasured,
    TeachersWeighed,
    TrainingEnded,
    TrainingStarted,
    WeightsAveraged,
    WeightsKept,
)
from p2pcodistill.errors import ConfigError, GroupError
from p2pcodistill.transformers import classes
from p2pcodistill.transformers import trainer as integration

NUM_WORDS = 40
LENGTH = 8
KL = CodistillationConfig(burn_in_steps=0, exchange_interval_steps=1, agreement_interval_steps=1, loss="kl")
Rows = list[dict[str, Any]]


def gpt2() -> nn.Module:
    sizes = {"n_embd": 8, "n_layer": 1, "n_head": 2, "n_positions": 32, "bos_token_id": 0, "eos_token_id": 0}
    rates = {"attn_pdrop": 0.0, "embd_pdrop": 0.0, "resid_pdrop": 0.0}
    return GPT2LMHeadModel(GPT2Config(vocab_size=NUM_WORDS, **sizes, **rates))


def llama() -> nn.Module:
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
    return LlamaForCausalLM(LlamaConfig(vocab_size=NUM_WORDS, **sizes))


def bert(kind: type[nn.Module], num_labels: int = 3) -> nn.Module:
    sizes = {"hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 8}
    rates = {"hidden_dropout_prob": 0.0, "attention_probs_dropout_prob": 0.0}
    num_labels = 2 if kind is BertForQuestionAnswering else num_labels
    return kind(
        BertConfig(vocab_size=NUM_WORDS, num_labels=num_labels, max_position_embeddings=32, **sizes, **rates)
    )


def t5() -> nn.Module:
    sizes = {"d_model": 8, "d_kv": 4, "d_ff": 8, "num_layers": 1, "num_heads": 2, "dropout_rate": 0.0}
    return T5ForConditionalGeneration(T5Config(vocab_size=NUM_WORDS, decoder_start_token_id=0, **sizes))


def lora() -> nn.Module:
    import peft

    config = peft.LoraConfig(r=2, target_modules=["c_attn"], fan_in_fan_out=True, init_lora_weights=False)
    return peft.get_peft_model(gpt2(), config)


def texts(label: Callable[[list[int]], Any], count: int = 8) -> Rows:
    """Texts of random words, each with what `label` makes of it."""
    generator = torch.Generator().manual_seed(0)
    words = torch.randint(1, NUM_WORDS, (count, LENGTH), generator=generator).tolist()
    return [{"input_ids": row, "labels": label(row)} for row in words]


def second_half(row: list[int]) -> list[int]:
    """As many labels as the first word says, so that texts differ in that."""
    num_labels = 1 + row[0] % (LENGTH - 2)
    return [-100] * (LENGTH - num_labels) + row[LENGTH - num_labels :]


class Site:
    """A student in this process: what its codistiller is joined with, and its events."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self._patch = monkeypatch
        self.board = MemoryBoard()
        self.events: list[Event] = []
        self.config = KL
        self.teacher: nn.Module | None = None
        self.exchange: Exchange = self.board.exchange("berlin", ["tokyo"], on_event=self.events.append)
        monkeypatch.setattr(integration, "join", self.join)

    def start_node(self, name: str = "berlin") -> None:
        """From now on, trainers are started by a node."""
        self._patch.setattr(integration, "find_site", lambda: f"run/{name}")

    def teach(self, teacher: nn.Module) -> None:
        """`teacher` has published its weights before training begins."""
        self.teacher = teacher
        part = ModelPart.of(teacher, "trained")
        snapshot = InitFingerprint(part.read()).mark(part.take_snapshot(7), is_last=True)
        self.board.exchange("tokyo", []).publish(snapshot)

    def join(self, model: nn.Module, *, classes: Any, vocabulary: Any, **options: Any) -> Codistiller:
        self.meaning = classes, vocabulary
        codistiller = make_codistiller(
            model, self.config, exchange=self.exchange, teachers=[{"tokyo": 1.0}], **options
        )
        if self.teacher is not None:
            taught = {"teachers": {"tokyo": {"version": [0, 7], "state": None}}}
            codistiller.load_state_dict(codistiller.state_dict() | taught)
        return codistiller

    def all(self, kind: type[Event]) -> list[Any]:
        return [event for event in self.events if isinstance(event, kind)]


@pytest.fixture(scope="module", autouse=True)
def quick_collection() -> None:
    """Each training collects garbage, for which Python would look through all that the libraries consist of."""
    gc.collect()  # what earlier tests have leaked is still to be reported
    gc.freeze()


@pytest.fixture
def site(monkeypatch: pytest.MonkeyPatch) -> Iterator[Site]:
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    yield Site(monkeypatch)
    torch.set_num_threads(threads)


DEFAULTS = {
    "max_steps": 1,
    "per_device_train_batch_size": 8,
    "learning_rate": 0.0,
    "logging_steps": 1,
    "save_strategy": "no",
    "report_to": "none",
    "disable_tqdm": True,
    "use_cpu": True,
}


def arguments(folder: Path, **options: Any) -> TrainingArguments:
    return TrainingArguments(str(folder), **DEFAULTS | options)


def kl(teacher_C: Tensor, student_C: Tensor) -> Tensor:
    return functional.kl_div(
        student_C.log_softmax(-1), teacher_C.log_softmax(-1), log_target=True, reduction="sum"
    )


def varied(make: Callable[[], nn.Module], seed: int) -> nn.Module:
    """A model with the same frozen weights for every seed. The others are so large that predictions differ."""
    torch.manual_seed(0)
    model = make()
    generator = torch.Generator().manual_seed(seed)
    for parameter in model.parameters():
        if parameter.requires_grad:
            parameter.data += 0.5 * torch.randn(parameter.shape, generator=generator)
    return model


def divergence(teacher: nn.Module, student: nn.Module, rows: Rows, *, shifts: bool) -> Tensor:
    """The mean KL divergence at the labels, which models that predict the next word compare one position earlier."""
    batch = {name: torch.tensor([row[name] for row in rows]) for name in ("input_ids", "labels")}
    counted = batch["labels"] != -100
    predictions = []
    for model in (teacher, student):
        model.eval()
        with torch.no_grad():
            logits = model(**batch).logits
        predictions.append(logits[:, :-1][counted[:, 1:]] if shifts else logits[counted])
    mean = kl(*predictions) / len(predictions[0])
    assert mean > 0.001
    return mean


class NoteClassifier(BertForSequenceClassification):
    """To transformers, the loss of a class with an unknown name is that of a causal language model."""


class Tagger(BertForTokenClassification):
    pass


KINDS = {
    "own-classifier": (lambda: bert(NoteClassifier), lambda row: row[0] % 3, {}),
    "own-tagger": (lambda: bert(Tagger), lambda row: [word % 3 if word % 2 else -100 for word in row], {}),
    "causal": (gpt2, second_half, {}),
    "causal-smoothed": (llama, second_half, {"label_smoothing_factor": 0.1}),
    "adapter": (lora, second_half, {}),
    "sequences": (lambda: bert(BertForSequenceClassification), lambda row: row[0] % 3, {}),
    "tokens": (
        lambda: bert(BertForTokenClassification),
        lambda row: [word % 3 if word % 2 else -100 for word in row],
        {},
    ),
    "masked": (lambda: bert(BertForMaskedLM), second_half, {}),
    "encoder-decoder": (t5, second_half, {}),
}


@pytest.mark.parametrize("kind", KINDS)
def test_predictions_are_compared_where_there_are_labels(kind: str, site: Site, tmp_path: Path) -> None:
    make, label, options = KINDS[kind]
    rows = texts(label)
    site.teach(varied(make, seed=1))
    student = varied(make, seed=2)
    trainer = Trainer(student, arguments(tmp_path, **options), train_dataset=rows)
    integration.codistil(trainer)
    codistiller = trainer.codistiller
    trainer.train()

    expected = divergence(
        site.teacher, student, rows, shifts=kind in ("causal", "causal-smoothed", "adapter")
    )
    torch.testing.assert_close(codistiller.last_distillation_loss, expected, rtol=1e-2, atol=0)


def logits_of(rows: Rows, *models: Any) -> list[Tensor]:
    return [model.eval()(torch.tensor([row["input_ids"] for row in rows])).logits for model in models]


def binary_kl(student: Tensor, teacher: Tensor) -> Tensor:
    entropy = functional.binary_cross_entropy_with_logits(teacher, teacher.sigmoid())
    return functional.binary_cross_entropy_with_logits(student, teacher.sigmoid()) - entropy


def one_logit(outputs: Any, labels: Tensor, **_: Any) -> Tensor:
    return functional.binary_cross_entropy_with_logits(outputs.logits[:, 0], labels)


@pytest.mark.parametrize(
    ("num_labels", "label", "loss", "options", "expected"),
    [
        (1, lambda row: row[0] / 10, None, {}, functional.mse_loss),
        (3, lambda row: [float(row[0] % 3 == place) for place in range(3)], None, {}, binary_kl),
        (1, lambda row: float(row[0] % 2), one_logit, {"outputs": "multi-label"}, binary_kl),
    ],
    ids=["regression", "labels-that-look-like-classes", "said"],
)
def test_numbers_and_labels_have_their_own_loss(
    num_labels: int, label: Any, loss: Any, options: dict[str, Any], expected: Any, site: Site, tmp_path: Path
) -> None:
    site.config = KL.model_copy(update={"gate_margin": 100.0})
    student, teacher = (
        varied(lambda: bert(BertForSequenceClassification, num_labels), seed) for seed in (1, 2)
    )
    site.teach(teacher)
    rows = texts(label)
    trainer = Trainer(student, arguments(tmp_path), train_dataset=rows, compute_loss_func=loss)
    integration.codistil(trainer, **options)
    trainer.train()
    found = trainer.codistiller.last_distillation_loss
    torch.testing.assert_close(found, expected(*logits_of(rows, student, teacher)), rtol=2e-2, atol=0)


def test_what_a_model_guesses_from_labels_does_not_count_for_another_loss(site: Site, tmp_path: Path) -> None:
    """Given floats, a model with one output takes its problem for regression."""

    class Binary(Trainer):
        def compute_loss(self, model: nn.Module, inputs: Any, *_: Any, **__: Any) -> Tensor:
            return one_logit(model(**inputs), inputs["labels"])

    rows = texts(lambda row: float(row[0] % 2))
    trainer = Binary(bert(BertForSequenceClassification, 1), arguments(tmp_path), train_dataset=rows)
    integration.codistil(trainer)
    with pytest.raises(ConfigError, match=r"multi-label.*codistil"):
        trainer.train()


def test_a_model_for_segmentation_has_its_classes_second(site: Site, tmp_path: Path) -> None:
    from transformers import SegformerConfig, SegformerForSemanticSegmentation

    sizes = {
        "depths": [1],
        "sr_ratios": [1],
        "hidden_sizes": [4],
        "patch_sizes": [3],
        "strides": [2],
        "mlp_ratios": [1],
    }
    config = SegformerConfig(
        num_encoder_blocks=1, num_attention_heads=[1], decoder_hidden_size=4, num_labels=3, **sizes
    )
    student, teacher = (varied(lambda: SegformerForSemanticSegmentation(config), seed) for seed in (1, 2))
    site.config = KL.model_copy(update={"gate_margin": 100.0})
    site.teach(teacher)
    images, seen = torch.randn(8, 3, 8, 8), []
    rows = [{"pixel_values": image, "labels": image.argmax(0)} for image in images]
    trainer = Trainer(student, arguments(tmp_path, train_sampling_strategy="sequential"), train_dataset=rows)
    integration.codistil(trainer)
    student.register_forward_hook(lambda _, __, output: seen.append(output.logits.movedim(1, -1)))
    trainer.train()
    expected = kl(teacher.eval()(images).logits.movedim(1, -1), seen[0]) / (8 * 4 * 4)
    torch.testing.assert_close(trainer.codistiller.last_distillation_loss, expected, rtol=2e-2, atol=0)


def test_a_forward_and_a_criterion_serve_a_model_with_two_heads(site: Site, tmp_path: Path) -> None:
    def forward(model: nn.Module, batch: Any, _: Any) -> tuple[Tensor, None]:
        output = model(batch["input_ids"])
        return torch.stack([output.start_logits, output.end_logits], 1), None

    def criterion(logits: Tensor, labels: dict[str, Tensor]) -> Tensor:
        judged.append(sorted(labels))
        return functional.cross_entropy(logits[:, 0], labels["start_positions"])

    judged: list[list[str]] = []
    rows = [{"input_ids": row["input_ids"], "start_positions": 1, "end_positions": 2} for row in texts(len)]
    student, teacher = (varied(lambda: bert(BertForQuestionAnswering), seed) for seed in (1, 2))
    site.teach(teacher)
    trainer = Trainer(student, arguments(tmp_path), train_dataset=rows)
    integration.codistil(trainer, forward=forward, criterion=criterion)
    trainer.train()
    batch = {"input_ids": torch.tensor([row["input_ids"] for row in rows])}
    expected = kl(forward(teacher, batch, None)[0], forward(student, batch, None)[0]) / 16
    torch.testing.assert_close(trainer.codistiller.last_distillation_loss, expected, rtol=2e-2, atol=0)
    assert judged[-1] == ["end_positions", "start_positions"]


def test_shared_examples_are_keywords_of_the_model(site: Site, tmp_path: Path) -> None:
    site.exchange = exchange = ScriptedExchange()
    rows, student = texts(lambda row: row[0] % 3), varied(lambda: bert(BertForSequenceClassification), 1)
    trainer = Trainer(student, arguments(tmp_path), train_dataset=rows)
    integration.codistil(
        trainer, shared=Shared({"input_ids": torch.tensor([row["input_ids"] for row in rows])})
    )
    trainer.train()
    (table,) = exchange.published[-1].tensors.values()
    torch.testing.assert_close(table.softmax(-1), logits_of(rows, student)[0].softmax(-1))


def test_shared_examples_are_refused_for_a_model_with_independent_labels(site: Site, tmp_path: Path) -> None:
    rows = texts(lambda row: [float(row[0] % 3 == place) for place in range(3)])
    trainer = Trainer(bert(BertForSequenceClassification), arguments(tmp_path), train_dataset=rows)
    integration.codistil(trainer, shared=Shared({"input_ids": torch.ones(2, LENGTH, dtype=torch.int64)}))
    with pytest.raises(ConfigError, match="shared= is for classifiers"):
        trainer.train()


@pytest.mark.parametrize("is_ruined", [False, True])
def test_sites_that_only_average_judge_means_by_the_loss_of_dpo(
    is_ruined: bool, site: Site, tmp_path: Path
) -> None:
    import peft
    from datasets import Dataset
    from tokenizers import Tokenizer, models, pre_tokenizers
    from transformers import PreTrainedTokenizerFast
    from trl import DPOConfig, DPOTrainer

    words = Tokenizer(models.WordLevel({word: index for index, word in enumerate("_.abc")}, "_"))
    words.pre_tokenizer = pre_tokenizers.WhitespaceSplit()

    def make(chosen: str, rejected: str, **options: Any) -> Trainer:
        torch.manual_seed(0)
        return DPOTrainer(
            peft.get_peft_model(varied(llama, 0), peft.LoraConfig(r=2, target_modules="all-linear")),
            args=DPOConfig(str(tmp_path), bf16=False, beta=5.0, **DEFAULTS | options),
            train_dataset=Dataset.from_list([{"prompt": "a", "chosen": chosen, "rejected": rejected}] * 8),
            processing_class=PreTrainedTokenizerFast(tokenizer_object=words, pad_token="_", eos_token="."),
        )

    other = make(*((" c", " b") if is_ruined else (" b", " c")), max_steps=3, learning_rate=0.1)
    start = InitFingerprint(ModelPart.of(other.model, "trained").read())
    other.train()
    site.board.exchange("tokyo", []).publish(
        start.mark(ModelPart.of(other.model, "trained").take_snapshot(3))
    )
    site.config = KL.model_copy(update={"averaging_share": 0.5, "weight": 0.0})
    trainer = make(" b", " c", max_steps=6, learning_rate=1e-20)  # only what is trained is averaged
    integration.codistil(trainer)
    trainer.train()
    if is_ruined:
        assert "the loss of their mean" in site.all(WeightsKept)[0].why and not site.all(WeightsAveraged)
        assert {record["rewards/margins"] for record in trainer.state.log_history[:6]} == {0.0}, (
            "trials leave no trace"
        )
    else:
        (averaged,) = site.all(WeightsAveraged)
        assert averaged.loss < averaged.student_loss == pytest.approx(0.693, abs=1e-3)


@pytest.mark.parametrize("is_ruined", [False, True])
def test_a_detector_averages_weights_and_judges_them_by_its_own_loss(
    is_ruined: bool, site: Site, tmp_path: Path
) -> None:
    """Its labels are a list with a table for each picture, and its loss matches boxes."""
    sizes = {"hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 8}
    config = YolosConfig(image_size=[8, 8], patch_size=4, num_detection_tokens=3, num_labels=2, **sizes)
    pictures = torch.randn(8, 3, 8, 8, generator=torch.Generator().manual_seed(0))

    def make(label: int, box: list[float], **options: Any) -> Trainer:
        labels = {"class_labels": torch.tensor([label]), "boxes": torch.tensor([box])}
        torch.manual_seed(0)
        return Trainer(
            YolosForObjectDetection(config),
            arguments(tmp_path, **options),
            train_dataset=[{"pixel_values": picture} for picture in pictures],
            data_collator=lambda rows: default_data_collator(rows) | {"labels": [labels] * len(rows)},
        )

    own = (0, [0.2, 0.2, 0.2, 0.2])
    other = make(*((1, [0.8, 0.8, 0.9, 0.9]) if is_ruined else own), max_steps=6, learning_rate=0.1)
    start = InitFingerprint(ModelPart.of(other.model, "trained").read())
    other.train()
    site.board.exchange("tokyo", []).publish(
        start.mark(ModelPart.of(other.model, "trained").take_snapshot(6))
    )
    site.config = KL.model_copy(update={"averaging_share": 0.5, "weight": 0.0})
    trainer = make(*own, max_steps=6, learning_rate=1e-5)
    integration.codistil(trainer)
    trainer.train()
    assert (len(site.all(WeightsKept)), len(site.all(WeightsAveraged))) == ((1, 0) if is_ruined else (0, 1))


def test_a_keyword_that_join_lacks_is_refused_at_once(site: Site, tmp_path: Path) -> None:
    with pytest.raises(TypeError, match=r"no keyword 'output': it takes .*outputs"):
        integration.codistil(Trainer(gpt2(), arguments(tmp_path)), output="numbers")


def test_logits_are_compared_although_trl_does_not_compute_any(site: Site, tmp_path: Path) -> None:
    from datasets import Dataset
    from trl import SFTConfig, SFTTrainer

    rows = texts(second_half)
    site.teach(varied(llama, seed=1))
    student = varied(llama, seed=2)
    trainer = SFTTrainer(
        student,
        SFTConfig(str(tmp_path), bf16=False, **DEFAULTS),
        train_dataset=Dataset.from_list(rows),
        processing_class=AutoTokenizer.from_pretrained("EleutherAI/pythia-14m"),
    )
    integration.codistil(trainer)
    codistiller = trainer.codistiller
    assert student.model._forward_hooks and b"p2pcodistill" not in pickle.dumps(student.model)
    trainer.train()
    assert not student.model._forward_hooks
    expected = divergence(site.teacher, student, rows, shifts=True)
    torch.testing.assert_close(codistiller.last_distillation_loss, expected, rtol=1e-2, atol=0)
    assert site.meaning == (None, trainer.processing_class.get_vocab())


@pytest.mark.parametrize("make", [llama, lora], ids=["in TRL", "with adapters"])
def test_a_teacher_writes_although_it_does_not_run_on_the_batches(
    site: Site, tmp_path: Path, make: Any
) -> None:
    from datasets import Dataset
    from trl import SFTConfig, SFTTrainer

    site.config = KL.model_copy(update={"weight": 0.0, "written_text_weight": 100.0})
    site.teach(varied(make, seed=1))
    student = varied(make, seed=2)
    rows = texts(second_half)
    before = divergence(site.teacher, student, rows, shifts=True)
    keys = DEFAULTS | {"max_steps": 20, "learning_rate": 0.1, "bf16": False}
    if make is llama:
        tokenizer = AutoTokenizer.from_pretrained("EleutherAI/pythia-14m")
        trainer = SFTTrainer(
            student,
            SFTConfig(str(tmp_path), **keys),
            train_dataset=Dataset.from_list(rows),
            processing_class=tokenizer,
        )
    else:
        trainer = Trainer(student, arguments(tmp_path, **keys), train_dataset=rows)
    integration.codistil(trainer)
    trainer.train()
    assert divergence(site.teacher, student, rows, shifts=True) < 0.5 * before


def test_sites_are_told_apart_by_the_names_of_their_classes(site: Site, tmp_path: Path) -> None:
    model = bert(BertForSequenceClassification)
    model.config.id2label = {2: "bad", 0: "good", 1: "fair"}
    integration.codistil(Trainer(model, arguments(tmp_path)))
    assert site.meaning == (["good", "fair", "bad"], None)


def test_names_in_label2id_count_unless_the_run_has_begun_without_them(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = bert(BertForSequenceClassification).config
    assert classes.classes_of(config) is None
    config.label2id = {"bad": 2, "good": 0, "fair": 1}
    spec = SimpleNamespace(model_path=tmp_path / "model.safetensors")
    monkeypatch.setattr(classes, "read_group_spec", lambda: spec)
    for _ in range(2):
        assert classes.classes_of(config) == ["good", "fair", "bad"]
        (tmp_path / "events.jsonl").write_text('{"event": "frame-published"}\n')
    (tmp_path / "classes-from-label2id").unlink()
    assert classes.classes_of(config) is None


def train_once(
    site: Site, folder: Path, make: Callable[[], nn.Module], rows: Rows, **options: Any
) -> nn.Module:
    """A model after one update by SGD with the gradient of all rows, clipped nowhere."""
    model = varied(make, seed=2)
    options = {
        "optim": "sgd",
        "learning_rate": 0.1,
        "max_grad_norm": 0.0,
        "lr_scheduler_type": "constant",
    } | options
    trainer = Trainer(model, arguments(folder, **options), train_dataset=rows)
    integration.codistil(trainer)
    trainer.train()
    return model


@pytest.mark.parametrize("smoothing", [0.0, 0.1])
def test_an_update_in_parts_is_the_same_as_at_once(site: Site, tmp_path: Path, smoothing: float) -> None:
    """Although texts have different numbers of labels."""
    if smoothing:  # a fitted weight follows the smoothed gradient of each part
        site.config = KL.model_copy(update={"weight": 1.0})
    site.teach(varied(llama, seed=1))
    rows = texts(second_half)
    at_once = train_once(site, tmp_path, llama, rows, label_smoothing_factor=smoothing)
    parts = {"per_device_train_batch_size": 2, "gradient_accumulation_steps": 4}
    in_parts = train_once(site, tmp_path, llama, rows, label_smoothing_factor=smoothing, **parts)
    for one, other in zip(at_once.parameters(), in_parts.parameters(), strict=True):
        torch.testing.assert_close(one, other, rtol=1e-4, atol=1e-5)


def test_both_losses_count_alike_where_the_label_loss_is_not_divided(site: Site, tmp_path: Path) -> None:
    """BERT returns the mean over each batch, although it is asked to divide by the number of labels in the update. So both
    losses count as often as there are batches."""

    def make() -> nn.Module:
        return bert(BertForSequenceClassification)

    site.teach(varied(make, seed=1))
    rows = texts(lambda row: row[0] % 3)
    at_once = train_once(site, tmp_path, make, rows, learning_rate=0.4)
    parts = {"per_device_train_batch_size": 2, "gradient_accumulation_steps": 4}
    in_parts = train_once(site, tmp_path, make, rows, **parts)
    for one, other in zip(at_once.parameters(), in_parts.parameters(), strict=True):
        torch.testing.assert_close(one, other, rtol=1e-4, atol=1e-5)


def test_curves_show_the_label_loss_and_beside_it_how_the_teachers_do(site: Site, tmp_path: Path) -> None:
    rows = texts(second_half)
    plain = Trainer(varied(gpt2, seed=2), arguments(tmp_path), train_dataset=rows)
    plain.train()
    site.teach(varied(gpt2, seed=1))
    trainer = Trainer(varied(gpt2, seed=2), arguments(tmp_path), train_dataset=rows)
    integration.codistil(trainer)
    codistiller = trainer.codistiller
    trainer.train()
    logged = trainer.state.log_history[0]
    assert logged["loss"] == pytest.approx(plain.state.log_history[0]["loss"])
    assert logged["distillation_loss"] == pytest.approx(float(codistiller.last_distillation_loss))
    assert "tokyo" not in str(trainer.state.log_history), "a logger may upload the neighbours' names"
    (measured,) = site.all(StepMeasured)
    assert (measured.loss, measured.distillation_loss) == (logged["loss"], logged["distillation_loss"])


def test_evaluations_reach_the_node(site: Site, tmp_path: Path) -> None:
    rows = texts(second_half)
    options = {"eval_strategy": "steps", "eval_steps": 1, "max_steps": 2}
    trainer = Trainer(
        gpt2(),
        arguments(tmp_path, **options),
        train_dataset=rows,
        eval_dataset={"letters": rows, "plays": rows[:1]},
        compute_metrics=lambda _: {"accuracy": 0.5},
    )
    integration.codistil(trainer)
    trainer.train()
    trainer.evaluate()
    logged = [record for record in trainer.state.log_history if "eval_letters_loss" in record]
    found = [(event.step, event.val_loss, event.metrics) for event in site.all(Evaluated)]
    assert found == [(step, logged[step - 1]["eval_letters_loss"], {"accuracy": 0.5}) for step in (1, 2)]
    assert [event.finished for event in site.all(TrainingEnded)] == [True]


def test_the_evaluation_refuses_a_late_mean_with_a_teacher_that_has_learnt_nothing(
    site: Site, tmp_path: Path
) -> None:
    site.config = KL.model_copy(update={"averaging_share": "auto"})
    site.teach(varied(gpt2, seed=1))
    rows = texts(second_half)
    options = arguments(tmp_path, max_steps=4, learning_rate=1e-3)
    trainer = Trainer(varied(gpt2, seed=1), options, train_dataset=rows, eval_dataset=rows)
    integration.codistil(trainer)
    trainer.train()
    assert [event.why for event in site.all(WeightsKept)] == ["their mean did not lower the validation loss"]


def test_sites_that_average_try_the_mean_of_their_last_weights(site: Site, tmp_path: Path) -> None:
    site.config = KL.model_copy(update={"averaging_share": 0.5})
    site.teach(varied(gpt2, seed=1))
    rows = texts(second_half)
    trainer = Trainer(varied(gpt2, seed=1), arguments(tmp_path), train_dataset=rows, eval_dataset=rows)
    integration.codistil(trainer)
    trainer.train()
    (tried,) = site.all(FinalMeanTried)
    (kept,) = (record["eval_loss"] for record in trainer.state.log_history if "eval_loss" in record)
    assert tried.own_loss > tried.loss == pytest.approx(kept)


def test_a_restarted_site_resumes_from_its_newest_complete_checkpoint(site: Site, tmp_path: Path) -> None:
    site.start_node()
    rows = texts(second_half)
    options = {"save_strategy": "steps", "save_steps": 2, "max_steps": 6, "learning_rate": 0.1}

    def train() -> nn.Module:
        torch.manual_seed(0)
        trainer = Trainer(gpt2(), arguments(tmp_path, **options), train_dataset=rows)
        integration.codistil(trainer)
        codistiller = trainer.codistiller
        trainer.train()
        assert codistiller.num_steps == 6
        return trainer.model

    expected = train()
    newest = tmp_path / "checkpoint-6"
    for name, num_bytes in (("trainer_state.json", 100), ("model.safetensors", 1000), ("optimizer.pt", 1000)):
        (newest / name).write_bytes((newest / name).read_bytes()[:num_bytes])
        gc.collect()  # the last trainer, which has locked the folder
        model = train()
        assert site.all(TrainingStarted)[-1].start_step == 4, name
        for one, other in zip(model.parameters(), expected.parameters(), strict=True):
            torch.testing.assert_close(one, other)


@pytest.mark.parametrize(("asked", "peak"), [(None, 0.01), (True, 1.0)])
def test_only_a_checkpoint_that_was_asked_for_overrides_a_corrected_rate(
    asked: bool | None, peak: float, site: Site, tmp_path: Path
) -> None:
    site.start_node()
    options = {"save_strategy": "steps", "save_steps": 2, "max_steps": 4, "lr_scheduler_type": "linear"}
    for rate, checkpoint in ((1.0, None), (0.01, asked)):
        shutil.rmtree(tmp_path / "checkpoint-4", ignore_errors=True)
        trainer = Trainer(
            gpt2(), arguments(tmp_path, learning_rate=rate, **options), train_dataset=texts(second_half)
        )
        integration.codistil(trainer)
        rates: list[float] = []
        with register_optimizer_step_pre_hook(
            lambda each, *_, to=rates: to.append(each.param_groups[0]["lr"])
        ):
            trainer.train(checkpoint)
        del trainer
        gc.collect()  # it has locked the folder
    assert sorted({*rates}) == pytest.approx([peak / 4, peak / 2])


def test_a_site_begins_anew_if_asked_and_leaves_the_checkpoints_of_others(site: Site, tmp_path: Path) -> None:
    rows = texts(second_half)
    options = {"save_strategy": "steps", "save_steps": 1}

    def first_step(max_steps: int, **asked: Any) -> int:
        gc.collect()
        trainer = Trainer(gpt2(), arguments(tmp_path, max_steps=max_steps, **options), train_dataset=rows)
        integration.codistil(trainer)
        trainer.train(**asked)
        return int(site.all(TrainingStarted)[-1].start_step)

    assert first_step(1) == 0
    assert first_step(2) == 0, "by hand, as the trainer itself"
    assert first_step(3, resume_from_checkpoint=True) == 2
    site.start_node()
    assert first_step(1) == 0, "what was trained by hand is another run"
    assert first_step(2) == 1
    assert first_step(1, resume_from_checkpoint=False) == 0
    site.start_node("tokyo")
    assert first_step(1) == 0
    other = str(tmp_path / "checkpoint-1")
    assert first_step(2, resume_from_checkpoint=other) == 1


def test_a_stop_saves_and_ends_without_evaluating(site: Site, tmp_path: Path) -> None:
    site.exchange = exchange = ScriptedExchange(stop_requested=True)
    options = {"max_steps": 100, "eval_strategy": "steps", "eval_steps": 1, "save_strategy": "best"}
    rows = texts(second_half)
    trainer = Trainer(
        gpt2(),
        arguments(tmp_path, metric_for_best_model="loss", **options),
        train_dataset=rows,
        eval_dataset=rows,
    )
    integration.codistil(trainer)
    trainer.train()
    step = trainer.state.global_step
    assert step < 5
    assert (
        json.loads((tmp_path / f"checkpoint-{step}" / "trainer_state.json").read_text())["global_step"]
        == step
    )
    assert [event.step for event in exchange.events if isinstance(event, Evaluated)] == [*range(1, step)]
    assert [event.finished for event in exchange.events if isinstance(event, TrainingEnded)] == [False]


def test_a_stop_at_the_last_step_leaves_a_finished_run(site: Site, tmp_path: Path) -> None:
    site.exchange = exchange = ScriptedExchange(stop_requested=True)
    trainer = Trainer(gpt2(), arguments(tmp_path, max_steps=1), train_dataset=texts(second_half))
    integration.codistil(trainer)
    trainer.train()
    assert [event.finished for event in exchange.events if isinstance(event, TrainingEnded)] == [True]


def test_the_best_model_is_published_last(site: Site, tmp_path: Path) -> None:
    site.exchange = exchange = ScriptedExchange()
    losses = iter([0.1, 0.2, 0.3])
    rows = texts(second_half)
    every_step = {"eval_strategy": "steps", "eval_steps": 1, "save_strategy": "steps", "save_steps": 1}
    trainer = Trainer(
        gpt2(),
        arguments(
            tmp_path,
            max_steps=3,
            learning_rate=0.1,
            load_best_model_at_end=True,
            metric_for_best_model="error",
            greater_is_better=False,
            **every_step,
        ),
        train_dataset=rows,
        eval_dataset=rows,
        compute_metrics=lambda _: {"error": next(losses)},
    )
    integration.codistil(trainer)
    trainer.train()
    first, *_, last = exchange.published
    assert (first.step, last.step) == (1, 4)
    for name, tensor in last.tensors.items():
        assert name == START or torch.equal(tensor, first.tensors[name])
    best, *others, kept = (event for event in exchange.events if isinstance(event, Evaluated))
    assert (kept.step, kept.val_loss) == (3, best.val_loss) and others[-1].val_loss != best.val_loss


def test_what_cannot_work_is_said_in_one_line(site: Site, tmp_path: Path) -> None:
    site.start_node()
    rows = texts(second_half)
    trainer = Trainer(gpt2(), arguments(tmp_path), train_dataset=rows)
    integration.codistil(trainer)
    with pytest.raises(GroupError, match="twice"):
        integration.codistil(trainer)
    with pytest.raises(ConfigError, match="another site is training in"):
        integration.codistil(Trainer(gpt2(), arguments(tmp_path), train_dataset=rows))
    trainer.train()
    with pytest.raises(GroupError, match="called twice"):
        trainer.train()


def test_ranks_that_the_trainer_does_not_know_of_are_refused(
    site: Site, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    trainer = Trainer(gpt2(), arguments(tmp_path), train_dataset=texts(second_half))
    monkeypatch.setenv("WORLD_SIZE", "2")
    with pytest.raises(ConfigError, match="use_cpu=True"):
        integration.codistil(trainer)


def test_batches_without_labels_are_refused(site: Site, tmp_path: Path) -> None:
    questions = [row | {"start_positions": 1, "end_positions": 2} for row in texts(lambda _: None)]
    for row in questions:
        del row["labels"]
    trainer = Trainer(bert(BertForQuestionAnswering), arguments(tmp_path), train_dataset=questions)
    integration.codistil(trainer)
    with pytest.raises(ConfigError, match=r"no labels.*averaging_share.*outputs="):
        trainer.train()


@pytest.mark.parametrize(
    "label", [second_half, lambda row: [-100] * (LENGTH - 1) + row[-1:]], ids=["several", "one"]
)
def test_teachers_can_run_on_half_of_the_texts(site: Site, tmp_path: Path, label: Any) -> None:
    site.config = KL.model_copy(update={"teacher_batch_share": 0.5})
    site.teach(varied(llama, seed=1))
    rows, student, seen = texts(label), varied(llama, seed=2), []
    trainer = Trainer(student, arguments(tmp_path, train_sampling_strategy="sequential"), train_dataset=rows)
    integration.codistil(trainer)
    head = trainer.codistiller.teacher_models["tokyo"].lm_head
    head.register_forward_hook(lambda _, __, logits: seen.append(len(logits)))
    trainer.train()
    assert set(seen) == {4}
    expected = divergence(site.teacher, student, rows[:4], shifts=True)
    torch.testing.assert_close(trainer.codistiller.last_distillation_loss, expected, rtol=1e-2, atol=0)


def test_packed_texts_are_compared_as_if_each_had_a_row(site: Site, tmp_path: Path) -> None:
    site.teach(varied(llama, seed=1))
    rows, student = texts(lambda row: row), varied(llama, seed=2)
    student.config.use_cache = False
    trainer = Trainer(student, arguments(tmp_path), DataCollatorWithFlattening(), train_dataset=rows)
    integration.codistil(trainer)
    trainer.train()
    expected = divergence(site.teacher, student, rows, shifts=True)
    torch.testing.assert_close(trainer.codistiller.last_distillation_loss, expected, rtol=1e-2, atol=0)


def test_a_checkpoint_may_be_named_by_a_path(site: Site, tmp_path: Path) -> None:
    train_once(site, tmp_path, llama, texts(second_half), max_steps=2, save_strategy="steps", save_steps=1)
    site.exchange = exchange = ScriptedExchange()
    trainer = Trainer(
        llama(), arguments(tmp_path, max_steps=3, optim="sgd"), train_dataset=texts(second_half)
    )
    integration.codistil(trainer)
    trainer.train(resume_from_checkpoint=tmp_path / "checkpoint-1")
    assert [snapshot.step for snapshot in exchange.published] == [2, 3]


def test_early_stopping_finishes_the_run_and_tensorboard_has_the_teachers(
    site: Site, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    monkeypatch.setenv("TENSORBOARD_LOGGING_DIR", str(tmp_path / "board"))
    site.teach(varied(llama, seed=1))
    options = {
        "eval_strategy": "steps",
        "eval_steps": 1,
        "metric_for_best_model": "loss",
        "report_to": "tensorboard",
    }
    rows = texts(second_half)
    trainer = Trainer(varied(llama, seed=2), arguments(tmp_path, max_steps=9, **options), None, rows, rows)
    trainer.add_callback(EarlyStoppingCallback())
    integration.codistil(trainer, log_metrics=True)
    trainer.train()
    assert [(event.step, event.finished) for event in site.all(TrainingEnded)] == [(2, True)]
    board = EventAccumulator(str(tmp_path / "board")).Reload()
    names = "loss", "distillation_loss", "teacher_staleness_steps/tokyo", "waiting_seconds"
    assert {f"train/{name}" for name in names} <= set(board.Tags()["scalars"])
    weights = board.Scalars("train/teacher_weight/tokyo")
    assert [point.step for point in weights] == [1, 2]
    assert weights[-1].value == pytest.approx(trainer.codistiller.metrics()["teacher_weight/tokyo"])


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self) -> Iterator[dict[str, Any]]:
        return iter(texts(list))


@pytest.mark.parametrize(
    ("options", "held_out", "batches"),
    [
        ({"eval_strategy": "steps", "eval_steps": 2}, texts(list), "validation"),
        ({}, {"first": texts(list), "second": []}, "validation"),
        ({"gradient_accumulation_steps": 2}, Stream(), "validation"),
        ({"label_smoothing_factor": 0.5}, texts(list), "own validation"),
        ({}, [{"input_ids": [1, 2]}], "repeated training"),
        ({}, None, "repeated training"),
    ],
)
def test_the_weights_are_fitted_on_the_evaluation_set(
    options: dict[str, Any], held_out: Any, batches: str, site: Site, tmp_path: Path
) -> None:
    site.teach(varied(gpt2, 1))
    settings = arguments(tmp_path, max_steps=8, **options)
    trainer = Trainer(varied(gpt2, 2), settings, train_dataset=texts(list), eval_dataset=held_out)
    integration.codistil(trainer)
    trainer.train()
    assert [event.batches for event in site.all(TeachersWeighed)] == [batches]
    assert any(event.name == "worker-warned" for event in site.events) == ("training" in batches)
    assert bool(site.all(Evaluated)) == ("eval_strategy" in options)


@pytest.mark.parametrize(("rare_weight", "weight"), [(1.0, 2.0), (20.0, 0.0)])
@pytest.mark.usefixtures("any_confidence")
def test_the_loss_of_a_subclass_decides(
    rare_weight: float, weight: float, site: Site, tmp_path: Path
) -> None:
    class Weighted(Trainer):
        def compute_loss(self, model: Any, inputs: Any, return_outputs: bool = False, **_: Any) -> Any:
            labels = inputs.pop("labels")
            return functional.cross_entropy(model(**inputs).logits, labels, torch.tensor([1, rare_weight]))

    student, teacher = (bert(BertForSequenceClassification, 2) for _ in range(2))
    student.classifier.bias.data[1] = -0.3
    teacher.classifier.bias.data[1] = -2.0
    site.teach(teacher)
    rows = texts(lambda row: int(row[0] < 6), 128)
    trainer = Weighted(student, arguments(tmp_path, max_steps=2), train_dataset=rows, eval_dataset=rows)
    integration.codistil(trainer)
    trainer.train()
    assert [event.weights for event in site.all(TeachersWeighed)] == [{"tokyo": weight}]


def test_a_script_may_give_the_trainer_its_validation(site: Site, tmp_path: Path) -> None:
    teacher = varied(gpt2, 1).eval()
    site.teach(teacher)
    first = torch.arange(NUM_WORDS)[:, None]
    text = torch.cat([first, teacher(first).logits.argmax(-1)], 1).repeat(2, 1)
    trainer = Trainer(varied(gpt2, 2), arguments(tmp_path, max_steps=2), train_dataset=texts(list))
    integration.codistil(trainer, validate=lambda model: model(text, labels=text).loss)
    trainer.train()
    assert site.all(TeachersWeighed) == [TeachersWeighed(1, {"tokyo": 2.0}, "own validation")]


def test_dropout_does_not_raise_a_teachers_weight_on_training_batches(site: Site, tmp_path: Path) -> None:
    student, teacher = (varied(gpt2, 1).half().float() for _ in range(2))  # as exact as a frame
    student.transformer.drop.p = 0.5
    site.teach(teacher)
    settings = arguments(tmp_path, max_steps=8, learning_rate=0.0, per_device_train_batch_size=16)
    trainer = Trainer(student, settings, train_dataset=texts(list, 200))
    integration.codistil(trainer)
    trainer.train()
    (fit,) = site.all(TeachersWeighed)
    assert (fit.batches, fit.weights) == ("training", {"tokyo": 0.0}), "a twin adds nothing"


def test_a_test_may_use_the_trainer_and_is_not_taken_for_a_validation(site: Site, tmp_path: Path) -> None:
    rows = texts(list, 24)

    def test(_: nn.Module) -> tuple[dict[str, float], int]:
        return {"loss": trainer.evaluate(rows[16:])["eval_loss"]}, 8

    options = arguments(tmp_path, learning_rate=0.01, eval_strategy="steps")
    trainer = Trainer(lora(), options, train_dataset=rows[:8], eval_dataset=rows[8:16])
    integration.codistil(trainer, test=test)
    trainer.train()
    (own,) = trainer.codistiller.tested
    assert own in site.events and own.figures["loss"] not in [each.val_loss for each in site.all(Evaluated)]
    assert own.figures == test(trainer.model)[0]
