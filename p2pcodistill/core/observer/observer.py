"""Distinguishes optimizer updates from other writes to a model's weights, and counts the updates. Averaging and the
global model use this, and so does the privacy rule that a published checkpoint needs four new updates. With only one, the
difference of two checkpoints would be the gradient of a single batch.

Rank 0 samples every weight tensor where an update begins, and where it ends:

                      an update begins at                  and ends at
    with an optimizer   its step, or its closure's gradient   the end of its step
    written by hand     the first gradient, or `loss`         the codistiller's `step`

Any change in between is an update, however large it is. All other changes are *writes*. The library makes its own, such
as an averaging step, inside the context `writing`. `history` decides which of the script's writes are *rollbacks*, which
restore earlier weights that lack other sites' updates.

A step counts as an update if an optimizer had gradients, and its `GradScaler` did not skip it. If no optimizer was called,
as in a hand-written loop or the replay of a CUDA graph, it counts if the weights have changed. Samples on a GPU are copied
to the host every few steps, and classified once they have arrived. So an ordinary step never synchronises.

The *trailing* updates are those since the last `step`. They only matter if the script calls `finish` next.
"""

from __future__ import annotations

import contextlib
import itertools
import threading
import weakref
from collections import deque
from collections.abc import Callable, Collection, Iterator, Sequence
from typing import NamedTuple

import torch
from torch import Tensor
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle, unserializable_hook

from p2pcodistill.core.distributed.devices import is_capturing
from p2pcodistill.core.distributed.shards import is_sharded, to_local
from p2pcodistill.core.models.hooks import add_load_pre_hook
from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.core.models.updates import checksums
from p2pcodistill.core.observer import lookahead
from p2pcodistill.core.observer.optimizer_hooks import step_listeners
from p2pcodistill.core.observer.sampling import HostCopy, Values, WeightSample, WeightSampler
from p2pcodistill.core.observer.timeline import Observation, Timeline, WeightChangeCause
from p2pcodistill.errors import ConfigError

_TRANSFER_STEPS = 8
"""The steps between two copies to the host. Such a copy may queue behind that of a snapshot, and then delays training."""
_MAX_SKIPPED_STEPS = 24
"""After this many steps without a call of its optimizer, a loop counts as hand-written. A `GradScaler` skips fewer."""
_CHECKED_STEPS = 8
"""A hand-written loop gets a checksum of all weights in its first steps, to test whether the samples detect its updates."""
_MAX_OPTIMIZERS = 4
"""At most this many optimizers are sampled in one update. A script may have one for each weight."""
_MAX_TRAILING_SAMPLES = 9
"""Enough to show the four updates that a checkpoint needs, even if some in between were skipped. Only then are the earlier
updates assumed to have changed the weights, too."""


class _PendingSample(NamedTuple):
    """An `Observation` whose values are still on their device."""

    cause: WeightChangeCause
    num_steps: int
    sample: WeightSample
    gradient: tuple[slice, Tensor] | None = None

    def tensors(self) -> list[Tensor]:
        return self.sample.parts if self.gradient is None else [*self.sample.parts, self.gradient[1]]

    def read(self, arrived: Iterator[Values]) -> Observation:
        sample = self.sample
        values_S = sample.join([*itertools.islice(arrived, len(sample.parts))])
        gradient = self.gradient and (self.gradient[0], next(arrived))
        return Observation(self.cause, self.num_steps, sample.layout, values_S, sample.rounding, gradient)


class _StepEnded(NamedTuple):
    """The end of a `step`. It `is_certain` to have had an update if the host already knows of one. Otherwise, each of the
    `skip_flags` shows on the device whether an optimizer's step was skipped. The `checksum` covers all weights."""

    step: int
    is_by_hand: bool
    has_optimizer_call: bool
    is_certain: bool
    skip_flags: list[Tensor]
    checksum: list[Tensor]

    def tensors(self) -> list[Tensor]:
        return [*self.skip_flags, *self.checksum]


