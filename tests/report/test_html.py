from __future__ import annotations

import re
from dataclasses import replace
from html.parser import HTMLParser
from pathlib import Path

import pytest
from helpers.wording import Naming

from p2pcodistill.report.html.document import write_report
from p2pcodistill.report.summary import summarise
from p2pcodistill.report.table import headline
from p2pcodistill.simulation.report.arm_figures import arm_figures
from p2pcodistill.simulation.report.claim_config import ClaimConfig
from p2pcodistill.simulation.report.comparison import compare
from p2pcodistill.simulation.report.comparison_html import comparison_section


class Page(HTMLParser):
    """Collects what a page refers to, its ids, and its text."""

    def __init__(self, text: str) -> None:
        super().__init__()
        self.tags: list[str] = []
        self.references: list[str] = []
        self.ids: list[str] = []
        self.text = ""
        self.feed(text)
        self.close()

    def handle_starttag(self, tag, attributes):
        self.tags.append(tag)
        for name, value in attributes:
            if name in ("src", "href", "xlink:href", "data", "action"):
                self.references.append(value)
            if name == "id":
                self.ids.append(value)

    def handle_data(self, data):
        self.text += data


@pytest.fixture
def write(tmp_path):
    def write_page(
        arms, *, title="pair", configuration_text="[sites]", versions=None, comparison=None
    ) -> tuple[str, Page]:
        path = tmp_path / "report.html"
        summary = summarise("pair", arms, 2000)
        write_report(
            path,
            title=title,
            summary=summary,
            arms=arms,
            configuration_text=configuration_text,
            versions=versions or {"p2pcodistill": "0.1.0"},
            comparison=comparison,
        )
        text = path.read_text(encoding="utf-8")
        return text, Page(text)

    return write_page


def test_the_page_needs_nothing_else(make_arms, write):
    text, page = write(make_arms())
    assert page.references and all(reference.startswith("#") for reference in page.references)
    assert "script" not in page.tags and "link" not in page.tags and "@import" not in text
    assert "default-src 'none'" in text
    assert len(page.ids) == len(set(page.ids))


def test_the_page_tells_the_outcome(make_arms, write):
    arms = make_arms()
    _, page = write(arms, versions={"python": "3.11.9", "torch": "2.13.0"})
    assert headline(summarise("pair", arms, 2000)) in page.text
    for told in ("95%", "0.63", "117×", "1.0×", "0.14%", "64.5 MB", "1.473", "torch", "2.13.0"):
        assert told in page.text
    assert "not equal compute" in page.text
    assert "Every site: 940,000 parameters, float32 on cpu." in page.text
    assert page.tags.count("svg") == 3
    assert "Notes" not in page.text


def test_several_seeds_get_a_column_and_a_band(make_arms, write):
    _, page = write(make_arms(seeds=(0, 1)))
    assert "means over 2 seeds" in page.text
    assert page.text.count(", mean of 2 seeds") == 2, "the tiles say so too"
    assert page.tags.count("tr") == (1 + 3) + (1 + 2 * 5) + (1 + 2 * 2) + (1 + 2) + 1, (
        "arms, all sites, those that exchange, their teachers under the first seed, a version"
    )


def test_missing_arms_are_told_and_what_cannot_be_drawn_is_left_out(make_arms, write):
    _, page = write(make_arms(kinds=("alone",)))
    assert "There is no codistilled arm." in page.text
    assert "cannot be determined" in page.text
    assert page.tags.count("svg") == 1
    assert "What travelled" not in page.text


def test_only_what_there_is_a_figure_of_gets_a_tile(make_arms, write):
    _, page = write(make_arms(kinds=("codistilled",)))
    assert "of the gap between" not in page.text
    assert "of the steps to" not in page.text
    assert "dashed horizontal line" not in page.text
    assert "fewer bytes sent" in page.text


def test_the_page_of_a_single_site_shows_what_is_known_and_nothing_else(make_arms, tmp_path):
    arm = make_arms(kinds=("codistilled",))[0]
    only = replace(arm, name="berlin", sites={"berlin": arm.sites["berlin"]}, num_members=2)
    summary = summarise("site", [only], 2000, is_compared=False)
    write_report(
        tmp_path / "report.html",
        title="site",
        summary=summary,
        arms=[only],
        configuration_text="{}",
        configuration_name="The site's configuration",
        versions={},
    )
    page = Page((tmp_path / "report.html").read_text(encoding="utf-8"))
    assert "fewer bytes sent than with all-reduce117×" in page.text
    assert "as large checkpoints as plain 16-bit weights1.0×" in page.text
    assert "The site's configuration" in page.text and "The scenario file" not in page.text
    assert "all-reduce of fp32 gradients" in page.text
    assert not any(word in page.text for word in ("match alone", "gap closed", "worst site", "dashed"))


