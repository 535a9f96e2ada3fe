"""`head_membership`: how well a member can tell from the totals of a classifier's head whether the others hold a text.

    python -m benchmarks head_membership FOLDER [CACHE.pt]

FOLDER has train.csv of banking77, whose questions MiniLM embeds; that takes a minute and a half, unless CACHE has them. The
member has subtracted its own part. It knows a candidate's text and label, and has as many other rows of the same kind, from
which it learns what to expect of a stranger. It tries three tests, and each figure is that of the best:

- `products`: the candidate's leverage under the Gram matrix is lower than expected.
- `means`: the mean of its class is nearer to it than expected.
- `head`: its loss under the logistic regression is lower than expected.

The gradients on the way to that regression are not used, so a better attack may exist.
The other candidates are 3000 strangers.
"""

from __future__ import annotations

import csv
import functools
import sys
from pathlib import Path

import torch
from sklearn.metrics import roc_auc_score, roc_curve
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.figure import print_figure
from p2pcodistill.federated.sums.config import SumsConfig
from p2pcodistill.federated.sums.head import HeadExamples, fit_head
from p2pcodistill.federated.sums.last_layer import LastLayer
from p2pcodistill.simulation.lockstep_sums import sum_in_lockstep
from p2pcodistill.training.tasks.pretrained import load_network, load_tokenizer
from p2pcodistill.training.tasks.text_classification.network import PooledClassifier
from p2pcodistill.training.tasks.text_classification.task import classify
from p2pcodistill.training.tasks.tokenized import TokenizedTexts

BASE = "sentence-transformers/all-MiniLM-L6-v2"
MULTIPLES = (1, 2, 4, 8)
NUM_KNOWN, NUM_STRANGERS, NUM_VALIDATION = 3072, 3000, 500
FALSE_ALARMS = 0.01


def main(arguments: list[str]) -> None:
    """Print the figures for the others' rows at each multiple of the features."""
    if not arguments:
        print_figure("head_membership", None, "", why="it needs the folder of banking77", on="nothing")
        return
    torch.set_num_threads(1)
    features_ND, labels_N = embed(Path(arguments[0]), Path(arguments[1]) if arguments[1:] else None)
    order_N = torch.randperm(len(labels_N), generator=torch.Generator().manual_seed(0))
    sizes = [NUM_KNOWN, NUM_STRANGERS, NUM_VALIDATION]
    known, strangers, validation, rest = torch.split(order_N, [*sizes, len(order_N) - sum(sizes)])
    for multiple in MULTIPLES:
        held = rest[: multiple * features_ND.shape[1]]
        candidates = torch.cat([held, strangers])
        is_held_N = torch.arange(len(candidates)) < len(held)
        seen, expected = (
            evidence(features_ND, labels_N, rows, validation, candidates)
            for rows in (held, known[: len(held)])
        )
        aucs, found = {}, {}
        for test in seen:
            scores_N = seen[test] - expected[test]
            false_T, true_T, _ = roc_curve(is_held_N, scores_N)
            aucs[test] = round(float(roc_auc_score(is_held_N, scores_N)), 3)
            found[test] = round(float(true_T[false_T <= FALSE_ALARMS].max()), 3)
        print_figure(
            "head_membership",
            max(aucs.values()),
            "AUC of the best test",
            on=f"banking77, MiniLM, {len(held)} rows of the other members",
            case=f"{multiple} times",
            found=max(found.values()),
            means_auc=aucs["means"],
            aucs=aucs,
            found_by_test=found,
        )


def embed(folder: Path, cache: Path | None) -> tuple[Tensor, Tensor]:
    """What the head reads of each question, and its class."""
    with (folder / "train.csv").open(newline="", encoding="utf-8") as file:
        rows = list(csv.DictReader(file))
    classes = sorted({row["category"] for row in rows})
    labels_N = torch.tensor([classes.index(row["category"]) for row in rows])
    if cache is not None and cache.exists():
        return torch.load(cache, weights_only=True), labels_N
    model = PooledClassifier(load_network(BASE, "main", "AutoModel")[0], "mean", 1).eval()
    model.add_module("head", nn.Identity())
    texts = TokenizedTexts([row["text"] for row in rows], load_tokenizer(BASE, "main"), max_tokens=256)
    features_ND = classify(model, texts, torch.arange(len(rows)), torch.device("cpu"))
    if cache is not None:
        torch.save(features_ND, cache)
    return features_ND, labels_N


@torch.no_grad()
def evidence(
    features_ND: Tensor, labels_N: Tensor, rows: Tensor, validation: Tensor, candidates: Tensor
) -> dict[str, Tensor]:
    """For each test, how much the totals of these `rows` suggest each of the `candidates`."""
    rows_ND, asked_ND, num_classes = (
        features_ND[rows].double(),
        features_ND[candidates].double(),
        int(labels_N.max()) + 1,
    )
    gram_DD = rows_ND.T @ rows_ND + 1e-6 * torch.eye(rows_ND.shape[1])
    leverages_N = (torch.linalg.solve(gram_DD, asked_ND.T).T * asked_ND).sum(1)

    # In units of the spread of all rows, where the candidate's own share of a mean stands out most.
    centre_D = rows_ND.mean(0)
    spread_DD = features_ND.double().T.cov()
    spread_DD += 0.01 * spread_DD.diagonal().mean() * torch.eye(len(spread_DD))
    targets_NK = functional.one_hot(labels_N[rows], num_classes).double()
    means_KD = targets_NK.T @ (rows_ND - centre_D) / targets_NK.sum(0).clamp(min=1)[:, None]
    along_ND = torch.linalg.solve(spread_DD, (asked_ND - centre_D).T).T
    nearness_N = (along_ND * means_KD[labels_N[candidates]]).sum(1) / (along_ND * (asked_ND - centre_D)).sum(
        1
    )

    head = nn.Linear(features_ND.shape[1], num_classes)
    training, held_out = (
        HeadExamples(
            labels_N[part],
            functools.partial(lambda part, rows_B: head(features_ND[part[rows_B]]), part),
            1024,
        )
        for part in (rows, validation)
    )
    layer = LastLayer(head, lambda: head(features_ND[:1]))
    sum_in_lockstep({"others": (SumsConfig(), lambda sums: fit_head(sums, layer, training, held_out))})
    losses_N = functional.cross_entropy(
        head(features_ND[candidates]).double(), labels_N[candidates], reduction="none"
    )
    return {"products": -leverages_N.log(), "means": nearness_N, "head": -(losses_N + 1e-9).log()}


if __name__ == "__main__":
    main(sys.argv[1:])
