"""Finding entities: files in the usual forms, the metric, training, and the folder that it leaves."""

from __future__ import annotations

import csv
import json
import random
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from helpers.tiny_models import CPU, columns_of, run_card, save_encoder, spec_of, train_and_load, write_rows

from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.errors import ConfigError, DataError, SchemaMismatchError
from p2pcodistill.training.tasks.base import load_task
from p2pcodistill.training.tasks.fine_tuning.split import split_site
from p2pcodistill.training.tasks.token_classification.sentences import Sentence, read_sentences
from p2pcodistill.training.tasks.token_classification.tagger import (
    TokenizedSentences,
    count_entities,
    entity_metrics,
    load_word_tokenizer,
)

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::FutureWarning")
KEYS = {"name": "token-classification", "pretrained": "unused", "entities": ["DRUG", "DOSE"]}
WORDS = [["#", "take", "folic", "acid", "iron", "NA"], ["5", "mg", "'s", ","]]
TAGS = [["O", "O", "B-DRUG", "I-DRUG", "B-DRUG", "O"], ["B-DOSE", "I-DOSE", "O", "O"]]
CLASSES = [[0, 0, 1, 2, 1, 0], [3, 4, 0, 0]]


def read(path: Path, **keys: Any) -> list[tuple[list[str], list[int]]]:
    config = spec_of(KEYS | keys).task
    return [(list(each.words), list(each.classes)) for each in read_sentences([path], config)]


def conll(line: str, tags: list[list[str]] = TAGS, head: str = "") -> str:
    sentences = [zip(range(1, 99), *pair, strict=False) for pair in zip(WORDS, tags, strict=True)]
    return "\n".join(head + "".join(line.format(*fields) + "\n" for fields in rows) for rows in sentences)


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("a.conll", conll("{1} {2}")),
        ("a.tsv", "\ufeff" + conll("{1}\t{2}").replace("\n", "\r\n").replace("\n\r\n", "\n\t\r\n")),
        ("eng.train", "-DOCSTART- -X- -X- O\n\n" + conll("{1} NN B-NP {2}")),
        ("a.iob2", conll("{0}\t{1}\t{2}\t-\t-", head="# text = this is O\n")),
        (
            "iob1.txt",
            conll(
                "{1}  {2}", [["O", "O", "I-DRUG", "I-DRUG", "B-DRUG", "O"], ["I-dose", "I-dose", "O", "O"]]
            ),
        ),
        (
            "iobes.bio",
            conll("{1} {2}", [["O", "O", "B-DRUG", "E-DRUG", "S-DRUG", "O"], ["B-DOSE", "L-DOSE", "O", "O"]]),
        ),
    ],
)
def test_conll_files_in_any_usual_form_are_the_same(tmp_path: Path, name: str, text: str) -> None:
    (tmp_path / name).write_bytes(text.encode())
    assert read(tmp_path / name) == list(zip(WORDS, CLASSES, strict=True))


@pytest.mark.parametrize("spell", [json.dumps, str, lambda cells: str(np.array(cells)), " ".join])
def test_lists_in_cells_are_read_however_they_were_printed(tmp_path: Path, spell: Any) -> None:
    with (tmp_path / "a.csv").open("w", newline="") as file:
        csv.writer(file).writerows(
            [("Words", "ner_tags"), *zip(map(spell, WORDS), map(spell, TAGS), strict=True)]
        )
    assert read(tmp_path / "a.csv") == list(zip(WORDS, CLASSES, strict=True))


def test_numbers_need_their_names(tmp_path: Path) -> None:
    path = write_rows(tmp_path / "a.jsonl", [{"tokens": ["5", "iron"], "tags": [1, 2]}])
    with pytest.raises(DataError, match=r"line 1: .* task\.tag_names"):
        read(path)
    assert read(path, tag_names=["O", "B-DOSE", "B-DRUG"]) == [(["5", "iron"], [3, 1])]


@pytest.mark.parametrize(
    ("name", "text", "message"),
    [
        ("a.conll", "a O\nb B-SIGN\n", "line 2: the tag 'B-SIGN' is of none of task.entities"),
        ("a.conll", "a O\nb\n", "line 2 has no tag"),
        ("a.conll", "a B-DRUG B-DOSE\nb B-SIGN O\n", "columns 2 and 3: set task.tags_column"),
        ("a.txt", "Smith takes iron\n", "line 1: .*tag.* B-DRUG"),
        ("a.jsonl", '{"tokens": ["a", "b"], "tags": ["O"]}', "line 1 has 2 words, but 1 tags"),
        ("a.csv", "tokens,tags\na,O\nb,B-DRUG\n", "one word in each row"),
    ],
)
def test_what_cannot_be_read_is_named(tmp_path: Path, name: str, text: str, message: str) -> None:
    (tmp_path / name).write_text(text)
    with pytest.raises(DataError, match=message):
        read(tmp_path / name)


def test_tags_are_no_kinds() -> None:
    with pytest.raises(ConfigError, match="such as PER for B-PER"):
        spec_of(KEYS | {"entities": ["B-PER", "I-PER"]})