def test_a_lone_site_is_compared_with_nothing(make_arms, write):
    arm = make_arms(kinds=("codistilled",))[0]
    lone = replace(arm, sites={"berlin": arm.sites["berlin"]})
    assert summarise("pair", [lone], 2000)["bytes_vs_all_reduce_ratio"] is None
    assert "than with all-reduce" not in write([lone])[1].text.split("What travelled")[0]


def test_everything_from_outside_is_escaped(make_arms, write):
    evil = "</pre><script>alert(1)</script>&"
    text, page = write(make_arms(), title=evil, configuration_text=evil, versions={evil: evil})
    assert "<script>" not in text
    assert page.text.count(evil) == 5  # title twice
    assert "script" not in page.tags


def test_what_the_paper_reports_is_above_the_claims_and_escaped(make_arms, write):
    arms = make_arms(kinds=("alone",))
    claim = ClaimConfig(text="It helps", arm="alone", measure="final-loss")
    comparison = compare(arm_figures(arms, {}), [claim])
    paper = "<b>35 %</b> less churn & half the steps"
    text, page = write(arms, comparison=comparison_section(comparison, {}, Path(), paper=paper))
    assert "&lt;b&gt;35 %&lt;/b&gt; less churn &amp; half the steps" in text and "b" not in page.tags
    assert page.text.index("What the paper says") < page.text.index(paper) < page.text.index("It helps")
    text, _ = write(arms, comparison=comparison_section(comparison, {}, Path()))
    assert "It helps" in text and "What the paper says" not in text


def test_a_site_that_did_not_finish_is_marked(make_arms, write):
    arms = make_arms()
    history = arms[0].sites["tokyo"]
    history.finished, history.num_steps = False, 1200
    history.evaluations = [point for point in history.evaluations if point[0] <= 1200]
    _, page = write(arms)
    assert "1200 (not finished)" in page.text
    assert page.text == Naming("tokyo (codistilled)", "not finish", "1200 of 2000")


@pytest.mark.usefixtures("without_curves")
def test_a_classifiers_page_leads_with_accuracy_and_its_tables_of_sites_are_narrow(make_arms, write):
    measured = {"accuracy": 0.9, "balanced_accuracy": 0.85, "calibration_error": 0.05, "data_passes": 4.0}
    metrics = {"codistilled": measured, "alone": measured | {"accuracy": 0.8}, "pooled": {"data_passes": 2.0}}
    text, _ = write(make_arms(seeds=(0, 1), metrics=metrics))

    tiles = re.findall(r"<dt>(.*?)</dt><dd>(.*?)</dd></div>", text)
    assert tiles[0] == ("validation accuracy; alone 80.0%", "90.0%")
    assert tiles[1][0] == Naming("pooled site", "read less")
    training, exchange = text.partition("<h2>Sites</h2>")[2].split("</table>")[:2]
    headings = [re.findall(r'scope="col">(.*?)<', table) for table in (training, exchange)]
    assert headings[0][:4] == ["arm", "seed", "site", "accuracy"] and "sent" in headings[1]
    assert max(map(len, headings)) <= 11, "more do not fit the page"
    assert ">alone<" in training and ">alone<" not in exchange


@pytest.mark.usefixtures("without_curves")
@pytest.mark.parametrize(
    ("metric", "name", "worst", "best"),
    [
        ("f1", "F1", "0.700 (site berlin)", "0.900 (site tokyo)"),
        ("rmse", "RMSE", "0.900 (site tokyo)", "0.700 (site berlin)"),
    ],
)
def test_a_page_leads_with_the_metric_of_the_task_and_ends_with_transport(
    make_arms, write, metric, name, worst, best
):
    arms = make_arms(metrics={"codistilled": {metric: 0.7}, "alone": {metric: 0.5}})
    arms[0].sites["tokyo"] = make_arms(metrics={"codistilled": {metric: 0.9}})[0].sites["tokyo"]
    section = comparison_section(compare(arm_figures(arms, {})), {}, Path())
    text, page = write(arms, comparison=section)

    assert (
        f"The final validation {name} is 0.800 for codistilled sites, 0.500 for local-only sites."
        in page.text
    )
    assert f"codistilled0.800{worst}{best}" in page.text
    assert (section["arms"].headings[1], section["arms"].rows[0][1]) == (name, "0.800")
    order = (
        "How good the models are",
        "Arms side by side",
        "<h2>Sites",
        "What each site exchanged",
        "all-reduce",
    )
    assert sorted(order, key=text.index) == [*order]
