"""What a teacher costs, and what predictions on shared examples do, between students in one process.

- `teacher_memory`: all tensors that one more teacher of distilgpt2 with adapters of rank 8 adds, its reference included.
- `half_batch_step`: processor time of a small language model's step with a teacher on half of the batch, and without.
- `prediction_bytes`, `renewal_share`, `inverted_neighbour`: two small classifiers with 2000 shared examples.
"""

from __future__ import annotations

import gc
import statistics
import time
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.figure import print_figure
from p2pcodistill.assembly.config import CodistillationConfig
from p2pcodistill.assembly.config.tasks import LanguageModelConfig
from p2pcodistill.core.strategies.shared_examples import Shared, SharedPredictions
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.node_events import FramePublished
from p2pcodistill.federated.codistiller import Codistiller
from p2pcodistill.simulation.board import MemoryBoard
from p2pcodistill.training.tasks.language_model.task import make_language_model
from p2pcodistill.training.tasks.language_model.vocabulary import load_vocabulary
from p2pcodistill.training.tasks.pretrained import add_adapters, load_network

NUM_SHARED, NUM_FEATURES, NUM_LABELLED = 2000, 20, 200


def main() -> None:
    """Print the figures."""
    torch.set_num_threads(1)
    _print("teacher_memory", _teacher_memory(), "of the trained tensors", "distilgpt2, adapters of rank 8")
    for kind, num_layers in (("lstm", 1), ("transformer", 2)):
        ratios = _step_ratios(
            LanguageModelConfig(model=kind, num_layers=num_layers, hidden_size=128, window_tokens=32)
        )
        on = f"the built-in {kind}, {num_layers} x 128 units, 16 x 32 bytes a step"
        _print(
            "half_batch_step",
            ratios[0.5],
            "of a step without a teacher",
            on,
            case=kind,
            whole_batch=round(ratios[1.0], 3),
            forward_alone=round(ratios["forward"], 3),
        )
    renewal_shares = []
    for num_classes in (2, 10):
        on = f"{NUM_SHARED} shared examples, {num_classes} classes"
        site = _train_pair(num_classes, seed=0)
        first, *later = (event.num_bytes for event in site.events if isinstance(event, FramePublished))
        _print(
            "prediction_bytes",
            round(statistics.mean(later)),
            "bytes an exchange",
            on,
            case=f"{num_classes} classes",
            first=first,
            largest=max(later),
        )
        renewal_shares.append(site.renewal_s / site.total_s)
    _print("renewal_share", max(renewal_shares), "of the site's time", "the worse of 2 and 10 classes")
    losses = {
        neighbour: [_train_pair(2, seed, neighbour).held_out_loss() for seed in range(3)]
        for neighbour in ("none", "inverted", "honest")
    }
    worse = max(inverted - alone for inverted, alone in zip(losses["inverted"], losses["none"], strict=True))
    _print(
        "inverted_neighbour",
        worse,
        "held-out loss above a lone site's",
        "2 classes, three seeds",
        **losses,
    )


def _print(figure: str, value: float, unit: str, on: str, **details: Any) -> None:
    print_figure(figure, round(value, 3), unit, on=on, **details)


def _taught(
    model: nn.Module, teachers: Sequence[str], config: CodistillationConfig, **options: Any
) -> Codistiller:
    """A codistiller that has loaded the model's own weights as each of its `teachers`."""
    board = MemoryBoard()
    for name in teachers:
        Codistiller(model, config, exchange=board.exchange(name, []), teachers=[], **options).publish()
    schedule = [dict.fromkeys(teachers, 1.0)] if teachers else []
    exchange = board.exchange("student", teachers)
    codistiller = Codistiller(model, config, exchange=exchange, teachers=schedule, num_students=0, **options)
    for _ in range(3):
        codistiller.step()
    assert set(codistiller.teacher_versions) == set(teachers)
    return codistiller


def _teacher_memory() -> float:
    network, new = load_network("distilbert/distilgpt2", "main", "AutoModelForCausalLM")
    model = add_adapters(network, 8, new, "CAUSAL_LM")
    config = CodistillationConfig(burn_in_steps=0, averaging_share=0.5)
    held = []
    for teachers in (["a"], ["a", "b"]):
        codistiller = _taught(model, teachers, config, published="trained")
        gc.collect()
        storages = [found.untyped_storage() for found in gc.get_objects() if issubclass(type(found), Tensor)]
        held.append(sum({storage.data_ptr(): storage.nbytes() for storage in storages}.values()))
        del codistiller, storages
    return (held[1] - held[0]) / sum(own.nbytes for own in model.parameters() if own.requires_grad)


