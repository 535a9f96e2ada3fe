"""What `status` and `report` show of a study."""

from __future__ import annotations

import csv
import io
import json
import math
from dataclasses import replace
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

import pytest
from cards.states import cross_site_events, state_of

from p2pcodistill.cards.card import Card, Gain, full_card
from p2pcodistill.consortium.study.documents import ERRORS
from p2pcodistill.consortium.study.report.comparison import StudyComparison
from p2pcodistill.consortium.study.report.page import draw
from p2pcodistill.consortium.study.report.results import StudyResults
from p2pcodistill.consortium.study.report.views import RUNS_FILE, report_study, show_study
from p2pcodistill.consortium.study.runs import Study, StudyRun
from p2pcodistill.core.telemetry.node_events import GroupExited
from p2pcodistill.core.telemetry.records import to_record
from p2pcodistill.core.telemetry.training_events import Evaluated, TrainingEnded, TrainingStarted
from p2pcodistill.results.events import ModelTested

SITES = ("berlin", "tokyo", "lima")
ENDED = TrainingEnded(9, True, 0, 1)


def card(loss: float, *events: Any) -> Card:
    begun = [TrainingStarted(0, 9, 10, 1, "cpu", "float32"), Evaluated(9, loss, 0, {"num_rows": 80})]
    return full_card(state_of("any", [*begun, *events]), 0)


def run(
    number: int, fold: Any, loss: float, *, rate: float = 0.1, lima: Card | None = None, **fields: Any
) -> StudyRun:
    """The sites have `loss`, 1 more and 2 more."""
    cards = {
        site: card(loss + at, *cross_site_events(site, SITES, base=loss / 10), ENDED)
        for at, site in enumerate(SITES)
    }
    cards |= {"lima": lima} if lima else {}
    values = {"fold": fold, "rate": rate}
    return replace(
        StudyRun(number, f"s-{number}", values, SITES, (), "complete", {}, {}, None, Path("absent"), cards),
        **fields,
    )


def results(*runs: StudyRun) -> StudyResults:
    study = Study(
        name="s",
        site="berlin",
        num_left=9,
        parameters=("fold", "rate"),
        replicates=("fold",),
        is_following=True,
        runs=runs,
        lead_file=Path("my site.toml").absolute(),
    )
    return StudyResults.of(study)


def status(*runs: StudyRun, as_json: bool = False) -> Any:
    show_study(results(*runs), as_json=as_json, stream=(out := io.StringIO()))
    return json.loads(out.getvalue()) if as_json else out.getvalue()


def folds() -> list[StudyRun]:
    crashed = card(99, GroupExited(1, None, exception="KeyError"))
    return [
        run(1, 0, 1),
        run(2, 1, 50, lima=crashed, state="incomplete", failures={"lima": "it failed"}),
        run(3, 2, 3),
    ]


def test_means_are_of_complete_runs_only() -> None:
    told = status(*folds(), as_json=True)
    assert [of["figures"]["val_loss"]["mean"] for of in told["runs"]] == [2, None, 4]
    assert "lima" not in told["runs"][1]["figures"]["val_loss"]["sites"]
    (group,) = told["groups"]
    assert (group["runs"], group["num_submitted"], group["parameters"]) == ([1, 3], 3, {"rate": 0.1})
    assert group["figures"]["val_loss"]["sites"]["lima"] == {"mean": 4, "min": 3, "max": 5}
    assert group["figures"]["consensus_test_auc"]["mean"] == pytest.approx(0.4)
    assert group["cross_site"][1]["sites"]["berlin"]["figures"]["auc"] == pytest.approx(0.21)


def test_a_card_does_not_hide_the_cause_of_a_failure() -> None:
    first, failed, _ = folds()
    assert "group.shared_folders" in status(first, replace(failed, failures={"lima": ERRORS["inherited"]}))


def test_a_doubt_stands_above_the_means_until_its_run_is_repeated(tmp_path: Path) -> None:
    runs = [run(number, number, 1, doubts={"lima": "it may know"}) for number in (1, 2)]
    report_study(results(*runs), tmp_path, io.StringIO())
    top = (tmp_path / "report.html").read_text("utf-8").partition("<svg")[0]
    assert "runs 1, 2 are in doubt because of lima: it may know" in top
    assert status(*runs, as_json=True)["runs"][0]["doubts"] == {"lima": "it may know"}
    assert "run 2 are in doubt" in status(*runs, run(3, 1, 1, repeats=1))


