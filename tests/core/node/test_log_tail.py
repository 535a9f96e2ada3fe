"""The last words of workers that have failed."""

from pathlib import Path

from p2pcodistill.core.node.workers.group_process import log_tail


def test_reports_of_leaks_at_the_exit_of_eight_ranks_do_not_hide_the_error(tmp_path: Path) -> None:
    report = [
        "nanobind: leaked 513 functions!",
        *[' - leaked function "create_descriptor_scatter"'] * 20,
        " - ... skipped remainder",
        "See https://nanobind.readthedocs.io/en/latest/refleaks.html",
    ]
    log = tmp_path / "group.log"
    log.write_text("ValueError: no such mesh\n" + 8 * "\n".join(report))
    assert log_tail(log) == "ValueError: no such mesh"
