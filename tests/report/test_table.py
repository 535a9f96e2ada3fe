from __future__ import annotations

import io
from dataclasses import replace

import pytest
from helpers.wording import Naming
from rich.console import Console
from rich.text import Text

from p2pcodistill.report.results import tell
from p2pcodistill.report.story import harmed_sites, story
from p2pcodistill.report.summary import summarise
from p2pcodistill.report.table import headline, table


def test_the_headline_of_a_good_run(make_arms):
    assert headline(summarise("pair", make_arms(), 2000)) == (
        "The final validation loss, in nats/byte, is 1.485 for codistilled sites, 1.601 for local-only sites, 1.479 for "
        "one site with all data pooled. Pooling the data lowers the local-only sites' loss by 0.122. "
        "Codistillation lowers it by 0.116, "
        "which is 95% of that. "
        "Together, the sites reach the local-only sites' best loss in 63% of the steps. Training took 1.33 times "
        "as long as alone. Checkpoints were as large as plain 16-bit weights."
    )


def test_three_plain_lines_follow_the_table_which_does_not_repeat_them(make_arms, tmp_path):
    summary, stream = summarise("pair", make_arms(), 2000), io.StringIO()
    tell([table(summary, follows_story=True)], story(summary), tmp_path, stream)
    _, title, *lines = stream.getvalue().splitlines()
    assert lines[-5:-2] == [
        "Learning from each other, the sites' loss is 1.485; alone, it is 1.601. Lower is better.",
        "One site with everybody's data reaches 1.479.",
        "A site kept its data, sent 64.5 MB, and trained 1.3 times as long as alone.",
    ]
    assert title.strip() == "pair: 2000 steps"
    told = " ".join(stream.getvalue().split())
    assert told.count("1.485") == 1 and "which is 95% of that" in told


def test_the_story_of_a_classifier_is_about_its_accuracy_and_admits_an_unfair_comparison(make_arms):
    metrics = {
        "codistilled": {"accuracy": 0.9, "data_passes": 5},
        "alone": {"accuracy": 0.8},
        "pooled": {"accuracy": 0.925, "data_passes": 2.5},
    }
    assert story(summarise("pair", make_arms(metrics=metrics), 2000))[:2] == [
        Naming("accuracy", "90.0%", "alone", "80.0%"),
        Naming("92.5%", "read", "less"),
    ]


def test_there_is_no_story_if_an_arm_is_missing_unfinished_or_one_of_several(make_arms):
    arms = make_arms()
    assert story(summarise("pair", arms[:2], 2000)) == []
    assert story(summarise("pair", [replace(arms[0], name="averaged"), *arms], 2000)) == []
    arms[1].sites["tokyo"].finished, arms[1].sites["tokyo"].evaluations = False, []
    assert story(summarise("pair", arms, 2000)) == []


def test_a_site_that_the_mean_would_hide_is_said_to_have_ended_worse(make_arms):
    arms = make_arms()
    assert harmed_sites(summarise("pair", arms, 2000)) == []
    arms[0].sites["tokyo"].evaluations.append((2000, 1.75))
    assert harmed_sites(summarise("pair", arms, 2000)) == [
        Naming("local-only baseline", "site tokyo ended worse")
    ]
    arms[0].sites["tokyo"].evaluations.append((2000, float("nan")))
    assert harmed_sites(summarise("pair", arms, 2000)) == [Naming("site tokyo diverged")]


def test_the_headline_of_nothing():
    assert "nothing to compare" in headline(summarise("pair", [], 100))


@pytest.mark.parametrize("kind", ["pooled", "fedavg"])
def test_finished_arms_that_the_headline_does_not_compare_are_not_called_unfinished(make_arms, kind):
    (pooled,) = make_arms(kinds=("pooled",))
    arms = [replace(pooled, name=name, kind=kind) for name in ("adamw", "muon")]
    nothing = headline(summarise("pair", [], 2000))
    assert headline(summarise("pair", arms, 2000)) != nothing

    pooled.sites["pooled"].finished, pooled.sites["pooled"].evaluations = False, []
    assert headline(summarise("pair", arms, 2000)) == nothing


def rendered(summary, width: int = 100) -> list[str]:
    console = Console(width=width, file=io.StringIO())
    with console.capture() as capture:
        console.print(table(summary))
    return capture.get().splitlines()


@pytest.mark.parametrize("seeds", [(0,), (0, 1)])
def test_the_table_is_legible_at_100_columns(make_arms, seeds):
    lines = rendered(summarise("pair", make_arms(seeds=seeds), 2000))
    assert max(map(len, lines)) <= 100
    assert not any("…" in line for line in lines)
    text = "\n".join(lines)
    assert "1.473" in text and "64.5 MB" in text and "95" in text
    assert sum("berlin" in line for line in lines) == 2 * len(seeds)


