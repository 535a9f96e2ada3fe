"""What a model of `transformers` predicts at the labels of a batch, which is what a student and its teachers compare.

Models are observed while they are called, so it does not matter who calls them, and how the loss is computed.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple, cast

import torch
from torch import Tensor, nn
from torch.utils.hooks import RemovableHandle

from p2pcodistill.core.checkpoint.snapshot import unwrap
from p2pcodistill.core.losses.criterion import IGNORED_CLASS
from p2pcodistill.core.losses.head_logits import as_head_logits
from p2pcodistill.core.models.hooks import add_forward_hook
from p2pcodistill.core.models.sharding import has_shards
from p2pcodistill.core.strategies.distillation.teacher_batch import first_rows
from p2pcodistill.errors import ConfigError
from p2pcodistill.transformers.fused import has_plain_head, head_logits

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


class TeacherInputs(NamedTuple):
    """What a teacher is asked: the arguments of the student's call, and the positions to compare, or None for all.

    Positions count along all axes but that of the classes: `row_length` for each of the batch's `num_rows`. If the
    student `is_fused`, teachers need not compute their logits either.
    """

    arguments: tuple[Any, ...]
    keywords: dict[str, Any]
    positions_P: Tensor | None
    num_rows: int
    row_length: int = 1
    is_fused: bool = False

    def at_labels(self, logits_C: Tensor, labels: Tensor) -> tuple[Tensor, TeacherInputs, Tensor, int]:
        """The logits, the question and the labels at the positions that have a label, and how many these are.

        If there is none, they are those at the first position. Teachers run all the same: if they are sharded, the other
        ranks wait for this one.
        """
        found_P = (labels.flatten() != IGNORED_CLASS).nonzero().squeeze(1)
        positions_P = found_P if len(found_P) else found_P.new_zeros(1)
        question = self._replace(positions_P=positions_P, num_rows=len(labels), row_length=labels[0].numel())
        return select(logits_C, positions_P), question, labels.flatten()[positions_P], len(found_P)

    def take_share(self, share: float) -> tuple[TeacherInputs, int]:
        """The first `share` of the rows, or more if these have nothing to compare; and how many logits belong to them."""
        num_rows = num_compared = max(1, round(self.num_rows * share))
        positions_P = self.positions_P
        if positions_P is not None:
            num_rows = max(num_rows, int(positions_P[0]) // self.row_length + 1)
            positions_P = positions_P[positions_P < num_rows * self.row_length]
            num_compared = len(positions_P)
        arguments, keywords = first_rows((self.arguments, self.keywords), num_rows, of=self.num_rows)
        return self._replace(
            arguments=arguments, keywords=keywords, positions_P=positions_P, num_rows=num_rows
        ), num_compared


def select(logits_C: Tensor, positions_P: Tensor | None) -> Tensor:
    """The logits at these positions, one row each; all as they are without positions."""
    if positions_P is None:
        return logits_C
    logits_PC = logits_C.flatten(0, -2)
    return (
        logits_PC.index_select(0, positions_P)
        if as_head_logits(logits_PC) is None
        else logits_PC[positions_P]
    )


@contextlib.contextmanager
def observed(model: nn.Module) -> Iterator[list[Call]]:
    """The calls of `model` while this is open; in training, only those with gradients."""
    is_training = torch.is_grad_enabled()
    calls: list[Call] = []

    def note(_: nn.Module, arguments: tuple[Any, ...], keywords: dict[str, Any], output: Any) -> None:
        if torch.is_grad_enabled() or not is_training:
            calls.append(Call(arguments, keywords, output))

    with model.register_forward_hook(note, with_kwargs=True):
        yield calls


class LogitsRecorder:
    """A model in training whose predictions are compared.

    Some trainers replace the model's `forward` by one that computes the loss without logits (TRL, Liger). Then `keep_hidden`
    has to be called before training. The logits are then `HeadLogits` of what the model's body has returned. A model with
    another kind of head computes them whole, and has to run again for that if it is sharded.
    """

    def __init__(self, model: nn.Module) -> None:
        self._outermost, self._model = model, inner_model(model)
        self._is_prompted = getattr(
            getattr(unwrap(model), "active_peft_config", None), "is_prompt_learning", False
        )
        self._hidden: Any = None
        self._hook: RemovableHandle | None = None
        self.is_validating = False
        """Whether a call without gradients is going to be observed."""

    def keep_hidden(self) -> None:
        """Until `close`, remember what the model's body returns."""

        def keep(_: nn.Module, __: Any, output: Any) -> None:
            self._hidden = output if torch.is_grad_enabled() or self.is_validating else None

        self.close()
        self._hook = add_forward_hook(self._body, keep)

    def reopen(self) -> None:
        """For another training after `close`."""
        if self._hook is not None:
            self.keep_hidden()

    def close(self) -> None:
        """Leave the model as it was."""
        if self._hook is not None:
            self._hook.remove()

    def forget_hidden(self) -> None:
        """Free what the model's body has returned last."""
        self._hidden = None

    def has_logits(self, call: Call) -> bool:
        """Whether `observe` finds logits in this call."""
        return self._hidden is not None or (
            isinstance(call.output, Mapping) and isinstance(call.output.get("logits"), Tensor)
        )

    def observe(self, call: Call) -> tuple[Tensor, TeacherInputs]:
        """The student's logits in `call`, and what to ask teachers for theirs. Raises ConfigError if there are none."""
        keywords = {name: value for name, value in call.keywords.items() if name not in _FOR_THE_LOSS}
        if self._needs_labels(keywords) and "labels" in call.keywords:
            keywords["labels"] = call.keywords["labels"]
        logits = self._logits(call, keywords)
        return logits, TeacherInputs(
            call.arguments, keywords, None, len(logits), is_fused=as_head_logits(logits) is not None
        )

    def align(self, call: Call, logits_C: Tensor, labels: Tensor) -> Tensor | None:
        """The class of each position of the logits; None if `labels` are something else."""
        if labels.is_floating_point() or logits_C.ndim < 2 or logits_C.shape[-1] < 2:
            return None
        if "shift_labels" not in call.keywords and self._predicts_next_token(logits_C):
            labels = nn.functional.pad(labels[..., 1:], (0, 1), value=IGNORED_CLASS)
        if (
            self._is_prompted
            and logits_C.ndim == 3
            and labels.ndim == 2
            and labels.shape[1] < logits_C.shape[1]
        ):
            # Prompt tuning puts virtual tokens before the text.
            num_virtual = logits_C.shape[1] - labels.shape[1]
            labels = nn.functional.pad(labels, (num_virtual, 0), value=IGNORED_CLASS)
        return labels if labels.numel() * logits_C.shape[-1] == logits_C.numel() else None

    def _predicts_next_token(self, logits_C: Tensor) -> bool:
        """Whether labels are shifted. `loss_function` cannot tell: it is the causal one for any unknown name of a class."""
        model, config = self._model, getattr(self._model, "config", None)
        if (
            logits_C.ndim != 3
            or not hasattr(model, "can_generate")
            or getattr(config, "is_encoder_decoder", False)
        ):
            return False
        is_own_language_model = not head_of(model) and logits_C.shape[-1] == getattr(
            config, "vocab_size", None
        )
        return bool(model.can_generate()) or is_own_language_model  # type: ignore[operator]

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
                'with: let it return a dict with "loss" and "logits", or pass codistil a forward='
            )
        if has_plain_head(self._model):
            return cast("Tensor", head_logits(self._model, self._hidden))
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


