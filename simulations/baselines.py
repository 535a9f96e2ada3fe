"""What an outsider would reach on the pooled rows of a comparison, without this package:

    python -m simulations.baselines runs/compare-20260101-120000

The folder is one that `p2pcodistill compare` has left for a classifier, entities or chats. The baseline is a logistic
regression of scikit-learn, whose features and penalty are chosen on the validation rows, or for a table by cross-validation.
Texts have TF-IDF or the embeddings of the frozen model as features. For chats, it is TRL's SFTTrainer.
The line that is printed is the `baseline` of a file in `simulations/measured/comparisons/`.
"""

from __future__ import annotations

import json
import sys
import tempfile
import tomllib
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple, TypeAlias

import numpy as np
from sklearn.feature_extraction import DictVectorizer
from sklearn.feature_extraction.text import TfidfVectorizer
from sklearn.impute import SimpleImputer
from sklearn.linear_model import LogisticRegression
from sklearn.model_selection import GridSearchCV
from sklearn.pipeline import make_pipeline, make_union
from sklearn.preprocessing import StandardScaler

Row: TypeAlias = dict[str, Any]
Examples: TypeAlias = tuple[Any, list[str]]
"""Inputs, and the label of each."""
_INVERSE_PENALTIES = (0.01, 0.1, 1, 10, 100)


@dataclass(frozen=True)
class Pooled:
    """The `scenario` that was run in `folder`, and the rows of all its sites."""

    folder: Path
    scenario: dict[str, Any]
    train: list[Row]
    validation: list[Row]
    test: list[Row]

    @property
    def task(self) -> dict[str, Any]:
        return dict(self.scenario["task"])


class Scores(NamedTuple):
    """Of one model."""

    validation: float
    test: float


def read(folder: Path) -> Pooled:
    """The rows that `compare` has dealt."""

    def rows(*patterns: str) -> list[Row]:
        files = [file for pattern in patterns for file in sorted(folder.glob(pattern))]
        return [json.loads(line) for file in files for line in file.read_bytes().splitlines()]

    scenario = tomllib.loads((folder / "scenario.toml").read_text(encoding="utf-8"))
    test = rows("test.jsonl") or rows("test/*.jsonl")
    return Pooled(folder, scenario, rows("train/*.jsonl"), rows("validation.jsonl"), test)


def accuracy(true: Sequence[str], predicted: Sequence[str]) -> float:
    """The share of right labels."""
    return float(np.mean(np.array(true) == np.array(predicted)))


def entity_f1(true: Sequence[str], predicted: Sequence[str]) -> float:
    """The F1 of whole entities in two rows of BIO tags, as CoNLL counts them."""

    def entities(tags: Sequence[str]) -> set[tuple[int, int, str]]:
        found, start, kind = set(), 0, ""
        for place, tag in enumerate([*tags, "O"]):
            if tag != f"I-{kind}":
                found.add((start, place, kind))
                start, kind = place, tag[2:]
        return {entity for entity in found if entity[2]}

    wanted, given = entities(true), entities(predicted)
    return 2 * len(wanted & given) / max(1, len(wanted) + len(given))


def _best_regression(
    pooled: Pooled,
    examples: Callable[[list[Row]], Examples],
    featurisers: Iterable[Any],
    score: Callable[[Sequence[str], Sequence[str]], float] = accuracy,
) -> Scores:
    """The scores of the logistic regression that is best on the validation rows."""
    train, validation, test = map(examples, (pooled.train, pooled.validation, pooled.test))
    tried = []
    for featuriser in featurisers:
        features = featuriser.fit_transform(train[0])
        for inverse_penalty in _INVERSE_PENALTIES:
            model = LogisticRegression(C=inverse_penalty, max_iter=1000).fit(features, train[1])
            predict = make_pipeline(featuriser, model).predict
            tried.append((score(validation[1], predict(validation[0])), predict))
    best, predict = max(tried, key=lambda each: each[0])
    return Scores(best, score(test[1], predict(test[0])))


