"""What any site with `[sums]` agrees to, in words. A built-in task has more to tell."""

from collections.abc import Iterator

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.federated.sums.config import SumsConfig


def how_it_sums(config: NodeConfig) -> Iterator[str]:
    """Under which conditions the site adds to sums, and what masks do not hide; nothing without the table."""
    sums = config.sums
    if sums is None or not config.trains:
        return
    if config.privacy is not None:
        yield "nothing, because of [privacy]: it only receives the totals of the others"
        return
    if not config.uses_task:
        yield "whatever its own code passes to codistiller.sum"
    yield f"masked, from at least {sums.min_rows} rows, and {among_whom(sums)}"
    yield (
        "every member sees the totals; masks do not hide a part from all others together, nor a class that only this site "
        "has, nor the difference between two totals, as after a revocation"
    )


def among_whom(sums: SumsConfig) -> str:
    """How many members a sum needs, and what two would learn of each other."""
    pair = "learns the other's part, such as its counts and means, by subtracting its own from the total"
    if sums.min_members is None:
        return f"among at least 3 members, unless only two can add: then each {pair}, which sums.min_members = 3 prevents"
    if sums.min_members == 2:
        return f"among at least 2 members; of two, each {pair}, which sums.min_members = 3 prevents"
    if sums.allows_pair:
        return (
            f"among at least {sums.min_members} members, unless the run has only two: then each {pair}, which "
            "sums.allows_pair = false refuses"
        )
    return f"among at least {sums.min_members} members, since of two, each {pair}"
