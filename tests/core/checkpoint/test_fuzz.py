"""A short run of `make fuzz`."""

import fuzz_frames
import pytest


def test_mutated_frames_are_refused_or_decoded_correctly(capfd: pytest.CaptureFixture[str]) -> None:
    status = fuzz_frames.run(seed=2, num=1000, num_processes=1)
    told = capfd.readouterr()
    assert status == 0, told.out + told.err
    for outcome in (
        "MalformedError",
        "OversizedError",
        "ChecksumError",
        "NonFiniteError",
        "decoded, correct",
        "a start, guessed",
    ):
        assert outcome in told.out, "a fuzzer that never gets that far tests little"
