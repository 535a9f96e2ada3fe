"""Tells a jump back to earlier weights from training.

A pseudo-gradient is the weights less the global model. If a script loads its best epoch, that difference undoes all that
the members have learnt since. So a few of the weights are sampled after each update. The samples stay on the device until
an exchange, and are only read once the weights of that exchange have arrived.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import weakref
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Literal

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn
from torch.optim import LBFGS
from torch.utils.hooks import RemovableHandle

from p2pcodistill.core.distributed.shards import to_local
from p2pcodistill.core.group.host_memory import spare_bytes
from p2pcodistill.core.models.copying import on_host
from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.core.strategies.optimizers import Optimizers, watch_optimizers

_NUM_TENSORS, _NUM_NUMBERS = 6, 32
_NUM_RECENT = 16
_MIN_SIZE = 2.0
"""A jump is so many times as large as the largest of the recent updates."""
_MAX_MISS = 0.4
"""It ends within this share of the way to earlier weights. Lookahead, which goes half of the way, is training."""
_MAX_POINTS = 512
_MIN_ROUNDING = 1e-6
_COPY_SHARE = 0.25
"""Of the host's spare memory, for the weights that a script is about to replace."""

type Point = NDArray[np.float64]
type Kind = Literal["update", "solved", "written", "settled", "seen"]
"""A sample is of the weights after an update or after a solver's step, of those that the global model has written, of those
that a schedule-free optimizer has made of them, or of some that were elsewhere."""


class Trail:
    """The samples of where the weights have been."""

    def __init__(self) -> None:
        self._earlier: list[Point] = []
        self._since: list[
            Point
        ] = []  # since the last write; going back to these only undoes the site's own updates
        self._seen: list[Point] = []
        self._sizes: deque[float] = deque(maxlen=_NUM_RECENT)
        self._first_sizes: deque[float] = deque(maxlen=_NUM_RECENT)
        """Of the updates that followed a write. Where the sites' data differ, these are the largest, and each interval may
        take nearly the same path as the last."""

    def extend(self, kind: Kind, point: Point) -> bool:
        """Returns whether the weights have jumped back to get there."""
        if not np.isfinite(point).all():  # a matter for the guards
            return False
        if kind == "seen":
            self._seen = [*self._seen[-_NUM_RECENT:], point]
            return False
        is_first = len(self._since) == 1
        usual = max(self._first_sizes, default=0.0) if is_first else 0.0
        has_jumped = kind == "update" and self.is_jump(point, usual=usual)
        if kind == "written":
            self._earlier, self._since = _thinned([*self._earlier, *self._since]), []
        elif self._since and not has_jumped:
            self._sizes.append(float(np.linalg.norm(point - self._since[-1])))
            if is_first:
                self._first_sizes.append(self._sizes[-1])
        self._since.append(point)
        self._since = _thinned(self._since)
        return has_jumped

    def is_jump(
        self, point: Point, *, is_final: bool = False, rounding: float = 0.0, usual: float = 0.0
    ) -> bool:
        """Whether `point` lies back on the trail. If no update can explain it, as it `is_final`, it may lie anywhere, unless
        it is within the `rounding` of a cast. An update may be as large as a recent one, or as the `usual` size."""
        if not (self._since and self._sizes):
            return False
        last = self._since[-1]
        size = np.linalg.norm(point - last)
        if not size > _MIN_SIZE * max(usual, *self._sizes) + rounding * np.linalg.norm(last):
            return False
        own_miss = np.linalg.norm(np.stack(self._since) - point, axis=1).min()
        if is_final:
            return bool(own_miss > _MIN_SIZE * max(self._sizes))
        others_PS = np.stack([*self._earlier, *self._seen, last])
        misses_P, ways_P = (np.linalg.norm(others_PS - each, axis=1) for each in (point, last))
        return bool(((misses_P < _MAX_MISS * ways_P) & (misses_P < own_miss)).any())


