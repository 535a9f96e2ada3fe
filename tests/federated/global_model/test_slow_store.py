"""A site whose node takes long to store its last frame."""

import pytest
from federated.global_model.consortia import Consortium

from p2pcodistill.federated.global_model.membership.publishing import ContributionPublisher


def slow_at_c(monkeypatch: pytest.MonkeyPatch, method: str) -> list[ContributionPublisher]:
    asked, usual = [], getattr(ContributionPublisher, method)

    def take(publisher: ContributionPublisher) -> bool:
        is_slow = publisher._member.roster.site == "c"
        asked.extend([publisher] * is_slow)
        return not is_slow and usual(publisher)

    monkeypatch.setattr(ContributionPublisher, method, take)
    return asked


def test_it_ends_with_the_same_bits_as_peers_that_ended_before(monkeypatch: pytest.MonkeyPatch) -> None:
    asked = slow_at_c(monkeypatch, "take_sent")
    ends = {name: outcome.finished for name, outcome in Consortium().run("abc").outcomes.items()}
    assert asked and len({end.digest for end in ends.values()}) == 1, ends
    assert ends["c"].confirmed == ["a", "b"], ends


def test_if_the_frame_is_never_encoded_only_the_same_bits_confirm(monkeypatch: pytest.MonkeyPatch) -> None:
    asked = slow_at_c(monkeypatch, "take_encoded")
    ends = {name: outcome.finished for name, outcome in Consortium().run("abc").outcomes.items()}
    assert asked and ends["c"].confirmed == [name for name in "ab" if ends[name].digest == ends["c"].digest]
