"""What predictions on shared examples gain where two sites have two classes at 90/10 and 10/90.

Each site trains a linear head on a frozen BERT with 300 labelled texts. Both know 2000 others without their labels, and are
evaluated on what is left, in which the classes are equally frequent. For loss and for accuracy, each arm has the rate
that was best under a seed of its own. The texts are docstrings of the standard library: is a package about talking to other
programs?

For a table of your own with 1500 or more texts for each of the labels 0 and 1, such as the sentences of SST-2:

    python -m benchmarks skewed_labels train.tsv sentence
"""

from __future__ import annotations

import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.figure import print_figure
from p2pcodistill.assembly.config import CodistillationConfig
from p2pcodistill.assembly.config.tasks import TextClassificationConfig
from p2pcodistill.core.strategies.shared_examples import Shared, SharedPredictions
from p2pcodistill.federated.codistiller import Codistiller
from p2pcodistill.simulation.board import MemoryBoard
from p2pcodistill.training.data.docstrings import read_docstrings
from p2pcodistill.training.data.labelled_texts import LabelledTexts, read_labelled_texts
from p2pcodistill.training.tasks.pretrained import load_network, load_tokenizer
from p2pcodistill.training.tasks.tokenized import TokenizedTexts

BASE = "google/bert_uncased_L-2_H-128_A-2"
TALKING = "asyncio email xml multiprocessing mailbox http urllib xmlrpc wsgiref imaplib smtplib ftplib ipaddress ssl"
OTHERS = "tkinter importlib logging unittest turtle _pydecimal inspect typing pydoc"
NUM_COMMON, NUM_RARE, NUM_SHARED = 270, 30, 2000
NUM_STEPS, BATCH_SIZE, SHARED_BATCH_SIZE = 600, 32, 16
RATES = (1e-3, 3e-3, 1e-2, 3e-2, 1e-1)
SEEDS, SEARCH_SEED = (0, 1, 2), 7


@dataclass(frozen=True)
class Arm:
    """How the sites train. One that `is_corrected` lets the share of each class at the site explain a part of its labels."""

    is_pooled: bool = False
    is_taught: bool = False
    is_corrected: bool = False
    is_inverted: bool = False


def main(arguments: list[str]) -> None:
    """Print the figures."""
    torch.set_num_threads(1)
    texts = _read(*arguments)
    data = _features_of(texts.texts), torch.tensor(texts.labels)
    on = f"{Path(arguments[0]).name if arguments else 'docstrings'}, a head on {BASE}, three seeds"
    case = "table" if arguments else "docstrings"

    def measure(arm: Arm) -> tuple[float, Tensor]:
        """The best rate by loss; and for each seed and site, loss and accuracy at their best rates."""
        tried = torch.stack([_train(arm, *data, rate, SEARCH_SEED).mean(0) for rate in RATES])
        best = RATES[tried[:, 0].argmin()], RATES[tried[:, 1].argmax()]
        runs = {rate: torch.stack([_train(arm, *data, rate, seed) for seed in SEEDS]) for rate in set(best)}
        return best[0], torch.stack([runs[rate][..., column] for column, rate in enumerate(best)], -1)

    pooled = measure(Arm(is_pooled=True))[1].mean(1)
    for is_corrected in (False, True):
        rate, lone_sites = measure(Arm(is_corrected=is_corrected))
        alone, taught = lone_sites.mean(1), measure(Arm(is_taught=True, is_corrected=is_corrected))[1].mean(1)
        closed = (alone - taught) / (alone - pooled)
        for column, of in enumerate(("loss", "accuracy")):
            value = ((alone - taught).mean(0) / (alone - pooled).mean(0))[column]  # as in scenarios' claims
            spread = (closed[:, column].max() - closed[:, column].min()) / 2
            means = {"alone": alone, "predictions": taught, "pooled": pooled}
            print_figure(
                f"skewed_gap_{'corrected_' * is_corrected}{of}",
                round(float(value), 3),
                f"of the gap in {of} between lone sites and pooled data",
                on=on,
                case=case,
                spread=round(float(spread), 3),
                **{name: round(float(each[:, column].mean()), 3) for name, each in means.items()},
            )
        misled = Arm(is_taught=True, is_corrected=is_corrected, is_inverted=True)
        beside = torch.stack([_train(misled, *data, rate, seed) for seed in SEEDS])
        worse = round(float((beside - lone_sites)[:, 0, 0].max()), 3)
        name = f"skewed_inverted{'_corrected' * is_corrected}"
        print_figure(name, worse, "held-out loss above a lone site's", on=on, case=case)


