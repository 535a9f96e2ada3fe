"""The federation as a site's run folder knows it, and `p2pcodistill status RUN --all`. This imports no matplotlib."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import TextIO

from p2pcodistill.assembly.state import SiteState
from p2pcodistill.cards.card import TOPIC_NAME, read_cards
from p2pcodistill.cards.overview import Overview
from p2pcodistill.core.runfolder import BASELINE_FOLDER, CONFIG_FILE, EVENTS_FILE, RunPaths
from p2pcodistill.core.statement_store import StatementStore
from p2pcodistill.core.words import printable
from p2pcodistill.errors import RunFolderError
from p2pcodistill.report.terminal.status import SiteStatus


def read_overview(folder: Path, state: SiteState) -> Overview:
    """Of the site with this run folder and `state`. Its node has verified the cards there. Raises RunFolderError."""
    try:
        described = json.loads((folder / CONFIG_FILE).read_text(encoding="utf-8"))
        run, names = printable(described["run"]), [printable(name) for name in described["members"]]
        statements = StatementStore(RunPaths(folder).store).load()
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise RunFolderError(f"cannot read the members and cards in {folder}: {error!r}") from None
    cards = read_cards({each.signer: each for each in statements if each.topic == TOPIC_NAME})
    relays = sorted((state.peers.connected | state.peers.last).difference(names))
    overview = Overview.of(run, [*names, *state.testing_members, *relays], state, cards, time.time())
    overview = replace(overview, relays=tuple(name for name in relays if name not in state.testing_members))
    return replace(overview, lacks_baseline=False) if (folder / BASELINE_FOLDER).is_dir() else overview


def overview_lines(overview: Overview) -> Iterator[str]:
    """For people: a few lines for each member, then who gained and who contributed."""
    for member in overview.members:
        step = f", step {member.step}" if member.step and not overview.is_exact else ""
        step = ", only tests" if member.name in overview.testing_members else step
        step += f", {member.time_left}" if member.time_left and not overview.is_exact else ""
        lacking = ", no card" if overview.has_cards and not member.card else ""
        yield f"{member.name}{' (here)' if member.is_here else ''}: {member.state_in_words}{step}{lacking}"
        linked = [
            one if other == member.name else other
            for one, other in overview.links
            if member.name in (one, other)
        ]
        facts = {
            "card": member.staleness,
            "waiting": member.is_current and member.waiting,
            "model": member.score,
            "gain": member.verdict and f"{member.verdict}: {member.evidence}",
            "links": ", ".join(linked) + (" (last known)" if linked and overview.has_stale_view else ""),
            "script": member.script,
        }
        yield from (f"  {heading:<9}{fact}" for heading, fact in facts.items() if fact)
    if (table := overview.model_table) is not None:
        yield from (*table.lines(), "")
    yield from filter(None, [*overview.table_notes, overview.scripts])
    if overview.common_model:
        yield overview.common_model
    if overview.gains:
        yield overview.gains
    if overview.advice is not None:
        yield f"{overview.site}: {overview.advice.in_words}"
    if overview.contributions:
        shares = (f"{of.name} {of.share:.0%} ({of.num_steps} steps)" for of in overview.contributions)
        yield f"Shares of the weight in the global model: {', '.join(shares)}."


def show_federation(folder: Path, *, as_json: bool, stream: TextIO) -> int:
    """Print how all members are doing, as the site of this run folder knows; returns the exit status."""
    if not (folder / EVENTS_FILE).is_file():
        raise RunFolderError(
            f"no node has run in {folder}: --all needs the run folder of a site, such as runs/trial-berlin"
        )
    status = SiteStatus.read(folder)
    overview = read_overview(folder, status.state)
    lines = [
        *filter(None, [status.headline, overview.lacking]),
        *overview_lines(overview),
        *(f"! {problem}" for problem in overview.problems),
    ]
    print(json.dumps(overview.as_json(), indent=2) if as_json else "\n".join(lines), file=stream)
    return 0
