"""What is on a card, what is refused, and how cards read."""

from __future__ import annotations

import io
import json
import random
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from cards.states import state_of, training_events
from core.node.worlds import IDENTITIES, KEYS

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.cards.card import (
    MAX_CARD_BYTES,
    TOPIC,
    TOPIC_NAME,
    Card,
    CardCurve,
    Failure,
    Gain,
    allowed_card,
    full_card,
    read_card,
    read_cards,
)
from p2pcodistill.cards.config import FIELDS, FIGURES, CardsConfig
from p2pcodistill.cards.overview import Overview, verdict_of
from p2pcodistill.cards.page import render_page
from p2pcodistill.consortium.settings import check_settings
from p2pcodistill.core.config.strict import parse_model
from p2pcodistill.core.gossip.events import Report
from p2pcodistill.core.gossip.messages import Statement
from p2pcodistill.core.gossip.statements import Statements, sign_statement
from p2pcodistill.core.telemetry.node_events import NodeStarted
from p2pcodistill.core.telemetry.records import to_record
from p2pcodistill.core.telemetry.state.scores import MAX_CURVE_POINTS
from p2pcodistill.core.telemetry.training_events import Evaluated, TaskDescribed, TeacherSwapped
from p2pcodistill.errors import ConfigError, RefusedError
from p2pcodistill.federated.global_model.events import MembersAwaited
from p2pcodistill.federated.sums.events import SumAwaited, SumTaken
from p2pcodistill.report.arms import ArmResult
from p2pcodistill.report.federation import overview_lines
from p2pcodistill.report.history import SiteHistory
from p2pcodistill.report.summary import summarise
from p2pcodistill.report.table import headline
from p2pcodistill.report.terminal.plain import PlainView
from p2pcodistill.report.terminal.progress import describe
from p2pcodistill.report.terminal.screen import _lay_out, screen
from p2pcodistill.results.events import ModelTested

ALL = CardsConfig(fields=tuple(FIELDS))


def card_of(num_rows: int | None = 731) -> Card:
    return full_card(state_of("tokyo", training_events(num_rows), 990.0), 1000.0)


def whole_card(num_rows: int | None = 731) -> Card:
    """With the fields of a script, too, which no one site has all at once."""
    tested = full_card(state_of("tokyo", [ModelTested("own", "tokyo", "", num_rows or 0, {"auc": 0.9})]), 0.0)
    return card_of(num_rows).model_copy(
        update={"test": tested.test, "failure": Failure(step=3), "script": "ab"}
    )


def told(card: Card) -> set[str]:
    return set(json.loads(card.encode())) - {"made_unix_s"}


def signed(body: bytes, serial: int = 2, key: str = "tokyo") -> Statement:
    return sign_statement(IDENTITIES[key].sign, "run", TOPIC_NAME, "tokyo", serial, body)


@pytest.mark.parametrize("field", FIELDS)
def test_only_the_listed_fields_leave(field: Any) -> None:
    card = allowed_card(whole_card(), CardsConfig(fields=(field,)), is_private=False)
    assert told(card) == {field} and read_card(signed(card.encode())) == card


@pytest.mark.parametrize(
    ("num_rows", "is_private", "has_figures"),
    [(50, False, True), (49, False, False), (None, False, False), (731, True, False)],
)
def test_figures_need_enough_rows_and_no_privacy(
    num_rows: int | None, is_private: bool, has_figures: bool
) -> None:
    card = allowed_card(whole_card(num_rows), ALL, is_private=is_private)
    assert told(card) == set(FIELDS) - set(() if has_figures else FIGURES)


@pytest.mark.parametrize(
    ("table", "words"),
    [
        ({"cards": {"fields": ["links", "gain"]}}, "cards.fields lists gain"),
        ({"trains_baseline": True}, "trains_baseline would save"),
    ],
)
def test_a_private_site_is_told_what_it_cannot_have(table: dict[str, Any], words: str) -> None:
    task = {"name": "text-classification", "pretrained": "some/model", "classes": ["a", "b"]}
    task |= {"data": ["a.csv"], "held_out": ["b.csv"]}
    private = {
        "name": "a",
        "task": task,
        "global_model": {},
        "privacy": {"epsilon": 3, "num_units": 1000, "unit": "row"},
    }
    with pytest.raises(ConfigError, match=words):
        parse_model(NodeConfig, private | table, source="a.toml")


