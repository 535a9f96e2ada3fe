"""The revocations that a site has followed, which hold whatever a later list says.

A lead that signs from an old copy of the run's file makes a newer list without them. So a site keeps them in a JSON file
beside its copy of the run's file, where neither a mailed file nor the loss of the run folder removes them.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Literal

from p2pcodistill.consortium.members import Member, MemberList, fingerprint
from p2pcodistill.core.config.site import PublicIdentityText
from p2pcodistill.core.config.strict import StrictModel, parse_model
from p2pcodistill.core.files.atomic import write_durably
from p2pcodistill.core.identity import PublicIdentity
from p2pcodistill.errors import ConfigError, ReplayedError

_MAX_FILE_BYTES = 1 << 20


class Revocations(StrictModel):
    """The `revoked` and the `retired` members of the run that began with `first_key`; see `MemberList`."""

    format: Literal[1] = 1
    first_key: PublicIdentityText
    revoked: tuple[Member, ...] = ()
    retired: tuple[Member, ...] = ()

    @classmethod
    def read(cls, copy: Path, first_key: PublicIdentity) -> Revocations:
        """Those beside the site's `copy` of the run's file; none if they are of another lead's run. Raises ConfigError."""
        path, none = _beside(copy), cls(first_key=str(first_key))
        try:
            with path.open("rb") as file:
                table = json.loads(file.read(_MAX_FILE_BYTES))
            found = parse_model(cls, table if isinstance(table, dict) else {}, source=str(path))
        except FileNotFoundError:
            return none
        except OSError, ValueError, RecursionError, ConfigError:
            raise ConfigError(
                f"{path}, which has the keys that were revoked, cannot be read: restore it, or copy it from another member"
            ) from None
        return found if found.first_key == none.first_key else none

    def keep(self, copy: Path) -> None:
        """Add these to those beside `copy`. Raises ConfigError or OSError."""
        kept = self.read(copy, PublicIdentity.parse(self.first_key))
        if (merged := kept.with_those_of(self)) != kept:
            write_durably(_beside(copy), merged.model_dump_json(indent=2).encode() + b"\n", mode=0o666)

    def with_those_of(self, other: MemberList | Revocations) -> Revocations:
        """These and the revocations of `other`. A contribution that was taken out is not brought back."""
        revoked = (*other.revoked, *_besides(self.revoked, other.revoked))
        retired = _besides((*_besides(self.retired, other.retired), *other.retired), revoked)
        return self.model_copy(update={"revoked": revoked, "retired": retired})

    def applied_to(self, listed: MemberList) -> MemberList:
        """`listed` as it would be if the lead had known of all these."""
        merged = self.with_those_of(listed)
        members = _besides(listed.members, (*merged.revoked, *merged.retired))
        return listed.model_copy(
            update={"members": members, "revoked": merged.revoked, "retired": merged.retired}
        )

    def objection_to(self, listed: MemberList, number: int) -> str | None:
        """What is wrong if the list of this `number` lacks any of these, as a sentence; None if it has them all."""
        lacking = (
            *_besides(self.revoked, listed.revoked),
            *_besides(self.retired, (*listed.revoked, *listed.retired)),
        )
        if not lacking:
            return None
        names = ", ".join(dict.fromkeys(member.name for member in lacking))
        return (
            f"list {number} lacks the revocation of {names}, which still holds at this site: tell {listed.lead_name} that "
            "it has signed from an old copy of the run's file, and has to revoke again"
        )

    def require_unrevoked(self, keys: tuple[PublicIdentity, ...]) -> None:
        """Raise ReplayedError if one of these `keys`, to which a list hands the lead, is revoked."""
        for member in (*self.revoked, *self.retired):
            if any(member.identity.has_key_of(key) for key in keys):
                raise ReplayedError(
                    f"it hands the lead to the key {fingerprint(member.identity)} of {member.name}, which has been revoked: "
                    "the lead has signed from an old copy of the run's file"
                )


def _besides(members: tuple[Member, ...], others: tuple[Member, ...]) -> tuple[Member, ...]:
    """The `members` that have no key in common with any of the `others`."""
    if not others:
        return members
    keys = {key for other in others for key in _keys_of(other)}
    return tuple(member for member in members if keys.isdisjoint(_keys_of(member)))


def _keys_of(member: Member) -> tuple[bytes, bytes]:
    identity = member.identity
    return identity.signing_key, identity.curve_key


def _beside(copy: Path) -> Path:
    return copy.with_suffix(".revoked")