def test_the_lead_sees_why_a_run_is_incomplete_until_and_after_it_is_repeated() -> None:
    told = status(*folds())
    assert "mean 0.1 2 of 3 complete 2.000 3.000 4.000 3.000" in " ".join(told.split())
    assert (
        "lima: it has failed at step 9 with KeyError" in told and "submit 'my site.toml' --repeat 2" in told
    )
    told = status(*folds(), run(4, 1, 2, repeats=2))
    assert "3 of 3 complete" in told and "KeyError" in told and "--repeat" not in told


def test_other_parameters_or_members_are_not_mixed_and_a_fold_counts_once() -> None:
    more = [
        run(4, 0, 7, rate=0.2),
        run(5, 1, 7, members=SITES[:2], without=("lima",)),
        run(6, 0, 5),
        run(7, 3, 1, state="cancelled"),
    ]
    groups = status(*folds(), *more, as_json=True)["groups"]
    assert [(of["runs"], of["num_submitted"]) for of in groups] == [([6, 3], 3), ([4], 1), ([5], 1)]


def test_a_late_card_or_an_undefined_figure_leaves_no_mean_of_the_rest() -> None:
    undefined = card(1, ModelTested("own", "lima", "", 60, {"auc": math.nan}), ENDED)
    for lima, outstanding in ((card(99), ["lima"]), (undefined, [])):
        told = status(run(1, 0, 1), run(2, 1, 1, lima=lima), as_json=True)
        assert (told["runs"][1]["outstanding"], told["runs"][1]["figures"]["test_auc"]["mean"]) == (
            outstanding,
            None,
        )
        auc = told["groups"][0]["figures"]["test_auc"]
        assert (auc["mean"], auc["sites"]["lima"]["mean"], auc["sites"]["berlin"]["mean"]) == (
            None,
            None,
            0.4,
        )


def test_a_site_without_a_card_sees_its_own_figures(tmp_path: Path) -> None:
    (tmp_path / "events.jsonl").write_text(
        "".join(f"{json.dumps(to_record(of))}\n" for of in (Evaluated(9, 0.25, 0, {}), ENDED))
    )
    told = status(run(1, 0, 1, cards={}, folder=tmp_path))
    assert "0.2500" in told and "from lima, tokyo" in told


def test_a_script_that_has_changed_between_runs_is_named() -> None:
    assert "old at lima (run 1); new at lima (run 2)" in status(
        run(1, 0, 1, lima=Card(script="old")), run(2, 1, 1, lima=Card(script="new"))
    )


@pytest.mark.parametrize("has_runs", [False, True])
def test_the_report_keeps_the_text_of_the_lead_as_text(tmp_path: Path, has_runs: bool) -> None:
    runs = [*folds(), run(4, "=<script>\x1b[2J", 0, state="queued", cards={})] if has_runs else []
    report_study(results(*runs), tmp_path, out := io.StringIO())
    page = (tmp_path / "report.html").read_text("utf-8")
    assert "<script" not in page and "\x1b" not in page + out.getvalue()
    assert ('class="heat' in page) == (tmp_path / "cross-site.csv").exists() == has_runs
    if has_runs:
        first, *_, last = csv.DictReader((tmp_path / RUNS_FILE).read_text("utf-8-sig").splitlines())
        assert [*first.values()] == ["1", "0", "0.1", "complete", "berlin", "val_loss", "1.0"]
        assert last["parameter fold"].startswith("'=")


@pytest.mark.parametrize(("field", "kind"), [("scores", "validation"), ("test", "test")])
def test_a_mean_says_whose_figures_it_lacks(field: str, kind: str) -> None:
    lima = run(1, 0, 1).cards["lima"].model_copy(update={field: None})
    told = status(run(1, 0, 1, lima=lima))
    assert (
        "2 sites" in told
        and f"No {kind} figures have come from lima." in told
        and told.count("figures have come") == 1
    )


def scored(metric: str = "auc", **by_kind: float) -> Card:
    return card(
        1, *(ModelTested(kind, "", "", 60, {metric: value}) for kind, value in by_kind.items()), ENDED
    )


def compared(metric: str = "auc") -> list[StudyRun]:
    """Berlin is lower than alone on average, tokyo is higher, and lima has no baseline."""
    others = {"tokyo": scored(metric, lone=0.5, own=0.8), "lima": scored(metric, own=0.3)}
    return [
        run(fold + 1, fold, 1, cards={"berlin": scored(metric, lone=0.8, own=own, consensus=0.6), **others})
        for fold, own in enumerate((0.5, 0.9))
    ]


