"""The lines that the global model adds to the live view and the reports: its status, advice on long waits, and why a
site's last loss may not be that of the global model."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from p2pcodistill.assembly.state import SiteState
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.federated.global_model.events import GlobalModelJoined
from p2pcodistill.federated.global_model.status import event_in_words
from p2pcodistill.report.outgoing import Item, Kind, SendingSite
from p2pcodistill.report.part import ReportPart

if TYPE_CHECKING:
    from p2pcodistill.assembly.config import NodeConfig
    from p2pcodistill.report.history import SiteHistory


class GlobalModelReport(ReportPart):
    """The global model's implementation of `ReportPart`."""

    def news(self, event: Event, state: SiteState) -> str | None:
        """See `event_in_words`."""
        return event_in_words(event, state.site)

    def model_lines(self, state: SiteState, is_final: bool | None) -> list[str]:
        """Whom the site waits for or leaves out, and how it has ended."""
        model = state.global_model
        if model is None or is_final not in (None, model.finished is not None):
            return []
        return model.in_words(state.site)

    def holding(self, state: SiteState, peer: str, age: str) -> str | None:
        """A member's contribution that is final, or whose frames are not numbered by steps."""
        end = state.global_model and state.global_model.finished
        if end and peer in end.steps:
            return f"has contributed {end.steps[peer]} steps"
        return None if state.numbers_frames_by_steps else f"its contribution is {age}"

    def for_waiting(self, config: NodeConfig) -> str | None:
        """A budget of tokens, or more slack."""
        model = config.global_model
        assert model is not None, "it switches the feature on"
        if model.has_outer_optimizer:
            return None if model.num_tokens else "set global_model.num_tokens at all sites"
        return "give slower members fewer steps, or on a slow link, raise global_model.max_lead_intervals"

    def obstacles(self, site: str, history: SiteHistory) -> Iterator[str]:
        """The site has to end with a global model that others have trained, too, and to validate that."""
        if not history.state.has_global_model:
            return
        end = history.state.global_model and history.state.global_model.finished
        if not end:
            yield "the script never took the global model: call codistiller.finish() after the last step"
        elif not any(name != site and num_steps for name, num_steps in end.steps.items()):
            yield "the global model holds no training of another site: see the warnings"
        elif not history.has_evaluated_global_model:
            yield "the loss is not that of the final global model: log val_loss after codistiller.finish()"

    def sent(self, event: Event, time_s: float, sender: SendingSite) -> list[Item]:
        """The site's frames are contributions, which all members get."""
        if isinstance(event, GlobalModelJoined):
            sender.students.update(event.members)
            sender.frame_kind = Kind.CONTRIBUTION
        return []
