"""The table `[sums]` of a site's file."""

from __future__ import annotations

import hashlib
from typing import Annotated, Literal

from pydantic import Field

from p2pcodistill.core.config.strict import PositiveInt, StrictModel
from p2pcodistill.federated.global_model.config import MAX_MEMBERS

EVALUATE_VARIABLE = "P2PCODISTILL_EVALUATE"
"""Set for the ranks by `node --evaluate`: the paths of the model and the data, in JSON."""
EVALUATION_FILE = "evaluation.json"


class SumsConfig(StrictModel):
    """The site agrees to add masked parts to sums across members. The table switches this on, even if it is empty; every
    member needs it."""

    min_rows: PositiveInt = 5
    """With fewer examples than this, the site contributes nothing to a sum, and only receives the total."""
    thresholds: Literal["terms", "pairs"] | None = None
    """What needs `min_rows` people in a regression: each term and each exact combination of terms (`terms`), or each
    pair of terms, too (`pairs`), which most models fail. The strictest site decides. `p2pcodistill new` writes `terms`.
    Without the key, `pairs` holds, and the site stops instead of disclosing which categories follow from others."""
    tells_precision: bool = False
    """For a regression, the site reports, in masked sums, how precise its columns are, and whether a few values are more
    precise or extreme. `p2pcodistill new` writes this."""
    may_change: tuple[str, ...] = ()
    """The columns of a regression that the thresholds may merge, recode or leave out, the same at all sites; `["*"]`: any.
    If another column has too few people, all sites stop before the fit."""
    min_rows_per_feature: Annotated[int, Field(ge=2, le=1000)] = 2
    """For a classifier's head, products of embeddings and gradients are only summed if, for each member, the others have
    this many different examples for each number in an embedding."""
    min_members: Annotated[int, Field(ge=2, le=MAX_MEMBERS)] | None = None
    """The site only adds its part to a sum of at least this many members; none: 3 where three members can add, and otherwise
    2."""
    allows_pair: bool = False
    """If only two members of the run train, the site adds its part all the same, which the other member then learns.
    `new --lead` writes this beside its `min_members`. It lapses for a site that has its own `min_members`."""

    def stated(self, topology_digest: bytes) -> bytes:
        """What the hellos of a site with `[sums]` state of the topology. So sites with and without the table refuse each
        other at once, instead of waiting for each other."""
        return hashlib.sha256(b"p2pcodistill-sums-1" + topology_digest).digest()
