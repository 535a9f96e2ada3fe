"""What holds a site up, in words that all views in a terminal share. Each function gives None if there is nothing to say."""

from __future__ import annotations

from p2pcodistill.assembly.state import SiteState
from p2pcodistill.report.terminal.averaging import wait_in_words


def failed_publishing(state: SiteState) -> str | None:
    """Why the site's last checkpoint was not published."""
    return None if state.unpublished is None else f"could not publish {state.unpublished}"


def last_crash(state: SiteState) -> str | None:
    """How the site's workers last crashed."""
    crash = state.last_crash
    return None if crash is None else f"its workers {crash.how}{crash.last_words}"


def awaited_job(state: SiteState) -> str | None:
    """Where the node waits for a job to attach."""
    return state.awaited.in_words if state.awaited is not None and state.state == "no job" else None


def awaited_admission(state: SiteState) -> str | None:
    """Whom the lead has to admit before the site can train."""
    return state.admission_awaited if state.state == "admission" else None


def awaited_weights(state: SiteState) -> str | None:
    """Whose last weights the site waits for, to take their mean."""
    awaited = state.mean_awaited
    return wait_in_words(awaited) if awaited is not None and state.state == "averaging" else None
