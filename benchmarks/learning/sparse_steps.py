"""`sparse_steps`: whether the defaults of sparse outer steps hold on other jobs than the one on which they were chosen.

    python -m benchmarks sparse_steps FOLDER [CASE ...]

The folder has `.txt` or `.txt.xz` files. Each case trains with dense steps every 30 updates, and with sparse ones every 10,
for 400 updates with one seed and one learning rate. The sites run the production code in virtual time, and their frames are
two updates late. The cases take one to three minutes of one core each:

`llama`: three sites train a Llama with a vocabulary of 4096 word pieces.
`mixtral`: three sites train a Mixtral with four experts on bytes.
`unlike`: one site has the texts, and the other the source of Python's standard library. The loss is the mean on both.
`unequal`: four sites have batches of 22, 6, 3 and 1.
"""

from __future__ import annotations

import itertools
import statistics
import sys
import sysconfig
import tempfile
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import numpy as np
import torch
from torch import nn
from torch.nn import functional

from benchmarks.figure import print_figure
from benchmarks.learning.outer_optimizer import RATE, STEP_S, Site
from benchmarks.learning.pretraining_job import (
    DENSITY,
    INTERVAL_STEPS,
    WIDTH,
    WINDOW_BYTES,
    Transformer,
    write_pieces,
)
from p2pcodistill.assembly.config import CodistillationConfig
from p2pcodistill.assembly.joining import Join
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.node_events import FramePublished
from p2pcodistill.core.topology.build import build_topology
from p2pcodistill.errors import UserError
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.federated.global_model.events import ContributionLeftOut
from p2pcodistill.simulation.copies import Copies
from p2pcodistill.simulation.link_shape import LinkShape

NUM_STEPS = 400
SPARSE_INTERVAL_STEPS = 10
_LATE_STEPS = 2
_NUM_WORD_PIECES = 4096
_TEXT_BYTES = 4_000_000
_HELD_OUT_TOKENS = 100_000


@dataclass(frozen=True)
class Case:
    """Each site has one of the `batch_sizes`, and they take the `corpora` in turn."""

    make_model: Callable[[], nn.Module]
    batch_sizes: Sequence[int]
    corpora: Sequence[np.ndarray]


def _hugging_face(architecture: str, **options: int) -> nn.Module:
    from transformers import AutoConfig, AutoModelForCausalLM

    sizes = {"hidden_size": WIDTH, "intermediate_size": 2 * WIDTH, "num_hidden_layers": 2}
    heads = {"num_attention_heads": 4, "num_key_value_heads": 4}
    return AutoModelForCausalLM.from_config(
        AutoConfig.for_model(architecture, use_cache=False, **sizes, **heads, **options)
    )


