"""Which offers become candidates."""

from __future__ import annotations

from concurrent.futures import Future
from dataclasses import replace
from typing import Any

from p2pcodistill.core.checkpoint.manifest import MAX_CREDIBLE_INCARNATION
from p2pcodistill.core.checkpoint.offer import CheckpointOffer
from p2pcodistill.core.codistill.candidates import Candidates, Vote


class Decoder:
    """The part of an exchange that prepares offers. It never finishes."""

    def __init__(self) -> None:
        self.taken: list[tuple[int, int]] = []

    def prepare(self, offer: CheckpointOffer) -> Future[Any]:
        self.taken.append(offer.version)
        return Future()


def test_only_what_takes_the_last_ones_place_is_taken_up() -> None:
    candidates, decoder = Candidates(lambda reference: None), Decoder()
    stolen = MAX_CREDIBLE_INCARNATION + 1
    for version in [(1, 50), (1, 40), (1, 50), (2, 10), (stolen, 10), (stolen, 5), (1, 20), (1, 10)]:
        candidates.take_up({"tokyo": CheckpointOffer("tokyo", *version, "/a", ())}, decoder)  # type: ignore[arg-type]
        votes = {"tokyo": Vote.REFUSE} if candidates.version("tokyo") else {}
        list(candidates.conclude(votes))
    assert decoder.taken == [(1, 50), (2, 10), (stolen, 10), (1, 20)]


def test_a_version_whose_files_were_damaged_is_tried_again_once_they_are_repaired() -> None:
    candidates, decoder = Candidates(lambda reference: None), Decoder()
    last = CheckpointOffer("tokyo", 1, 50, "/a", ())
    for offer in (last, last, replace(last, num_repairs=1), last, replace(last, num_repairs=1)):
        candidates.take_up({"tokyo": offer}, decoder)  # type: ignore[arg-type]
        list(candidates.conclude({"tokyo": Vote.REFUSE} if candidates.version("tokyo") else {}))
    assert decoder.taken == [(1, 50)] * 2
    loaded, decoder = Candidates(lambda reference: None), Decoder()
    for num_repairs in range(2):  # a keyframe may take the place of a whole chain
        loaded.take_up({"tokyo": replace(last, num_repairs=num_repairs)}, decoder)  # type: ignore[arg-type]
        list(loaded.conclude({"tokyo": Vote.READY} if loaded.version("tokyo") else {}))
    assert decoder.taken == [(1, 50)]
