"""What a lead's list says of former members. No site's file has this: it is added when the list becomes the site's peers."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from p2pcodistill.identity import PublicIdentity


@dataclass(frozen=True, slots=True)
class Departures:
    """Who has left a run with a lead, and what stays of each."""

    withdrawals: tuple[str, ...] = ()
    """`NAME/FINGERPRINT` for each key that was revoked without `--keep`."""
    unplaced: tuple[str, ...] = ()
    """The retired members. They are peers for the sake of their contributions, but have no place in the topology."""
    former_keys: Mapping[str, tuple[PublicIdentity, ...]] = field(default_factory=dict)
    """For a name that was retired and admitted again, the keys that may have signed the contribution that was kept."""
    dormant: tuple[str, ...] = ()
    """The names under the site's own `revoked` that are no members now. They are refused again if they come back."""