class _LibraryWrite(NamedTuple):
    """The library has written to the weights, which now have this `checksum`."""

    checksum: list[Tensor]

    def tensors(self) -> list[Tensor]:
        return self.checksum


type _Entry = _PendingSample | _StepEnded | _LibraryWrite


class _StepState:
    """What has happened since the last `step`."""

    def __init__(self) -> None:
        self.depth = 0  # of nested optimizer steps, as in a wrapper
        self.num_optimizers = 0  # the outermost ones
        self.has_begun = self.awaits_closure = self.has_backward = self.has_load = False
        self.certain: set[int] = set()
        """The numbers of the updates that are known to have had gradients."""
        self.skip_flags: list[tuple[int, Tensor]] = []
        """For other optimizer steps: the number of the update, and a flag on the device that is set if it was skipped."""
        self.gradient: Tensor | None = None
        self.stepped: set[int] = set()
        """The optimizers of the current update, each by the id of its first weight. A repetition begins the next update."""
        self.num_updates = 0
        self.boundaries: deque[WeightSample] = deque(maxlen=_MAX_TRAILING_SAMPLES)
        """Samples from before the first update, and after each. The last update may still lack its sample."""
        self.around_load: list[WeightSample] = []
        """Samples from before and after the last load between two updates, if the timeline lacks them."""

    def num_with_gradients(self) -> int:
        """The updates in which an optimizer had gradients, and was not skipped. This waits for a GPU."""
        copy = HostCopy([flag for _, flag in self.skip_flags])
        copy.wait()
        flags = zip(self.skip_flags, copy.read(), strict=True)
        return len(self.certain | {number for (number, _), flag in flags if not flag.any()})


