"""Every model at every site: what travels on cards, and how it is shown."""

from __future__ import annotations

import csv
import json
import math
import random
import re
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from cards.states import cross_site_events, state_of
from pydantic import TypeAdapter, ValidationError

from p2pcodistill.assembly.script_events import ScriptCompared
from p2pcodistill.assembly.state import SiteState
from p2pcodistill.cards import notices
from p2pcodistill.cards.card import Card, allowed_card, full_card
from p2pcodistill.cards.config import FIELDS, CardsConfig
from p2pcodistill.cards.model_table import LINE_CHARS, TABLE_FILE
from p2pcodistill.cards.overview import Overview
from p2pcodistill.cards.page import render_page
from p2pcodistill.core.gossip.messages import Statement
from p2pcodistill.core.statement_store import StatementStore
from p2pcodistill.core.telemetry.node_events import GroupExited, GroupJoined, NodeStarted, NodeStopped
from p2pcodistill.core.telemetry.records import to_record
from p2pcodistill.core.telemetry.state.saving import saved
from p2pcodistill.core.telemetry.training_events import (
    Evaluated,
    TrainingEnded,
    TrainingRefused,
    TrainingStarted,
)
from p2pcodistill.federated.cross_site.events import ConsensusSaved
from p2pcodistill.report.against_alone import against_alone
from p2pcodistill.report.arms import ArmResult
from p2pcodistill.report.federation import overview_lines, read_overview
from p2pcodistill.report.history import SiteHistory
from p2pcodistill.report.model_tables import tables_of_arms, write_tables
from p2pcodistill.report.site_baseline import baseline_lines
from p2pcodistill.report.site_result import site_warnings
from p2pcodistill.report.terminal.progress import gain_in_words
from p2pcodistill.results.events import ModelNotTested, ModelTested

ALL = CardsConfig(fields=tuple(FIELDS))
OWNERS = ("berlin", "tokyo")
STARTED = TrainingStarted(0, 9, 10, 1, "cpu", "float32")


def sent(site: str, events: list[Any], config: CardsConfig = ALL) -> Card:
    card = allowed_card(full_card(state_of(site, events), 0), config, is_private=False)
    return Card.model_validate_json(card.encode())


def seen_from(site: str, events: dict[str, list[Any]]) -> Overview:
    cards = {name: sent(name, of) for name, of in events.items()}
    return Overview.of("run", events, state_of(site, events[site]), cards, 0)


def three_sites() -> dict[str, list[Any]]:
    return {
        site: cross_site_events(site, OWNERS, 100 + at, 0.4 + at / 10)
        for at, site in enumerate([*OWNERS, "lima"])
    }


def test_all_members_show_one_table_and_one_digest() -> None:
    for site in (events := three_sites()):
        overview = seen_from(site, events)
        assert [*overview.model_table.lines()][1:] == [
            "test auc at      berlin   tokyo    lima",
            "model of berlin  0.7000  0.5000  0.6000",
            "model of tokyo   0.4100  0.8100  0.6100",
            "consensus model  0.6000  0.7000  0.8000",
            "test examples       100     101     102",
        ]
        (note,) = overview.table_notes
        assert "c0c0" in note and "all members" in note and not overview.problems
        assert overview.as_json()["cross_site"][1]["sites"]["lima"] == {
            "num_rows": 102,
            "figures": {"auc": 0.61},
        }
    assert "the model is at each site" not in render_page(overview)
    assert "the model is at each site" in render_page(replace(overview, has_global_model=True))


def test_different_consensus_models_do_not_share_a_row() -> None:
    events = three_sites()
    events["lima"] += [
        ConsensusSaved("d1" * 8, ["tokyo"], ["berlin"], "x"),
        ModelTested("consensus", "", "d1" * 8, 102, {"auc": 0.1}),
    ]
    overview = seen_from("lima", events)
    assert [[*row.cells] for row in overview.model_table.rows[2:]] == [[*OWNERS], ["lima"]]
    assert (
        "different consensus models" in overview.problems[0] and "without berlin" in overview.table_notes[0]
    )


def test_a_site_with_few_rows_is_named_as_lacking_and_is_told() -> None:
    events = three_sites() | {"lima": cross_site_events("lima", OWNERS, 49)}
    overview = seen_from("berlin", events)
    assert overview.model_table.sites == OWNERS and "from lima" in overview.table_notes[1]
    (notice,) = notices.of_own(
        "lima", full_card(state_of("lima", events["lima"]), 0), sent("lima", events["lima"]), ALL
    )
    assert "min_rows" in notice.words


