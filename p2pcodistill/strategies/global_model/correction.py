"""The one vector that passes between the training thread and the member: the weights on their way out, and what has to be
taken from them on its way in.

    a site's weights = the global model as it knows it + progress + excess

An exchange turns all progress into excess, since the site's share of it then is in the global model. Whatever changes the
global model changes the excess by as much in the other direction. Taking the excess from the weights leaves the progress
that they have made meanwhile, so training need not wait for any of this. While the excess stays in the weights, the site's
own progress stands in for the frames that are still on their way.

Weights in half precision cannot hold the global model. For them, it counts as they would round it.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping

from torch import Tensor

from p2pcodistill.strategies.global_model.contribution import Layout
from p2pcodistill.strategies.global_model.contribution_sum import ContributionSum, Term
from p2pcodistill.strategies.global_model.vectors import empty, pieces


class Correction:
    """What brings a site's weights to the global model `known`. It is kept in `vector_N`; `wait` returns once no device
    copies from or to that. For one thread at a time."""

    def __init__(
        self, known: ContributionSum, layout: Layout, vector_N: Tensor, wait: Callable[[], None]
    ) -> None:
        self._known, self._layout, self.vector_N, self._wait = known, layout, vector_N, wait
        self.has_excess = False
        """Whether the vector holds something to take from the weights."""
        self.replaces = True
        """Whether the weights are to be replaced instead, with all their progress."""
        known.on_change = self._follow

    def clear(self) -> None:
        """The weights have been corrected."""
        self.has_excess = self.replaces = False

    def replace(self) -> None:
        """The weights have no progress that is worth keeping."""
        self.has_excess, self.replaces = False, True

    def measure(self) -> Tensor:
        """The vector has been filled with weights. Returns it with their progress, until the global model changes."""
        self._wait()
        terms = self._known.terms
        for piece in pieces(len(self.vector_N)):
            self.vector_N[piece].sub_(self._rounded(piece, terms))
        self.has_excess, self.replaces = True, False
        return self.vector_N

    def fill(self, without: str | None = None) -> Tensor:
        """The vector with the global model, in place of any excess; `without` the contribution of one member."""
        self._wait()
        terms = {name: term for name, term in self._known.terms.items() if name != without}
        for piece in pieces(len(self.vector_N)):
            self.vector_N[piece] = self._known.add_up(piece, terms)
        return self.vector_N

    def without_progress(self) -> Tensor:
        """A new vector with what the weights would be without their progress."""
        self._wait()
        weights_N, terms = empty(len(self.vector_N)), self._known.terms
        for piece in pieces(len(weights_N)):
            weights_P = self._rounded(piece, terms)
            weights_N[piece] = weights_P.add_(self.vector_N[piece]) if self.has_excess else weights_P
        return weights_N

    def _rounded(self, piece: slice, terms: Mapping[str, Term]) -> Tensor:
        return self._layout.round_like_weights(self._known.add_up(piece, terms), piece)

    def _follow(self, before: Mapping[str, Term]) -> None:
        """In full precision and without a cap, this is one pass over the weights, however many members there are."""
        if self.replaces:
            return
        self._wait()
        now = self._known.terms
        changed = [name for name in now if now[name] != before.get(name)]
        for piece in pieces(len(self.vector_N)):
            if self._layout.is_exact:
                losses = (_loss(before.get(name), now[name], piece) for name in changed)
                loss_P = functools.reduce(Tensor.add_, losses)
            else:
                loss_P = self._rounded(piece, before).sub_(self._rounded(piece, now))
            (Tensor.add_ if self.has_excess else Tensor.copy_)(self.vector_N[piece], loss_P)
        self.has_excess = True


def _loss(before: Term | None, now: Term, piece: slice) -> Tensor:
    """How much less a member adds than before."""
    return now.of(piece).neg_() if before is None else before.of(piece).sub_(now.of(piece))
