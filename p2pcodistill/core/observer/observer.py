"""Distinguishes optimizer updates from other writes to a model's weights, and counts the updates. Averaging and the
global model use this, and so does the privacy rule that a published checkpoint needs four new updates. With only one, the
difference of two checkpoints would be the gradient of a single batch.

Rank 0 samples every weight tensor where an update begins, and where it ends:

                      an update begins at                  and ends at
    with an optimizer   its step, or its closure's gradient   the end of its step
    written by hand     the first gradient, or `loss`         the codistiller's `step`

Whatever changes in between is an update, however large it is. All other changes are *writes*. The library makes its own,
such as an averaging step, within the context `writing`. `history` decides which of the script's writes are *rollbacks*,
which restore earlier weights that lack other sites' updates.

An update has happened if an optimizer has made a step that its `GradScaler` has not skipped. In a loop without one, it
has happened if the weights have changed. Samples on a GPU are copied to the host every few steps, and classified once
they have arrived. So an ordinary step never synchronises.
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
from p2pcodistill.core.distributed.shards import is_sharded
from p2pcodistill.core.models.hooks import add_load_pre_hook
from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.core.models.updates import checksums
from p2pcodistill.core.observer import lookahead
from p2pcodistill.core.observer.optimizer_hooks import step_listeners
from p2pcodistill.core.observer.sampling import HostCopy, Values, WeightSample, WeightSampler
from p2pcodistill.core.observer.timeline import Observation, Timeline, WeightChangeCause
from p2pcodistill.errors import ConfigError

_TRANSFER_STEPS = 8
"""A copy to the host may have to queue behind a snapshot's, and training behind that copy."""
_MAX_SKIPPED_STEPS = 24
"""A `GradScaler` skips fewer in a row. After so many steps without its optimizer, a loop counts as written by hand, as
does one that replays a CUDA graph."""
_CHECKED_STEPS = 8
_MAX_OPTIMIZERS = 4
"""So many are sampled in a step. A script may have one for each weight."""


class _Sampled(NamedTuple):
    """An `Observation` whose numbers are still on their device."""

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
    """The end of a `step`. It `is_certain` to have had an update if an optimizer has made one that cannot have been
    skipped. A fused optimizer skips an update on the device if its flag in `overflows` is set. The `checksum` covers all
    weights."""

    step: int
    is_by_hand: bool
    is_certain: bool
    overflows: list[Tensor]
    checksum: list[Tensor]

    def tensors(self) -> list[Tensor]:
        return [*self.overflows, *self.checksum]


class _Written(NamedTuple):
    """The site has written to the weights, which now have this `checksum`."""

    checksum: list[Tensor]

    def tensors(self) -> list[Tensor]:
        return self.checksum


type _Entry = _Sampled | _StepEnded | _Written


class _Step:
    """What has been seen since the last `step`."""

    def __init__(self) -> None:
        self.depth = self.num_optimizers = (
            0  # the optimizers' steps that are under way, and all outermost ones
        )
        self.has_begun = self.is_certain = self.awaits_closure = False
        self.overflows: list[Tensor] = []
        self.gradient: Tensor | None = None


