"""What a site is told, and tells, once it has compared its models."""

from __future__ import annotations

from dataclasses import replace

import pytest
from cards.states import state_of, training_events
from helpers.wording import Naming

from p2pcodistill.cards.advice import Advice, difference_in_words
from p2pcodistill.cards.card import full_card
from p2pcodistill.cards.overview import Overview
from p2pcodistill.cards.page import render_page
from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.node_events import NodeStopped, NodeStopping
from p2pcodistill.core.telemetry.training_events import TrainingEnded
from p2pcodistill.federated.privacy.events import PrivacySpent
from p2pcodistill.own_model.events import BaselineAdvanced, ModelsCompared, OwnModelAdvanced

COMPARED = ModelsCompared(
    "log loss",
    {"own": 0.41, "global": 0.4321, "lone": 0.5},
    recommended="own",
    joint="own",
    num_rows=731,
    differences={"own-lone": [-0.09, -0.12, -0.05], "global-lone": [-0.0679, -0.14, 0.01]},
    metrics={"own": {"auc": 0.818, "accuracy": 0.87, "rate": 0.1}, "lone": {"auc": 0.775}},
    calibration={"own": [[0.05, 0.04, 0.01, 0.09], [0.2, 0.22, 0.15, 0.3]]},
    place="own-model",
)
ENDED = [*training_events()[:4], TrainingEnded(200, True, 0.0, 1.0)]


def overview_of(events: list[Event]) -> Overview:
    return Overview.of("trial", ["oslo"], state_of("oslo", events), {}, 0.0)


def test_the_page_leads_with_the_verdict_and_the_recommendation() -> None:
    page = render_page(overview_of([*ENDED, COMPARED]))
    told = [
        "Did oslo gain",
        "Log loss 0.410 against 0.500 alone, a difference of -0.090 (-0.120 to -0.050)",
        "Use the personalised model",
        "0.818",
        "Calibration plot",
    ]
    assert sorted(told, key=page.index) == told and page.index(told[-1]) < page.index("How good the model is")


def test_a_card_tells_the_gain_in_loss_and_neither_the_calibration_nor_the_number_of_all_rows() -> None:
    card = full_card(state_of("oslo", [*ENDED, COMPARED]), 0.0)
    assert (card.gain.metric, card.gain.interval, card.scores.own) == ("loss", (-0.12, -0.05), 0.87)
    folded = full_card(
        state_of("oslo", [*ENDED, replace(COMPARED, num_rows=5849, num_folds=10)]), 0.0
    ).encode()
    assert not [secret for secret in (b"5849", b"0.22", b"0.818") if secret in folded]
    assert b'"own":0.87' in folded


def test_a_tiny_difference_has_no_exponent_beside_its_interval() -> None:
    assert difference_in_words([-0.0004, -0.0061, 0.003]) == "-0.0004 (-0.0061 to +0.0030)"
    assert difference_in_words([-2e-6, -3e-6, 1e-6]) == "-2.00e-06 (-3.00e-06 to +1.00e-06)"


@pytest.mark.parametrize(
    ("difference", "verdict"),
    [([0.2, 0.1, 0.3], "worse"), ([-0.2, -0.4, 0.1], "no clear difference"), ([-0.2], "cannot tell")],
)
def test_verdicts(difference: list[float], verdict: str) -> None:
    compared = replace(COMPARED, differences={"own-lone": difference})
    assert overview_of([*ENDED, compared]).members[0].verdict == verdict


def test_a_baseline_is_only_advised_when_the_run_is_over_without_one() -> None:
    for events in (
        training_events()[:4],
        [*ENDED, OwnModelAdvanced(3, 60)],
        [*ENDED, BaselineAdvanced(3, 200)],
    ):
        assert "trains_baseline" not in overview_of(events).gains
    assert "still training its baseline: oslo" in overview_of(events).gains
    assert "--baseline" in overview_of(ENDED).gains


def test_a_site_that_was_stopped_in_its_baseline_is_told_to_go_on() -> None:
    stopped = overview_of(
        [*ENDED, BaselineAdvanced(3, 200), NodeStopping("SIGINT"), NodeStopped("oslo", "stopped")]
    )
    assert Naming("oslo", "stopped", "baseline", "again") in stopped.problems
    assert not stopped.gains


def test_a_private_site_is_not_advised_a_baseline_which_it_cannot_have() -> None:
    state = state_of("oslo", ENDED)
    state.take(PrivacySpent(1, 2, 1.0, 1e-6, "row"))
    assert Overview.of("trial", ["oslo"], state, {}, 0.0).gains == ""


def test_the_advice_tells_close_losses_apart_and_warns_a_private_site() -> None:
    close = replace(COMPARED, losses={"own": 0.43214, "global": 0.43208}, num_rows=12)
    told = Advice(close, is_private=True).in_words
    assert "on only 12 validation examples is 0.43214, against 0.43208 for the global model" in told
    assert told == Naming("within chance", "personalised model", "better")
    assert "must not leave the site" in told


def test_a_choice_that_rests_on_a_few_rows_of_one_class_is_called_uncertain() -> None:
    def told(rate: float) -> str:
        return Advice(replace(COMPARED, metrics={"own": {"rate": rate}})).in_words

    assert told(3 / 731) == told(728 / 731) == Naming("only 3", "uncertain")
    assert "uncertain" not in told(0.1)


def test_the_advice_says_if_the_rows_cannot_rule_out_that_training_alone_is_better() -> None:
    def told(*difference: float) -> str:
        return Advice(replace(COMPARED, differences={"own-lone": [*difference]})).in_words

    assert told(-0.05, -0.455, 0.246) == Naming("too few", "local-only baseline", "0.246")
    assert told(-0.05) == Naming("cannot tell", "local-only baseline")
    assert "tell" not in told(-0.05, -0.08, -0.02)


def test_the_advice_names_the_model_whose_lower_loss_it_passes_over() -> None:
    def told(**losses: float) -> str:
        return Advice(replace(COMPARED, losses={"own": 0.19, "global": 0.16} | losses)).in_words

    assert told(lone=0.21) == Naming("lower loss", "global model", "within chance")
    assert told(lone=0.21) != Naming("lower loss", "local-only baseline", "within chance")
    assert told(lone=0.18) == Naming("lower loss", "global model", "local-only baseline", "within chance")
    assert "within chance" not in told(own=0.15, lone=0.21)


def test_the_page_only_explains_brackets_that_it_shows() -> None:
    for difference in ([-0.09], [-0.09, -0.12, -0.05]):
        compared = replace(COMPARED, differences={"own-lone": difference})
        page = render_page(overview_of([*ENDED, compared]))
        assert ("confidence intervals of the" in page) == (len(difference) > 1)
