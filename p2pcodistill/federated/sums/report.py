"""What the views of a run show of its sums, and of the results that come from sums."""

from __future__ import annotations

import shlex
from collections.abc import Iterator

from rich.cells import cell_len, set_cell_size

from p2pcodistill.assembly.state import SiteState
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.words import printable
from p2pcodistill.federated.sums.events import (
    ConvergenceJudged,
    LengthChosen,
    PartPublished,
    RegressionFitted,
    RowsLacking,
    SumAwaited,
    SumTaken,
    sum_in_words,
)
from p2pcodistill.report.outgoing import Item, Kind, SendingSite
from p2pcodistill.report.part import ReportPart

_MAX_LABEL_CELLS = 48


class SumsReport(ReportPart):
    """See `ReportPart`."""

    def __init__(self) -> None:
        self._published: set[tuple[str, int]] = set()

    def news(self, event: Event, state: SiteState) -> str | None:
        """For whom a sum waits, whose rows it lacks, and the run's length."""
        match event:
            case LengthChosen():
                return event.in_words
            case SumAwaited() | SumTaken():
                return sum_in_words(event, is_exact=state.is_exact)
            case RowsLacking() if event.members or event.retired:
                return f"warning: {event.in_words}"
        return None

    def verdicts(self, state: SiteState, file: str, is_simulated: bool) -> Iterator[tuple[str, str]]:
        """Whether the run had the right length, and whether its steps were of use."""
        if state.sums and state.sums.convergence:
            yield "length", convergence_in_words(state.sums.convergence, file, is_simulated=is_simulated)
        if state.sums and state.sums.steps_judged:
            yield "steps", state.sums.steps_judged.in_words

    def estimates(self, state: SiteState, max_lines: int | None) -> list[str]:
        """Those of an exact regression."""
        return [] if state.regression is None else estimate_lines(state.regression, max_lines)

    def sent(self, event: Event, time_s: float, sender: SendingSite) -> Iterator[Item]:
        """The site's parts. Logs of 0.2.0 tell of a sum only when its total is taken."""
        if not isinstance(event, PartPublished | SumTaken):
            return
        title, partners = f"{event.title} #{event.number}", sender.others(event.members)
        if isinstance(event, PartPublished):
            self._published.add((event.title, event.number))
            recipients = sender.others(event.recipients)
            yield Item(time_s, Kind.PART, title, event.num_rows, event.num_bytes, recipients, partners)
        elif partners and sender.site in event.members and (event.title, event.number) not in self._published:
            recipients = sender.others({*partners, *event.absent, *sender.students} - sender.distrusted)
            yield Item(time_s, Kind.PART, title, None, event.num_bytes, recipients, partners)


def convergence_in_words(judged: ConvergenceJudged, file: str = "FILE", *, is_simulated: bool = False) -> str:
    """The verdict, its figures and the advice. `file` is the site's; for a simulation, the advice is another flag."""
    steps, losses = judged.steps, judged.losses
    whose = f"{judged.num_sites} sites" if judged.num_sites > 1 else "this site"
    best = min(range(len(losses) - 1), key=losses.__getitem__)
    earlier = best if losses[best] < losses[-1] else len(losses) // 2
    figures = (
        f"on {judged.num_rows} validation rows of {whose}, the loss was {losses[earlier]:.3g} at step {steps[earlier]}, "
        f"and is {losses[-1]:.3g} at step {steps[-1]}"
    )
    again = "run it again with" if is_simulated else "begin a run with another name, and"
    length = "--set training.num_steps=" if is_simulated else "training.num_steps = "
    if judged.verdict == "improving":
        advice = f"{again} {length}{2 * steps[-1]}"
        if judged.stage and not is_simulated:
            advice = f"type at every site, or in a run with a lead at the lead: p2pcodistill continue {shlex.quote(file)}"
        return f"the model was still improving: {figures}. To train for longer, {advice}"
    if judged.verdict == "overfitted" and judged.stage > 1:  # the steps only count those of this stage
        return (
            f"the model has overfitted in this stage: {figures}. Use the model of the stage before, if you have kept a "
            "copy, and add no stage without new rows"
        )
    if judged.verdict == "overfitted" and (best or judged.has_head):
        return f"the model has overfitted: {figures}. To end earlier, {again} {length}{steps[best]}"
    if judged.verdict == "overfitted":
        return f"training has made the model worse: {figures}. So {again} a lower training.learning_rate"
    if judged.verdict == "level":
        return f"the model has levelled off: {figures}"
    return f"the validation rows are too few to say whether the run had the right length: {figures}"


def estimate_lines(fitted: RegressionFitted, max_lines: int | None = None) -> list[str]:
    """The estimates in columns below their headings, in at most `max_lines`; none if those hold no estimate."""
    rows = fitted.rows
    if max_lines is not None and 1 + len(rows) + bool(fitted.num_more) > max_lines:
        rows = rows[: max(0, max_lines - 2)]
    if not rows:
        return []
    cells = [("", fitted.heading, "p" if fitted.has_tests else "")]
    cells += [
        ("  " * depth + printable(label), printable(estimate), printable(p))
        for depth, label, estimate, p in rows
    ]
    label_width = min(_MAX_LABEL_CELLS, max(cell_len(row[0]) for row in cells))
    width = max(len(row[1]) for row in cells)
    lines = [
        f"{_fitted(label, label_width)}  {estimate:<{width}}  {p:>6}".rstrip() for label, estimate, p in cells
    ]
    num_more = fitted.num_more + len(fitted.rows) - len(rows)
    return [*lines, f"and {num_more} more lines; model/coefficients.csv has all"] if num_more else lines


def _fitted(label: str, width: int) -> str:
    """`label` in so many cells. It loses its middle, since its end says what the estimate is for."""
    if cell_len(label) > width:
        end = label[-(width // 3) :]
        label = f"{set_cell_size(label, width - 1 - cell_len(end))}…{end}"
    return set_cell_size(label, width)
