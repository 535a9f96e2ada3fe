"""The table `[consortium]` of a site's file, which `p2pcodistill accept` and `p2pcodistill new --lead` write."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any

from pydantic import Field

from p2pcodistill.core.config.site import PublicIdentityText
from p2pcodistill.core.config.strict import SiteName, StrictModel, parse_model, read_by
from p2pcodistill.core.identity import tidy_address

Address = Annotated[str, read_by(tidy_address)]
Digest = Annotated[str, Field(pattern=r"^[0-9a-f]{32}$")]


class ConsortiumConfig(StrictModel):
    """The site takes the run's settings and members from a file that the run's lead has signed."""

    run_file: Path
    """This site's copy of the run's file. A running node notices when it is replaced by a newer one."""
    lead: PublicIdentityText
    """The public identity of the lead's key. Only what it has signed counts, or a key to which it has handed over."""
    agreed: Digest
    """A digest of the settings to which this site has agreed. A run's file with other settings is refused."""
    address: Address | None = None
    """Where the others can reach this site, as reported to the lead; none: it only dials out."""
    pinned: Digest | None = None
    """A digest of the only members that this site accepts, which `p2pcodistill members --pin` writes; none: it accepts
    whomever the lead admits."""
    addresses: dict[SiteName, Address] = Field(default_factory=dict)
    """Where this site reaches members, if not at the address in the list, such as `{ tokyo = "tcp://127.0.0.1:5601" }` for a
    tunnel."""


def consortium_in(table: Mapping[str, Any], source: str | Path) -> ConsortiumConfig | None:
    """That of the site whose file, `source`, has this `table`; None if it has no lead. Raises ConfigError."""
    if not isinstance(table.get("consortium"), dict):
        return None
    return parse_model(ConsortiumConfig, table["consortium"], source=f"{source}, [consortium]")