def _step_ratios(config: LanguageModelConfig) -> dict[float | str, float]:
    """By the share of each batch that the teacher runs on; under "forward", what a step would cost if half a batch only
    added the teacher's forward pass. The kinds of steps take turns.

    These are means over whole exchange intervals, each with a new version: not all steps cost the same.
    """
    model = make_language_model(config, load_vocabulary(None))
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.0)
    seconds: dict[float | str, float] = {}

    def forward(teacher: nn.Module, tokens: Tensor, state: Any) -> tuple[Tensor, None]:
        start_s = time.process_time()
        logits, _ = teacher(tokens, None)
        if len(tokens) < 16:
            seconds["forward"] += time.process_time() - start_s
        return logits, None

    board, settings = MemoryBoard(), CodistillationConfig(burn_in_steps=0)
    teacher = Codistiller(model, settings, exchange=board.exchange("a", []), teachers=[])
    codistillers = {
        share: Codistiller(
            model,
            CodistillationConfig(burn_in_steps=0, weight=1.0, teacher_batch_share=share or 1),
            exchange=board.exchange("student", ["a"] if share else []),
            teachers=[{"a": 1.0}] if share else [],
            num_students=0,
            forward=forward,
        )
        for share in (0.0, 0.5, 1.0)
    }
    for step in range(4 * settings.exchange_interval_steps):
        if step in (0, settings.exchange_interval_steps):  # the first interval only warms up
            seconds.update(dict.fromkeys([*codistillers, "forward"], 0.0))
        teacher.step()
        if step == 0:
            teacher.publish()
        inputs, targets = torch.randint(256, (2, 16, 32))
        for share, codistiller in codistillers.items():
            start_s = time.process_time()
            logits, _ = model(inputs, None)
            loss = functional.cross_entropy(logits.flatten(0, 1), targets.flatten())
            optimizer.zero_grad()
            (loss + codistiller.loss(logits, inputs, targets)).backward()
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            codistiller.step()
            seconds[share] += time.process_time() - start_s
    assert codistillers[0.5].last_distillation_loss is not None
    assert codistillers[0.5].teacher_versions["a"].step >= 3 * settings.exchange_interval_steps
    seconds["forward"] += seconds[0.0]
    return {kind: spent_s / seconds[0.0] for kind, spent_s in seconds.items()}


class _Classifier:
    """A site with noisy labels of its own. `tell` changes what it tells its neighbour of its predictions."""

    def __init__(
        self,
        name: str,
        teachers: list[str],
        board: MemoryBoard,
        truth: nn.Module,
        tell: Callable[[Tensor], Tensor],
    ) -> None:
        self._truth, self._inputs = truth, torch.randn(NUM_LABELLED, NUM_FEATURES)
        with torch.no_grad():
            probabilities = (8 * truth(self._inputs)).softmax(1)
        self._labels = torch.multinomial(probabilities, 1)[:, 0]
        self._model = nn.Sequential(
            nn.Linear(NUM_FEATURES, 64), nn.ReLU(), nn.Linear(64, probabilities.shape[1])
        )
        self._optimizer = torch.optim.Adam(self._model.parameters(), lr=1e-3)
        self._order = torch.Generator().manual_seed(0)
        self.events: list[Event] = []
        self.renewal_s = self.total_s = 0.0
        self._begun_s = time.process_time()

        def forward(model: nn.Module, inputs: Tensor, state: Any) -> tuple[Tensor, Any]:
            return model(inputs) if model.training else tell(model(inputs)), state

        examples = torch.randn(NUM_SHARED, NUM_FEATURES, generator=torch.Generator().manual_seed(1))
        self._codistiller = Codistiller(
            self._model,
            CodistillationConfig(burn_in_steps=100),
            exchange=board.exchange(name, teachers, on_event=self.events.append),
            teachers=[dict.fromkeys(teachers, 1.0)] if teachers else [],
            shared=(shared := SharedPredictions(self._model, Shared(examples), forward)),
            clock=lambda: self.total_s + time.process_time() - self._begun_s,
        )
        renew = shared.renew

        def timed(*arguments: Any) -> bool:
            start_s = time.process_time()
            is_renewed = renew(*arguments)
            self.renewal_s += time.process_time() - start_s
            return is_renewed

        shared.renew = timed

    def advance(self) -> None:
        self._begun_s = time.process_time()
        rows = torch.randint(NUM_LABELLED, (32,), generator=self._order)
        inputs, labels = self._inputs[rows], self._labels[rows]
        logits = self._model(inputs)
        self._optimizer.zero_grad()
        (functional.cross_entropy(logits, labels) + self._codistiller.loss(logits, inputs, labels)).backward()
        self._optimizer.step()
        self._codistiller.step()
        self.total_s += time.process_time() - self._begun_s

    @torch.no_grad()
    def held_out_loss(self) -> float:
        inputs = torch.randn(5000, NUM_FEATURES, generator=torch.Generator().manual_seed(2))
        return round(
            functional.cross_entropy(self._model(inputs), (8 * self._truth(inputs)).softmax(1)).item(), 4
        )


def _train_pair(num_classes: int, seed: int, neighbour: str = "honest") -> _Classifier:
    """The first of two sites after training. Its `neighbour` is honest, inverted or none."""
    torch.manual_seed(seed)
    truth, board = nn.Linear(NUM_FEATURES, num_classes), MemoryBoard()
    site = _Classifier("a", [] if neighbour == "none" else ["b"], board, truth, torch.positive)
    other = _Classifier("b", ["a"], board, truth, torch.neg if neighbour == "inverted" else torch.positive)
    for _ in range(600):
        site.advance()
        other.advance()
    return site


if __name__ == "__main__":
    main()
