"""What `join` does at a site with `cross_site` or `only_tests`."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar

from p2pcodistill.core.codistill.attempt import TrainingAttempt
from p2pcodistill.core.codistill.write_retries import WriteRetries
from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.core.strategies.base import Context
from p2pcodistill.errors import ConfigError
from p2pcodistill.federated.cross_site.evaluation import CrossSite
from p2pcodistill.federated.cross_site.folder import CrossSiteFolder, CrossSiteSpec
from p2pcodistill.results.testing import FORM, Tester, Testing

if TYPE_CHECKING:
    from p2pcodistill.assembly.joining import Joining


def join(joining: Joining) -> None:
    """Have the site test the members' models, too."""
    spec, options, test = joining.spec, joining.options, joining.script.test
    assert spec.cross_site is not None and joining.exchange is not None, "a node has switched the feature on"
    unlike = [*options["teacher_models"].values()] if test else []
    options["testing"] = CrossSiteTesting(spec.site, test, spec.cross_site, unlike)
    if spec.only_tests:
        joining.exchange.trains = False


@dataclass(frozen=True, slots=True)
class CrossSiteTesting(Testing):
    """The script's `test`, and what its node says of `cross_site`."""

    spec: CrossSiteSpec
    unlike: Sequence[ModelPart] = ()
    """Instances of the other architectures that the script knows."""
    has_consensus: ClassVar[bool] = True

    def across_sites(
        self, context: Context, attempt: TrainingAttempt, tester: Tester, retries: WriteRetries
    ) -> CrossSite:
        """See `Testing`."""
        return CrossSite(self.site, self.spec, context, attempt, tester, retries, self.unlike)

    def check(self, ranks: Ranks, warn: Callable[[str], None], *, has_shared: bool) -> None:
        """See `Testing`."""
        if self.test is None and self.site not in self.spec.members:
            raise ConfigError(
                f"this site has only_tests: pass join test=, a function of the model that returns {FORM}"
            )
        if has_shared:
            raise ConfigError(
                "cross_site exchanges weights, which shared= keeps at home: leave out one of the two"
            )
        if not ranks.broadcast_object(os.access(CrossSiteFolder(self.spec.run_folder).members, os.W_OK)):
            raise ConfigError(
                f"with cross_site, rank 0 has to write to the node's {self.spec.run_folder}: put run_folder on a disk "
                "that both have under this path"
            )
        if self.test is None:
            warn(
                "cross_site has no test= to run, so this site sends its final weights, but tests no model: pass join "
                f"test=, a function of the model that returns {FORM}"
            )