@pytest.mark.parametrize(
    ("width", "gone"), [(80, ["ceived", "/s"]), (60, ["ceived", "/s", "lost", "updates", "fp16"])]
)
def test_a_narrow_terminal_goes_without_the_least_important_columns(make_arms, width, gone):
    lines = rendered(summarise("pair", make_arms(), 2000), width)
    heading = next(line for line in lines if "site" in line)
    assert max(map(len, lines)) <= width
    assert not any(word in heading for word in gone)
    assert "sent" in heading and "match alone" in heading
    row = next(line for line in lines if "codistilled " in line)
    assert "berlin" in row and "1.473" in row and "64.5 MB" in row


def test_long_names_are_broken_and_numbers_are_not(make_arms):
    arm = make_arms(kinds=("codistilled",))[0]
    arm = replace(arm, sites={f"{40 * 'n'}-{site}": history for site, history in arm.sites.items()})
    lines = rendered(summarise("pair", [arm], 2000), 80)
    assert max(map(len, lines)) <= 80
    assert any("1.473" in line and "64.5 MB" in line for line in lines)


def test_columns_that_say_nothing_are_left_out(make_arms):
    lone = "\n".join(rendered(summarise("pair", make_arms(kinds=("alone",)), 2000)))
    assert "fp16" not in lone and "sent" not in lone and "steps" in lone


def test_the_table_in_markdown_is_whole(make_arms):
    arms = make_arms()
    arms[1].sites["to|kyo"] = arms[1].sites.pop("tokyo")
    arms[1].sites["berlin"].finished, arms[1].sites["berlin"].evaluations = False, []
    caption, _, headings, *rows = table(summarise("pair", arms, 2000)).markdown().splitlines()
    assert caption.startswith("\\* did not finish"), "escaped, so that it is not a list"
    assert "| val nats/byte |" in headings and "| received |" in headings and "| steps/s |" in headings
    assert {row.replace("\\|", "").count("|") for row in rows} == {headings.count("|")} and len(rows) == 6


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


NOTE = "codistilled, seed 0: not finished, at step 1200 of 2000, because somebody stopped the run for a while"


def test_on_a_terminal_notes_are_broken_between_words_and_paths_are_not(make_arms, monkeypatch, tmp_path):
    monkeypatch.setenv("COLUMNS", "70")
    monkeypatch.setenv("TERM", "xterm")
    summary, folder = summarise("pair", make_arms(), 2000), tmp_path / ("long" * 20)
    terminal, pipe = Terminal(), io.StringIO()
    tell([table(summary)], [NOTE], folder, terminal)
    tell([table(summary)], [NOTE], folder, pipe)
    shown = Text.from_ansi(terminal.getvalue()).plain.splitlines()
    *told, _, report = shown
    assert max(map(len, told[:-1])) <= 70 and NOTE in " ".join(line.strip() for line in told)
    assert report == f"report:  {folder / 'report.html'}"
    assert NOTE in pipe.getvalue().splitlines()
    assert "ceived" in pipe.getvalue() and "ceived" not in terminal.getvalue()


def test_the_table_marks_what_did_not_finish(make_arms):
    arms = make_arms()
    history = arms[1].sites["tokyo"]
    history.finished, history.evaluations = False, history.evaluations[:3]
    text = "\n".join(rendered(summarise("pair", arms, 2000)))
    assert "tokyo*" in text and "* did not finish" in text


def test_a_classifier_leads_with_its_accuracy(make_arms):
    metrics = {"codistilled": {"accuracy": 0.9}, "alone": {"accuracy": 0.8}, "pooled": {"accuracy": 0.925}}
    arms = make_arms(metrics=metrics)
    summary = summarise("pair", arms, 2000)
    assert headline(summary) == Naming(
        "accuracy", "90.0%", "codistilled", "80.0%", "local-only", "92.5%", "pooled", "loss"
    )
    assert "lowers it by 0.116, which is 95% of that" in headline(summary)
    row = next(line for line in rendered(summary, 60) if "berlin" in line)
    assert row.split()[:4] == ["codistilled", "berlin", "90.0%", "1.473"]

    own = replace(arms[0], sites={"berlin": arms[0].sites["berlin"]})
    assert headline(summarise("berlin", [own], 2000, is_compared=False)) == (
        "The validation accuracy of berlin is 90.0% in the end; its loss is 1.473 nats/byte."
    )


@pytest.mark.parametrize(("pooled_passes", "is_told"), [(2.56, True), (5.1, False)])
def test_the_headline_says_if_the_pooled_site_has_read_less(make_arms, pooled_passes, is_told):
    arms = make_arms(metrics={"codistilled": {"data_passes": 5.12}, "pooled": {"data_passes": pooled_passes}})
    told = headline(summarise("pair", arms, 2000))
    assert ("flatters" in told) == is_told
    assert ("read the data only 2.56 times, the codistilled sites 5.12 times" in told) == is_told


def test_the_headline_names_its_arm_if_there_are_several_of_the_kind(make_arms):
    arms = make_arms()
    told = headline(summarise("pair", [replace(arms[0], name="averaged"), *arms], 2000))
    assert "for codistilled sites (arm averaged), 1.601 for local-only sites, " in told