class UpdateObserver:
    """Watches `part`, the exchanged tensors of a model. Unless this rank `observes` and has a `part`, it only counts
    steps.

    Unless it `judges_writes`, it only counts updates. A checkpoint needs `min_updates` of them.
    """

    def __init__(
        self,
        part: ModelPart | None = None,
        *,
        observes: bool = False,
        judges_writes: bool = False,
        min_updates: int = 1,
    ) -> None:
        self._part, self._judges_writes, self._min_updates = part, judges_writes, min_updates
        self._timeline, self._lock = Timeline(judges_writes=judges_writes), threading.Lock()
        self._num_steps, self._step = 0, _Step()
        self._queued: list[_Entry] = []
        self._sent: deque[tuple[list[_Entry], HostCopy]] = deque()
        self._holds_weights: weakref.WeakKeyDictionary[Optimizer, tuple[int, bool]] = (
            weakref.WeakKeyDictionary()
        )
        self._had_gradient = self._has_counted_by_hand = False
        self._num_skipped = _MAX_SKIPPED_STEPS  # the last steps in a row that had no optimizer
        self._num_samples = 0
        self._has_loaded = False
        self._has_missed = False  # whether a step by hand has left the sample as it was
        self._checksum: bytes | None = None
        self._witness = ""  # the weight whose gradient is watched
        self._gradient_hook: RemovableHandle | None = None
        self._load_hook: RemovableHandle | None = None
        self._sampler = WeightSampler({}) if observes and part is not None else None
        self.before_load: Callable[[], None] = lambda: None
        """Called on every rank before the script loads a state into the model, if writes are judged."""
        self._find_weights()
        self._sample(WeightChangeCause.WRITE)
        self.rest()
        if self._sampler is not None:
            step_listeners().add(self)
        if judges_writes and part is not None:
            self._watch_loads(part.module)

    @property
    def _has_optimizer(self) -> bool:
        return self._num_skipped < _MAX_SKIPPED_STEPS

    def rest(self) -> None:
        """Drop all references to the weights' memory while no update follows, since the script may move or cast them."""
        if self._sampler is not None:
            self._sampler.release()

    def close(self) -> None:
        """Leave the model as it was. Safe to call twice."""
        step_listeners().discard(self)
        for hook in (self._gradient_hook, self._load_hook):
            if hook is not None:
                hook.remove()
        self._sampler = self._part = None

    # --- what it is told -------------------------------------------------------------------------------------------------

    def before_backward(self) -> None:
        """Note that the script is computing a training loss. If no optimizer or gradient has been seen, the update begins
        here."""
        if not (self._has_optimizer or self._had_gradient or is_capturing()):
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
        elif step.num_optimizers > _MAX_OPTIMIZERS or not self._judges_writes:
            self._sample(WeightChangeCause.OPTIMIZER, ends_update=True)
        self._num_steps += 1
        self._step, self._num_skipped = _Step(), 0 if step.num_optimizers else self._num_skipped + 1
        if (sampler := self._sampler) is None:
            return
        is_certain = step.is_certain or (is_by_hand and not sampler.weights)
        checksum = self._take_checksum() if is_by_hand else []
        self._queued.append(_StepEnded(self._num_steps, is_by_hand, is_certain, step.overflows, checksum))
        is_early = self._judges_writes and self._num_steps <= lookahead.WATCHED_STEPS
        if is_early or self._num_steps % _TRANSFER_STEPS == 0 or sampler.is_on_host:
            self._send()
        self._judge_arrived()
        if self._timeline.has_lookahead:
            raise ConfigError(lookahead.REFUSAL)

    @contextlib.contextmanager
    def writing(self, cause: WeightChangeCause = WeightChangeCause.SITE) -> Iterator[None]:
        """Within this context, it is not the script that changes the weights."""
        self._sample_writes()
        yield
        self._sample(cause)
        if self._sampler is not None:
            self._queued.append(_Written([] if self._has_optimizer else self._take_checksum()))

    def restart_count(self, num_updates: int = 0) -> None:
        """Reset the count of unsent updates to `num_updates`. The weights of a training checkpoint may contain some."""
        self._judge_all()
        self._timeline.count.forget_after(0)
        for _ in range(num_updates):
            self._timeline.count.add(self._num_steps + 1)

    # --- what it is asked, at rank 0 -------------------------------------------------------------------------------------

    def has_too_few_updates(self, num_steps: int) -> bool:
        """Whether the last `num_steps` steps had some updates, but too few to be sent. This only waits for a GPU if the host
        does not know of enough."""
        self._judge_arrived()
        first = self._num_steps - num_steps
        with self._lock:
            unread = itertools.chain(*(entries for entries, _ in self._sent), self._queued)
            num_known = self._timeline.count.after(first) + sum(
                isinstance(each, _StepEnded) and each.is_certain and each.step > first for each in unread
            )
        return max(1, num_known) < self._min_updates and 0 < self.num_updates(num_steps) < self._min_updates

    def num_updates(self, num_steps: int) -> int:
        """The updates of the last `num_steps` steps, up to `min_updates`. This waits for a GPU."""
        self._judge_all()
        return min(self._min_updates, self._timeline.count.after(self._num_steps - num_steps))

    def look(self, *, is_final: bool = False) -> None:
        """Sample what the script has written since its last update, because the weights are about to be sent. With
        `is_final`, no training follows, so any write is classified like a `load_state_dict`."""
        if self._judges_writes:
            self._has_loaded |= is_final
            self._sample_writes()
            self._send()

    def rollbacks(self, *, waits: bool) -> list[str]:
        """The tensors that are rolled back. Unless it `waits` for a GPU, the last few steps may be missing."""
        self._judge_all() if waits else self._judge_arrived()
        return [*self._timeline.rollbacks]

    def num_undone_steps(self) -> int | None:
        """The number of steps that the furthest known rollback has undone, or None if there is no rollback."""
        self._judge_arrived()
        return max(
            (self._num_steps - each.num_steps for each in self._timeline.rollbacks.values()), default=None
        )

    def forget_rollbacks(self, names: Collection[str]) -> None:
        """Forget the rollbacks of these tensors, which the caller has handled."""
        with self._lock:
            for name in names:
                self._timeline.rollbacks.pop(name, None)

    def rollback_check(self) -> Callable[[], bool]:
        """After `look`: a function for any thread, which waits for a GPU, and says whether any tensor is rolled back now."""
        copies, num_samples = [copy for _, copy in self._sent], self._num_samples

        def is_rolled_back() -> bool:
            for copy in copies:
                copy.wait()
            self._judge_arrived()
            with self._lock:
                return any(each.number <= num_samples for each in self._timeline.rollbacks.values())

        return is_rolled_back

    def is_overwritten(self) -> bool:
        """Whether the script has put other weights into the model since the last update. This waits for a GPU."""
        return (seen := self._peek()) is not None and self._timeline.would_replace(seen)

    def would_roll_back(self) -> bool:
        """Whether the model's present weights would count as a rollback, unless the script restores the trained ones.
        This waits for a GPU."""
        return (seen := self._peek()) is not None and self._timeline.would_roll_back(seen)

    def has_trained(self) -> bool:
        """Whether any update is known to have changed the weights. This waits for a GPU."""
        self._judge_all()
        return self._timeline.has_changed

    # --- hooks -----------------------------------------------------------------------------------------------------------

    def on_step(self, optimizer: Optimizer, *, is_done: bool, has_closure: bool) -> None:
        """See `StepListener`."""
        if not self._is_own(optimizer):
            return
        step = self._step
        step.depth += -1 if is_done else 1
        step.num_optimizers += step.depth == 1 and not is_done
        is_sampled = self._judges_writes and step.num_optimizers <= _MAX_OPTIMIZERS
        if is_done:
            if is_sampled:
                self._sample(WeightChangeCause.OPTIMIZER, ends_update=True)
                if self._num_steps < lookahead.WATCHED_STEPS and lookahead.has_slow_weights(optimizer):
                    self._timeline.has_lookahead = True
            step.awaits_closure = False
            return
        if step.depth == 1 and is_sampled:
            self._sample_writes()
            step.awaits_closure = has_closure
        step.has_begun = True
        self._timeline.has_own_optimizer |= not type(optimizer).__module__.startswith("torch.optim")
        if not any(
            isinstance(rate := group.get("lr"), Tensor) or rate != 0 for group in optimizer.param_groups
        ):
            return
        if isinstance(overflow := getattr(optimizer, "found_inf", None), Tensor):
            step.overflows.append(overflow.reshape(1).to(torch.float32, copy=True))
        elif step.depth == 1:
            step.is_certain = True

    def _is_own(self, optimizer: Optimizer) -> bool:
        groups = optimizer.param_groups
        num_groups, is_own = self._holds_weights.get(optimizer, (-1, False))
        if num_groups != len(groups) and self._sampler is not None:
            own = {*map(id, self._sampler.weights.values())}
            is_own = any(id(weight) in own for group in groups for weight in group["params"])
            self._holds_weights[optimizer] = len(groups), is_own
        return is_own

    def _on_gradient(self, name: str, gradient: Tensor | None) -> None:
        step, self._had_gradient = self._step, True
        if step.awaits_closure:
            step.awaits_closure = False
            self._sample_writes()
        elif not self._has_optimizer:
            self._begin_update()
        is_wanted = self._timeline.has_own_optimizer or not self._has_optimizer
        if is_wanted and self._num_steps < lookahead.WATCHED_STEPS and gradient is not None and self._sampler:
            numbers = self._sampler.take_like(name, gradient)
            step.gradient = numbers if step.gradient is None or numbers is None else step.gradient + numbers

    def note_load(self) -> None:
        """The script is about to load a state into the model."""
        self.before_load()
        self._has_loaded = True

    # --- samples ---------------------------------------------------------------------------------------------------------

    def _find_weights(self) -> None:
        """If the model is sharded, all ranks have to call this."""
        if (part := self._part) is None:
            return
        weights = {
            name: each for name, each in part.parameters().items() if part.names is None or name in part.names
        }
        if (sampler := self._sampler) is None:
            return
        known = [*map(id, sampler.weights.values())]
        sampler.watch(weights)
        if known != [*map(id, sampler.weights.values())]:
            self._holds_weights.clear()
            if self._judges_writes:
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
        name = self._witness = max(reversed(trained), key=sampler.layout.sizes.__getitem__)
        weight, observer = sampler.weights[name], weakref.ref(self)
        is_shard = is_sharded(weight)

        def hook(gradient: Tensor) -> None:
            if not is_capturing() and (alive := observer()) is not None:
                alive._on_gradient(name, None if is_shard else gradient)

        register = weight.register_post_accumulate_grad_hook if is_shard else weight.register_hook
        self._gradient_hook = register(unserializable_hook(hook))  # type: ignore[no-untyped-call]

    def _begin_update(self) -> None:
        if not self._step.has_begun and self._judges_writes:
            self._step.has_begun = True
            self._sample_writes()

    def _sample_writes(self, *, ends_update: bool = False) -> None:
        self._sample(
            WeightChangeCause.LOAD if self._has_loaded else WeightChangeCause.WRITE, ends_update=ends_update
        )

    def _take(self) -> WeightSample | None:
        if self._sampler is None or self._part is None:
            return None
        if self._has_loaded and not self._part.is_sharded:
            self._find_weights()  # loading may have assigned new parameters
        return self._sampler.take()

    def _sample(self, cause: WeightChangeCause, *, ends_update: bool = False) -> None:
        step = self._step
        if (sample := self._take()) is None:
            return
        self._has_loaded, gradient = False, None
        self._num_samples += 1
        if ends_update and step.gradient is not None and self._witness in sample.layout.sizes:
            gradient = sample.layout.places[sample.layout.names.index(self._witness)], step.gradient
        self._queued.append(_Sampled(cause, self._num_steps + ends_update, sample, gradient))

    def _take_checksum(self) -> list[Tensor]:
        """A checksum of all weights. After the first steps, it is only taken if the samples have ever missed an update."""
        is_needed = self._has_missed or self._num_steps <= _CHECKED_STEPS
        if not is_needed or self._sampler is None or not self._sampler.weights:
            return []
        return [checksums(self._sampler.shards())[1].sum().reshape(1).view(torch.float32)]

    def _peek(self) -> Observation | None:
        if (sample := self._take()) is None:
            return None
        copy = HostCopy(sample.parts)
        self._judge_all()
        copy.wait()
        cause = WeightChangeCause.LOAD if self._has_loaded else WeightChangeCause.WRITE
        return _Sampled(cause, self._num_steps, sample).read(iter(copy.read()))

    def _send(self) -> None:
        if entries := self._queued:
            copy = HostCopy([tensor for each in entries for tensor in each.tensors()])
            with self._lock:
                self._queued = []
                self._sent.append((entries, copy))

    def _judge_all(self) -> None:
        self._send()
        for _, copy in [*self._sent]:
            copy.wait()
        self._judge_arrived()

    def _judge_arrived(self) -> None:
        with self._lock:
            while self._sent and self._sent[0][1].has_arrived():
                entries, copy = self._sent.popleft()
                arrived = iter(copy.read())
                for each in entries:
                    if isinstance(each, _Sampled):
                        self._timeline.add(each.read(arrived))
                    elif isinstance(each, _Written):
                        self._checksum = next(arrived).tobytes() if each.checksum else None
                    else:
                        self._count(each, [*itertools.islice(arrived, len(each.tensors()))])

    def _count(self, ended: _StepEnded, numbers: Sequence[Values]) -> None:
        """A sparse update that is written by hand may miss all sampled numbers. So once a step seems to have had none,
        checksums of all weights decide."""
        timeline, before = self._timeline, self._checksum
        self._checksum = numbers[-1].tobytes() if ended.checksum else None
        if not ended.is_by_hand:
            has_happened = ended.is_certain or not all(each.any() for each in numbers)
            if self._has_counted_by_hand:  # those steps were skipped, and only had the script's writes
                timeline.count.forget_after(0)
        else:
            has_happened = ended.is_certain or timeline.has_changed_in(ended.step)
            self._has_missed |= not has_happened
            has_happened |= None not in (before, self._checksum) and before != self._checksum
        self._has_counted_by_hand = ended.is_by_hand and (has_happened or self._has_counted_by_hand)
        if has_happened and not timeline.is_undone_in(ended.step):
            timeline.count.add(ended.step)
