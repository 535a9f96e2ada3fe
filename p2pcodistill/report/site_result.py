"""What a finished site says of its run: its figures, its verdict against training alone, and its open warnings."""

from __future__ import annotations

from collections.abc import Iterator

from p2pcodistill.assembly.state import SiteState
from p2pcodistill.core.telemetry.state.diagnosis import kept_neighbour
from p2pcodistill.core.telemetry.state.ending import has_declined_all, tell_endings
from p2pcodistill.core.words import named, printable
from p2pcodistill.report.part import model_lines_of, verdicts_of
from p2pcodistill.report.teaching import ONLY_TAUGHT, never_averaged
from p2pcodistill.report.terminal import troubles
from p2pcodistill.report.terminal.progress import advice_in_words, describe, gain_in_words

_MAX_FIGURE_CHARACTERS = 80
_OTHER_WAYS = "if all sites have the same architecture, --average or --global-model is more likely to help"


def figure_lines(state: SiteState, file: str) -> Iterator[str]:
    """With what the site has ended. `file` is the site's, for advice that names it."""
    site = state.site
    yield f"{site}: {describe(state, _MAX_FIGURE_CHARACTERS - len(f'{site}: '))}"
    if state.only_teaches:
        yield f"{site} {ONLY_TAUGHT}"
    if state.regression is not None:
        yield _capitalised(printable(state.regression.summary, max_characters=1000))
    yield from (f"{site} {told}." for told in model_lines_of(state))
    if has_declined_all(state):
        teachers, why = state.learning.teachers.values(), "no teacher has improved its validation loss"
        how = "as if"
        if any(teacher.idle for teacher in teachers):
            why = "it has not averaged with any neighbour"
        elif any(map(state.learning.num_taught_steps, teachers)):
            how, why = "almost as if", f"its teachers hardly helped; {_OTHER_WAYS}"
        elif any(teacher.is_needless for teacher in teachers):
            why = f"it did not overfit and no teacher was clearly better, so distillation never started; {_OTHER_WAYS}"
        elif any(teacher.is_waiting for teacher in teachers):
            why = f"distillation only starts at step 200, or when its validation loss rises; {_OTHER_WAYS}"
        yield f"{site} has trained {how} alone: {why}."
    if (kept := kept_neighbour(state)) is not None:
        why = ""
        if kept.loss is not None and kept.student_loss is not None:
            why = f": their validation loss here is {kept.loss:.3f}, and that of its own was {kept.student_loss:.3f}"
        yield printable(f"{site} has kept the weights of {named(kept.teacher)} instead of its own{why}.")
    yield from (f"{site} {told}." for told in never_averaged(state))
    yield from (_capitalised(words) for _, words in verdicts_of(state, file))


def gain_lines(state: SiteState) -> list[str]:
    """The verdict and the model to use, as far as the site's own events tell them."""
    return [_capitalised(told) for told in (gain_in_words(state), advice_in_words(state)) if told]


def site_warnings(state: SiteState) -> list[str]:
    """All that are open, with what has not come about first, and then the latest."""
    told = [*tell_endings(state.site, state), *reversed(troubles.warnings_of(state))]
    if words := troubles.failed_publishing(state):
        told.append(f"{state.site} {words}")
    return [f"Warning: {warning}" for warning in dict.fromkeys(told)]


def _capitalised(sentence: str) -> str:
    return sentence[:1].upper() + sentence[1:]
