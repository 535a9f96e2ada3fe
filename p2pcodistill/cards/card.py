"""A card: what a member tells all others about itself. It travels as a signed statement, whose body is JSON.

A card is its signer's own claim. Its texts and numbers are bounded here, and made printable where they are shown.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Iterator, Mapping
from typing import Annotated, Any, TypeAlias

from pydantic import BaseModel, ConfigDict, Field, ValidationError

from p2pcodistill.assembly.state import SiteState
from p2pcodistill.cards.config import FIELDS, FIGURES, CardsConfig
from p2pcodistill.core.gossip.messages import Statement
from p2pcodistill.core.gossip.statements import Topic
from p2pcodistill.core.telemetry.state.scores import LOSS, MAX_CURVE_POINTS, figures_of
from p2pcodistill.core.telemetry.state.throughput import blocking_wait, throughput_of
from p2pcodistill.errors import MalformedError
from p2pcodistill.own_model.events import ModelsCompared
from p2pcodistill.results.events import LONE, MAX_FIGURES, MEMBER
from p2pcodistill.results.status import SiteMetrics

TOPIC_NAME = "card"
MAX_CARD_BYTES = 16 << 10
"""Nodes of all releases refuse a larger card."""
MAX_NAMES = 64
MAX_MODELS = 260
MAX_NUMBER = 1e30
_DIGEST_CHARS = 8

Word: TypeAlias = Annotated[str, Field(max_length=64)]
Names: TypeAlias = Annotated[tuple[Word, ...], Field(max_length=MAX_NAMES)]
Count: TypeAlias = Annotated[int, Field(ge=0, le=2**53)]
Rows: TypeAlias = Annotated[int, Field(ge=1, le=2**53)]
Number: TypeAlias = Annotated[float, Field(ge=-MAX_NUMBER, le=MAX_NUMBER, allow_inf_nan=False)]


class _Part(BaseModel):
    # Unknown keys are ignored, so that a later release can add some.
    model_config = ConfigDict(frozen=True, strict=True, extra="ignore", defer_build=True)


class Progress(_Part):
    """How far a site is. `digest` is that of the global model with which it has ended, and `consensus` that of its
    consensus model."""

    state: Word
    step: Count
    num_steps: Count | None = None
    digest: Word | None = None
    consensus: Word | None = None


class TimeLeft(_Part):
    """The length of a site's training in steps, and the estimated seconds until its last step. A site that makes no
    steps, for example because it is blocked, has no estimate."""

    num_steps: Count | None = None
    seconds: Count | None = None


class Waiting(_Part):
    """For whom a blocked site waits. `reason` is a key of `state.waits.WAITS`."""

    members: Names
    reason: Word


class CardScores(_Part):
    """The task's main `metric` on a site's validation data: its `value`, and that of the site's `own` model."""

    num_rows: Rows | None = None
    metric: Word
    value: Number
    loss: Number | None = None
    own: Number | None = None


class CardCurve(_Part):
    """A metric at some steps."""

    metric: Word
    points: Annotated[tuple[tuple[Count, Number], ...], Field(min_length=1, max_length=MAX_CURVE_POINTS)]


class Gain(_Part):
    """The `metric` of the model that a site has trained `alone`, and the `difference` from that of the better one of its own
    and the global model, with its 95 % confidence `interval` if the rows allow one. The metric is the loss, which the field
    calls `loss_name`; earlier releases told the task's main metric."""

    num_rows: Rows | None = None
    metric: Word
    loss_name: Word | None = None
    alone: Number
    difference: Number
    interval: tuple[Number, Number] | None = None
    verdict: Word | None = None
    """Of a script, which has no interval: as in `ScriptCompared`."""


class Failure(_Part):
    """Training has failed after `step` updates. The `cause` is the type of an exception, a signal or an exit status."""

    step: Count
    cause: Word | None = None


