"""Decides, tensor by tensor, whether a script's direct write to the weights is a rollback: a return to weights that lack
other sites' updates.

The written values are compared with samples of earlier weights. Samples from before the site last merged those updates
into the model are *old*, and the later ones *current*. A write is *routine* if a similar one comes in almost every step.

    a write that                        is a rollback if it
    is routine, such as renormalising   restores an old sample exactly, and undoes more than one update
    may be a hand-written update        restores an old sample exactly
    comes from `load_state_dict`        restores one exactly, or ends nearest to an old one or to the first current one
    is of any other kind                restores one exactly, or ends clearly nearer to an old one than to a current one

Values that a write sets to zero or to a common bound do not count, so pruning and clamping are no rollbacks. Nor is
rescaling. In shape suffixes, P counts samples, T tensors, and S the values of a sample.
"""

from __future__ import annotations

import bisect
import itertools
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from p2pcodistill.core.observer.sampling import Mask, SampleLayout, Values

MIN_NUMBERS = 8
"""With fewer, a write could end near an old sample by chance."""
_CLEARLY_NEARER, _CONVERGED = 0.7, 1e-5
_MAX_ROUTINE_STEPS, _MAX_ROUTINE_GROWTH = 2, 4.0
"""A write is routine if the tensor had one of about its size within so many steps."""
_MAX_UNDONE = 1.5
"""If all sites keep some rows frozen by restoring them in every step, the site's write has moved these by one update at
most. Up to this multiple of the last write, restoring them undoes no more."""
_MAX_SAMPLES, _MAX_FINGERPRINTS = 512, 1 << 18


class PastSample(NamedTuple):
    """A sample of the weights after a given number of steps."""

    serial: int
    num_steps: int
    values_S: Values


def differ(first_S: Values, second_S: Values) -> Mask:
    """By their bits, so that NaN equals itself."""
    return first_S.view(np.uint32) != second_S.view(np.uint32)


def _is_rescaled(new_S: Values, old_S: Values) -> bool:
    """Whether all numbers keep their signs, and either none grows or none shrinks."""
    keeps_signs = (np.sign(new_S) == np.sign(old_S)).all()
    return bool(keeps_signs and ((abs(new_S) <= abs(old_S)).all() or (abs(new_S) >= abs(old_S)).all()))


