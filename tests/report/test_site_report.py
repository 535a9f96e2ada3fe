"""A site's own report speaks of what its run has, and agrees with a comparison of runs."""

import io
import re
from pathlib import Path

from p2pcodistill.report.site_run import read_site_run, report_site
from p2pcodistill.simulation.report.run_comparison import RUN_HEADINGS, compare_runs, run_cells

STORED_RUN = Path(__file__).parent / "stored-run"


def test_a_run_on_text_has_no_rows_cards_or_sums(tmp_path):
    stream = io.StringIO()
    report_site(read_site_run(STORED_RUN, "berlin"), tmp_path, stream)
    page = (tmp_path / "report.html").read_text(encoding="utf-8")
    text = re.sub(r"(?s)<(svg|style|pre).*?</\1>|<[^>]*>", " ", page) + stream.getvalue()
    assert "sequences" in text
    assert re.findall(r"\b(?:rows?|cards?|sums|summed)\b", text) == []


def test_a_comparison_has_the_bytes_of_the_sites_report_and_counts_its_seed():
    run = read_site_run(STORED_RUN, "berlin")
    (history,) = run.results[0].sites.values()
    (row,) = compare_runs([run]).groups[0].comparison.rows
    assert row.num_bytes == history.num_bytes_sent > history.evaluation_details[600].num_bytes_sent
    assert run_cells(run)[RUN_HEADINGS.index("seeds")].startswith("1 ")