def _read(path: str = "", text_column: str = "text") -> LabelledTexts:
    if not path:
        groups = [[text for text, _ in read_docstrings(packages.split())] for packages in (OTHERS, TALKING)]
        return LabelledTexts(groups[0] + groups[1], [0] * len(groups[0]) + [1] * len(groups[1]))
    config = TextClassificationConfig(
        name="text-classification", pretrained=BASE, classes=("0", "1"), text_column=text_column
    )
    return read_labelled_texts([Path(path)], config)


@torch.no_grad()
def _features_of(texts: list[str]) -> Tensor:
    """The mean over each text's tokens of what the base makes of them."""
    network = load_network(BASE, "main", "AutoModel")[0].eval()
    tokenized = TokenizedTexts(texts, load_tokenizer(BASE, "main"), max_tokens=32)
    means = []
    for rows in torch.arange(len(texts)).split(128):
        tokens_BT, mask_BT = tokenized.read(rows)
        hidden_BTH = network(input_ids=tokens_BT, attention_mask=mask_BT).last_hidden_state
        means.append((hidden_BTH * mask_BT[..., None]).sum(1) / mask_BT.sum(1, keepdim=True))
    return torch.cat(means)


def _split(labels: Tensor) -> tuple[list[Tensor], Tensor, Tensor]:
    """The rows of each site, the shared ones, and those to evaluate on."""
    order = torch.randperm(len(labels))
    num_each = int(labels.bincount().min())
    sizes = [NUM_COMMON, NUM_RARE, NUM_SHARED // 2]
    first, second = (
        order[labels[order] == label][:num_each].split([*sizes, num_each - sum(sizes)]) for label in (0, 1)
    )
    own = [torch.cat([first[0], second[1]]), torch.cat([first[1], second[0]])]
    return own, torch.cat([first[2], second[2]]), torch.cat([first[3], second[3]])


def _train(arm: Arm, features: Tensor, labels: Tensor, rate: float, seed: int) -> Tensor:
    """A row for each site: its held-out loss and accuracy. It is the second site that tells inverted predictions."""
    torch.manual_seed(seed)
    own, shared_rows, held_out = _split(labels)
    own = [torch.cat(own)] if arm.is_pooled else own
    heads = [nn.Linear(features.shape[1], 2) for _ in own]
    batches = [rows[torch.randint(len(rows), (NUM_STEPS, 2 * BATCH_SIZE // len(own)))] for rows in own]
    shares = [labels[rows].bincount().log() * arm.is_corrected for rows in own]
    optimizer = torch.optim.Adam(nn.ModuleList(heads).parameters(), fused=True)
    shared, board = Shared(features[shared_rows], batch_size=SHARED_BATCH_SIZE), MemoryBoard()
    codistillers = []
    for head, (name, teacher) in zip(heads, ("ab", "ba"), strict=False):
        teachers = [teacher] if arm.is_taught else []
        codistillers.append(
            Codistiller(
                head,
                CodistillationConfig(burn_in_steps=100, exchange_interval_steps=100),
                exchange=board.exchange(name, teachers) if teachers else None,
                teachers=[{teacher: 1.0}] if teachers else [],
                shared=SharedPredictions(
                    head, shared, _inverted if arm.is_inverted and name == "b" else None
                ),
                clock=lambda: 0.0,  # no exchange is left out, however fast the machine is
            )
        )
    for step in range(NUM_STEPS):
        optimizer.param_groups[0]["lr"] = rate * (1 - step / NUM_STEPS)
        optimizer.zero_grad()
        for head, rows, log_shares, codistiller in zip(heads, batches, shares, codistillers, strict=True):
            inputs, targets = features[rows[step]], labels[rows[step]]
            logits = head(inputs)
            loss = functional.cross_entropy(logits + log_shares, targets)
            (loss + codistiller.loss(logits, inputs, targets)).backward()
        optimizer.step()
        for codistiller in codistillers:
            codistiller.step()
    return torch.stack([_evaluate(head(features[held_out]).detach(), labels[held_out]) for head in heads])


def _inverted(head: nn.Module, inputs: Tensor, state: Any) -> tuple[Tensor, Any]:
    return head(inputs) if head.training else -head(inputs), state


def _evaluate(logits: Tensor, labels: Tensor) -> Tensor:
    return torch.stack(
        [functional.cross_entropy(logits, labels), (logits.argmax(1) == labels).float().mean()]
    )


if __name__ == "__main__":
    main(sys.argv[1:])