@pytest.mark.parametrize(
    ("statement", "reason"),
    [
        (signed(b"{}", key="lima"), "signature"),
        (signed(b"{}", serial=1), "replayed"),
        (signed(b" " * MAX_CARD_BYTES + b"{}"), "oversized"),
        (signed(b"[" * 10_000), "malformed"),
        (signed(b'{"scores": {"metric": "accuracy", "value": NaN}}'), "malformed"),
        (signed(b'{"scores": {"metric": "accuracy", "value": 1, "num_rows": 0}}'), "malformed"),
    ],
    ids=range(6),
)
def test_a_bad_card_is_refused_by_name_and_changes_nothing(statement: Statement, reason: str) -> None:
    held = signed(card_of().encode(), serial=1)
    berlin = Statements("berlin", "run", KEYS, {TOPIC_NAME: TOPIC}, [held], sign=IDENTITIES["berlin"].sign)
    berlin.open("tokyo", agrees=True)
    try:
        (action,) = berlin.receive("tokyo", statement, 0.0)
        assert isinstance(action, Report)
        found, why = action.event.reason, action.event.why
    except RefusedError as error:
        found, why = error.reason, str(error)
    assert reason in found and why.startswith("tokyo sent card")
    assert berlin.newest(TOPIC_NAME) == {"tokyo": held}


def test_any_card_that_is_accepted_can_be_shown() -> None:
    chance, num_shown = random.Random(0), 0
    odd = [0, -1, 1, 2**53, 1e30, -1e30, 5e-324, "", "accuracy", "\x1b[2J", [], [[0, 1e30]], [[7, 0.0]], None]
    for _ in range(300):
        body = json.loads(card_of().encode())
        for _ in range(2):
            part = body[chance.choice(["progress", "waiting", "scores", "curve", "gain"])]
            part[chance.choice(list(part))] = chance.choice(odd)
        cards = read_cards({"tokyo": replace(signed(b""), body=json.dumps(body).encode())})
        if cards:
            num_shown += 1
            assert "\x1b" not in render_page(
                Overview.of("run", ["tokyo"], state_of("berlin", []), cards, 2000.0)
            )
    assert num_shown > 15


@pytest.mark.parametrize(
    ("metric", "difference", "interval", "verdict"),
    [
        ("accuracy", 0.1, (0.01, 0.2), "better"),
        ("accuracy", 0.1, (-0.01, 0.2), "no clear difference"),
        ("accuracy", -0.1, (-0.2, -0.01), "worse"),
        ("rmse", -3.0, None, "seems better"),
        ("auc", -0.1, None, "seems worse"),
    ],
)
def test_a_verdict_needs_an_interval_that_leaves_out_zero(
    metric: str, difference: float, interval: Any, verdict: str
) -> None:
    assert verdict_of(Gain(metric=metric, alone=0.5, difference=difference, interval=interval)) == verdict


@pytest.mark.parametrize(
    ("links", "doing"), [(("berlin", "lima"), "training"), (("berlin",), "out of reach")]
)
def test_a_distant_member_only_trains_while_a_link_leads_to_it(links: tuple[str, ...], doing: str) -> None:
    state = state_of("berlin", [])
    state.peers.connected.add("tokyo")
    told = {"tokyo": links, "lima": ("tokyo",)}
    cards = {name: card_of(12).model_copy(update={"links": of}) for name, of in told.items()}
    overview = Overview.of("run", told, state, cards, 1000.0)
    assert [member.state for member in overview.members[:2]] == ["training", doing]
    assert len(overview.links) == len(links)


def test_the_overview_says_who_gained_who_waits_and_whose_card_is_old() -> None:
    overview = Overview.of("run", ["lima", "tokyo"], state_of("berlin", []), {"tokyo": card_of(12)}, 1600.0)
    lima, tokyo, _ = overview.members
    assert (lima.state, tokyo.state) == ("not connected", "silent for 10 min")
    assert tokyo.waiting == "waits for lima to finish"
    assert tokyo.score.startswith("accuracy 0.864 (0.5") and tokyo.score.endswith("; only 12 examples)")
    assert overview.gains == "Against training alone, better: tokyo; not known: lima, berlin."