def _labels(pooled: Pooled, rows: list[Row]) -> list[str]:
    return [str(row[pooled.task.get("label_column", "label")]) for row in rows]


def _texts(pooled: Pooled) -> tuple[str, float]:
    def examples(rows: list[Row]) -> Examples:
        return [row[pooled.task.get("text_column", "text")] for row in rows], _labels(pooled, rows)

    words, letters = {"sublinear_tf": True}, {"analyzer": "char_wb", "ngram_range": (2, 4), "min_df": 2}
    both = make_union(TfidfVectorizer(**words), TfidfVectorizer(**words, **letters))
    tried = {"TF-IDF": _best_regression(pooled, examples, [TfidfVectorizer(**words), both])}
    if pretrained := pooled.task.get("pretrained"):

        def embedded(rows: list[Row]) -> Examples:
            texts, labels = examples(rows)
            return embeddings(pretrained, texts), labels

        tried["the frozen network"] = _best_regression(pooled, embedded, [StandardScaler()])
    features = max(tried, key=lambda name: tried[name].validation)
    return f"scikit-learn on {features}", tried[features].test


def embeddings(pretrained: str, texts: list[str]) -> Any:
    """For each text, the mean over its tokens of the model's last layer."""
    import torch
    import transformers

    network = transformers.AutoModel.from_pretrained(pretrained)
    tokenizer = transformers.AutoTokenizer.from_pretrained(pretrained)
    means = np.empty((len(texts), network.config.hidden_size), np.float32)
    by_length = np.argsort([*map(len, texts)])  # so that batches need little padding
    for places in np.array_split(by_length, len(texts) // 64 + 1):
        batch = [texts[place] for place in places]
        inputs = tokenizer(batch, padding=True, truncation=True, max_length=128, return_tensors="pt")
        mask = inputs["attention_mask"].unsqueeze(-1)
        with torch.no_grad():
            means[places] = ((network(**inputs).last_hidden_state * mask).sum(1) / mask.sum(1)).numpy()
    return means


def _table(pooled: Pooled) -> tuple[str, float]:
    def value(cell: Any) -> Any:
        try:
            return float("nan" if cell in (None, "") else cell)
        except ValueError:
            return cell

    def examples(rows: list[Row]) -> Examples:
        label = pooled.task.get("label_column", "label")
        cells = [{name: value(cell) for name, cell in row.items() if name != label} for row in rows]
        return cells, _labels(pooled, rows)

    # A table's validation rows are often too few to tell penalties apart.
    penalties = {"logisticregression__C": _INVERSE_PENALTIES}
    steps = DictVectorizer(sparse=False), SimpleImputer(), StandardScaler(), LogisticRegression(max_iter=1000)
    model = GridSearchCV(make_pipeline(*steps), penalties, scoring="neg_log_loss")
    cells, labels = examples(pooled.test)
    return "scikit-learn on the columns", model.fit(*examples(pooled.train)).best_estimator_.score(
        cells, labels
    )


def _entities(pooled: Pooled) -> tuple[str, float]:
    def features(words: list[str], place: int) -> dict[str, str]:
        around = {step: words[place + step] for step in range(-2, 3) if 0 <= place + step < len(words)}
        lower = {f"word {step}": word.lower() for step, word in around.items()}
        capitals = {f"capital {step}": str(word[:1].isupper()) for step, word in around.items()}
        return lower | capitals | {"start": words[place][:3], "end": words[place][-3:]}

    def examples(rows: list[Row]) -> Examples:
        windows = [features(row["tokens"], place) for row in rows for place in range(len(row["tokens"]))]
        return windows, [tag for row in rows for tag in row["tags"]]

    return "scikit-learn on five words", _best_regression(
        pooled, examples, [DictVectorizer()], entity_f1
    ).test


def _pictures(pooled: Pooled) -> tuple[str, float]:
    import torch
    import transformers
    from PIL import Image, ImageOps

    task = pooled.task
    network, size = transformers.AutoModel.from_pretrained(task["pretrained"]), task.get("image_pixels", 224)
    mean, deviation = torch.tensor([0.485, 0.456, 0.406]), torch.tensor([0.229, 0.224, 0.225])  # ImageNet's

    def pixels(row: Row) -> Any:
        with Image.open(Path(task["pictures_folder"], row["path"])) as picture:
            return np.asarray(ImageOps.fit(picture.convert("RGB"), (size, size)))

    @torch.no_grad()
    def examples(rows: list[Row]) -> Examples:
        batches = torch.split(torch.from_numpy(np.stack([*map(pixels, rows)])), 64)
        scaled = (((batch / 255 - mean) / deviation).permute(0, 3, 1, 2) for batch in batches)
        outputs = torch.cat([network(batch).pooler_output.flatten(1) for batch in scaled])
        return outputs.numpy(), _labels(pooled, rows)

    return "scikit-learn on the frozen network", _best_regression(pooled, examples, [StandardScaler()]).test


def _chats(pooled: Pooled) -> tuple[str, float]:
    """It reads as many chats as all sites together. The chat template is that of the comparison's models."""
    import datasets
    import peft
    import transformers
    from trl.trainer.sft_config import SFTConfig
    from trl.trainer.sft_trainer import SFTTrainer

    task, training = pooled.task, pooled.scenario["training"]

    def chats(rows: list[Row]) -> Any:
        turns = {
            "prompt": ("user", task["prompt_column"]),
            "completion": ("assistant", task["completion_column"]),
        }
        return datasets.Dataset.from_dict(
            {
                turn: [[{"role": role, "content": row[column]}] for row in rows]
                for turn, (role, column) in turns.items()
            }
        )

    saved = next(pooled.folder.rglob("model/tokenizer_config.json")).parent
    with tempfile.TemporaryDirectory() as output:
        settings = SFTConfig(
            output,
            max_steps=training["num_steps"],
            per_device_train_batch_size=len(pooled.scenario["sites"]) * training.get("batch_size", 4),
            per_device_eval_batch_size=len(pooled.test),  # so the loss is a mean over all tokens
            learning_rate=training.get("learning_rate", 2e-4),
            warmup_steps=training.get("warmup_steps", 0),
            max_length=task["max_tokens"],
            bf16=False,
            gradient_checkpointing=False,
            save_strategy="no",
            report_to=[],
        )
        trainer = SFTTrainer(
            transformers.AutoModelForCausalLM.from_pretrained(task["pretrained"], dtype="float32"),
            settings,
            train_dataset=chats(pooled.train),
            eval_dataset=chats(pooled.test),
            processing_class=transformers.AutoTokenizer.from_pretrained(saved),
            peft_config=peft.LoraConfig(r=8, lora_alpha=16, target_modules="all-linear"),
        )
        trainer.train()
        return "a plain SFTTrainer", float(trainer.evaluate()["eval_loss"])


_BY_TASK = {
    "text-classification": _texts,
    "table": _table,
    "token-classification": _entities,
    "images": _pictures,
    "chat": _chats,
}


def baseline(folder: Path) -> dict[str, Any]:
    """The `name` of the baseline for the comparison in `folder`, and its `value` on all test rows."""
    pooled = read(folder)
    if pooled.task["name"] not in _BY_TASK:
        sys.exit(f"there is a baseline for {', '.join(_BY_TASK)}, but not for {pooled.task['name']}")
    if not pooled.test:
        sys.exit(f"{folder} has no test rows: let the comparison finish")
    name, value = _BY_TASK[pooled.task["name"]](pooled)
    return {"name": name, "value": round(value, 4)}


if __name__ == "__main__":
    if len(sys.argv) != 2 or not Path(sys.argv[1], "scenario.toml").is_file():
        sys.exit("name one folder that p2pcodistill compare has left: python -m simulations.baselines FOLDER")
    print(json.dumps(baseline(Path(sys.argv[1]))))