class Tested(_Part):
    """The figures of models on a site's test data. Each of the `models` has the fields of a `Cell`, with a value
    for each of the `metrics`. `is_cut`: more did not fit on the card."""

    metrics: Annotated[tuple[Word, ...], Field(min_length=1, max_length=MAX_FIGURES)]
    models: Annotated[
        tuple[tuple[Word, Word, Word, Rows, tuple[Number | None, ...]], ...],
        Field(min_length=1, max_length=MAX_MODELS),
    ]
    is_cut: bool = False

    def cells(self) -> Iterator[SiteMetrics]:
        """One for each model."""
        for kind, owner, digest, num_rows, values in self.models:
            yield SiteMetrics(kind, owner, digest, num_rows, dict(zip(self.metrics, values, strict=False)))

    def shortened(self) -> Tested | None:
        """Without its last metric or, if there is only one, without its last model."""
        metrics = self.metrics[:-1] or self.metrics
        kept = self.models[:-1] if len(self.metrics) == 1 else self.models
        models = tuple((*model[:4], model[4][: len(metrics)]) for model in kept)
        return Tested(metrics=metrics, models=models, is_cut=True) if models else None


class Card(_Part):
    """A field is None if the site does not tell it, or has nothing to tell. An empty card withdraws earlier ones."""

    made_unix_s: Count | None = None
    progress: Progress | None = None
    time_left: TimeLeft | None = None
    links: Names | None = None
    waiting: Waiting | None = None
    scores: CardScores | None = None
    curve: CardCurve | None = None
    gain: Gain | None = None
    test: Tested | None = None
    failure: Failure | None = None
    script: Word | None = None
    is_pending: bool | None = None
    """Whether figures are still to come. Nodes that have finished stay for them."""

    def encode(self) -> bytes:
        """The body of its statement."""
        return self.model_dump_json(exclude_none=True).encode()


def read_card(statement: Statement) -> Card:
    """The card in a statement. Raises MalformedError."""
    try:
        return Card.model_validate_json(statement.body)
    except ValidationError as error:
        first = error.errors(include_input=False)[0]
        where = ".".join(map(str, first["loc"])) or "its body"
        raise MalformedError(f"{where} is not valid: {first['msg']}") from None


TOPIC = Topic("card", max_bytes=MAX_CARD_BYTES, check=read_card)


def read_cards(statements: Mapping[str, Statement]) -> dict[str, Card]:
    """The cards in these statements by their signers, without those that are withdrawn or corrupted."""
    cards = {}
    for signer, statement in statements.items():
        with contextlib.suppress(MalformedError):
            if (card := read_card(statement)) != Card():
                cards[signer] = card
    return cards


def full_card(state: SiteState, now_unix_s: float, *, has_failed: bool = False) -> Card:
    """All that a card could say of a site. Only `allowed_card` may leave the site. `has_failed`: its node is about to end
    with an error."""
    doing = "failed" if has_failed else state.state
    finished = state.global_model.finished if state.global_model else None
    scores = state.scores
    left = state.peers.finished & state.peers.known  # or a finished run would seem to have had no links
    is_over = state.has_finished and doing in ("serving", "stopping", "stopped")
    wait = None if has_failed else blocking_wait(state, now_unix_s)
    left_s = None if has_failed else throughput_of(state, now_unix_s).time_left_s
    parts: dict[str, Any] = {
        "progress": {
            "state": "finished" if is_over else doing,
            "step": state.step,
            "num_steps": None if state.counts_steps else state.num_steps,  # a script's needs `time_left`
            "digest": finished and finished.digest,
            "consensus": state.consensus and state.consensus.digest,
        },
        "links": tuple(sorted(state.peers.connected | state.peers.last | left)[:MAX_NAMES]),
        "waiting": wait and {"members": wait.members[:MAX_NAMES], "reason": wait.reason},
        "test": _four_digits(_tested(state)),  # so that all members show the same table
        "script": state.script_digest,
    }
    if state.num_steps or left_s is not None:
        parts["time_left"] = {
            "num_steps": state.num_steps,
            "seconds": None if left_s is None else round(left_s),
        }
    if doing == "failed":
        crash = state.crash
        cause = crash and (crash.exception or crash.signal or f"exit status {crash.exit_status}")
        parts["failure"] = {"step": state.step, "cause": cause}
    if (metric := scores.metric) is not None:
        parts["scores"] = {
            "num_rows": scores.num_rows,
            "metric": metric,
            "value": scores.figures[metric],
            "loss": scores.figures.get(LOSS),
            "own": _own_figures(state).get(metric),
        }
        parts["curve"] = {"metric": metric, "points": tuple(scores.curve)}
    if scores.compared is not None:
        parts["gain"] = gain_of(scores.compared)
    elif state.script_compared is not None:
        parts["gain"] = _gain_of_script(state)
    valid = {}
    for name, part in parts.items():
        with contextlib.suppress(ValidationError):  # a script may log any numbers
            valid[name] = getattr(Card.model_validate({name: part}), name)
    return Card(made_unix_s=int(now_unix_s), **valid)


