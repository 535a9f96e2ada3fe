"""Decides, tensor by tensor, whether a script's direct write to the weights is a rollback: a return to weights that lack
other sites' updates.

The written values are compared with samples of earlier weights. Samples from before the library last merged those updates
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
"""With fewer changed values, a write could end near an old sample by chance."""
_CLEARLY_NEARER = 0.7
"""A rollback's distance to an old sample is at most this fraction of its distance to any current one."""
_CONVERGED = 1e-5
"""A relative change below this is the rounding noise of a converged solver."""
_MAX_ROUTINE_STEPS, _MAX_ROUTINE_GROWTH = 2, 4.0
"""A write is routine if the tensor had one within this many steps, and the new one is at most this many times as large."""
_MAX_UNDONE = 1.5
"""Scripts keep rows frozen by restoring them in every step. If all sites do so, a merge moves these rows by at most one
update. So restoring them is no rollback while it changes them by at most this multiple of the previous write."""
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
        """In chronological order. Older samples are thinned out."""
        self._stack_PS: Values | None = None
        self._last_update = first_S, first_S  # the values before and after it
        self._received_S = first_S  # the values after the library's last write
        self._serial_of: dict[int, int] = {}  # by a tensor's fingerprint: the last sample that had it
        self._is_repeating = False  # whether all samples since that write repeat earlier ones
        self._serial = self._first_current = self._last_by_script = -1
        self._written_at_T = np.full(len(layout.names), -np.inf)
        self._num_writes_T = np.zeros(len(layout.names), dtype=np.intp)  # since each tensor's last update
        self._write_sizes_T = np.zeros(len(layout.names))
        self.add(first_S, num_steps)

    @property
    def _last_S(self) -> Values:
        return self.samples[-1].values_S

    def add(self, values_S: Values, num_steps: int, *, by_library: bool = False) -> None:
        """Record new values of the weights. If they were written `by_library`, all earlier samples become old."""
        self._serial += 1
        self.samples.append(PastSample(self._serial, num_steps, values_S))
        self._stack_PS, fingerprints = None, self._fingerprints(values_S)
        self._is_repeating = (by_library or self._is_repeating) and self._serial_of.keys() >= {*fingerprints}
        self._serial_of.update(dict.fromkeys(fingerprints, self._serial))
        if by_library:
            self._first_current, self._received_S = self._serial, values_S
        else:
            self._last_by_script = self._serial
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
        """Whether it is from before the library's last write, and so lacks other sites' updates."""
        return sample.serial < self._first_current

    def newly_written(self, values_S: Values, step: int) -> list[str]:
        """The tensors that a write in this `step` changes, and that had none in the step before."""
        return [self._layout.names[at] for at in self._changed(values_S) if self._written_at_T[at] < step - 1]

    def nearest(self, values_S: Values) -> PastSample:
        """The sample that is nearest to these values, at the indices that they change."""
        return self.samples[
            int(self._distances(values_S, differ(values_S, self._last_S).nonzero()[0]).argmin())
        ]

    def replaced(self, values_S: Values) -> bool:
        """Whether writing these values changes any tensor by more than pruning or clamping."""
        return any(self._is_replaced(values_S, index) for index in self._changed(values_S))

    def rolled_back_in_update(self, values_S: Values) -> list[str]:
        """The tensors that are rolled back by a change that may also be a hand-written update."""
        restored = self._restored_by_hand(values_S, self._changed(values_S))
        is_rollback = any(self._is_replaced(values_S, index) for index in restored)
        return [self._layout.names[index] for index in restored] if is_rollback else []

    def rolled_back_by_write(self, values_S: Values, step: int, *, is_load: bool) -> list[str]:
        """The tensors that a write in this `step` rolls back. If there is one, the other tensors that the write has
        changed count too, since small tensors have too few values to be classified.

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
            self._moves_to_old_sample(values_S, index, is_load=is_load) for index in unusual
        )
        if not is_rollback:
            return []
        restored = self._restored(values_S, changed, self._first_current)
        return [self._layout.names[index] for index in sorted({*restored, *unusual})]

    def _restored_by_hand(self, values_S: Values, changed: list[int]) -> list[int]:
        """Like `_restored`, but allows for hand-written updates that reach earlier values by themselves: a solver may
        return to the local optimum right after a merge, or oscillate around it by rounding errors, and full-batch training
        repeats its trajectory."""
        first_current = min(self._first_current, self._last_by_script)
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

    def _unclamped(self, values_S: Values, index: int) -> tuple[Mask, int]:
        """A mask of the tensor's values that are neither pruned nor clamped, and how many of these have changed."""
        place = self._layout.places[index]
        new, old = values_S[place], self._last_S[place]
        share_bound = (abs(new[:, None]) == abs(new)) & (abs(old[:, None]) != abs(old))
        is_unclamped = (new != 0) & ~(share_bound & np.isfinite(old)).any(axis=1)
        return is_unclamped, int((is_unclamped & differ(new, old)).sum())

    def _is_replaced(self, values_S: Values, index: int) -> bool:
        return self._unclamped(values_S, index)[1] >= min(
            max(2, int(self._layout.sizes_T[index])), MIN_NUMBERS // 2
        )

    def _moves_to_old_sample(self, values_S: Values, index: int, *, is_load: bool) -> bool:
        is_unclamped, num_changed = self._unclamped(values_S, index)
        if not (num_changed >= MIN_NUMBERS or (is_load and self._is_replaced(values_S, index))):
            return False
        place = self._layout.places[index]
        if _is_rescaled(values_S[place][is_unclamped], self._last_S[place][is_unclamped]):
            return False
        distances_P = self._distances(values_S, place.start + is_unclamped.nonzero()[0])
        first = bisect.bisect_left(self.samples, self._first_current, key=lambda each: each.serial)
        current_distance = distances_P[first:].min()
        if is_load:  # weights from before this launch have no sample
            return bool(current_distance > 0 and distances_P.argmin() <= first)
        return bool(distances_P[:first].min() < _CLEARLY_NEARER * current_distance)

    @np.errstate(all="ignore")
    def _distances(self, values_S: Values, places: NDArray[np.intp]) -> Values:
        """The distance of each sample from these values, at the indices `places`."""
        if self._stack_PS is None:
            self._stack_PS = np.stack([each.values_S for each in self.samples])
        distances_P: Values = np.linalg.norm(self._stack_PS[:, places] - values_S[places], axis=1)
        return np.nan_to_num(distances_P, nan=np.inf)