def _llama(text: np.ndarray) -> Case:
    from tokenizers import ByteLevelBPETokenizer

    lines = text.tobytes().decode(errors="ignore").splitlines(keepends=True)
    tokenizer = ByteLevelBPETokenizer()
    tokenizer.train_from_iterator(lines[: len(lines) // 2], _NUM_WORD_PIECES, show_progress=False)
    tokens = np.concatenate([line.ids for line in tokenizer.encode_batch(lines)])
    return Case(partial(_hugging_face, "llama", vocab_size=_NUM_WORD_PIECES), [4] * 3, [tokens])


def _mixtral(text: np.ndarray) -> Case:
    return Case(partial(_hugging_face, "mixtral", vocab_size=256, num_local_experts=4), [4] * 3, [text])


def _unlike(text: np.ndarray) -> Case:
    code = b"".join(path.read_bytes() for path in sorted(Path(sysconfig.get_path("stdlib")).glob("*.py")))
    return Case(Transformer, [8, 8], [text, np.frombuffer(code, np.uint8)])


def _unequal(text: np.ndarray) -> Case:
    return Case(Transformer, [22, 6, 3, 1], [text])


CASES = {"llama": _llama, "mixtral": _mixtral, "unlike": _unlike, "unequal": _unequal}


def _loss(model: nn.Module, tokens: np.ndarray, rng: np.random.Generator, batch_size: int) -> torch.Tensor:
    starts = rng.integers(0, len(tokens) - WINDOW_BYTES, (batch_size, 1))
    windows = torch.from_numpy(tokens[starts + np.arange(WINDOW_BYTES + 1)].astype(np.int64))
    output = model(windows[:, :-1])
    return functional.cross_entropy(getattr(output, "logits", output).flatten(0, 1), windows[:, 1:].flatten())


def run(case: Case, density: float | None, interval_steps: int) -> dict[str, float]:
    """The held-out loss, the bytes of a site's delta frames, and the intervals that guards have dropped."""
    names = [str(index) for index in range(len(case.batch_sizes))]
    models: list[nn.Module] = []
    events: list[Event] = []

    def launch(name: str, join: Join) -> Site:
        index = int(name)
        torch.manual_seed(0)
        models.append(model := case.make_model())
        optimizer = torch.optim.AdamW(model.parameters(), betas=(0.9, 0.99), weight_decay=0.05, fused=True)
        corpus = case.corpora[index % len(case.corpora)]
        tokens = np.array_split(corpus[:-_HELD_OUT_TOKENS], len(names))[index]
        next_loss = partial(_loss, model, tokens, np.random.default_rng(index), case.batch_sizes[index])
        step_tokens = case.batch_sizes[index] * WINDOW_BYTES
        return Site(
            join,
            model,
            optimizer,
            next_loss,
            rate=RATE,
            num_steps=NUM_STEPS,
            step_tokens=step_tokens,
            disk={},
        )

    link = LinkShape(latency_ms=1000 * _LATE_STEPS * STEP_S / 3)  # an announcement, a request and the chunks
    Copies(
        build_topology("full", names),
        launch,
        codistillation=CodistillationConfig(exchange_interval_steps=interval_steps),
        global_model=GlobalModelConfig(outer_optimizer="orthogonal", density=density),
        step_time_s=dict.fromkeys(names, STEP_S),
        shapes=dict.fromkeys(itertools.combinations(names, 2), (link, link)),
        on_event=lambda _time_s, _site, event: events.append(event),
    ).run()
    with torch.no_grad():
        losses = [
            float(_loss(models[0], corpus[-_HELD_OUT_TOKENS:], np.random.default_rng(seed), 32))
            for corpus in case.corpora
            for seed in range(32)
        ]
    deltas = [event for event in events if isinstance(event, FramePublished) and event.kind == "delta"]
    return {
        "loss": round(statistics.fmean(losses), 3),
        "bytes": sum(event.num_bytes for event in deltas) // len(names),
        "dropped": sum(isinstance(event, ContributionLeftOut) for event in events),
    }


def main(arguments: list[str]) -> None:
    """Measure the named cases, or all. Raises UserError for an unknown case or too little text."""
    if not arguments:
        print_figure("sparse_steps", None, "", why="it needs a folder of texts", on="nothing")
        return
    names = arguments[1:] or [*CASES]
    if unknown := [name for name in names if name not in CASES]:
        raise UserError(f"no case {unknown[0]!r}: choose from {', '.join(CASES)}")
    torch.set_num_threads(1)
    with tempfile.TemporaryDirectory() as temporary:
        digest = write_pieces(Path(arguments[0]), pieces := Path(temporary, "pieces.npy"))
        text = np.load(pieces).ravel()[:_TEXT_BYTES]
    for name in names:
        case = CASES[name](text)
        dense = run(case, None, INTERVAL_STEPS)
        sparse = run(case, DENSITY, SPARSE_INTERVAL_STEPS)
        print_figure(
            "sparse_steps",
            round(sparse["loss"] / dense["loss"], 3),
            "held-out loss, sparse / dense",
            on=f"the text {digest}, one seed, virtual time",
            case=name,
            bytes_ratio=round(sparse["bytes"] / dense["bytes"], 2),
            dense=dense,
            sparse=sparse,
        )


if __name__ == "__main__":
    try:
        main(sys.argv[1:])
    except UserError as error:
        sys.exit(str(error))
