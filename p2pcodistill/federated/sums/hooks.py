"""What `[sums]` adds to `node --check`."""

from pathlib import Path

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.assembly.plan import SitePlan
from p2pcodistill.cli.hooks import CommandHooks, Findings
from p2pcodistill.federated.sums.terms import how_it_sums


class SumsHooks(CommandHooks):
    """See `CommandHooks`."""

    def findings(self, config: NodeConfig, plan: SitePlan, base_folder: Path) -> Findings:
        """What the site adds to sums."""
        return Findings(of_run=[f"sums: {line}" for line in how_it_sums(config)])
