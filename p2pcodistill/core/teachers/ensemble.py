"""Lets the student answer like a mixture of itself and its teachers, for code that only knows how to validate one model.

The student's `forward` is replaced meanwhile, so it keeps its class, attributes and methods. Teachers are called with the
same arguments. If the model computes its own loss, the predictions are also mixed where they enter PyTorch's loss function.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Hashable, Iterator, Mapping
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.overrides import TorchFunctionMode
from torch.utils import _pytree as pytree

from p2pcodistill.core.teachers.bank import TeacherBank, own_containers
from p2pcodistill.core.teachers.mixture import MAX_KEPT_BYTES, mix
from p2pcodistill.core.teachers.outputs import Outputs

_LOSS_FUNCTIONS: dict[str, tuple[Callable[..., Tensor], ...]] = {
    "classes": (functional.cross_entropy, functional.nll_loss),
    "multi-label": (functional.binary_cross_entropy_with_logits,),
    "numbers": (functional.mse_loss, functional.l1_loss, functional.smooth_l1_loss, functional.huber_loss),
}
_MAX_REVERSED_LOGIT = 50.0
"""A masked class must not make a validation's perplexity overflow."""


class _Prediction(NamedTuple):
    """What a teacher has returned, and what it has passed to loss functions on the way."""

    logits: Tensor | None
    scored: list[Tensor]


class _BeforeLoss(TorchFunctionMode):
    """Passes the first argument of each call of these loss `functions` through `change`."""

    def __init__(
        self, functions: tuple[Callable[..., Tensor], ...], change: Callable[[Tensor], Tensor]
    ) -> None:
        self._functions = functions
        self._change = change

    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if function in self._functions:
            args = (self._change(args[0]), *args[1:])
        return function(*args, **(kwargs or {}))