def _thinned(points: list[Point]) -> list[Point]:
    """The older half loses every other point, so that gaps grow with their age."""
    while len(points) > _MAX_POINTS:
        points = [*points[: len(points) // 2 : 2], *points[len(points) // 2 :]]
    return points


class Jumps:
    """Watches this rank's trained weights of `part`, as one of `num_ranks`. A rank that `judges` keeps their trail."""

    def __init__(self, part: ModelPart, num_ranks: int, *, judges: bool) -> None:
        self._part, self._num_ranks, self._judges = part, num_ranks, judges
        self._trail = Trail()
        self._watched: dict[str, Tensor] | None = None
        self._shapes: dict[str, torch.Size] = {}
        self._places: dict[tuple[int, torch.device], Tensor] = {}
        self._pending: list[tuple[Kind, Tensor]] = []
        self._last: Tensor | None = None
        self._trained: dict[str, Tensor] = {}  # what `load_state_dict` has replaced since the last update
        self._hooks: list[RemovableHandle] = []
        self._stepped: Callable[[], Optimizers] | None = watch_optimizers(None)

    def note(self, kind: Kind) -> None:
        """Sample the weights as they are now, without waiting for their device."""
        if self._watched is None:
            self._watch()
        if kind == "update" and self._stepped is not None:
            stepped, self._stepped = self._stepped(), None
            self._watch_solvers(stepped)
        if (sample := self._sample(self._watched or {})) is None:
            return
        if self._judges:
            self._pending.append((kind, sample))
        if kind != "seen":
            self._last, self._trained = sample, {}

    def review(self) -> Callable[[], bool]:
        """Returns a function that says whether an update since the last review has begun with a jump. It waits for the
        updates that are queued by now, and has to be called before the next review."""
        pending, self._pending = self._pending, []
        if not pending:
            return lambda: False
        device = pending[-1][1].device
        samples_PS = torch.stack([sample.to(device) for _, sample in pending])
        arrived = None
        if samples_PS.is_cuda:
            samples_PS = samples_PS.to("cpu", non_blocking=True)
            arrived = torch.cuda.current_stream(device).record_event(torch.cuda.Event(blocking=True))  # type: ignore[no-untyped-call]

        def has_jumped() -> bool:
            if arrived is not None and not arrived.query():
                arrived.synchronize()
            points = samples_PS.numpy().astype(np.float64)
            return (
                sum(self._trail.extend(kind, point) for (kind, _), point in zip(pending, points, strict=True))
                > 0
            )

        return has_jumped

    def is_elsewhere(self, *, is_final: bool) -> bool:
        """After a review: whether the weights have jumped since the last update; see `Trail.is_jump`."""
        weights = self._present()
        if (sample := self._sample(weights)) is None:
            return False
        rounding = max(torch.finfo(each.dtype).eps for each in weights.values())
        return self._trail.is_jump(
            sample.cpu().numpy().astype(np.float64), is_final=is_final, rounding=rounding
        )

    def is_as_left(self) -> bool:
        """Whether the weights are those of the last sample, but for rounding."""
        weights = self._present()
        if (now := self._sample(weights)) is None or self._last is None:
            return False
        rounding = max(_MIN_ROUNDING, *(torch.finfo(each.dtype).eps for each in weights.values()))
        return bool(now.dist(self._last.to(now.device)) <= rounding * now.norm())

    @contextlib.contextmanager
    def as_trained(self) -> Iterator[None]:
        """Within this context, the model has the weights that `load_state_dict` has replaced since the last update."""
        if self._trained and self._is_unchanged():
            self._trained = {}
        self._swap()
        try:
            yield
        finally:
            self._swap()
            self._trained = {}

    def close(self) -> None:
        """Leave the model as it was."""
        while self._hooks:
            self._hooks.pop().remove()
        self._trained = {}

    def _swap(self) -> None:
        own = self._all() if self._trained else {}
        for name, copy in self._trained.items():
            if name in own and own[name].shape == copy.shape:
                self._trained[name] = own[name].to("cpu", copy=True)
                own[name].copy_(copy)

    def before_load(self, state: Mapping[str, Any], prefix: str) -> None:
        """The script loads this `state` into the model."""
        if self._trained or self._is_unchanged():
            given = {name: state.get(prefix + name) for name in self._watched or {}}
            if self._judges and (sample := self._sample(given)) is not None:
                self._pending.append(("seen", sample))  # it may be from before this launch
            own = {} if self._trained else self._all()
            if (
                own
                and self._num_ranks * sum(each.nbytes for each in own.values()) <= _COPY_SHARE * spare_bytes()
            ):
                self._trained = on_host(own)

    def _is_unchanged(self) -> bool:
        now, last = self._sample(self._present()), self._last
        return now is not None and last is not None and now.equal(last.to(now.device))

    # --- the tensors --------------------------------------------------------------------------------------------------

    def _watch(self) -> None:
        weights = self._weights()
        names = [name for name in weights if to_local(weights[name]).device == _first_device(weights)]
        chosen = np.linspace(0, len(names) - 1, min(len(names), _NUM_TENSORS)).round().astype(int)
        self._watched = {names[index]: weights[names[index]] for index in chosen}
        self._shapes = {name: to_local(each).shape for name, each in self._watched.items()}
        with contextlib.suppress(RuntimeError):  # TorchScript takes no hooks
            self._hooks.append(self._part.module.register_load_state_dict_pre_hook(_LoadHook(self)))  # type: ignore[no-untyped-call]

    def _watch_solvers(self, stepped: Optimizers) -> None:
        """One step of L-BFGS may lead back to the site's optimum. So only what happens between its steps is judged."""
        watched = {*map(id, (self._watched or {}).values())}
        for each in stepped.each:
            if isinstance(each, LBFGS) and not watched.isdisjoint(map(id, each.param_groups[0]["params"])):
                self._hooks.append(each.register_step_pre_hook(lambda *_: self.note("update")))
                self._hooks.append(each.register_step_post_hook(lambda *_: self.note("solved")))

    def _weights(self) -> dict[str, Tensor]:
        travelling = self._part.names
        return {
            name: each
            for name, each in self._part.parameters().items()
            if each.requires_grad and (travelling is None or name in travelling) and _is_readable(each)
        }

    def _present(self) -> dict[str, Tensor]:
        """The watched ones. Loading may have assigned new parameters, but one rank alone must not reshard a model."""
        own = self._part.parameters() if self._watched and not self._part.is_sharded else {}
        return {name: own.get(name, each) for name, each in (self._watched or {}).items()}

    def _all(self) -> dict[str, Tensor]:
        buffers = {name: each for name, each in self._part.module.named_buffers() if _is_readable(each)}
        return {name: to_local(each).detach() for name, each in (self._weights() | buffers).items()}

    @torch.no_grad()
    def _sample(self, tensors: Mapping[str, Any]) -> Tensor | None:
        """None unless all of the `tensors` are like the watched ones."""
        numbers = []
        for name, each in tensors.items():
            if not (isinstance(each, Tensor) and _is_readable(each)):
                return None
            if (local := to_local(each)).shape != self._shapes[name]:
                return None
            if (key := (local.numel(), local.device)) not in self._places:
                self._places[key] = torch.arange(0, key[0], key[0] // _NUM_NUMBERS | 1, device=local.device)
            numbers.append(local.take(self._places[key]))
        return torch.cat([each.to(numbers[0].device) for each in numbers]).float() if numbers else None


def _is_readable(tensor: Tensor) -> bool:
    local = to_local(tensor)
    is_plain = type(local) in (Tensor, nn.Parameter) and local.layout == torch.strided and not local.is_meta
    return is_plain and local.is_floating_point() and local.itemsize > 1 and local.numel() > 0


def _first_device(weights: Mapping[str, Tensor]) -> torch.device:
    return to_local(next(iter(weights.values()))).device


class _LoadHook:
    """In a copy or a pickle of the model, it does nothing, and needs no p2pcodistill."""

    def __init__(self, jumps: Jumps) -> None:
        self._jumps = weakref.ref(jumps)

    def __call__(self, _module: nn.Module, state: Mapping[str, Any], prefix: str, *_: object) -> None:
        if (jumps := self._jumps()) is not None:
            jumps.before_load(state, prefix)

    def __reduce__(self) -> tuple[Any, Sequence[Any]]:
        return functools.partial, (itertools.chain,)