@pytest.mark.parametrize(
    ("waited_s", "age_s", "shown"), [(1, 5, "training"), (10, 5, "blocked"), (10, 600, "silent for 10 min")]
)
def test_the_row_of_a_member_says_that_it_is_blocked(waited_s: float, age_s: float, shown: str) -> None:
    events = [*training_events()[:2], MembersAwaited(20, ["lima"], "pace", 600.0)]
    cards = {"tokyo": full_card(state_of("tokyo", events, 1000.0 - waited_s), 1000.0)}
    overview = Overview.of("run", ["tokyo"], state_of("berlin", []), cards, 1000.0 + age_s)
    assert next(overview_lines(overview)).startswith(f"tokyo: {shown}")
    assert overview.as_json()["members"]["tokyo"]["is_blocked"] == (shown == "blocked")


def test_a_card_says_for_whom_a_sum_waits_until_it_is_taken() -> None:
    def shown_at_berlin(*events: Any) -> str:
        cards = {"tokyo": full_card(state_of("tokyo", [*training_events()[:2], *events], 990.0), 1000.0)}
        return Overview.of("run", ["tokyo"], state_of("berlin", []), cards, 1000.0).members[0].waiting

    awaited = SumAwaited("length", ["lima"], 600.0, [])
    assert shown_at_berlin(awaited) == "waits for lima to add to a sum"
    assert shown_at_berlin(awaited, SumTaken("length", 0, ["berlin", "tokyo"], ["lima"], 8)) == ""


def test_a_curve_stays_short_keeps_its_ends_and_forgets_steps_that_are_repeated() -> None:
    events: list[Any] = [
        Evaluated(step, 1 / step, 0.0, {"num_rows": 80.0}) for step in (*range(1, 1000), 900)
    ]
    card = full_card(state_of("tokyo", events), 0.0)
    assert isinstance(card.curve, CardCurve) and card.scores and card.scores.num_rows == 80
    steps = [step for step, _ in card.curve.points]
    assert (
        (steps[0], steps[-1]) == (1, 900) and 50 < len(steps) <= MAX_CURVE_POINTS and steps == sorted(steps)
    )


def test_a_live_line_has_the_metric_of_the_task() -> None:
    assert "val loss 0.432 so far, accuracy 0.864 (only 12 examples)" in describe(
        state_of("tokyo", training_events(12))
    )


def test_a_stored_card_is_still_read() -> None:
    card = read_card(signed((Path(__file__).parent / "stored-card.json").read_bytes()))
    assert card.progress and card.scores and card.gain and card.curve
    assert (card.progress.step, card.scores.num_rows, card.gain.interval) == (500, 15, (-0.1018, 0.2195))
    assert card.links == ("berlin", "lima") and len(card.curve.points) == 10


def test_only_a_site_itself_switches_its_cards_on() -> None:
    for key, value in (("cards", {"fields": ["scores"]}), ("trains_baseline", True), ("metrics_port", 80)):
        with pytest.raises(ConfigError, match=f"may not set '{key}'"):
            check_settings({"run": "trial", key: value}, source="trial.run.toml")


def test_views_of_a_global_model_speak_of_members_and_contributions() -> None:
    events = [
        NodeStarted("tokyo", "run", "", 1, ["lima"], 1),
        *training_events(12),
        TeacherSwapped(200, "lima", 1, 150),
    ]
    history = SiteHistory.of(map(to_record, events))
    assert "with the contributions of lima" in describe(history.state) and "teacher" not in describe(
        history.state
    )
    headings, (row,) = _lay_out([("tokyo", history.state)], 160)
    assert "accuracy" in headings[1].plain and "0.864 (12 examples)" in row.plain
    told = headline(summarise("run", [ArmResult("together", "codistilled", 0, {"tokyo": history})], 200))
    assert "86.4% for the global model" in told and "codistil" not in told


def test_the_live_view_ends_with_the_verdict() -> None:
    lines = screen("run", {"run": {"tokyo": state_of("tokyo", training_events())}}, 160, 20)
    assert any("against training alone: better: log loss 0.432" in line.plain for line in lines)


def test_a_log_has_each_fact_of_the_data_once_and_on_a_line_of_its_own() -> None:
    view = PlainView("run", stream := io.StringIO())
    for site in ("tokyo", "tokyo", "lima"):
        view.update("run", site, to_record(TaskDescribed(["9 rows", "2 columns"])))
    assert stream.getvalue() == "run tokyo: 9 rows\nrun tokyo: 2 columns\nrun lima: 9 rows\n"