def inner_model(model: nn.Module) -> nn.Module:
    """The model of `transformers` inside of DDP, `torch.compile` and PEFT."""
    model = unwrap(model)
    base: nn.Module = getattr(model, "get_base_model", lambda: model)()
    return base


def head_of(model: nn.Module) -> str:
    """The name of the class of transformers with a head that the model is or derives from; "" if there is none."""
    known = (
        kind
        for kind in type(inner_model(model)).__mro__
        if kind.__module__.startswith("transformers.models.")
    )
    return next((kind.__name__ for kind in known if "For" in kind.__name__ or "Head" in kind.__name__), "")


def depends_on(result: Tensor, source: Tensor) -> bool:
    """Whether a gradient would flow from `result` to `source`."""
    waiting: list[tuple[Any, int]] = [(result.grad_fn, result.output_nr)]
    seen = set()
    while waiting:
        function, index = edge = waiting.pop()
        if function is None or edge in seen:
            continue
        if function is source.grad_fn or getattr(function, "variable", None) is source:
            return True
        seen.add(edge)
        # FSDP2 passes all inputs of a layer through one function, which returns each as it is.
        is_passing = function.name().startswith("RegisterPostBackwardFunction")
        waiting.extend(function.next_functions[index : index + 1] if is_passing else function.next_functions)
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


@contextlib.contextmanager
def fit_to_copy(model: nn.Module) -> Iterator[None]:
    """Teachers are copied without a `forward` that a trainer has put on the model: TRL's computes no logits, and like that
    of accelerate, it is bound to this very model. The global model makes its teacher at any step."""
    replaced = {
        part: vars(part).pop("forward")
        for part in {unwrap(model), inner_model(model)}
        if "forward" in vars(part)
    }
    try:
        yield
    finally:
        for part, forward in replaced.items():
            part.forward = forward