class WeightHistory:
    """Samples of the weights' past values, beginning with `first_S`."""

    def __init__(self, layout: SampleLayout, first_S: Values, num_steps: int) -> None:
        self._layout = layout
        self._salts_S = np.random.default_rng(0).integers(1 << 63, size=len(first_S), dtype=np.uint64) * 2 + 1
        self.samples: list[PastSample] = []
        """In their order, with gaps that grow with their age."""
        self._stack_PS: Values | None = None
        self._last_update = first_S, first_S  # where it began and ended
        self._received_S = first_S  # what the site has last written
        self._serial_of: dict[int, int] = {}  # by a tensor's fingerprint: the last sample that had it
        self._is_repeating = False  # whether all samples since the site's last write have been there before
        self._serial = self._first_current = self._last_own = -1
        self._written_at_T = np.full(len(layout.names), -np.inf)
        self._num_writes_T = np.zeros(len(layout.names), dtype=np.intp)  # since each tensor's last update
        self._write_sizes_T = np.zeros(len(layout.names))
        self.add(first_S, num_steps)

    @property
    def _last_S(self) -> Values:
        return self.samples[-1].values_S

    def add(self, values_S: Values, num_steps: int, *, is_of_site: bool = False) -> None:
        """The weights have changed to these. If that `is_of_site`, and not of the script, all earlier samples are old."""
        self._serial += 1
        self.samples.append(PastSample(self._serial, num_steps, values_S))
        self._stack_PS, fingerprints = None, self._fingerprints(values_S)
        self._is_repeating = (is_of_site or self._is_repeating) and self._serial_of.keys() >= {*fingerprints}
        self._serial_of.update(dict.fromkeys(fingerprints, self._serial))
        if is_of_site:
            self._first_current, self._received_S = self._serial, values_S
        else:
            self._last_own = self._serial
        if len(self.samples) > _MAX_SAMPLES:
            self.samples = [
                each
                for index, each in enumerate(self.samples)
                if index % 2 == 0 or 2 * index > _MAX_SAMPLES or each.serial == self._first_current
            ]
        if len(self._serial_of) > _MAX_FINGERPRINTS:
            self._serial_of = dict(itertools.islice(self._serial_of.items(), _MAX_FINGERPRINTS // 2, None))

    def note_update(self, values_S: Values) -> None:
        """Before `add`: an update has led to these values."""
        self._num_writes_T[self._changed(values_S)] = 0
        self._last_update = self._last_S, values_S

    def note_write(self, values_S: Values, step: int, *, is_rollback: bool) -> None:
        """Before `add`: the script has written these values in this step. The size of a rollback never becomes routine."""
        sizes_T = self._sizes(values_S, self._last_S)
        self._written_at_T[sizes_T != 0] = step
        self._num_writes_T += sizes_T != 0
        if not is_rollback:
            self._write_sizes_T[sizes_T != 0] = sizes_T[sizes_T != 0]

    def is_old(self, sample: PastSample) -> bool:
        """Whether it lacks other sites' work."""
        return sample.serial < self._first_current

    def newly_written(self, values_S: Values, step: int) -> list[str]:
        """The tensors that a write in this `step` changes, and that had none in the step before."""
        return [self._layout.names[at] for at in self._changed(values_S) if self._written_at_T[at] < step - 1]

    def nearest(self, values_S: Values) -> PastSample:
        """The sample that is nearest to a write of these values, in the numbers that it changes."""
        return self.samples[int(self._misses(values_S, differ(values_S, self._last_S).nonzero()[0]).argmin())]

    def replaced(self, values_S: Values) -> bool:
        """Whether a write of these values gives any tensor new ones, and does more than to prune or clamp it."""
        return any(self._is_replaced(values_S, index) for index in self._changed(values_S))

    def rolled_back_in_update(self, values_S: Values) -> list[str]:
        """The tensors that are rolled back by a change that may also be a hand-written update."""
        restored = self._restored_by_hand(values_S, self._changed(values_S))
        is_rollback = any(self._is_replaced(values_S, index) for index in restored)
        return [self._layout.names[index] for index in restored] if is_rollback else []

    def rolled_back_by_write(self, values_S: Values, step: int, *, is_load: bool) -> list[str]:
        """The tensors that a write in this `step` rolls back. One that rolls any back also takes the others with it that it
        has changed, since small ones cannot be judged.

        If a tensor has had several writes and no update between them, these writes are its hand-written updates."""
        changed = self._changed(values_S)
        if self._first_current < 0 or not changed:
            return []
        sizes_T = self._sizes(values_S, self._last_S)
        usual_T = np.where(step - self._written_at_T <= _MAX_ROUTINE_STEPS, self._write_sizes_T, 0.0)
        is_by_hand_T = self._num_writes_T > _MAX_ROUTINE_STEPS
        is_frozen_T = self._sizes(values_S, self._received_S) <= _MAX_UNDONE * usual_T
        written = [at for at in changed if not is_by_hand_T[at]]
        unusual = [at for at in written if not sizes_T[at] <= _MAX_ROUTINE_GROWTH * usual_T[at]]
        restored = self._restored(
            values_S, [at for at in written if not is_frozen_T[at]], self._first_current
        )
        restored += self._restored_by_hand(values_S, [at for at in changed if is_by_hand_T[at]])
        is_rollback = any(self._is_replaced(values_S, index) for index in restored) or any(
            self._leads_back(values_S, index, is_load=is_load) for index in unusual
        )
        if not is_rollback:
            return []
        restored = self._restored(values_S, changed, self._first_current)
        return [self._layout.names[index] for index in sorted({*restored, *unusual})]

    def _restored_by_hand(self, values_S: Values, changed: list[int]) -> list[int]:
        """A solver may find the site's optimum again right after the site's write, or converge to it in steps the size of
        a rounding error. Full batches lead from the same weights to the same ones."""
        first_current = min(self._first_current, self._last_own)
        if self._is_repeating or not (restored := self._restored(values_S, changed, first_current)):
            return []
        with np.errstate(all="ignore"):  # a constant gradient may lead through earlier values
            if np.allclose(values_S - self._last_S, self._last_update[1] - self._last_update[0], 1e-3, 0):
                return []
        sizes_T, norms_T = (self._sizes(values_S, each) for each in (self._last_S, np.zeros_like(values_S)))
        return [index for index in restored if not sizes_T[index] <= _CONVERGED * norms_T[index]]

    def _fingerprints(self, values_S: Values) -> list[int]:
        return self._layout.sums(values_S.view(np.uint32) * self._salts_S, np.uint64).tolist()  # type: ignore[no-any-return]

    def _changed(self, values_S: Values) -> list[int]:
        return self._layout.sums(differ(values_S, self._last_S), np.intp).nonzero()[0].tolist()

    def _sizes(self, values_S: Values, from_S: Values) -> NDArray[np.float64]:
        with np.errstate(all="ignore"):
            return np.sqrt(self._layout.sums(np.square(values_S - from_S), np.float64))

    def _restored(self, values_S: Values, changed: list[int], first_current: int) -> list[int]:
        """Those of the `changed` tensors that last had exactly these values in an old sample."""
        if first_current < 0 or not changed:
            return []
        found, serial_of = self._fingerprints(values_S), self._serial_of
        return [index for index in changed if serial_of.get(found[index], first_current) < first_current]

    def _free(self, values_S: Values, index: int) -> tuple[Mask, int]:
        """The numbers of a tensor that are neither pruned nor clamped, and how many of them have changed."""
        place = self._layout.places[index]
        new, old = values_S[place], self._last_S[place]
        have_met = (abs(new[:, None]) == abs(new)) & (abs(old[:, None]) != abs(old))
        is_free = (new != 0) & ~(have_met & np.isfinite(old)).any(axis=1)
        return is_free, int((is_free & differ(new, old)).sum())

    def _is_replaced(self, values_S: Values, index: int) -> bool:
        return self._free(values_S, index)[1] >= min(
            max(2, int(self._layout.sizes_T[index])), MIN_NUMBERS // 2
        )

    def _leads_back(self, values_S: Values, index: int, *, is_load: bool) -> bool:
        is_free, num_changed = self._free(values_S, index)
        if not (num_changed >= MIN_NUMBERS or (is_load and self._is_replaced(values_S, index))):
            return False
        place = self._layout.places[index]
        if _is_rescaled(values_S[place][is_free], self._last_S[place][is_free]):
            return False
        misses_P = self._misses(values_S, place.start + is_free.nonzero()[0])
        first = bisect.bisect_left(self.samples, self._first_current, key=lambda each: each.serial)
        current_miss = misses_P[first:].min()
        if is_load:  # what is older than this launch has no sample
            return bool(current_miss > 0 and misses_P.argmin() <= first)
        return bool(misses_P[:first].min() < _CLEARLY_NEARER * current_miss)

    @np.errstate(all="ignore")
    def _misses(self, values_S: Values, places: NDArray[np.intp]) -> Values:
        """The distance of each sample from these values, at these places."""
        if self._stack_PS is None:
            self._stack_PS = np.stack([each.values_S for each in self.samples])
        misses_P: Values = np.linalg.norm(self._stack_PS[:, places] - values_S[places], axis=1)
        return np.nan_to_num(misses_P, nan=np.inf)
