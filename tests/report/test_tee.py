"""`node --tee` passes on what the ranks add to their log."""

from p2pcodistill.report.terminal.tee import LogEcho, echoing


def test_only_what_is_new_is_shown_also_after_the_log_was_emptied(tmp_path):
    log, screen = tmp_path / "group.log", tmp_path / "screen"
    log.write_bytes(b"of an earlier launch\n")
    with screen.open("w") as stream, log.open("ab", buffering=0) as ranks:
        echo = LogEcho(log, stream.fileno())
        ranks.write(b"\xff 10%\r")
        echo.pass_on()
        ranks.truncate(0)
        ranks.write(b"done\n")
        echo.pass_on()
    assert screen.read_bytes() == b"\xff 10%\rdone\n"


def test_the_last_lines_of_a_log_that_comes_later_are_shown(tmp_path):
    log, screen = tmp_path / "run/group.log", tmp_path / "screen"
    with screen.open("w") as stream, echoing(log, stream):
        log.parent.mkdir()
        log.write_text("loss 0.3\n" * 20_000)
    assert screen.read_text() == log.read_text()