def test_what_a_file_has_not_listed_stays_at_home() -> None:
    events = [
        ModelTested("own", "a", "", 100, {"auc": 0.9123}),
        ModelTested("lone", "a", "", 100, {"auc": 0.8123}),
        ModelNotTested("member", "b", "Jane Roe"),
        GroupExited(1, None, "KeyError: Jane Roe", exception="KeyError"),
    ]

    def found(*fields: Any) -> set[str]:
        body = sent("a", events, CardsConfig(fields=fields)).encode().decode()
        return {word for word in ("0.9123", "0.8123", "KeyError", "Jane") if word in body}

    assert found("progress", "links", "waiting", "scores", "curve", "gain") == set()
    assert found("test") == {"0.9123"}
    assert found(*FIELDS) == {"0.9123", "0.8123", "KeyError"}


def test_a_site_shows_its_exact_figures_and_sends_four_digits() -> None:
    compared = ScriptCompared(9, "better", None, {"val_loss": 0.169496}, {"val_loss": 0.269496})
    events = [STARTED, Evaluated(9, 0.169496, 0, {"num_rows": 80}), compared]
    here = seen_from("a", {"a": events}).members[0]
    assert here.score == "loss 0.169" and "0.169 against 0.269 alone" in here.evidence
    assert {*re.findall(rb"0\.\d+", sent("a", events).encode())} == {b"0.1695", b"0.2695", b"0.1"}


def test_the_gain_of_a_script_needs_a_fair_comparison_on_enough_known_rows() -> None:
    logged = [STARTED, Evaluated(9, 0.5, 0, {"num_rows": 80})]
    compared = ScriptCompared(9, "worse", None, {"val_loss": 0.5}, {"val_loss": 0.4})
    tokyo = seen_from("berlin", {"berlin": [], "tokyo": [*logged, compared]}).members[1]
    assert tokyo.verdict == "worse" and tokyo.evidence.endswith("0.400 alone, a difference of +0.100")
    assert seen_from("a", {"a": [*logged, compared]}).as_json()["members"]["a"]["verdict"] == "lost"
    unfair = [*logged, replace(compared, verdict="unknown", why="the seeds differ")]
    of_other_rows = [*logged, Evaluated(9, 0.5, 0, {}, is_logged=False), compared]
    of_validate = [*logged, replace(compared, together={"val_loss": 0.7})]
    extended = [*logged, compared, Evaluated(19, 0.3, 0, {"num_rows": 80})]
    assert [sent("a", events).gain for events in (unfair, of_other_rows, of_validate, extended)] == [None] * 4
    assert "the seeds differ" in gain_in_words(state_of("a", unfair))
    assert "worse" in gain_in_words(state_of("a", of_other_rows))


def test_a_script_with_only_validate_and_test_tells_its_gain_by_the_test_figures() -> None:
    events = [
        NodeStarted("tokyo", "run", "", 1, [], 1),
        STARTED,
        Evaluated(9, 0.5, 0, {}, is_logged=False),
        *(ModelTested(kind, "tokyo", "", 60, {"auc": 0.7}) for kind in ("own", "lone")),
        ScriptCompared(9, "worse", None, {"val_loss": 0.5}, {"val_loss": 0.4}),
    ]
    overview = seen_from("berlin", {"berlin": [], "tokyo": events})
    assert "see the test metrics: tokyo" in overview.gains and overview.model_table.rows[1].kind == "lone"
    (notice,) = notices.of_own("tokyo", full_card(state_of("tokyo", events), 0), sent("tokyo", events), ALL)
    (warning,) = site_warnings(state_of("tokyo", [*events, notice, NodeStopped("tokyo", "finished")]))
    assert "num_rows=" in warning, "the last screen says what is lacking"


def test_sixteen_sites_fit_a_terminal() -> None:
    names = [f"hospital-{index}" for index in range(16)]
    lines = [
        *seen_from(names[0], {name: cross_site_events(name, names) for name in names}).model_table.lines()
    ]
    assert max(map(len, lines)) <= LINE_CHARS and " ".join(lines).count(" 0.") == 17 * 16


def test_an_undefined_figure_is_shown_as_such_and_survives_a_saved_state() -> None:
    state = state_of("a", events := [ModelTested("own", "a", "", 60, {"auc": math.nan, "f1": 0.5})])
    assert TypeAdapter(SiteState).validate_python(saved(state).state).tested == state.tested
    (row,) = seen_from("b", {"a": events, "b": []}).model_table.rows
    assert (row.text("a", "auc"), row.text("a", "f1")) == ("undefined", "0.5000")


