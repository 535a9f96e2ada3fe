"""The readers' warnings, as commands and workers collect them."""

import logging

from p2pcodistill.training.tasks.data_summary import noted_warnings


def test_a_warning_that_repeats_displaces_no_other() -> None:
    logger = logging.getLogger("p2pcodistill.training.data")
    with noted_warnings() as warnings:
        logger.warning("a file is left out")
        for _ in range(1500):
            logger.warning("a row is cut")
    assert warnings == ["a file is left out", "a row is cut"]
