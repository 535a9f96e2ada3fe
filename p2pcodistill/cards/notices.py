"""What a running node tells its user of the cards that it holds."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from p2pcodistill.assembly.script_events import CardNoticed
from p2pcodistill.cards.card import Card
from p2pcodistill.cards.config import CardsConfig
from p2pcodistill.core.words import printable


def failure_in_words(card: Card | None) -> str:
    """As in `failed at step 12 with KeyError`, as far as the card tells; empty unless its site has failed."""
    if card is not None and (failure := card.failure) is not None:
        return printable(
            f"failed at step {failure.step}" + (f" with {failure.cause}" if failure.cause else "")
        )
    if card is not None and card.progress is not None and card.progress.state == "failed":
        return f"failed at step {card.progress.step}"
    return ""


def of_others(cards: Mapping[str, Card], script: str | None, lead: str | None) -> Iterator[CardNoticed]:
    """Who has failed, and who runs another `script` than this site. If there is a `lead`, only its script counts."""
    for name, card in cards.items():
        if failure := failure_in_words(card):
            yield CardNoticed(name, "failure", f"{name} has {failure}")
        if script and card.script not in (None, script) and lead in (None, name):
            who = f"the lead {name}" if lead else name
            words = f"{who} runs another script ({card.script}) than this site ({script})"
            yield CardNoticed(name, "script", f"{words}: unless that is on purpose, update the older one")


def of_own(site: str, full: Card, allowed: Card, config: CardsConfig) -> Iterator[CardNoticed]:
    """Which results of a script the site's file lists, but `min_rows` keeps at home."""
    reasons = []
    if "test" in config.fields and full.test and not allowed.test:
        reasons.append("its test metrics, since it has fewer test examples")
    if "gain" in config.fields and full.gain and full.gain.verdict and not allowed.gain:
        remedy = "until the script calls log(val_loss=..., num_rows=...) after finish()"
        why = "since it has fewer validation examples" if full.gain.num_rows else remedy
        reasons.append(f"its gain on validation data, {why}")
    if reasons:
        words = f"cards.min_rows = {config.min_rows} keeps off its card {'; and '.join(reasons)}"
        yield CardNoticed(site, "withheld", words)
    if "scores" in config.fields and full.script and full.scores and not allowed.scores:
        why = (
            "it has fewer validation examples: validate on more, or lower that key"
            if full.scores.num_rows
            else "the number of validation examples is unknown: call codistiller.log(val_loss=..., num_rows=...)"
        )
        words = f"cards.min_rows = {config.min_rows} keeps its validation metrics off its card, since {why}"
        yield CardNoticed(site, "scores", words)