def test_any_figures_that_are_accepted_can_be_shown_and_stay_text(tmp_path: Path) -> None:
    chance, num_shown = random.Random(0), 0
    texts = ["", "own", "lone", "=1+1", "<script>\x1b[2J"]
    for _ in range(100):
        body = json.loads(sent("tokyo", three_sites()["tokyo"]).encode()) | {"script": texts[-1]}
        body["test"]["metrics"] = chance.choices(texts, k=2)
        odd = chance.choice([*texts, 0, 2**53, [], [None], [1e30, -1e30, 5e-324]])
        chance.choice(body["test"]["models"])[chance.randrange(5)] = odd
        try:
            card = Card.model_validate_json(json.dumps(body))
        except ValidationError:
            continue
        num_shown += 1
        overview = Overview.of("run", OWNERS, state_of("berlin", []), {"tokyo": card}, 0)
        page = render_page(overview)
        assert "<script" not in page and "\x1b" not in page + "".join(overview_lines(overview))
        write_tables({"run": overview.model_table}, "run", tmp_path)
        rows = csv.reader((tmp_path / TABLE_FILE).read_text("utf-8-sig").splitlines())
        assert not any(cell.startswith("=") for row in rows for cell in row)
    assert num_shown > 20


def test_a_simulation_shows_means_over_its_seeds_beside_the_lone_models(tmp_path: Path) -> None:
    def arm(kind: Any, seed: int, auc: float) -> ArmResult:
        events = [
            STARTED,
            Evaluated(9, 0.5, 0, {}),
            ModelTested("own", "0", f"{seed}", 5, {"auc": auc}),
            TrainingEnded(9, True, 0, 1),
        ]
        return ArmResult(kind, kind, seed, {"0": SiteHistory.of(map(to_record, events))})

    arms = [
        arm("codistilled", 0, 0.5),
        arm("codistilled", 1, 1.0),
        arm("alone", 0, 0.25),
        arm("alone", 1, 0.75),
    ]
    write_tables(tables_of_arms(arms, "alone"), "arm", tmp_path)
    rows = csv.DictReader((tmp_path / TABLE_FILE).read_text("utf-8-sig").splitlines())
    assert [(row["model"], row["at 0"]) for row in rows] == [
        ("each site's kept model", "0.75"),
        ("each site's baseline", "0.5"),
        ("", "5"),
    ]
    (entry,) = against_alone(arms, "alone")
    assert entry["verdict"] == "tie", "test data decide nothing"
    assert "auc 0.7500 (baseline 0.5000)" in baseline_lines(entry | {"is_start_checked": True})[0]


def test_a_stored_card_of_a_script_opens() -> None:
    card = Card.model_validate_json(Path(__file__).with_name("stored-script-card.json").read_bytes())
    assert [(cell.kind, cell.figures) for cell in card.test.cells()] == [
        ("own", {"auc": 0.81}),
        ("consensus", {"auc": 0.7}),
        ("member", {"auc": 0.5}),
    ]
    assert notices.failure_in_words(card) == "failed at step 9 with KeyError"
    assert (card.script, card.gain.verdict, card.progress.consensus) == ("0123456789ab", "worse", "c0" * 8)


def test_a_new_launch_voids_the_table_unless_it_is_refused() -> None:
    again = [*three_sites()["tokyo"], GroupJoined()]
    assert sent("tokyo", again).test is None
    assert sent("tokyo", [*again, TrainingRefused(1)]).test == sent("tokyo", again[:-1]).test


def test_a_member_that_only_tests_keeps_its_column_after_it_has_left(tmp_path: Path) -> None:
    events = three_sites()
    (tmp_path / "config.json").write_text(json.dumps({"run": "run", "members": OWNERS}))
    StatementStore(tmp_path / "store").keep(
        Statement("card", "lima", 1, sent("lima", events["lima"]).encode(), bytes(64))
    )
    started = NodeStarted("berlin", "run", "", 1, ["tokyo"], 1, testing_members=["lima"])
    overview = read_overview(tmp_path, state_of("berlin", [started, *events["berlin"]]))
    assert overview.model_table.sites == ("berlin", "lima")


@pytest.mark.parametrize(("num_rows", "remedy"), [(None, "num_rows="), (20, "lower that key"), (80, None)])
def test_a_script_is_told_why_its_card_has_no_validation_metrics(
    num_rows: int | None, remedy: str | None
) -> None:
    started = NodeStarted("tokyo", "run", "", 1, [], 1, [], [], 0, script_digest="d1")
    events = [started, STARTED, Evaluated(9, 0.5, 0, {}, num_rows=num_rows)]
    card = sent("tokyo", events)
    found = [*notices.of_own("tokyo", full_card(state_of("tokyo", events), 0), card, ALL)]
    assert (card.scores is None) == bool(remedy) == bool(found)
    if remedy:
        (problem,) = seen_from("tokyo", {"tokyo": [*events, *found]}).problems
        assert remedy in problem
