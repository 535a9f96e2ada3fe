"""Members that make unequal numbers of steps exchange equally often if they agree to it, and are otherwise warned."""

from collections.abc import Mapping
from typing import Any

import pytest
from federated.global_model.hospitals import Run, Site, Student, accuracy, late_links

from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.core.telemetry.node_events import FramePublished
from p2pcodistill.core.telemetry.training_events import WorkerWarned
from p2pcodistill.core.topology.build import build_topology
from p2pcodistill.errors import ConfigError
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.federated.global_model.contribution import ContributionMetadata
from p2pcodistill.federated.global_model.events import ContributionLeftOut, MembersGivenUp
from p2pcodistill.federated.global_model.unequal_steps import common_interval, rare_exchanges_warning
from p2pcodistill.simulation.copies import Copies


def train(
    num_steps: Mapping[str, int],
    *,
    untold: str = "",
    instead: int | None = None,
    unweighed: str = "",
    **codistillation: Any,
) -> Run:
    names = [*num_steps]

    def make_student(name: str, join: Any) -> Student:
        hidden = {"num_steps": instead} if name in untold else {}
        hidden |= {"weight": None} if name in unweighed else {}
        site = Site(classes=range(8), num_steps=num_steps[name])
        student = Student(names.index(name), site, lambda model, **told: join(model, **told | hidden))
        run.launched.append((name, student))
        return student

    copies = Copies(
        build_topology("full", names),
        make_student,
        codistillation=CodistillationConfig(**codistillation),
        global_model=GlobalModelConfig(),
        shapes=late_links(names, 0.2),
        on_event=lambda time_s, name, event: run.events.append((time_s, name, event)),
    )
    run = Run(copies)
    copies.run()
    return run


def warnings_of(run: Run, site: str, key: str = "num_steps") -> list[str]:
    return [str(event) for event in run.of(WorkerWarned, site) if key in str(event)]


@pytest.mark.parametrize(
    ("num_steps", "intervals"),
    [
        ((780, 420, 180, 120), [26, 14, 6, 4]),
        ((10_000, 1000, 10), [50, 34, 4]),
        ((300, 300), [50, 50]),
        ((300, 310), [50, 50]),
        ((780, 120, 0), [50, 50, 50]),
    ],
)
def test_the_interval_follows_the_lengths_of_all_runs(
    num_steps: tuple[int, ...], intervals: list[int]
) -> None:
    members = [ContributionMetadata(num_steps=count) for count in num_steps]
    assert [common_interval(own, members, 50, 30) for own in members] == intervals
    assert {common_interval(own, members, 50, 0) for own in members} == {50}


def test_a_member_that_only_comes_for_the_end_changes_no_interval() -> None:
    others = [ContributionMetadata(num_steps=780), ContributionMetadata(is_final=True)]
    assert common_interval(ContributionMetadata(num_steps=120), others, 50, 30) == 4


@pytest.mark.parametrize("min_exchanges", [0, 30])
def test_a_member_that_stops_far_before_its_planned_steps_is_told(min_exchanges: int) -> None:
    run = train({"a": 10, "b": 10}, untold="a", instead=1000, min_exchanges=min_exchanges)
    assert [len(warnings_of(run, name, "were planned")) for name in "ab"] == [1, 0]


def test_unequal_members_exchange_equally_often_and_end_with_one_model() -> None:
    run = train({"a": 240, "b": 180, "c": 120}, min_exchanges=30)
    # Besides 30 exchanges, each publishes a greeting, and confirms the model once or twice.
    assert {len(run.of(FramePublished, name)) for name in "abc"} <= {32, 33}
    assert [
        event for *_, event in run.events if isinstance(event, ContributionLeftOut | MembersGivenUp)
    ] == []
    assert run.differ() == warnings_of(run, "a") == warnings_of(run, "a", "min_exchanges") == []
    assert accuracy(run.students["a"].model) > 0.9


def test_without_consent_members_keep_their_interval_and_hear_once_of_the_key() -> None:
    run = train({"a": 150, "b": 50})
    assert [len(run.of(FramePublished, name)) for name in "ab"] == [5, 3]
    for name, interval_steps in (("a", 5), ("b", 4)):
        (warning,) = warnings_of(run, name, "codistillation.min_exchanges = 30")
        assert "--wait" in warning
        assert f"an update every {interval_steps} steps" in warning


@pytest.mark.parametrize(
    ("own", "other"),
    [((300, 50), (310, 50)), ((3000, 50), (100, 50)), ((100, 10), (500, 50)), ((100, 50), (0, 50))],
    ids=["equal runs", "enough exchanges", "equally many exchanges", "an untold length"],
)
def test_the_key_is_not_advised_where_it_is_not_needed(own: tuple[int, int], other: tuple[int, int]) -> None:
    first, second = (
        ContributionMetadata(num_steps=count, interval_steps=steps) for count, steps in (own, other)
    )
    assert rare_exchanges_warning(first, [second]) is None


@pytest.mark.parametrize(("untold", "named"), [("ab", "at a, b"), ("b", "at b")])
def test_all_are_warned_once_of_unequal_steps_that_are_not_told(untold: str, named: str) -> None:
    run = train({"a": 40, "b": 20}, untold=untold, exchange_interval_steps=10)
    for name in "ab":
        (warning,) = warnings_of(run, name)
        assert "b has finished after 20 steps" in warning
        assert named in warning


def test_equal_steps_need_not_be_told() -> None:
    run = train({"a": 40, "b": 40}, untold="ab", exchange_interval_steps=10)
    assert warnings_of(run, "a") == warnings_of(run, "b") == []


def test_sites_without_weights_count_alike_unless_a_member_has_one() -> None:
    run = train({"a": 6, "b": 18}, unweighed="ab", exchange_interval_steps=3)
    assert run.students["a"].codistiller.exchanging.result.weights == {"a": 1, "b": 1}

    with pytest.raises(ConfigError, match=r"since b has the weight \d+: pass .* weight="):
        train({"a": 6, "b": 6}, unweighed="a")
