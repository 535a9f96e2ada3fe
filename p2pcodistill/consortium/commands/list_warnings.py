"""What the lead should know about a list of members that it has just signed."""

from __future__ import annotations

from p2pcodistill.cli.output import tell
from p2pcodistill.consortium.members import MemberList


def warn_of_addresses(listed: MemberList) -> None:
    """Say so if the sites cannot do without one member. Two sites need each other anyway."""
    reachable = [member.name for member in listed.members if member.address]
    others = [member.name for member in listed.members if not member.address and not member.only_relays]
    if len(reachable) == 1 and len(others) > 1:
        tell(
            f"Warning: only {reachable[0]} has an address. While its node is off, the other sites cannot reach each other. "
            "To avoid that, one of them accepts again with --address, or you admit a relay."
        )


def warn_of_older_releases(former: MemberList, listed: MemberList) -> None:
    """Say so if `listed` is the first list that older nodes cannot follow."""
    if listed.start and not former.start:
        tell(
            "A node before version 0.4.0 cannot follow this list or later ones, and says so. Update such nodes."
        )
    elif (listed.retired or listed.handovers) and not (former.retired or former.handovers):
        tell(
            "A node of a release without `revoke --keep` and `hand-over` cannot follow this list or later ones, and says "
            "so. Update such nodes."
        )
