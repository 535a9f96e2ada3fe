"""How texts are pooled and cut: as the encoder and the data suggest, and in a stored run as before."""

import functools
import json
from pathlib import Path

import pandas as pd
import pytest
import torch
import transformers
from helpers import tiny_models
from helpers.archives import unpack
from helpers.tiny_models import CPU, save_encoder, save_sentence_encoder, spec_of, write_rows
from peft import AutoPeftModelForFeatureExtraction, AutoPeftModelForSequenceClassification
from safetensors.torch import load_file
from torch.nn import functional

import p2pcodistill
from p2pcodistill.core.runfolder import require_same_run
from p2pcodistill.errors import ConfigError, RunFolderError
from p2pcodistill.training.tasks.text_classification.reading import READING_FILE, length_for
from p2pcodistill.training.trainer.home.loading import load_weights
from p2pcodistill.training.trainer.learner import Learner
from p2pcodistill.training.trainer.loop import Training

ROWS = [{"text": f"{'ab'[row % 2] * (2 + row % 7)} {row}", "label": "xy"[row % 2]} for row in range(64)]
TEXTS = [row["text"] for row in ROWS[:7]]


def spec_for(folder, encoder, **keys):
    task = {"name": "text-classification", "pretrained": str(encoder), "classes": ["x", "y"], **keys}
    spec = spec_of(task | {"data": [str(write_rows(folder / "rows.jsonl", ROWS))]}, folder / "run")
    spec.training_folder.mkdir(parents=True)
    return spec.model_copy(update={"training": spec.training.model_copy(update={"num_steps": 3})})


def trained(tmp_path, encoder, **keys):
    """The training, its model's folder, and the logits of its model for `TEXTS`."""
    spec = spec_for(tmp_path, encoder, **keys)
    fast = spec.training.model_copy(update={"learning_rate": 0.02, "warmup_steps": 0})
    training = Training(spec.model_copy(update={"training": fast}), CPU, None)
    training.run()
    tokens = transformers.AutoTokenizer.from_pretrained(encoder)(TEXTS, padding=True, return_tensors="pt")
    with torch.no_grad():
        logits_NK = training.model.eval()(tokens["input_ids"], tokens["attention_mask"])
    return training, tmp_path / "run" / "model", logits_NK


@pytest.mark.parametrize("adapter_rank", [0, 2])
def test_the_saved_folder_holds_the_encoder_and_the_head_as_they_were_trained(tmp_path, adapter_rank):
    base = save_sentence_encoder(tmp_path / "base")
    training, folder, logits_NK = trained(tmp_path, base, adapter_rank=adapter_rank)
    assert all(own.grad is not None for own in training.model.parameters() if own.requires_grad)
    predicted_NK = p2pcodistill.load_model(folder).predict_proba(pd.DataFrame({"text": TEXTS}))
    torch.testing.assert_close(torch.tensor(predicted_NK).float(), logits_NK.softmax(1), atol=1e-4, rtol=0)

    auto = AutoPeftModelForFeatureExtraction if adapter_rank else transformers.AutoModel
    encoder = auto.from_pretrained(folder / "encoder").eval()
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder / "encoder")
    with torch.no_grad():
        means_ND = torch.cat([encoder(**tokenizer(text, return_tensors="pt"))[0].mean(1) for text in TEXTS])
    features_ND = functional.normalize(means_ND - means_ND.mean(1, keepdim=True))
    expected_NK = functional.linear(features_ND, **load_file(folder / "head.safetensors"))
    torch.testing.assert_close(logits_NK, expected_NK, atol=1e-4, rtol=0)

    again = Learner(training.learner.spec, CPU)
    load_weights(again, folder)
    assert again.evaluate(again.model) == training.learner.evaluate(training.model)
    (folder / "head.safetensors").write_bytes(b"half")
    with pytest.raises(ConfigError, match=r"head\.safetensors"):
        p2pcodistill.load_model(folder)
    (folder / "encoder").rename(tmp_path / "elsewhere")
    with pytest.raises(ConfigError, match="encoder is missing"):
        p2pcodistill.load_model(folder)
    (folder / "encoder").symlink_to(tmp_path / "elsewhere")
    with pytest.raises(ConfigError, match="encoder is a link"):
        p2pcodistill.load_model(folder)


@pytest.mark.parametrize("adapter_rank", [0, 2])
@pytest.mark.parametrize("mode", ["mean", "cls"])
def test_a_pooled_bert_loads_with_the_calls_of_earlier_releases(tmp_path, mode, adapter_rank):
    base = save_sentence_encoder(tmp_path / "base", pooling_mode=mode)
    _, folder, logits_NK = trained(tmp_path, base, adapter_rank=adapter_rank, classes=["x", "y", "z"])
    tokens = transformers.AutoTokenizer.from_pretrained(folder)(TEXTS, padding=True, return_tensors="pt")
    auto = (
        AutoPeftModelForSequenceClassification
        if adapter_rank
        else transformers.AutoModelForSequenceClassification
    )
    model = auto.from_pretrained(folder, id2label=dict(enumerate("xyz"))).eval()
    with torch.no_grad():
        torch.testing.assert_close(model(**tokens).logits, logits_NK, atol=2e-3, rtol=0)
    answers = tiny_models.run_card(folder)["classify"](TEXTS)
    assert [answer["label"] for answer in answers] == ["xyz"[index] for index in logits_NK.argmax(1)]
    assert [answer["score"] for answer in answers] == pytest.approx(logits_NK.softmax(1).amax(1), abs=1e-3)


