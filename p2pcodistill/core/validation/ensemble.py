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
"""The relative tolerance between two validation passes over the same examples, which may be batched differently."""


class UnusableError(Exception):
    """The validation cannot compare candidates. All ranks raise this together, with the reason."""


class _Prediction(NamedTuple):
    """A teacher's returned logits, and the tensors that it passed to loss functions during its forward pass
    (`scored`)."""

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
        self._probe: LabelLossProbe | None = None
        self.label_loss = math.nan
        """The student's default loss, if `student_loss` was called with `finds_label_loss` and could measure it."""
        self.temperatures: Sequence[float] = ()
        """The candidate temperatures for calibrating the student, if `student_loss` was called with `tempers`."""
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
        """The number of positions that the student predicted on this rank in the last validation."""
        return max(self._num_positions.values())

    def student_loss(self, expected: float | None, *, finds_label_loss: bool, tempers: bool) -> float:
        """Return the validation loss of the student alone. Raises UnusableError if the validation cannot evaluate
        mixtures, or if the loss differs from `expected`."""
        if self._bank.runner.carries_state:
            raise UnusableError("the model carries a state from batch to batch")
        probe = LabelLossProbe(self._outputs, self._num_classes, tempers=tempers)
        self._probe = probe if finds_label_loss or tempers else None
        try:
            loss = self.loss({})
        finally:
            self._probe = None
        if finds_label_loss:
            self.label_loss = probe.loss(self._ranks, loss)
        if tempers:
            self.temperatures = probe.temperatures(self._ranks)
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
        """Raise UnusableError if the validation only reads outputs that are not mixed. The test is whether inverting the
        logits leaves the loss unchanged."""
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
        # Compiled code around the student would ignore the patched `forward`, or would keep using it afterwards.
        with compiler_stance("force_eager"), self._patches, self._probe or contextlib.nullcontext():
            self._patch()
            loss = self._validate()
        if self._on_any_rank(self._has_mismatch):
            raise UnusableError("a teacher's outputs have another shape than the student's")
        return math.nan if loss is None or self._on_any_rank(self._is_broken) else loss

    def _on_any_rank(self, holds: Tensor | bool) -> bool:
        return self._ranks.min_max(int(holds))[1] > 0

    def _patch(self) -> None:
        for path, module in _entry_points(self._bank.student.module):
            if "forward" in vars(module):
                self._patches.callback(setattr, module, "forward", module.forward)
            else:
                self._patches.callback(delattr, module, "forward")
            patched = functools.partial(self._enter, path, module.forward)
            module.forward = functools.update_wrapper(patched, module.forward)

    def _enter(self, path: str, forward: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Handle one call of the patched `forward`. The patches are removed during the call, so that the student's
        compiled submodules and any replicas of it behave as usual."""
        self._patches.close()
        try:
            with compiler_stance("default"), preserving_graph_outputs(self._bank.device):
                return self._mixed_forward(path, forward, args, kwargs)
        finally:
            self._patch()

    def _mixed_forward(
        self, path: str, forward: Callable[..., Any], args: Any, kwargs: dict[str, Any]
    ) -> Any:
        # Teachers cannot continue from the student's KV cache.
        if any(not isinstance(kwargs.get(key), Tensor | bool | None) for key in CACHE_KEYS):
            return forward(*args, **kwargs)

        def call(function: Callable[..., Any]) -> Any:
            return function(*own_containers(args), **kwargs)

        self._num_calls += 1
        # All ranks of a sharded model have to make the same forward passes, so its predictions are not cached.
        key = None if self._bank.student.is_sharded else _fingerprint((self._num_calls, args, kwargs))
        theirs = [(self._of_teacher(name, path, call, key), odds) for name, odds in self._odds.items()]
        output = self._of_student(lambda: call(forward), theirs, key)
        logits = self._logits_in(output)
        if logits is None:
            return output
        if self._probe is not None:
            self._probe.note_returned(logits)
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

        # Disable inference mode: a teacher may cache tensors, and its next checkpoint could not overwrite inference
        # tensors.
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

        was_intercepted = self._intercepts_losses
        with self._before_loss(mix_scored):
            output = run()
        logits = self._logits_in(output)
        if all(leaf is None or leaf is logits for leaf in pytree.tree_leaves(output)):
            self._keep(None, key, output := pytree.tree_map(_own_copy, output))
            return output
        self._has_other_outputs = True
        return (
            self._of_student(run, theirs, key) if self._intercepts_losses and not was_intercepted else output
        )

    @property
    def _intercepts_losses(self) -> bool:
        """Whether calls of loss functions are intercepted. A `TorchFunctionMode` is slow and causes recompilations, so it
        is only used for a model that returns more than logits. The first such call shows whether the model computes a
        loss."""
        return self._computes_loss or (self._has_other_outputs and not self._has_predictions)

    def _before_loss(self, change: Callable[[Tensor], Tensor]) -> contextlib.AbstractContextManager[Any]:
        if self._intercepts_losses:
            return _BeforeLoss(self._functions, change)
        return contextlib.nullcontext() if self._probe is None else self._probe.paused()

    def _mix(self, outputs: OutputSpec, own: Tensor, theirs: list[tuple[Any, float]]) -> Tensor:
        if any(logits is None or logits.shape != own.shape for logits, _ in theirs):
            # Raising here would leave the other ranks of a sharded model in the middle of a forward pass.
            self._has_mismatch = True
            return own
        with self._mixing():
            mixed, is_broken = mix(outputs, own, theirs, temperature=self._temperature, change=self._change)
        self._has_predictions = True
        if theirs:
            self._is_broken = is_broken | self._is_broken
        return mixed

    def _logits_in(self, output: Any) -> Tensor | None:
        """Return the entry `logits` of the output, or else its first tensor with a suitable dtype and number of
        classes."""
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
    """Whether the script's `forward` changes the values that this teacher returns, rather than only selecting
    positions."""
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
            gaps = gaps - gaps[..., :1] if outputs.are_classes else gaps  # `log_softmax` only shifts them
            if (gaps.abs() < 1e-4).all(-1).any():
                return False
    return True


def _own_copy(logits: Tensor | None) -> Tensor | None:
    """Clone the logits, because the next call of a module that is compiled with CUDA graphs overwrites its outputs."""
    return None if logits is None else with_metadata_of(logits, strip_metadata(logits).clone())


def _without_copy(scored: Tensor, logits: Tensor | None) -> Tensor:
    """Return a view of `logits` if `scored` has the same values, and otherwise a clone of `scored`. Models often compute
    their loss from a float32 copy of their logits, which need not be cached as well."""
    if type(logits) is Tensor and type(scored) is Tensor and logits.numel() == scored.numel():
        same = logits.reshape(scored.shape)
        if torch.equal(scored.to(same.dtype), same):
            return same
    return scored.clone()


def _entry_points(model: nn.Module) -> Iterator[tuple[str, nn.Module]]:
    """Yield the model and the modules that it merely wraps, with their paths. A Lightning module, for example, may call
    `self.model` instead of itself."""
    path: list[str] = []
    while True:
        yield ".".join(path), model
        holders = [each for each in model.named_children() if next(each[1].parameters(), None) is not None]
        if len(holders) != 1 or [*model.parameters(recurse=False)]:
            return
        name, model = holders[0]
        path.append(name)


def _fingerprint(inputs: Any) -> Hashable:
    """Return a cache key for the inputs, or None if they hold objects that cannot be compared. This synchronises with the
    device."""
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
