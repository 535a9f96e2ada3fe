"""What a model of `transformers` predicts at the labels of a batch, which is what a student and its teachers compare.

Models are observed while they are called, so it does not matter who calls them, and how the loss is computed.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from transformers.loss.loss_utils import ForCausalLMLoss

from p2pcodistill.checkpoint.snapshot import unwrap
from p2pcodistill.errors import ConfigError
from p2pcodistill.strategies.distillation import first_rows
from p2pcodistill.teachers.bank import State
from p2pcodistill.teachers.criterion import IGNORED_CLASS
from p2pcodistill.teachers.sharding import has_shards

_FOR_THE_LOSS = (
    "labels",
    "shift_labels",
    "num_items_in_batch",
    "return_loss",
    "fused_lm_head",
    "router_aux_loss_coef",
)
"""Arguments of models that only concern the loss (the last two are TRL's)."""


class Call(NamedTuple):
    """One call of a model: its arguments, and what it returned."""

    arguments: tuple[Any, ...]
    keywords: dict[str, Any]
    output: Any


class Question(NamedTuple):
    """What a teacher is asked: the arguments of the student's call, and the positions to compare, or None for all.

    Positions count along all axes but that of the classes: `row_length` for each of the batch's `num_rows`.
    """

    arguments: tuple[Any, ...]
    keywords: dict[str, Any]
    positions_P: Tensor | None
    num_rows: int
    row_length: int = 1

    def take_share(self, share: float) -> tuple[Question, int]:
        """The first `share` of the rows, or more if these have nothing to compare; and how many logits belong to them."""
        num_rows = num_compared = max(1, round(self.num_rows * share))
        positions_P = self.positions_P
        if positions_P is not None:
            num_rows = max(num_rows, int(positions_P[0]) // self.row_length + 1)
            positions_P = positions_P[positions_P < num_rows * self.row_length]
            num_compared = len(positions_P)
        arguments, keywords = first_rows((self.arguments, self.keywords), num_rows, of=self.num_rows)
        return Question(arguments, keywords, positions_P, num_rows, self.row_length), num_compared


def answer(model: nn.Module, question: Question, state: State) -> tuple[Tensor, State]:
    """The `Forward` of teachers: the model's logits at the positions in question."""
    output = model(*question.arguments, **question.keywords)
    return select(output["logits"], question.positions_P), None


def select(logits_C: Tensor, positions_P: Tensor | None) -> Tensor:
    """The logits at these positions, one row each; all as they are without positions."""
    return logits_C if positions_P is None else logits_C.flatten(0, -2).index_select(0, positions_P)


@contextlib.contextmanager
def observed(model: nn.Module) -> Iterator[list[Call]]:
    """The calls of `model` with gradients while this is open."""
    calls: list[Call] = []

    def note(_: nn.Module, arguments: tuple[Any, ...], keywords: dict[str, Any], output: Any) -> None:
        if torch.is_grad_enabled():
            calls.append(Call(arguments, keywords, output))

    hook = model.register_forward_hook(note, with_kwargs=True)
    try:
        yield calls
    finally:
        hook.remove()


class Student:
    """A model in training whose predictions are compared.

    Some trainers replace the model's `forward` by one that computes the loss without logits (TRL, Liger). Then `keep_hidden`
    has to be called before training. The logits are computed from what the model's body has returned, so this costs little.
    Only a sharded model has to run again: its weights are not at hand once its call has ended.
    """

    def __init__(self, model: nn.Module) -> None:
        self._outermost, self._model = model, own_model(model)
        config = getattr(self._model, "config", None)
        self._shifts_labels = getattr(self._model, "loss_function", None) is ForCausalLMLoss and not getattr(
            config, "is_encoder_decoder", False
        )
        self._hidden: Any = None

    def keep_hidden(self) -> None:
        """From now on, remember what the model's body returns."""

        def keep(_: nn.Module, __: Any, output: Any) -> None:
            self._hidden = output if torch.is_grad_enabled() else None

        self._body.register_forward_hook(keep)

    def forget_hidden(self) -> None:
        """Free what the model's body has returned last."""
        self._hidden = None

    def compare(self, call: Call, labels: Tensor) -> tuple[Tensor, Question, Tensor]:
        """The student's logits in `call`, what to ask teachers, and the labels, all at the positions that have a label;
        if none has, at the first.

        Raises ConfigError if the logits cannot be matched with the labels.
        """
        keywords = {name: value for name, value in call.keywords.items() if name not in _FOR_THE_LOSS}
        if self._needs_labels(keywords):
            keywords["labels"] = call.keywords["labels"]
        logits_C = self._logits(call, keywords)
        if labels.is_floating_point():
            return logits_C, Question(call.arguments, keywords, None, len(labels)), labels
        if self._shifts_labels and "shift_labels" not in call.keywords:
            labels = nn.functional.pad(labels[..., 1:], (0, 1), value=IGNORED_CLASS)
        if logits_C.ndim == 3 and labels.ndim == 2 and labels.shape[1] < logits_C.shape[1]:
            # Prompt tuning puts virtual tokens before the text.
            num_virtual = logits_C.shape[1] - labels.shape[1]
            labels = nn.functional.pad(labels, (num_virtual, 0), value=IGNORED_CLASS)
        if labels.numel() * logits_C.shape[-1] != logits_C.numel():
            raise ConfigError(
                f"cannot tell which logits (of the shape {tuple(logits_C.shape)}) belong to which labels (of the shape "
                f"{tuple(labels.shape)}): add codistillation to a training loop of your own instead"
            )
        positions_P = (labels.flatten() != IGNORED_CLASS).nonzero().squeeze(1)
        if not len(
            positions_P
        ):  # teachers run all the same: if they are sharded, the other ranks wait for this one
            positions_P = positions_P.new_zeros(1)
        question = Question(call.arguments, keywords, positions_P, len(labels), labels[0].numel())
        return select(logits_C, positions_P), question, labels.flatten()[positions_P]

    def _needs_labels(self, keywords: Mapping[str, Any]) -> bool:
        """Whether the decoder's inputs are made from the labels."""
        config = getattr(self._model, "config", None)
        return getattr(config, "is_encoder_decoder", False) and "decoder_input_ids" not in keywords

    def _logits(self, call: Call, keywords: dict[str, Any]) -> Tensor:
        output = call.output
        logits = output.get("logits") if isinstance(output, Mapping) else None
        if isinstance(logits, Tensor):
            return logits
        if self._hidden is None:
            raise ConfigError(
                f"the model returns a {type(output).__name__} without logits, which its teachers' predictions are compared "
                'with: let it return a dict with "loss" and "logits"'
            )
        if has_shards(self._outermost):
            again: Tensor = self._outermost(*call.arguments, **keywords)["logits"]
            return again
        with _answering(self._model, self._body, self._hidden):
            computed: Tensor = type(self._model).forward(self._model, *call.arguments, **keywords)["logits"]
        return computed

    @property
    def _body(self) -> nn.Module:
        body: nn.Module = self._model.get_submodule(str(self._model.base_model_prefix))
        return body


def own_model(model: nn.Module) -> nn.Module:
    """The model of `transformers` inside of DDP, `torch.compile` and PEFT."""
    model = unwrap(model)
    base: nn.Module = getattr(model, "get_base_model", lambda: model)()
    return base


def depends_on(result: Tensor, leaf: Tensor) -> bool:
    """Whether a gradient would flow from `result` to `leaf`."""
    waiting, seen = [result.grad_fn], set()
    while waiting:
        function = waiting.pop()
        if function is None or function in seen:
            continue
        if getattr(function, "variable", None) is leaf:
            return True
        seen.add(function)
        waiting.extend(before for before, _ in function.next_functions)
    return False


class _Echo(nn.Module):
    """Returns the same for any input."""

    def __init__(self, output: Any) -> None:
        super().__init__()
        self._output = output

    def forward(self, *_: Any, **__: Any) -> Any:
        return self._output


@contextlib.contextmanager
def _answering(model: nn.Module, part: nn.Module, output: Any) -> Iterator[None]:
    """Let `part` of the model return `output`, without computing it again."""
    (name,) = (name for name, child in model.named_children() if child is part)
    model._modules[name] = _Echo(output)
    try:
        yield
    finally:
        model._modules[name] = part