@pytest.mark.parametrize(("kind", "mode", "adapter_rank"), [("bert", "max", 0), ("mpnet", "mean", 2)])
def test_transformers_refuses_other_pooled_models_and_names_our_loader(tmp_path, kind, mode, adapter_rank):
    base = save_sentence_encoder(tmp_path / "base", pooling_mode=mode)
    sizes = {"hidden_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 32}
    config = transformers.AutoConfig.for_model(kind, vocab_size=80, **sizes)
    transformers.AutoModel.from_config(config).save_pretrained(base)
    _, folder, logits_NK = trained(tmp_path, base, adapter_rank=adapter_rank)
    for load in (
        transformers.AutoConfig.from_pretrained,
        transformers.AutoModelForSequenceClassification.from_pretrained,
        functools.partial(transformers.pipeline, "text-classification"),
    ):
        with pytest.raises(ValueError, match=r"p2pcodistill\.load_model"):
            load(str(folder))
    with pytest.raises(ValueError, match="adapter_config"):
        AutoPeftModelForSequenceClassification.from_pretrained(folder)
    predicted_NK = tiny_models.run_card(folder)["model"].predict_proba(pd.DataFrame({"text": TEXTS}))
    torch.testing.assert_close(torch.tensor(predicted_NK).float(), logits_NK.softmax(1), atol=1e-4, rtol=0)


@pytest.mark.parametrize(
    ("declared", "pooling"),
    [
        ({"pooling_mode_cls_token": True}, "first"),
        ({"pooling_mode": "lasttoken"}, "last"),
        ({"pooling_mode": ["max"]}, "max"),
        ({"pooling_mode_cls_token": True, "pooling_mode_max_tokens": True}, "model"),
    ],
)
def test_other_poolings_do_not_depend_on_padding(tmp_path, declared, pooling):
    learner = Learner(spec_for(tmp_path, save_sentence_encoder(tmp_path / "base", **declared)), CPU)
    assert learner.task.pooling == pooling
    model, rows_B = learner.model.eval(), torch.arange(8)
    alone = [model(*learner.task.read_batch(row_1)[0]) for row_1 in rows_B[:, None]]
    torch.testing.assert_close(model(*learner.task.read_batch(rows_B)[0]), torch.cat(alone))


def test_a_stored_folder_with_an_encoder_and_a_head_predicts_as_it_did(tmp_path):
    unpack(Path(__file__).with_name("stored") / "pooled.tar.xz", tmp_path)
    expected = pd.read_csv(tmp_path / "expected.csv")
    predicted_NK = p2pcodistill.load_model(tmp_path / "model").predict_proba(expected[["text"]])
    assert predicted_NK[:, 1] == pytest.approx(expected["probability_y"].to_numpy(), abs=1e-4)


def test_a_run_of_an_earlier_release_keeps_its_pooling_and_its_length(tmp_path):
    spec = spec_for(tmp_path, save_sentence_encoder(tmp_path / "base"))
    earlier = spec.model_copy(update={"task": spec.task.model_copy(update={"pooling": "model"})})
    Training(earlier, CPU, None).run()
    (spec.training_folder / READING_FILE).unlink()
    resumed = Training(spec, CPU, None)
    assert (resumed.num_steps, resumed.learner.task.pooling) == (3, "model")
    assert json.loads((spec.training_folder / READING_FILE).read_text())["max_tokens"] == 256

    def require(stored):
        (tmp_path / "config.json").write_text(json.dumps({"task": {"max_tokens": stored}}))
        require_same_run(tmp_path, {"task": {"max_tokens": None}}, defaults={}, may_change=())

    require(256)
    with pytest.raises(RunFolderError, match="max_tokens"):
        require(24)


def test_the_record_of_a_run_holds_whatever_the_encoder_declares(tmp_path):
    spec = spec_for(tmp_path, save_encoder(tmp_path / "base"))
    (spec.training_folder / READING_FILE).write_text(
        '{"pooling": "mean", "max_tokens": 8, "asks_encoders": true}'
    )
    task = Learner(spec, CPU).task
    assert (task.pooling, int(task.lengths_N.max())) == ("mean", 8)


@pytest.mark.parametrize(("num_long", "words", "length"), [(1, 900, 256), (9, 300, 512), (9, 5000, 1024)])
def test_the_length_leaves_nearly_all_texts_whole(tmp_path, num_long, words, length):
    tokenizer = transformers.AutoTokenizer.from_pretrained(save_encoder(tmp_path))
    assert length_for(["a b"] * 200 + ["a " * words] * num_long, tokenizer) == length
