"""Temporarily makes the student predict like an ensemble (*mixture*) of itself and its teachers, for validation code that
takes a single model.

The student's `forward` is replaced meanwhile, so it keeps its class, attributes and methods. Teachers are called with the
same arguments. If the model computes its own loss, the predictions are also mixed where they enter PyTorch's loss function.
"""

from __future__ import annotations

import contextlib
import functools
import math
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode
from torch.utils import _pytree as pytree

from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.losses.mixture import MAX_KEPT_BYTES, Change, mix, opposite
from p2pcodistill.core.losses.outputs import OutputSpec
from p2pcodistill.core.models.compilation import compiler_stance
from p2pcodistill.core.models.cuda_graphs import preserving_graph_outputs
from p2pcodistill.core.models.forward import own_containers
from p2pcodistill.core.models.subclasses import strip_metadata, with_metadata_of
from p2pcodistill.core.teachers.bank import TeacherBank
from p2pcodistill.core.teachers.generation import CACHE_KEYS
from p2pcodistill.core.validation.label_loss_probe import LOSS_FUNCTIONS, LabelLossProbe
from p2pcodistill.core.validation.predictions import count_positions

_NUM_COMPARED = 64
_SAME_DATA = 0.02
"""Two passes over the same rows may differ by this share of the loss, if the rows come in other batches."""


class UnusableError(Exception):
    """The validation cannot compare candidates. All ranks raise this together, with the reason."""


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
        self._change = torch.compiler.disable(change)  # type: ignore[no-untyped-call]

    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if function in self._functions:
            args = (self._change(args[0]), *args[1:])
        return function(*args, **(kwargs or {}))