def test_an_entity_is_only_right_as_a_whole() -> None:
    # Of three: one is right though it begins with I-, one is too short, and one has another kind. A fourth is made up.
    counts = count_entities([Sentence("abcdefgh", [1, 2, 0, 3, 4, 0, 1, 0])], [[2, 2, 0, 3, 0, 0, 3, 1]], 2)
    assert counts.tolist() == [[[1, 2, 2], [0, 2, 1]]]
    assert entity_metrics(counts.sum((0, 1))) == {"f1": 2 / 7, "precision": 1 / 4, "recall": 1 / 3}


@pytest.fixture(scope="module")
def keys(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Any]:
    folder, draw = tmp_path_factory.mktemp("entities"), random.Random(0)
    tags = {"take": "O", "and": "O", "iron": "B-DRUG", "zinc": "B-DRUG", "5": "B-DOSE"}
    sentences = [draw.choices(list(tags), k=draw.randint(3, 14)) for _ in range(120)]
    rows = (
        {"tokens": words, "tags": [tags[word] for word in words], "patient": i % 9}
        for i, words in enumerate(sentences)
    )
    return KEYS | {
        "pretrained": str(save_encoder(folder / "base")),
        "data": [write_rows(folder / "a.jsonl", rows)],
    }


def test_every_word_of_a_long_sentence_is_labelled_once(keys: dict[str, Any]) -> None:
    tokenizer, max_tokens = load_word_tokenizer(keys["pretrained"], spec_of(keys).task)
    words = [*["abc", "de", "f", "ghij"] * 9, "\u200b", "x" * 50, "z"]
    tokenized = TokenizedSentences([Sentence(words, range(len(words)))], tokenizer, max_tokens)
    (tokens_BT, _, places_BW), targets_BW = tokenized.sequences.read(range(len(tokenized.sequences)), CPU)
    assert tokens_BT.shape[1] == max_tokens == 32 and tokenized.num_split == 1
    labelled = targets_BW[places_BW >= 0].tolist()
    assert labelled == [index for index, word in enumerate(words) if word != "\u200b"]
    firsts = tokenizer.convert_ids_to_tokens(
        tokens_BT.gather(1, places_BW.clamp(min=0))[places_BW >= 0].tolist()
    )
    assert firsts == [words[index][0] for index in labelled]


def test_a_patient_is_on_one_side_and_shards_are_disjoint(keys: dict[str, Any]) -> None:
    def split(**more: Any) -> Any:
        config = spec_of(keys | {"group_column": "patient"} | more).task
        return split_site(config, read_sentences)

    train, held_out = split()
    assert held_out and {each.group for each in train}.isdisjoint(each.group for each in held_out)
    shards = [split(shards=[shard], num_shards=2)[0] for shard in (0, 1)]
    assert sorted(map(repr, shards[0] + shards[1])) == sorted(map(repr, train))


@pytest.mark.parametrize("rank", [4, 0])
def test_the_saved_model_finds_what_it_has_learnt(keys: dict[str, Any], tmp_path: Path, rank: int) -> None:
    task, model, saved = train_and_load(
        keys | {"adapter_rank": rank}, tmp_path, num_steps=60, learning_rate=2e-2
    )
    assert task.evaluate(model).metrics["f1"] > 0.95
    assert task.class_counts[2] == 0 < task.class_counts[1]
    done: list[int] = []
    scores = saved.evaluate(keys["data"], done.append)
    assert scores.metrics["f1"].value > 0.95 and sum(done) == scores.num_rows == 120
    assert set(scores.by_class) == {"DRUG", "DOSE"}
    notes = write_rows(tmp_path / "notes.jsonl", [{"id": 7, "text": "take  zinc"}, {"id": 8, "text": ""}])
    found = columns_of(saved.predict([notes]))
    assert found["id"] == [7, 8] and found["prediction"][1] is None
    assert json.loads(found["prediction"][0]) == [{"text": "zinc", "entity": "DRUG", "start": 6, "end": 10}]
    (tmp_path / "new.conll").write_text("5\niron\n")
    assert columns_of(saved.predict([tmp_path / "new.conll"]))["predicted_tags"] == ["B-DOSE B-DRUG"]
    find = run_card(tmp_path / "model")["find"]
    assert [(e["word"], e["entity_group"]) for e in find("take zinc", aggregation_strategy="first")] == [
        ("zinc", "DRUG")
    ]


def test_sites_may_lack_kinds_but_not_differ_in_them(keys: dict[str, Any]) -> None:
    def schema(**more: Any) -> Any:
        torch.manual_seed(0)
        return ModelPart.of(
            load_task(spec_of(keys | more), rank=0, num_ranks=1, device=CPU).make_model(), "trained"
        ).schema()

    with pytest.raises(SchemaMismatchError, match="same classes"):
        schema(entities=["DRUG", "DOSE", "SIGN"]).check(schema(entities=["DOSE", "DRUG", "SIGN"]))


def test_the_example_data_need_no_file() -> None:
    config = spec_of(KEYS | {"entities": ["parameter", "exception", "constant"]}).task
    sentences = list(read_sentences([], config))
    assert len(sentences) > 200 and {number for each in sentences for number in each.classes} == {0, 1, 3, 5}
