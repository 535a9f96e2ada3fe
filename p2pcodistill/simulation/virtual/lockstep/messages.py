"""The collectives of a lockstep arm, as the `request` of a fork's `TimeSlice` and the `reply` of its next `TimeGrant`.

    | request     | when                                 | reply                                                 |
    |             | the first grant                      | `Settings`                                            |
    | `Start`     | in `join`                            | the `values` of the first site                        |
    | `LocalPlan` | after the first step, to mix weights | the shortest declared length; None if no site has one |
    | `Mix`       | in each round, or each backward pass | the site's row of W X                                 |

All sites make the same sequence of requests until they drop out. A request travels with the name of its class.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple


class Settings(NamedTuple):
    """What a fork has to know of its arm."""

    kind: str
    interval_steps: int
    is_first: bool
    """Whether all sites start from this site's weights."""
    min_rounds: int = 0
    """A run of a declared length shortens its interval to have this many rounds, as the other modes do."""


class Start(NamedTuple):
    """A site's initial tensors."""

    layout: str
    """A digest of their names, dtypes and shapes, and of what the model's classes, tokens and features mean."""
    values: Sequence[bytes]
    """Each tensor's bytes; empty except at the first site."""


class LocalPlan(NamedTuple):
    """What a site knows of its training after the first step. Trainers do not know it at `join`."""

    length_steps: float | None
    weight: float | None
    """The `weight` of `join`."""
    loaded: str | None
    """A digest of the weights that the script has loaded between `join` and its first update, if any."""


class Mix(NamedTuple):
    """A site's row of X."""

    vector: bytes
    dtype: str
    num_bytes: int
    """The size of its tensors in their own dtypes, which is what a real site would send."""
    checksum: int | None = None
    """With gradients: that of a sample of the weights, which should be equal at all sites."""


type Request = Start | LocalPlan | Mix
_REQUESTS: dict[str, Any] = {each.__name__: each for each in (Start, LocalPlan, Mix)}


def encode_request(request: Request) -> Sequence[Any]:
    """As plain data."""
    return type(request).__name__, *request


def decode_request(encoded: Sequence[Any]) -> Request:
    """The inverse of `encode_request`."""
    request: Request = _REQUESTS[encoded[0]](*encoded[1:])
    return request