class Ensemble:
    """Evaluates mixtures of the models of `bank` while none of them changes. All ranks request the same losses,
    `student_loss` first.

    Predictions are cached up to `MAX_KEPT_BYTES`, so that a model only runs once on repeated inputs. They are mixed in
    the context `mixing`.
    """

    def __init__(
        self,
        bank: TeacherBank,
        outputs: OutputSpec,
        num_classes: int | None,
        validate: Callable[[], float | None],
        ranks: Ranks,
        mixing: Callable[[], contextlib.AbstractContextManager[None]] = contextlib.nullcontext,
    ) -> None:
        self._validate, self._ranks, self._mixing = validate, ranks, mixing
        self._bank = bank
        self._outputs = outputs
        self._num_classes = num_classes
        self._functions = LOSS_FUNCTIONS[outputs.kind or "classes"]
        self._watch: LabelLossProbe | None = None
        self.label_loss = math.nan
        """The student's default loss, if `student_loss` was to find it and could."""
        self.temperatures: Sequence[float] = ()
        """Those at which the student may validate better, if `student_loss` was to temper it."""
        self._odds: Mapping[str, float] = {}
        self._temperature = 1.0
        self._num_positions = {"returned": 0, "scored": 0}
        self._change: Change | None = None
        self._kept: dict[Hashable, Any] = {}
        self._num_kept_bytes = 0
        self._num_calls = 0
        self._patches = contextlib.ExitStack()
        self._computes_loss = False
        self._has_predictions = self._has_other_outputs = self._has_mismatch = False
        self._is_broken: Tensor | bool = False

    @property
    def num_positions(self) -> int:
        """For how many the student has given predictions in the last call, on this rank."""
        return max(self._num_positions.values())

    def student_loss(self, expected: float | None, *, finds_label_loss: bool, tempers: bool) -> float:
        """That of the student alone. Raises UnusableError, also if it is not as `expected`."""
        if self._bank.runner.carries_state:
            raise UnusableError("the model carries a state from batch to batch")
        watch = LabelLossProbe(self._outputs, self._num_classes, tempers=tempers)
        self._watch = watch if finds_label_loss or tempers else None
        try:
            loss = self.loss({})
        finally:
            self._watch = None
        if finds_label_loss:
            self.label_loss = watch.loss(self._ranks, loss)
        if tempers:
            self.temperatures = watch.temperatures(self._ranks)
        if not self._on_any_rank(self._has_predictions):
            raise UnusableError("it gets no logits from a call of the model that it is given")
        if not math.isfinite(loss):
            raise UnusableError("it gives no finite loss")
        if expected is not None and not math.isclose(loss, expected, rel_tol=_SAME_DATA):
            raise UnusableError(
                f"it reads other data in each call: one model had {expected:.3g} and {loss:.3g}"
            )
        return loss

    def require_dependence(self, student_loss: float) -> None:
        """Raise UnusableError if the validation reads outputs that are not mixed: opposite logits change nothing."""
        if self._on_any_rank(self._has_other_outputs) and self.loss({}, change=opposite) == student_loss:
            raise UnusableError("it does not depend on the logits that the model returns")

    def loss(
        self, odds: Mapping[str, float], temperature: float = 1.0, *, change: Change | None = None
    ) -> float:
        """A `MixtureLoss`, with the student at this `temperature`. Raises UnusableError."""
        self._odds, self._temperature, self._change = odds, temperature, change
        self._num_positions = dict.fromkeys(self._num_positions, 0)
        self._num_calls = 0
        self._is_broken = False
        # Compiled code around the student would not notice a mixture, or would keep it.
        with compiler_stance("force_eager"), self._patches, self._watch or contextlib.nullcontext():
            self._patch()
            loss = self._validate()
        if self._on_any_rank(self._has_mismatch):
            raise UnusableError("a teacher's outputs have another shape than the student's")
        return math.nan if loss is None or self._on_any_rank(self._is_broken) else loss

    def _on_any_rank(self, holds: Tensor | bool) -> bool:
        return self._ranks.min_max(int(holds))[1] > 0

    def _patch(self) -> None:
        for path, module in _entrances(self._bank.student.module):
            if "forward" in vars(module):
                self._patches.callback(setattr, module, "forward", module.forward)
            else:
                self._patches.callback(delattr, module, "forward")
            answer = functools.partial(self._enter, path, module.forward)
            module.forward = functools.update_wrapper(answer, module.forward)

    def _enter(self, path: str, forward: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Within a call, the student is as ever: what it compiles stays fused, and what it replicates is its own."""
        self._patches.close()
        try:
            with compiler_stance("default"), preserving_graph_outputs(self._bank.device):
                return self._answer(path, forward, args, kwargs)
        finally:
            self._patch()

    def _answer(self, path: str, forward: Callable[..., Any], args: Any, kwargs: dict[str, Any]) -> Any:
        # Teachers cannot go on from the student's cache of keys and values.
        if any(not isinstance(kwargs.get(key), Tensor | bool | None) for key in CACHE_KEYS):
            return forward(*args, **kwargs)

        def call(function: Callable[..., Any]) -> Any:
            return function(*own_containers(args), **kwargs)

        self._num_calls += 1
        # All ranks of a sharded model have to make the same passes, whatever each could keep.
        key = None if self._bank.student.is_sharded else _fingerprint((self._num_calls, args, kwargs))
        theirs = [(self._of_teacher(name, path, call, key), odds) for name, odds in self._odds.items()]
        output = self._of_student(lambda: call(forward), theirs, key)
        logits = self._logits_in(output)
        if logits is None:
            return output
        if self._watch is not None:
            self._watch.note_returned(logits)
        self._num_positions["returned"] += count_positions(self._outputs, logits)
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
            logits = _own_copy(self._logits_in(output))
            scored[:] = (_without_copy(each, logits) for each in scored)
        prediction = _Prediction(logits, scored)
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
            outputs = OutputSpec(self._outputs.kind, min(1, logits.ndim - 1))
            self._num_positions["scored"] += count_positions(outputs, logits) if logits.ndim else 1
            return self._mix(outputs, logits, [(next(scored, None), odds) for scored, odds in waiting])

        was_watched = self._is_watching
        with self._before_loss(mix_scored):
            output = run()
        logits = self._logits_in(output)
        if all(leaf is None or leaf is logits for leaf in pytree.tree_leaves(output)):
            self._keep(None, key, output := pytree.tree_map(_own_copy, output))
            return output
        self._has_other_outputs = True
        return self._of_student(run, theirs, key) if self._is_watching and not was_watched else output

    @property
    def _is_watching(self) -> bool:
        """To watch all operations takes time, and compiled code needs further graphs for it. So it is only done for a
        model that returns more than logits, whose first call then shows whether it computes a loss."""
        return self._computes_loss or (self._has_other_outputs and not self._has_predictions)

    def _before_loss(self, change: Callable[[Tensor], Tensor]) -> contextlib.AbstractContextManager[Any]:
        if self._is_watching:
            return _BeforeLoss(self._functions, change)
        return contextlib.nullcontext() if self._watch is None else self._watch.paused()

    def _mix(self, outputs: OutputSpec, own: Tensor, theirs: list[tuple[Any, float]]) -> Tensor:
        if any(logits is None or logits.shape != own.shape for logits, _ in theirs):
            self._has_mismatch = True  # to raise here would leave sharded ranks in the middle of a pass
            return own
        with self._mixing():
            mixed, is_broken = mix(outputs, own, theirs, temperature=self._temperature, change=self._change)
        self._has_predictions = True
        if theirs:
            self._is_broken = is_broken | self._is_broken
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


@torch.no_grad()
def changes_outputs(bank: TeacherBank, name: str, inputs: Any, outputs: OutputSpec) -> bool:
    """Whether the script's `forward` does more than to pick positions from what this teacher returns."""
    returned: list[Any] = []
    with bank.teachers[name].part.module.register_forward_hook(lambda _, __, output: returned.append(output)):
        logits = bank.runner.dry_run(inputs, name)
    leaves = [
        each
        for each in map(strip_metadata, pytree.tree_leaves(returned))
        if type(each) is Tensor and each.is_floating_point()
    ]
    if type(logits) is not Tensor or not (logits.ndim and logits.numel() and leaves):
        return False
    width = logits.shape[outputs.class_axis] if logits.ndim > 1 else 1
    first = outputs.classes_last(logits)[(0,) * (logits.ndim - 1)][: min(width, _NUM_COMPARED)]
    for leaf in leaves:
        if leaf.untyped_storage() is logits.untyped_storage():
            return False
        for axis in (axis for axis, length in enumerate(leaf.shape) if length >= width):
            gaps = (leaf.movedim(axis, -1)[..., : len(first)].float() - first).nan_to_num()
            gaps = gaps - gaps[..., :1] if outputs.are_classes else gaps  # as by `log_softmax`
            if (gaps.abs() < 1e-4).all(-1).any():
                return False
    return True


def _own_copy(logits: Tensor | None) -> Tensor | None:
    """The next call of a module that is compiled with CUDA graphs overwrites the outputs of the last."""
    return None if logits is None else with_metadata_of(logits, strip_metadata(logits).clone())


def _without_copy(scored: Tensor, logits: Tensor | None) -> Tensor:
    """Models compute their loss from a copy of their logits in float32, which need not be kept. Others are cloned."""
    if type(logits) is Tensor and type(scored) is Tensor and logits.numel() == scored.numel():
        same = logits.reshape(scored.shape)
        if torch.equal(scored.to(same.dtype), same):
            return same
    return scored.clone()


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
    for leaf in map(strip_metadata, pytree.tree_leaves(inputs)):
        if isinstance(leaf, Tensor) and leaf.layout == torch.strided and not leaf.is_complex():
            factors = torch.arange(leaf.numel(), dtype=torch.float32, device=leaf.device).cos_()
            parts.append((leaf.shape, float((leaf.flatten() * factors).nansum())))
        elif isinstance(leaf, int | float | str | None):
            parts.append(leaf)
        else:
            return None
    return tuple(parts)