class Ensemble:
    """The models of `bank` while none of them changes. The first pass over the data has to be that of the student alone.

    Predictions are kept up to `MAX_KEPT_BYTES`, so that a model only runs once on inputs that come again.
    """

    def __init__(self, bank: TeacherBank, outputs: Outputs, num_classes: int | None) -> None:
        self._bank = bank
        self._outputs = outputs
        self._num_classes = num_classes
        self._functions = _LOSS_FUNCTIONS[outputs.kind or "classes"]
        self._odds: Mapping[str, float] = {}
        self._is_reversed = False
        self._kept: dict[Hashable, Any] = {}
        self._num_kept_bytes = 0
        self._num_calls = 0
        self._is_inside = False
        self._computes_loss = False
        self.has_predictions = False
        """Whether the student has been called, and has returned or scored something that can be mixed."""
        self.has_other_outputs = False
        """Whether it returns more than logits, so that a validation may have read what was not mixed."""
        self.has_mismatch = False
        """Whether a teacher's predictions had another shape than the student's."""
        self.is_broken: Tensor | bool = False
        """Whether a teacher's predictions were not finite in the last pass."""

    @contextlib.contextmanager
    def mixing(self, odds: Mapping[str, float], *, is_reversed: bool = False) -> Iterator[None]:
        """One pass, in which the student answers as the mixture with these `odds`, or says the opposite."""
        self._is_reversed = is_reversed
        self._odds = odds
        self._num_calls = 0
        self.is_broken = False
        with contextlib.ExitStack() as undo:
            for path, module in _entrances(self._bank.student.module):
                if "forward" in vars(module):
                    undo.callback(setattr, module, "forward", module.forward)
                else:
                    undo.callback(delattr, module, "forward")
                answer = functools.partial(self._answer, path, module.forward)
                module.forward = functools.update_wrapper(answer, module.forward)
            yield

    def _answer(self, path: str, forward: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        # Teachers cannot go on from the student's cache of keys and values.
        if self._is_inside or kwargs.get("past_key_values") is not None:
            return forward(*args, **kwargs)

        def call(function: Callable[..., Any]) -> Any:
            return function(*own_containers(args), **kwargs)

        self._num_calls += 1
        # All ranks of a sharded model have to make the same passes, whatever each could keep.
        key = None if self._bank.student.is_sharded else _fingerprint((self._num_calls, args, kwargs))
        theirs = [(self._of_teacher(name, path, call, key), odds) for name, odds in self._odds.items()]
        self._is_inside = True
        try:
            output = self._of_student(lambda: call(forward), theirs, key)
        finally:
            self._is_inside = False
        logits = self._logits_in(output)
        if logits is None:
            return output
        mixed = self._mix(self._outputs, logits, [(each.logits, odds) for each, odds in theirs])
        return pytree.tree_map(lambda leaf: mixed if leaf is logits else leaf, output)

    def _of_teacher(self, name: str, path: str, call: Callable[[Any], Any], key: Hashable) -> _Prediction:
        kept: _Prediction | None = self._kept.get((name, key))
        if kept is not None:
            return kept
        scored: list[Tensor] = []

        def note(logits: Tensor) -> Tensor:
            scored.append(logits)
            return logits

        # A teacher may cache tensors, and those from inference mode could not be overwritten by its next version.
        with torch.inference_mode(False), torch.no_grad(), self._before_loss(note):
            output = call(self._bank.teachers[name].module.get_submodule(path))
        prediction = _Prediction(self._logits_in(output), scored)
        self._keep(name, key, prediction)
        return prediction

    def _of_student(
        self, run: Callable[[], Any], theirs: list[tuple[_Prediction, float]], key: Hashable
    ) -> Any:
        if (None, key) in self._kept:
            return self._kept[None, key]
        waiting = [(iter(each.scored), odds) for each, odds in theirs]

        def mix_scored(logits: Tensor) -> Tensor:
            self._computes_loss = True
            outputs = Outputs(self._outputs.kind, min(1, logits.ndim - 1))
            return self._mix(outputs, logits, [(next(scored, None), odds) for scored, odds in waiting])

        with self._before_loss(mix_scored):
            output = run()
        logits = self._logits_in(output)
        if all(leaf is None or leaf is logits for leaf in pytree.tree_leaves(output)):
            self._keep(None, key, output)
        else:
            self.has_other_outputs = True
        return output

    def _before_loss(self, change: Callable[[Tensor], Tensor]) -> contextlib.AbstractContextManager[Any]:
        """To watch all operations takes time, so the first call shows whether that is needed."""
        if self._computes_loss or not self.has_predictions:
            return _BeforeLoss(self._functions, change)
        return contextlib.nullcontext()

    def _mix(self, outputs: Outputs, own: Tensor, theirs: list[tuple[Any, float]]) -> Tensor:
        if any(logits is None or logits.shape != own.shape for logits, _ in theirs):
            self.has_mismatch = True  # to raise here would leave sharded ranks in the middle of a pass
            return own
        mixed, is_broken = mix(outputs, own, theirs)
        self.has_predictions = True
        self.is_broken = is_broken | self.is_broken
        if self._is_reversed:
            return _reversed(outputs, mixed)
        return mixed

    def _logits_in(self, output: Any) -> Tensor | None:
        """The entry `logits`, or else the first tensor that could be them."""
        if isinstance(output, Mapping):
            output = output.get("logits", output)
        axis = self._outputs.class_axis
        for leaf in pytree.tree_leaves(output):
            is_float = isinstance(leaf, Tensor) and leaf.is_floating_point() and leaf.ndim > 0
            if is_float and (self._num_classes is None or leaf.shape[axis:][:1] == (self._num_classes,)):
                logits: Tensor = leaf
                return logits
        return None

    def _keep(self, name: str | None, key: Hashable, value: Any) -> None:
        num_bytes = sum(leaf.nbytes for leaf in pytree.tree_leaves(value) if leaf is not None)
        if key is not None and self._num_kept_bytes + num_bytes <= MAX_KEPT_BYTES:
            self._num_kept_bytes += num_bytes
            self._kept[name, key] = value


def _reversed(outputs: Outputs, logits: Tensor) -> Tensor:
    """The likeliest answer becomes the least likely. Log-probabilities stay such."""
    logits = -logits.clamp(-_MAX_REVERSED_LOGIT, _MAX_REVERSED_LOGIT)
    if outputs.are_classes:
        return logits.log_softmax(outputs.class_axis)
    return logits


def _entrances(model: nn.Module) -> Iterator[tuple[str, nn.Module]]:
    """The model, and what it only wraps: a Lightning module may call `self.model` instead of itself."""
    path: list[str] = []
    while True:
        yield ".".join(path), model
        holders = [each for each in model.named_children() if next(each[1].parameters(), None) is not None]
        if len(holders) != 1 or [*model.parameters(recurse=False)]:
            return
        name, model = holders[0]
        path.append(name)


def _fingerprint(inputs: Any) -> Hashable:
    """Equal for equal inputs; None if they hold objects that cannot be compared. This waits for the device."""
    parts: list[Hashable] = []
    for leaf in pytree.tree_leaves(inputs):
        if isinstance(leaf, Tensor) and leaf.layout == torch.strided and not leaf.is_complex():
            factors = torch.arange(leaf.numel(), dtype=torch.float32, device=leaf.device).cos_()
            parts.append((leaf.shape, float((leaf.flatten() * factors).nansum())))
        elif isinstance(leaf, int | float | str | None):
            parts.append(leaf)
        else:
            return None
    return tuple(parts)