@pytest.mark.parametrize(
    ("metric", "finding"),
    [
        ("auc", "berlin (-0.1000) ended worse"),
        ("loss", "tokyo (+0.3000) ended worse"),
        ("x", "berlin (-0.1000) ended lower"),
    ],
)
def test_status_says_who_ended_worse_and_mixes_no_sites_in_a_row_of_means(metric: str, finding: str) -> None:
    told = " ".join(status(*compared(metric)).split())
    assert "local-only" in told and "lone" not in told.split()
    assert f"In mean test {metric}, {finding} than alone." in told and "alone has come from lima." in told
    assert (
        "berlin 0.8000 0.7000 0.6000 -0.1000 1 of 2" in told and "mean of the 3 that train – 0.6000 –" in told
    )


def test_rounding_turns_no_tie_into_a_loss() -> None:
    cards = [scored(lone=lone / 60, own=own / 60) for lone, own in ((58, 59), (58, 59), (58, 56))]
    assert "none of lima ended worse" in status(*(run(n, n, 1, lima=of) for n, of in enumerate(cards, 1)))


def test_a_verdict_of_a_site_is_told() -> None:
    lima = Card(gain=Gain(metric="loss", alone=1.0, difference=0.5, verdict="worse"))
    assert "lima (in 1 of 1 run) ended worse than alone" in status(run(1, 0, 1, lima=lima))


def test_a_tester_that_comes_and_fails_splits_and_blanks_no_mean() -> None:
    runs = [run(fold + 1, fold, 1) for fold in range(3)]
    for at, oslo, untested in ((1, scored(consensus=0.9), {}), (2, card(1), {"oslo": "it crashed"})):
        cards = {**runs[at].cards, "oslo": oslo}
        runs[at] = replace(runs[at], members=(*cards,), testers=("oslo",), untested=untested, cards=cards)
    (group,) = status(*runs, as_json=True)["groups"]
    figure = group["figures"]["consensus_test_auc"]
    assert (figure["mean"], figure["mean_of"]) == (pytest.approx(0.3), [*SITES])
    told = status(*runs)
    assert "0.9000 (1 run)" in told and "no figures of run 3: it crashed" in told and "yet to" not in told


def test_a_site_that_tells_only_later_runs_is_left_out_of_the_mean() -> None:
    told = " ".join(
        status(*(run(n, n, 1, lima=Card(script="s") if n < 4 else None) for n in range(1, 5))).split()
    )
    assert "mean of berlin, tokyo 0.4050" in told and "from lima for runs 1 to 3." in told


def test_the_picture_has_each_fold_and_their_mean() -> None:
    berlin = draw(StudyComparison.all_of(results(*compared()))[0]).axes[0]
    assert [[*line.get_ydata()] for line in berlin.lines] == [[0.8, 0.8], [0.5, 0.9], [0.6, 0.6]]
    assert [mean.get_segments()[0][0, 1] for mean in berlin.collections] == pytest.approx([0.8, 0.7, 0.6])


def test_a_heat_map_of_many_folds_has_a_short_title(tmp_path: Path) -> None:
    report_study(results(*(run(number, number, 1) for number in range(1, 10))), tmp_path, io.StringIO())
    assert "mean of runs 1 to 9 (rate=0.1)" in (tmp_path / "pictures/cross-site-1-auc.svg").read_text("utf-8")


def test_the_report_prints_its_findings_and_leaves_the_runs_to_the_page(tmp_path: Path) -> None:
    report_study(
        results(*(run(number, number, 1) for number in range(1, 31))), tmp_path, out := io.StringIO()
    )
    assert len(out.getvalue().splitlines()) < 12
    assert "30 complete" in out.getvalue() and "training alone" in out.getvalue()


def test_among_them_is_that_the_scripts_differ(tmp_path: Path) -> None:
    runs = [
        run(number, number, 1, lima=card(3, ENDED).model_copy(update={"script": script}))
        for number, script in enumerate(("aaaa", "bbbb"), 1)
    ]
    report_study(results(*runs), tmp_path, out := io.StringIO())
    assert "bbbb at lima (run 2)" in out.getvalue()


def test_the_page_begins_with_one_picture_and_one_table(tmp_path: Path) -> None:
    metric = "../<b>$精度&"
    empty = run(3, 2, 1, cards={"lima": scored("void", own=math.nan)})
    report_study(results(*compared(metric), replace(empty, values={"rate": 1})), tmp_path, io.StringIO())
    first, _, rest = (tmp_path / "report.html").read_text("utf-8").partition("<details")
    assert (first.count("<svg"), first.count("<table")) == (1, 1) and "than alone" in first
    assert "<b>" not in first + rest and "void" not in rest
    texts = [
        "".join(ElementTree.parse(path).getroot().itertext())
        for path in sorted(tmp_path.glob("pictures/*.svg"))
    ]
    assert [metric in text for text in texts] == [True, True, False] and "0.7000" in texts[0]
