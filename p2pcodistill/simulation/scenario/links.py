"""The links between sites: `[[links]]` of a scenario or of an arm."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Literal

from pydantic import Field

from p2pcodistill.core.config.strict import NonNegativeFloat, PositiveFloat, SiteName, StrictModel
from p2pcodistill.errors import ConfigError

SitePair = Annotated[tuple[SiteName, ...], Field(min_length=2, max_length=2)]


class LinkConfig(StrictModel):
    """The capacity and quality of the link between two sites, in each direction."""

    between: SitePair | Literal["all"]
    """The two sites, or `"all"`: every link without its own table or attributes in the topology file."""
    bandwidth_mbit: PositiveFloat | None = None
    """Megabits per second in each direction; none: unlimited."""
    latency_ms: NonNegativeFloat = 0.0
    """One-way delay."""
    jitter_ms: NonNegativeFloat = 0.0
    """Random delay on top of `latency_ms`, uniform between 0 and this."""
    loss_ratio: Annotated[float, Field(ge=0, lt=1)] = 0.0
    """Fraction of packets that are lost and sent again."""
    reset_interval_s: PositiveFloat | None = None
    """Seconds between two cuts of the connection (TCP resets); none: never."""
    max_upload_mbit: PositiveFloat | None = None
    """Cap on what each of the two nodes sends to the other, as in a site's file; none: no cap. For `"all"`, also on links
    with attributes in the topology file, which has no such caps."""

    @property
    def name(self) -> str:
        """The sites that the link joins, for messages."""
        return "all sites" if self.between == "all" else " and ".join(sorted(self.between))


def check_links(links: Sequence[LinkConfig], sites: Sequence[str]) -> None:
    """Raise ConfigError for a link that is listed twice, or whose ends are not among `sites`."""
    names = [link.name for link in links]
    for link in links:
        if names.count(link.name) > 1:
            raise ConfigError(f"two [[links]] are between {link.name}: remove one of them")
        for site in () if link.between == "all" else link.between:
            if site not in sites:
                raise ConfigError(f"{site!r} has a link, but is not one of the sites {', '.join(sites)}")
