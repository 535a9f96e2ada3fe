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
