"""What an outsider would reach on the pooled rows of a comparison, without this package:

    python -m simulations.baselines runs/compare-20260101-120000

The folder is one that `p2pcodistill compare` has left for a classifier of texts. The baseline is a logistic regression of
scikit-learn, whose features and penalty are chosen on the validation rows. The line that is printed is the `baseline` of a
file in `simulations/results/`.
"""

from __future__ import annotations

import json
import sys
import tomllib
from pathlib import Path
from typing import Any

from sklearn.feature_extraction.text import TfidfVectorizer
from sklearn.linear_model import LogisticRegression
from sklearn.pipeline import make_pipeline, make_union

_INVERSE_PENALTIES = (0.01, 0.1, 1, 10, 100)


def baseline(folder: Path) -> dict[str, Any]:
    """The `name` of the baseline for the comparison in `folder`, and its `value`: the accuracy on all test rows."""
    task = tomllib.loads((folder / "scenario.toml").read_text(encoding="utf-8"))["task"]
    if task["name"] != "text-classification":
        sys.exit(f"there is only a baseline for text-classification, not for {task['name']}")

    def read(pattern: str) -> tuple[list[str], list[str]]:
        lines = (line for file in sorted(folder.glob(pattern)) for line in file.read_bytes().splitlines())
        rows = [*map(json.loads, lines)]
        texts = [row[task.get("text_column", "text")] for row in rows]
        return texts, [str(row[task.get("label_column", "label")]) for row in rows]

    (texts, labels), validation = read("train/*.jsonl"), read("validation.jsonl")
    test = read("test.jsonl" if (folder / "test.jsonl").exists() else "test/*.jsonl")
    if not test[0]:
        sys.exit(f"{folder} has no test rows: let the comparison finish")
    letters = TfidfVectorizer(sublinear_tf=True, analyzer="char_wb", ngram_range=(2, 4), min_df=2)
    models = []
    for featuriser in (
        TfidfVectorizer(sublinear_tf=True),
        make_union(TfidfVectorizer(sublinear_tf=True), letters),
    ):
        features = featuriser.fit_transform(texts)
        for inverse_penalty in _INVERSE_PENALTIES:
            regression = LogisticRegression(C=inverse_penalty, max_iter=1000).fit(features, labels)
            models.append(make_pipeline(featuriser, regression))
    best = max(models, key=lambda model: model.score(*validation))
    return {"name": "scikit-learn on TF-IDF", "value": round(best.score(*test), 4)}


if __name__ == "__main__":
    if len(sys.argv) != 2 or not Path(sys.argv[1], "scenario.toml").is_file():
        sys.exit("name one folder that p2pcodistill compare has left: python -m simulations.baselines FOLDER")
    print(json.dumps(baseline(Path(sys.argv[1]))))