def _tested(state: SiteState) -> dict[str, Any]:
    """The models of other members come last, so that they are the first to be cut."""
    cells = sorted(state.tested.values(), key=lambda cell: cell.kind == MEMBER)[:MAX_MODELS]
    metrics = tuple(dict.fromkeys(name for cell in cells for name in cell.figures))[:MAX_FIGURES]

    def values_of(cell: SiteMetrics) -> tuple[float | None, ...]:
        values = map(cell.figures.get, metrics)
        return tuple(value if abs(value or 0) <= MAX_NUMBER else None for value in values)

    models = (
        (of.kind, of.owner, of.digest[:_DIGEST_CHARS], of.num_rows, values_of(of))
        for of in cells
        if of.num_rows
    )
    return {"metrics": metrics, "models": tuple(models)}


def _gain_of_script(state: SiteState) -> dict[str, Any] | None:
    compared = state.script_compared
    if compared is None or compared.why or "val_loss" not in compared.together.keys() & compared.alone.keys():
        return None
    scores = state.scores
    is_of_scores = not scores.is_outdated and math.isclose(
        compared.together["val_loss"], scores.figures.get(LOSS, math.nan), rel_tol=1e-4
    )
    return {
        "num_rows": scores.num_rows if is_of_scores else None,
        "metric": LOSS,
        "loss_name": "validation loss",
        "alone": compared.alone["val_loss"],
        "difference": compared.together["val_loss"] - compared.alone["val_loss"],
        "verdict": compared.verdict,
    }


def _own_figures(state: SiteState) -> dict[str, float]:
    """On the same rows as the site's scores."""
    if (compared := state.scores.compared) is not None:
        return figures_of(compared.losses.get("own"), compared.metrics.get("own", {}))
    return {}


def gain_of(compared: ModelsCompared) -> Gain | None:
    """How the better one of the own and the global model differs from the lone one; None without usable figures of both."""
    if difference := compared.differences.get("accuracy"):
        measure = {"metric": "accuracy", "alone": compared.metrics.get("lone", {}).get("accuracy")}
    elif difference := compared.differences.get(f"{compared.joint}-lone"):
        measure = {"metric": LOSS, "loss_name": compared.loss_name, "alone": compared.losses.get("lone")}
    else:
        return None
    value, *interval = difference
    told = {
        **measure,
        "num_rows": None if compared.num_folds else compared.num_rows,  # only `scores` tells of all rows
        "difference": value,
        "interval": tuple(interval) or None,
    }
    try:
        return Gain.model_validate(told)
    except ValidationError:
        return None


def rounded(card: Card) -> Card:
    """With figures of four digits, as other members get it. Further ones would only tell more about single rows."""
    return Card.model_validate(_four_digits(card.model_dump()))


def _four_digits(value: object) -> object:
    if isinstance(value, dict):
        return {key: _four_digits(each) for key, each in value.items()}
    if isinstance(value, tuple):
        return tuple(map(_four_digits, value))
    return float(f"{value:.4g}") if isinstance(value, float) else value


def allowed_card(
    card: Card, config: CardsConfig | None, *, is_private: bool, is_pending: bool = False
) -> Card:
    """What a site with this table `[cards]` publishes of its full `card`. `is_private`: it has `[privacy]`."""
    if config is None or not config.fields:
        return Card()
    num_rows = (card.scores and card.scores.num_rows) or 0
    withheld = FIGURES if is_private or num_rows < config.min_rows else ()
    told = {name: getattr(card, name) for name in FIELDS if name in config.fields and name not in withheld}
    if card.gain and card.gain.verdict and card.gain.num_rows is None:  # `validate` may have read fewer rows
        told["gain"] = None
    if card.test and "test" in config.fields and not is_private:
        models = tuple(
            model
            for model, cell in zip(card.test.models, card.test.cells(), strict=True)
            if cell.num_rows >= config.min_rows and (cell.kind != LONE or "gain" in config.fields)
        )
        told["test"] = Tested(metrics=card.test.metrics, models=models) if models else None
    allowed = rounded(Card(made_unix_s=card.made_unix_s, is_pending=is_pending or None, **told))
    while allowed.test is not None and len(allowed.encode()) > MAX_CARD_BYTES:
        allowed = allowed.model_copy(update={"test": allowed.test.shortened()})
    return allowed
