"""Decides, tensor by tensor, whether a script's write is a rollback: a return to weights that lack other sites' work.

Samples from before the site last wrote that work into the model are *old*, and the later ones *current*.

    a write that                                          is a rollback if it
    the script makes in every step, such as renormalising    restores an old sample exactly
    cannot be told from a hand-written update                likewise
    `load_state_dict` has made                               ends nearest to an old sample, or to the first current one
    is any other                                             ends clearly nearer to an old sample than to a current one

Numbers that a write sets to zero or to a common bound do not count, so pruning and clamping are no rollbacks. Nor is
rescaling. In names, P counts samples, T tensors, and S the numbers of a sample.
"""

from __future__ import annotations

import itertools

import numpy as np
from numpy.typing import NDArray

from p2pcodistill.core.observer.sampling import Mask, SampleLayout, Values

MIN_NUMBERS = 8
"""With fewer, a write could end near an old sample by chance."""
_CLEARLY_NEARER = 0.7
_MAX_ROUTINE_STEPS, _MAX_ROUTINE_GROWTH = 2, 4.0
"""A write is routine if the tensor had one of about its size within so many steps."""
_MAX_SAMPLES, _MAX_FINGERPRINTS = 512, 1 << 18


def differ(first_S: Values, second_S: Values) -> Mask:
    """By their bits, so that NaN equals itself."""
    return first_S.view(np.uint32) != second_S.view(np.uint32)  # type: ignore[no-any-return]


def _is_rescaled(new_S: Values, old_S: Values) -> bool:
    """Whether all numbers keep their signs, and either none grows or none shrinks."""
    keeps_signs = (np.sign(new_S) == np.sign(old_S)).all()
    return bool(keeps_signs and ((abs(new_S) <= abs(old_S)).all() or (abs(new_S) >= abs(old_S)).all()))


class WeightHistory:
    """The samples of where the weights have been, beginning with `first_S`."""

    def __init__(self, layout: SampleLayout, first_S: Values) -> None:
        self._layout = layout
        self._salts_S = np.random.default_rng(0).integers(1 << 63, size=len(first_S), dtype=np.uint64) * 2 + 1
        self._samples: list[tuple[int, Values]] = []  # with their serial numbers
        self._serial_of: dict[int, int] = {}  # by a tensor's fingerprint: the last sample that had it
        self._is_repeating = False  # whether all samples since the site's last write have been there before
        self._serial = self._first_current = self._last_own = -1
        self._written_at_T = np.full(len(layout.names), -np.inf)
        self._write_sizes_T = np.zeros(len(layout.names))
        self.add(first_S)

    def add(self, values_S: Values, *, is_of_site: bool = False) -> None:
        """The weights have changed to these. If that `is_of_site`, and not of the script, all earlier samples are old."""
        self._serial += 1
        self._samples.append((self._serial, values_S))
        fingerprints = self._fingerprints(values_S)
        self._is_repeating = (is_of_site or self._is_repeating) and self._serial_of.keys() >= {*fingerprints}
        self._serial_of.update(dict.fromkeys(fingerprints, self._serial))
        if is_of_site:
            self._first_current = self._serial
        else:
            self._last_own = self._serial
        if len(self._samples) > _MAX_SAMPLES:  # gaps grow with their age
            self._samples = [
                each
                for index, each in enumerate(self._samples)
                if index % 2 == 0 or 2 * index > _MAX_SAMPLES or each[0] == self._first_current
            ]
        if len(self._serial_of) > _MAX_FINGERPRINTS:
            self._serial_of = dict(itertools.islice(self._serial_of.items(), _MAX_FINGERPRINTS // 2, None))

    def note_write(self, values_S: Values, step: int) -> None:
        """Before `add`: the script has written these values in this step."""
        sizes_T = self._sizes(values_S)
        self._written_at_T[sizes_T != 0], self._write_sizes_T[sizes_T != 0] = step, sizes_T[sizes_T != 0]

    def replaced(self, values_S: Values) -> bool:
        """Whether a write of these values gives any tensor new ones, and does more than to prune or clamp it."""
        return any(self._is_replaced(values_S, index) for index in self._changed(values_S))

    def rolled_back_in_update(self, values_S: Values) -> list[str]:
        """The tensors that are rolled back by a change that may also be a hand-written update. A solver may find the
        site's optimum again right after the site's write, and full batches lead from the same weights to the same ones."""
        if self._is_repeating:
            return []
        first_current = min(self._first_current, self._last_own)
        restored = self._restored(values_S, self._changed(values_S), first_current)
        is_rollback = any(self._is_replaced(values_S, index) for index in restored)
        return [self._layout.names[index] for index in restored] if is_rollback else []

    def rolled_back_by_write(self, values_S: Values, step: int, *, is_load: bool) -> list[str]:
        """The tensors that a write in this `step` rolls back. One that rolls any back also takes the others with it that it
        has changed, since small ones cannot be judged."""
        changed = self._changed(values_S)
        if self._first_current < 0 or not changed:
            return []
        is_routine_T = (step - self._written_at_T <= _MAX_ROUTINE_STEPS) & (
            self._sizes(values_S) <= _MAX_ROUTINE_GROWTH * self._write_sizes_T
        )
        unusual = [index for index in changed if not is_routine_T[index]]
        restored = self._restored(values_S, changed, self._first_current)
        is_rollback = any(self._is_replaced(values_S, index) for index in restored) or any(
            self._leads_back(values_S, index, is_load=is_load) for index in unusual
        )
        return [self._layout.names[index] for index in sorted({*restored, *unusual})] if is_rollback else []

    def _fingerprints(self, values_S: Values) -> list[int]:
        return self._layout.sums(values_S.view(np.uint32) * self._salts_S, np.uint64).tolist()  # type: ignore[no-any-return]

    def _changed(self, values_S: Values) -> list[int]:
        return self._layout.sums(differ(values_S, self._samples[-1][1]), np.intp).nonzero()[0].tolist()  # type: ignore[no-any-return]

    def _sizes(self, values_S: Values) -> NDArray[np.float64]:
        with np.errstate(all="ignore"):
            return np.sqrt(self._layout.sums(np.square(values_S - self._samples[-1][1]), np.float64))

    def _restored(self, values_S: Values, changed: list[int], first_current: int) -> list[int]:
        """Those of the `changed` tensors that last had exactly these values in an old sample."""
        if first_current < 0:
            return []
        found, serial_of = self._fingerprints(values_S), self._serial_of
        return [index for index in changed if serial_of.get(found[index], first_current) < first_current]

    def _free(self, values_S: Values, index: int) -> tuple[Mask, int]:
        """The numbers of a tensor that are neither pruned nor clamped, and how many of them have changed."""
        place = self._layout.places[index]
        new, old = values_S[place], self._samples[-1][1][place]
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
        if not is_load and _is_rescaled(values_S[place][is_free], self._samples[-1][1][place][is_free]):
            return False
        serials_P = np.array([serial for serial, _ in self._samples])
        samples_PS = np.stack([each[place] for _, each in self._samples])[:, is_free].astype(np.float64)
        with np.errstate(all="ignore"):
            misses_P = np.nan_to_num(
                np.linalg.norm(samples_PS - values_S[place][is_free], axis=1), nan=np.inf
            )
        is_old_P = serials_P < self._first_current
        current_miss = misses_P[~is_old_P].min()
        if is_load:  # what is older than this launch has no sample
            return bool(current_miss > 0 and serials_P[misses_P.argmin()] <= self._first_current)
        return bool(misses_P[is_old_P].min() < _CLEARLY_NEARER * current_miss)
