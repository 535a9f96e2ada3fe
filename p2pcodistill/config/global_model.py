"""The table `[global_model]` of a site's file."""

from __future__ import annotations

from typing import Annotated

from pydantic import Field

from p2pcodistill.config.strict import NonNegativeFloat, StrictModel

MAX_MEMBERS = 64
"""Every member fetches and holds the contributions of all others, so traffic and memory grow with their number."""
MAX_WEIGHT = 1e15
MAX_STAGE = 1000


class GlobalModelConfig(StrictModel):
    """All members end with the same model. The table switches this on, even if it is empty; every member needs it."""

    weight: Annotated[float, Field(gt=0, le=MAX_WEIGHT)] | None = None
    """How much this site counts; the other members see it. none: its number of training examples, rounded to two digits,
    which built-in tasks and the `Trainer` count and a script passes to `join`."""
    stage: Annotated[int, Field(ge=1, le=MAX_STAGE)] = 1
    """Raise this at all sites to go on from the last model, with new rows, more steps or new members. `p2pcodistill
    continue` does that."""
    wait_s: NonNegativeFloat = 600.0
    """The longest that this site waits for other members: at the start, when it is ahead of them, and at the end. After
    that, it goes on without them. 0: never wait."""
    max_lead_intervals: NonNegativeFloat = 0.2
    """How long this site trains on, in exchange intervals, while another member's contribution is overdue; then it pauses.
    With 0, all train in lockstep. More hides slow links, and costs accuracy."""
    max_share: Annotated[float, Field(gt=0, le=0.5)] | None = None
    """No member counts for more than this share, whatever size it claims, and every site shortens a contribution that is
    longer than this share of all. It has to be the same at all sites, and most members have to train. none: no cap."""
    corrects_label_shift: bool = True
    """Whether a classifier trains for the class frequencies of all members instead of this site's. To this end, the site
    tells the others roughly how frequent each class is in its data. The tasks `table` and `token-classification` have
    `false` as their default."""
    uses_importance: bool = True
    """Whether a site's share in each weight also depends on how large its gradients for that weight are. Otherwise, shares
    go by `weight` alone, as in FedAvg."""
    distillation_weight: NonNegativeFloat = 1.0
    """A site that trains after others have finished learns from the predictions of the global model as they left it, so
    that the model does not forget them. This multiplies that loss; 0: no distillation."""
    own_model_share: Annotated[float, Field(ge=0, le=10)] = 0.3
    """When the global model is done, the site codistils its own model from it, for this share of the run's steps. That needs
    no peer, and sends nothing. 0: no own model."""
