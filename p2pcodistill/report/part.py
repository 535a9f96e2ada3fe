"""What a feature may add to the views of a run."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, TextIO

from p2pcodistill.assembly.features import each_feature

if TYPE_CHECKING:
    from p2pcodistill.assembly.config import NodeConfig
    from p2pcodistill.assembly.features import Feature
    from p2pcodistill.assembly.state import SiteState
    from p2pcodistill.core.telemetry.event import Event
    from p2pcodistill.report.history import SiteHistory
    from p2pcodistill.report.outgoing import Item, SendingSite
    from p2pcodistill.report.runs import ReportRequest
    from p2pcodistill.training.report import RegressionResults


class ReportPart:
    """Each method tells nothing by default. `state` is that of the site which is shown."""

    def news(self, event: Event, state: SiteState) -> str | None:
        """The line that one of the feature's events gets in a log, after the site's name."""
        return None

    def verdicts(self, state: SiteState, file: str, is_simulated: bool) -> Iterable[tuple[str, str]]:
        """What the feature concludes from the run, each with its heading in `status`. Advice may name the site's `file`."""
        return ()

    def model_lines(self, state: SiteState, is_final: bool | None) -> list[str]:
        """What holds for the feature's model now, after the site's name; only if it `is_final`, unless that is None."""
        return []

    def holding(self, state: SiteState, peer: str, age: str) -> str | None:
        """What the site holds of a `peer`, if that is no checkpoint of a step. `age` is as in "5 s old"."""
        return None

    def for_waiting(self, config: NodeConfig) -> str | None:
        """The setting with which the site would wait less for slower ones."""
        return None

    def obstacles(self, site: str, history: SiteHistory) -> Iterable[str]:
        """Why the last loss of `site` is not that of the model which the feature trains with others."""
        return ()

    def estimates(self, state: SiteState, max_lines: int | None) -> list[str]:
        """A table of the model's coefficients, with its headings."""
        return []

    def sent(self, event: Event, time_s: float, sender: SendingSite) -> Iterable[Item]:
        """What one of the feature's events says has left the site. It may also update `sender`."""
        return ()

    def regression(self, folder: Path, state: SiteState) -> RegressionResults | None:
        """What the report of an exact fit in this run folder begins with."""
        return None

    def show_status(self, folder: Path, as_json: bool, stream: TextIO) -> bool:
        """Print the status of a `folder` that is no site's, if it is the feature's. Returns whether it is."""
        return False

    def report(self, request: ReportRequest) -> bool:
        """Likewise, write the report."""
        return False


def parts_of(features: Iterable[Feature]) -> Iterator[ReportPart]:
    """Each is imported when its turn comes."""
    return (each.report() for each in features if each.report)


def verdicts_of(state: SiteState, file: str = "FILE", *, is_simulated: bool = False) -> list[tuple[str, str]]:
    """Those of all the site's features."""
    return [each for part in parts_of(state.features) for each in part.verdicts(state, file, is_simulated)]


def model_lines_of(state: SiteState, *, is_final: bool | None = None) -> list[str]:
    """Those of all the site's features."""
    return [line for part in parts_of(state.features) for line in part.model_lines(state, is_final)]


def obstacles_of(site: str, history: SiteHistory) -> list[str]:
    """Those of all features, since the site may have ended before it had an event of its own one."""
    return [why for part in parts_of(each_feature()) for why in part.obstacles(site, history)]


def estimates_of(state: SiteState, max_lines: int | None = None) -> list[str]:
    """Those of all the site's features."""
    return [line for part in parts_of(state.features) for line in part.estimates(state, max_lines)]
