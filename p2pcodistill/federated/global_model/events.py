"""The events that the training ranks write to the site's log about the global model."""

from __future__ import annotations

from dataclasses import field

from p2pcodistill.core.telemetry.event import Event


class GlobalModelJoined(Event, name="global-model-joined"):
    """The site trains a global model with the other `members`, in which it counts with `weight`. Their contributions are
    then reported as `TeacherSwapped` and `TeacherRefused`."""

    members: list[str]
    weight: float
    tells_class_frequencies: bool


class BudgetSpent(Event, name="budget-spent"):
    """As far as this site knows, all members together have trained on this `share` of the run's `budget_tokens`, and the
    site itself on `own_tokens`. The site reports this when it joins, and at each exchange."""

    share: float
    budget_tokens: int
    own_tokens: int


class MembersAwaited(Event, name="members-awaited"):
    """The site waits at most `wait_s` for these `members`; none: it has stopped waiting. `reason`: `start` (nothing has
    arrived from them), `present` (they train, and their newest frames have not arrived), `refused` (their models do not
    fit), `pace` (they are behind) or `end` (they have not finished).

    With a budget of tokens, a member is given up once it has been silent for `silence_s`, or for three
    rounds if these take longer. Short waits are not reported. `ForkState.wait` has the limits of the waits for a
    `checkpoint` with their pruned steps, for the verdict on a `fork`, and for their `revert`."""

    step: int
    members: list[str]
    reason: str
    wait_s: float
    silence_s: float | None = None


class MembersGivenUp(Event, name="members-given-up"):
    """The site has waited `wait_s` for these `members`, and goes on without them. `reason` is as in `MembersAwaited`."""

    step: int
    members: list[str]
    reason: str
    wait_s: float


class ContributionLeftOut(Event, name="contribution-left-out"):
    """The guards of `member`, which is this site, have dropped its last interval, which is left out of the global model.
    Earlier releases also reported this of other members."""

    step: int
    member: str
    why: str


class TroublesChanged(Event, name="troubles-changed"):
    """These members, among which this site may be, do not contribute as they should. Their `troubles` are `silent` (no
    frames come), `slow-link` (it sits out, since its link cannot keep up) or `spike` (it has dropped or damped its last
    interval). The `recovered` members had one until now."""

    step: int
    troubles: dict[str, str]
    recovered: list[str]


class TrainingBegunAgain(Event, name="training-begun-again"):
    """The site has given up its contribution, and trains again `without` these revoked members. With differential privacy,
    it cannot make the `num_spent` steps again."""

    without: list[str]
    num_spent: int


class RolledBack(Event, name="rolled-back"):
    """The site begins to train from this `checkpoint`, or from the initial weights if that is empty."""

    checkpoint: str
    rate_factor: float


class SetbackFound(Event, name="setback-found"):
    """The validation `loss` of the global model is far above the `best_loss`, which this `checkpoint` had. Without a
    checkpoint, both are losses of the site's own weights. Without a `best_loss`, the setback is over."""

    checkpoint: str = ""
    best_loss: float | None = None
    loss: float | None = None


class GlobalModelFinished(Event, name="global-model-finished"):
    """The site has ended with the global model that has this `digest`.

    `steps` and `weights` are those of each member whose contribution went into it. The `unfinished` members may contribute
    more. `left_out` and `refused` say why a member's contribution, or its newest version, did not go in. The `confirmed`
    members have ended with the same model, the `differing` ones with another. `harmful` has, for each member without which
    the model would be far better at this site, the validation loss with and without it.

    If it `lacks_majority`, other members may have agreed on another model. `lineage` has the digests of the stages before
    this `stage`. Training has begun again `without` these members; the contributions of the `retired` have stayed. Of the
    `capped` ones, only that share counts. A site that `has_unseen_data` has not trained on the data that it has now.
    One that `has_recovered` has mostly made sound intervals, and has no lasting fault.
    """

    step: int
    digest: str
    steps: dict[str, int]
    weights: dict[str, float]
    unfinished: list[str]
    left_out: dict[str, str]
    refused: dict[str, str]
    confirmed: list[str]
    differing: list[str]
    harmful: dict[str, list[float]] = field(default_factory=dict)
    lacks_majority: bool = False
    stage: int = 1
    lineage: dict[str, str] = field(default_factory=dict)
    without: list[str] = field(default_factory=list)
    retired: list[str] = field(default_factory=list)
    capped: dict[str, float] = field(default_factory=dict)
    has_unseen_data: bool = False
    has_recovered: bool = False
