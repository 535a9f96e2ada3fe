"""The table `[sums]` of a site's file."""

from __future__ import annotations

from typing import Annotated

from pydantic import Field

from p2pcodistill.config.global_model import MAX_MEMBERS
from p2pcodistill.config.strict import PositiveInt, StrictModel


class SumsConfig(StrictModel):
    """The site agrees to add masked parts to sums across members. The table switches this on, even if it is empty; every
    member needs it."""

    min_rows: PositiveInt = 5
    """With fewer rows than this, the site adds nothing to a sum, and only receives the total. It also adds nothing of a
    class that has fewer rows than this at all members together."""
    min_members: Annotated[int, Field(ge=2, le=MAX_MEMBERS)] = 2
    """The site only adds its part to a sum of at least this many members. Masks hide nothing from the other one of two, so
    raise this if there are more."""
