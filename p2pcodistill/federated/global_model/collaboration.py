"""What training loops and integrations can ask of the global model, besides what they can ask of any collaboration."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from contextlib import AbstractContextManager, nullcontext
from typing import Any, NamedTuple

from torch import Tensor

from p2pcodistill.core.strategies.collaboration import CollaboratingStrategy
from p2pcodistill.federated.global_model.events import GlobalModelFinished


class Interim(NamedTuple):
    """The global model at some step of a run. Of the members that are `behind`, it only has so many steps. The student
    has it within the context of `in_place`, and its own weights again afterwards."""

    behind: Mapping[str, int]
    in_place: Callable[[], AbstractContextManager[None]]


class GlobalCollaboration(CollaboratingStrategy):
    """The interface of `strategy.GlobalModel`. All properties are the same on every rank."""

    result: GlobalModelFinished | None = None
    """On rank 0, once `finish` is done: what went into the model."""

    @property
    def logit_shift(self) -> Tensor | None:
        """What turns the logits for all members' class frequencies into those for the site's; None: nothing."""
        return None

    @property
    def corrects_labels(self) -> bool:
        """Whether the loss on labels has the `logit_shift` in the next update."""
        return False

    @property
    def wants_class_counts(self) -> bool:
        """Whether it is worth counting the classes of the site's data."""
        return False

    def interim(self, step: int, *, is_urgent: bool) -> Interim | None:
        """On rank 0, between two updates of a model that is not sharded: the global model with what all members have learnt
        up to the exchange at `step`. None while some of that is still to come, unless it `is_urgent`; and None if the site
        only knows one in which members are far ahead."""
        return None

    def global_weights(self) -> AbstractContextManager[None]:
        """On every rank, between two updates: see `Codistiller.global_weights`."""
        return nullcontext()

    def describe_site(self, **known: Any) -> None:
        """Before the first `poll`: replace the `optimizer`, `weight`, `class_counts`, `num_steps` or `num_tokens` of `join`.

        A library's loop may only know them once training begins. Raises ConfigError like `join`.
        """

    def describe_data(self, digest: str) -> None:
        """Before the first `poll`: a `digest` of the site's training data, by which it notices when they change. It stays at
        the site."""

    def take_start(self, fitted_to: Collection[str] = ()) -> None:
        """Before the first `poll`, on every rank: the model's weights as they are now are the start, in place of those with
        which it joined. All members need the same. A start that a training checkpoint holds is kept.

        Such a start is taken to come from the members' data, so training begins again whenever one is revoked.
        `fitted_to` names the members to whose rows its head has been fitted.
        """