class UpdateObserver:
    """Observes `part`, the exchanged tensors of a model. Only a rank that `observes` takes samples.

    Unless it `detects_rollbacks`, it only counts updates. A checkpoint needs `min_updates` of them.
    """

    def __init__(
        self,
        part: ModelPart | None = None,
        *,
        observes: bool = False,
        detects_rollbacks: bool = False,
        min_updates: int = 1,
    ) -> None:
        self._part, self._detects_rollbacks, self._min_updates = part, detects_rollbacks, min_updates
        self._timeline, self._lock = Timeline(detects_rollbacks=detects_rollbacks), threading.Lock()
        self._num_steps, self._step = 0, _StepState()
        self._queued: list[_Entry] = []
        self._in_transfer: deque[tuple[list[_Entry], HostCopy]] = deque()
        self._first_weights: weakref.WeakKeyDictionary[Optimizer, tuple[int, int | None]] = (
            weakref.WeakKeyDictionary()
        )
        self._weight_ids: set[int] = set()
        self._had_gradient = self._has_counted_by_hand = False
        self._num_skipped = _MAX_SKIPPED_STEPS  # the last steps in a row that had no optimizer
        self._num_samples = 0
        self._has_loaded = False
        self._needs_checksums = False  # whether the samples may have missed a hand-written update
        self._checksum: bytes | None = None
        self._hooked_name = ""  # the weight whose gradient is watched
        self._gradient_hook: RemovableHandle | None = None
        self._load_hook: RemovableHandle | None = None
        self._sampler = WeightSampler({}) if observes and part is not None else None
        self.before_load: Callable[[], None] = lambda: None
        """Called on every rank before `load_state_dict` of the model, if rollbacks are detected."""
        self.after_optimizer: Callable[[bool], None] = lambda _: None
        """Likewise after an optimizer's step. The argument is whether it is not the first update since the last `step`."""
        self.note_update: Callable[[], None] = lambda: None
        """Called for the updates that `after_optimizer` misses: hand-written ones, and those of many optimizers."""
        self.had_several_updates = False
        """Whether the last `step` followed more than one update."""
        self._find_weights()
        self._sample(WeightChangeCause.WRITE)
        self.release()
        if self._sampler is not None or detects_rollbacks:
            step_listeners().add(self)
        if detects_rollbacks and part is not None:
            self._watch_loads(part.module)

    @property
    def _has_optimizer(self) -> bool:
        return self._num_skipped < _MAX_SKIPPED_STEPS

    def release(self) -> None:
        """Drop all references to the weights' memory while no update follows, since the script may move or cast them."""
        if self._sampler is not None:
            self._sampler.release()

    def close(self) -> None:
        """Remove all hooks from the model. Safe to call twice."""
        step_listeners().discard(self)
        for hook in (self._gradient_hook, self._load_hook):
            if hook is not None:
                hook.remove()
        self._sampler = self._part = None

    # --- notifications ---------------------------------------------------------------------------------------------------

    def before_backward(self) -> None:
        """Note that the script is computing a training loss. If no optimizer or gradient has been seen, the update begins
        here."""
        if not is_capturing():
            self._step.has_backward = True
            if not (self._has_optimizer or self._had_gradient):
                self._begin_update()

    def after_step(self) -> None:
        """On every rank, at the start of the codistiller's `step`.

        Raises:
            ConfigError: The script trains with Lookahead.
        """
        if not self._num_steps:
            self._find_weights()  # a script may have replaced them since `join`
        step = self._step
        is_by_hand = not (step.num_optimizers or self._has_optimizer)
        if is_by_hand:
            self._sample(
                WeightChangeCause.HAND_OR_LOAD if self._has_loaded else WeightChangeCause.HAND,
                ends_update=True,
            )
        elif not step.num_optimizers:
            self._sample_writes(ends_update=True)
        elif step.num_optimizers > _MAX_OPTIMIZERS or not self._detects_rollbacks:
            self._sample(WeightChangeCause.OPTIMIZER, ends_update=True)
        self._num_steps += 1
        self.had_several_updates = step.num_updates > 1
        self._step, self._num_skipped = _StepState(), 0 if step.num_optimizers else self._num_skipped + 1
        if (sampler := self._sampler) is None:
            return
        is_certain = bool(step.certain) or (is_by_hand and not sampler.weights)
        checksum, flags = self._take_checksum() if is_by_hand else [], [flag for _, flag in step.skip_flags]
        self._queued.append(
            _StepEnded(self._num_steps, is_by_hand, step.num_optimizers > 0, is_certain, flags, checksum)
        )
        is_early = self._detects_rollbacks and self._num_steps <= lookahead.WATCHED_STEPS
        if is_early or self._num_steps % _TRANSFER_STEPS == 0 or sampler.is_on_host:
            self._start_transfer()
        self._process_arrived()
        if self._timeline.has_lookahead:
            raise ConfigError(lookahead.REFUSAL)

    @contextlib.contextmanager
    def writing(self, cause: WeightChangeCause = WeightChangeCause.SITE) -> Iterator[None]:
        """Changes of the weights inside this context are the library's, and not the script's."""
        self._sample_writes()
        yield
        self._sample(cause)
        if cause is WeightChangeCause.REPLACEMENT:
            self._step = _StepState()
        if self._sampler is not None:
            self._queued.append(_LibraryWrite([] if self._has_optimizer else self._take_checksum()))

    def restart_count(self, num_updates: int = 0) -> None:
        """Reset the count of unsent updates to `num_updates`. The weights of a training checkpoint may contain some."""
        self._process_all()
        self._timeline.count.forget_after(0)
        for _ in range(num_updates):
            self._timeline.count.add(self._num_steps + 1)

    # --- queries, at rank 0 ----------------------------------------------------------------------------------------------

    def has_too_few_updates(self, num_steps: int) -> bool:
        """Whether the last `num_steps` steps had some updates, but too few to be sent. This only synchronises with a GPU if
        fewer than `min_updates` are already certain."""
        self._process_arrived()
        first = self._num_steps - num_steps
        with self._lock:
            unread = itertools.chain(*(entries for entries, _ in self._in_transfer), self._queued)
            num_known = self._timeline.count.after(first) + sum(
                isinstance(each, _StepEnded) and each.is_certain and each.step > first for each in unread
            )
        return max(1, num_known) < self._min_updates and 0 < self.num_updates(num_steps) < self._min_updates

    def num_updates(self, num_steps: int) -> int:
        """The updates of the last `num_steps` steps, up to `min_updates`. This waits for a GPU."""
        self._process_all()
        return min(self._min_updates, self._timeline.count.after(self._num_steps - num_steps))

    def end_trailing_updates(self) -> int:
        """At the end of training: record the updates since the last `step` as training, and return their number. This
        waits for a GPU."""
        step, self._step = self._step, _StepState()
        if not step.boundaries:
            return 0
        samples, is_by_hand = [*step.boundaries], not step.num_optimizers
        cause = WeightChangeCause.HAND if is_by_hand else WeightChangeCause.OPTIMIZER
        missing = [*zip((cause, WeightChangeCause.LOAD), step.around_load, strict=False)]
        if step.num_updates > 1 or step.num_optimizers > _MAX_OPTIMIZERS:  # the timeline may lack this sample
            missing.append((cause, samples[-1]))
        self._num_samples += len(missing)
        self._queued += [_PendingSample(each, self._num_steps + 1, sample) for each, sample in missing]
        # Without a sample at the end of the last update, any change since then is attributed to it.
        is_open = is_by_hand or len(step.stepped) > _MAX_OPTIMIZERS
        if is_open and not (self._has_loaded or self._has_earlier_weights()):
            samples[len(samples) - (not is_by_hand) :] = filter(None, [self._sample(cause, ends_update=True)])
        values = (each.to_host().tobytes() for each in samples)
        num_changes = sum(first != second for first, second in itertools.pairwise(values))
        if num_changes >= self._min_updates:
            num_changes += max(0, step.num_updates + 1 - len(samples))
        # Momentum and weight decay change the weights in a step without gradients, too.
        return num_changes if is_by_hand else min(num_changes, step.num_with_gradients())

    def _has_earlier_weights(self) -> bool:
        seen = self._observe_now()
        return seen is not None and (
            self._timeline.count.knows(seen.values_S) or self._timeline.would_roll_back(seen)
        )

    def before_sending(self, *, is_final: bool = False) -> None:
        """Sample what the script has written since its last update, because the weights are about to be sent. With
        `is_final`, no training follows, so any write is classified like a `load_state_dict`."""
        if self._detects_rollbacks:
            self._has_loaded |= is_final
            self._sample_writes()
            self._start_transfer()

    def rollbacks(self, *, waits: bool) -> list[str]:
        """The tensors that are rolled back. Unless it `waits` for a GPU, the last few steps may be missing."""
        self._process_all() if waits else self._process_arrived()
        return [*self._timeline.rollbacks]

    def num_undone_steps(self) -> int | None:
        """The number of steps that the furthest known rollback has undone, or None if there is no rollback."""
        self._process_arrived()
        return max(
            (self._num_steps - each.num_steps for each in self._timeline.rollbacks.values()), default=None
        )

    def forget_rollbacks(self, names: Collection[str]) -> None:
        """Forget the rollbacks of these tensors, which the caller has handled."""
        with self._lock:
            for name in names:
                self._timeline.rollbacks.pop(name, None)

    def rollback_check(self) -> Callable[[], bool]:
        """After `before_sending`: a function that waits for a GPU, on any thread, and returns whether there is a
        rollback."""
        copies, num_samples = [copy for _, copy in self._in_transfer], self._num_samples

        def is_rolled_back() -> bool:
            for copy in copies:
                copy.wait()
            self._process_arrived()
            with self._lock:
                return any(each.number <= num_samples for each in self._timeline.rollbacks.values())

        return is_rolled_back

    def is_overwritten(self, *, allows_rounding: bool = False) -> bool:
        """Whether the script has put other weights into the model since the last update. This waits for a GPU."""
        seen = self._observe_now()
        return seen is not None and self._timeline.would_replace(seen, allows_rounding=allows_rounding)

    def would_roll_back(self) -> bool:
        """Whether the model's present weights would count as a rollback, unless the script restores the trained ones.
        This waits for a GPU."""
        return (seen := self._observe_now()) is not None and self._timeline.would_roll_back(seen)

    def has_trained(self) -> bool:
        """Whether any update is known to have changed the weights. This waits for a GPU."""
        self._process_all()
        return self._timeline.has_changed

    # --- hooks -----------------------------------------------------------------------------------------------------------

    def on_step(self, optimizer: Optimizer, *, is_done: bool, has_closure: bool) -> None:
        """See `StepListener`."""
        if self._has_loaded and not self._num_steps and self._part is not None and not self._part.is_sharded:
            self._find_weights()  # loading may have assigned new parameters
        if (first_weight := self._first_weight(optimizer)) is None:
            return
        step = self._step
        if is_done:
            step.depth -= 1
            if has_closure:  # which has computed the gradients
                self._count_optimizer_step(optimizer)
            self._end_optimizer_step(optimizer)
            return
        step.depth += 1
        if step.depth == 1:
            self._begin_optimizer_step(first_weight, has_closure=has_closure)
        self._timeline.has_custom_optimizer |= not type(optimizer).__module__.startswith("torch.optim")
        if not has_closure:  # some optimizers clear the gradients in their step
            self._count_optimizer_step(optimizer)

    def _begin_optimizer_step(self, first_weight: int, *, has_closure: bool) -> None:
        step = self._step
        step.num_optimizers += 1
        step.has_begun = True
        if step.num_optimizers == 1:  # earlier gradients were no hand-written updates
            step.boundaries.clear()
            step.num_updates = 0
        if self._detects_rollbacks and step.num_optimizers <= _MAX_OPTIMIZERS:
            sample, step.awaits_closure = self._sample_writes(), has_closure
            if step.num_optimizers == 1 and sample is not None:
                step.boundaries.append(sample)
        elif step.has_load and step.boundaries and (sample := self._take()) is not None:
            step.around_load = [step.boundaries[-1], sample]
        step.has_load = False
        if first_weight in step.stepped or not step.stepped:
            step.stepped.clear()
            step.num_updates += 1
            step.boundaries.extend([*step.boundaries][-1:])  # a placeholder for the end of this update
        step.stepped.add(first_weight)

    def _end_optimizer_step(self, optimizer: Optimizer) -> None:
        step, sample = self._step, None
        step.awaits_closure = False
        step.has_backward &= step.depth > 0
        if not self._detects_rollbacks or len(step.stepped) > _MAX_OPTIMIZERS:
            self.note_update()
            return
        if step.num_optimizers <= _MAX_OPTIMIZERS:
            sample = self._sample(WeightChangeCause.OPTIMIZER, ends_update=True)
            if sample and self._num_steps < lookahead.WATCHED_STEPS and lookahead.has_slow_weights(optimizer):
                self._timeline.has_lookahead = True
        if step.boundaries and (sample := sample or self._take()) is not None:
            step.boundaries[-1] = sample
        self.after_optimizer(step.num_updates > 1)

    def _count_optimizer_step(self, optimizer: Optimizer) -> None:
        """A step is no update if it has no learning rate, no gradient other than zeros, or an overflow."""
        step, groups = self._step, optimizer.param_groups
        # Updates are only told apart if they may be trailing ones. Otherwise, the first one decides for the step.
        number = step.num_updates if self._detects_rollbacks else 0
        if self._sampler is None or number in step.certain:
            return
        if not any(isinstance(rate := group.get("lr"), Tensor) or rate != 0 for group in groups):
            return
        weights = (weight for group in groups for weight in reversed(group["params"]))
        gradients: Iterator[Tensor] = (to_local(each.grad) for each in weights if each.grad is not None)
        if (first := next(gradients, None)) is None:
            return
        if isinstance(overflow := getattr(optimizer, "found_inf", None), Tensor):
            step.skip_flags.append((number, overflow.reshape(1).to(torch.float32, copy=True)))
            return
        if step.depth > 1:
            return
        gradients = itertools.chain([first], gradients)
        if first.is_cpu:
            if any(not _is_dense(each) or each.any() for each in gradients):
                step.certain.add(number)
        elif step.has_backward:
            step.certain.add(number)
        elif dense := [each for each in gradients if _is_dense(each) and each.device == first.device]:
            # No backward pass was seen, so these may be the zeros of `zero_grad(set_to_none=False)`.
            norms = torch.stack([each.float() for each in torch._foreach_norm(dense, 1)])
            step.skip_flags.append((number, (norms.sum() == 0).reshape(1).float()))
        else:
            step.certain.add(number)

    def _first_weight(self, optimizer: Optimizer) -> int | None:
        """The id of the first observed weight that it updates. None for the optimizer of another model."""
        groups = optimizer.param_groups
        num_groups, first = self._first_weights.get(optimizer, (-1, None))
        if num_groups != len(groups):
            ids = (id(weight) for group in groups for weight in group["params"])
            first = next(filter(self._weight_ids.__contains__, ids), None)
            self._first_weights[optimizer] = len(groups), first
        return first

    def _on_gradient(self, name: str, gradient: Tensor | None) -> None:
        step, self._had_gradient = self._step, True
        step.has_backward = True
        if step.awaits_closure:
            step.awaits_closure = False
            self._sample_writes()
        elif not (self._has_optimizer or step.num_optimizers):
            step.num_updates += 1
            step.boundaries.extend(filter(None, [self._begin_update() or self._take()]))
            if not step.has_load:
                self.note_update()
        is_wanted = self._timeline.has_custom_optimizer or not self._has_optimizer
        if is_wanted and self._num_steps < lookahead.WATCHED_STEPS and gradient is not None and self._sampler:
            numbers = self._sampler.take_like(name, gradient)
            step.gradient = numbers if step.gradient is None or numbers is None else step.gradient + numbers

    def note_load(self) -> None:
        """The script is about to load a state into the model."""
        self.before_load()
        self._has_loaded = self._step.has_load = True

    # --- samples ---------------------------------------------------------------------------------------------------------

    def _find_weights(self) -> None:
        """If the model is sharded, all ranks have to call this."""
        if (part := self._part) is None:
            return
        weights = {
            name: each for name, each in part.parameters().items() if part.names is None or name in part.names
        }
        if (ids := {*map(id, weights.values())}) != self._weight_ids:
            self._weight_ids = ids
            self._first_weights.clear()
        if (sampler := self._sampler) is None:
            return
        known = [*map(id, sampler.weights.values())]
        sampler.watch(weights)
        if known != [*map(id, sampler.weights.values())] and self._detects_rollbacks:
            self._watch_gradient(sampler)

    def _watch_loads(self, module: torch.nn.Module) -> None:
        observer = weakref.ref(self)

        def hook(*_: object) -> None:
            if (alive := observer()) is not None:
                alive.note_load()

        with contextlib.suppress(RuntimeError):  # TorchScript takes no hooks
            self._load_hook = add_load_pre_hook(module, hook)

    def _watch_gradient(self, sampler: WeightSampler) -> None:
        """Hook the gradient of one weight near the output. FSDP2 only calls post-accumulation hooks, so a shard gets one."""
        if self._gradient_hook is not None:
            self._gradient_hook.remove()
        trained = [name for name, each in sampler.weights.items() if each.requires_grad]
        if not trained:
            return
        name = self._hooked_name = max(reversed(trained), key=sampler.layout.sizes.__getitem__)
        weight, observer = sampler.weights[name], weakref.ref(self)
        is_shard = is_sharded(weight)

        def hook(gradient: Tensor) -> None:
            if not is_capturing() and (alive := observer()) is not None:
                alive._on_gradient(name, None if is_shard else gradient)

        register = weight.register_post_accumulate_grad_hook if is_shard else weight.register_hook
        self._gradient_hook = register(unserializable_hook(hook))  # type: ignore[no-untyped-call]

    def _begin_update(self) -> WeightSample | None:
        if self._step.has_begun or not self._detects_rollbacks:
            return None
        self._step.has_begun = True
        return self._sample_writes()

    def _sample_writes(self, *, ends_update: bool = False) -> WeightSample | None:
        return self._sample(
            WeightChangeCause.LOAD if self._has_loaded else WeightChangeCause.WRITE, ends_update=ends_update
        )

    def _take(self) -> WeightSample | None:
        if self._sampler is None or self._part is None:
            return None
        if self._has_loaded and not self._part.is_sharded:
            self._find_weights()  # loading may have assigned new parameters
        return self._sampler.take()

    def _sample(self, cause: WeightChangeCause, *, ends_update: bool = False) -> WeightSample | None:
        step = self._step
        if (sample := self._take()) is None:
            return None
        self._has_loaded, gradient = False, None
        self._num_samples += 1
        if ends_update and step.gradient is not None and self._hooked_name in sample.layout.sizes:
            gradient = sample.layout.places[sample.layout.names.index(self._hooked_name)], step.gradient
        self._queued.append(_PendingSample(cause, self._num_steps + ends_update, sample, gradient))
        return sample

    def _take_checksum(self) -> list[Tensor]:
        """A checksum of all weights. After the first steps, it is only taken if the samples have ever missed an update."""
        is_needed = self._needs_checksums or self._num_steps <= _CHECKED_STEPS
        if not is_needed or self._sampler is None or not self._sampler.weights:
            return []
        return [checksums(self._sampler.shards())[1].sum().reshape(1).view(torch.float32)]

    def _observe_now(self) -> Observation | None:
        if (sample := self._take()) is None:
            return None
        self._process_all()
        cause = WeightChangeCause.LOAD if self._has_loaded else WeightChangeCause.WRITE
        return Observation(cause, self._num_steps, sample.layout, sample.to_host(), sample.rounding)

    def _start_transfer(self) -> None:
        if entries := self._queued:
            copy = HostCopy([tensor for each in entries for tensor in each.tensors()])
            with self._lock:
                self._queued = []
                self._in_transfer.append((entries, copy))

    def _process_all(self) -> None:
        self._start_transfer()
        for _, copy in [*self._in_transfer]:
            copy.wait()
        self._process_arrived()

    def _process_arrived(self) -> None:
        with self._lock:
            while self._in_transfer and self._in_transfer[0][1].has_arrived():
                entries, copy = self._in_transfer.popleft()
                arrived = iter(copy.read())
                for each in entries:
                    if isinstance(each, _PendingSample):
                        self._timeline.add(each.read(arrived))
                    elif isinstance(each, _LibraryWrite):
                        self._checksum = next(arrived).tobytes() if each.checksum else None
                    else:
                        self._count(each, [*itertools.islice(arrived, len(each.tensors()))])

    def _count(self, ended: _StepEnded, numbers: Sequence[Values]) -> None:
        """Count the step if it had an update. A sparse hand-written one may miss all sampled values, so once a step seems
        to have had none, checksums of all weights decide."""
        timeline, before = self._timeline, self._checksum
        self._checksum = numbers[-1].tobytes() if ended.checksum else None
        if not ended.is_by_hand:
            has_happened = ended.is_certain or not all(each.any() for each in numbers)
            has_happened |= not ended.has_optimizer_call and timeline.resembles_update_in(ended.step)
            if self._has_counted_by_hand:  # those steps were skipped, and only had the script's writes
                timeline.count.forget_after(0)
        else:
            has_happened = ended.is_certain or timeline.has_changed_in(ended.step)
            self._needs_checksums |= not has_happened
            has_happened |= None not in (before, self._checksum) and before != self._checksum
        self._has_counted_by_hand = ended.is_by_hand and (has_happened or self._has_counted_by_hand)
        if has_happened and not timeline.is_undone_in(ended.step):
            timeline.count.add(ended.step)


def _is_dense(gradient: Tensor) -> bool:
    return type(gradient) is Tensor and gradient.layout == torch.strided
