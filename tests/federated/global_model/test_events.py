"""What happens to members, one event at a time: they leave, lose their disk, lie, train apart, and go on later."""

import copy
from dataclasses import replace
from typing import Any

import pytest
import torch
from federated.global_model import hospitals
from federated.global_model.consortia import NUM_STEPS, SIZES, WAIT_S, Consortium, Student
from helpers.variants import in_soak
from helpers.wording import Naming

from p2pcodistill.core.telemetry.node_events import ContributionSought
from p2pcodistill.federated.global_model.contribution import Contribution, ContributionMetadata, FlatLayout
from p2pcodistill.federated.global_model.events import ContributionLeftOut, TrainingBegunAgain
from p2pcodistill.federated.global_model.history import (
    ContributionHistory,
    ModelMembers,
    SeenVersion,
    UnsyncedExchanges,
    agreed_without,
)
from p2pcodistill.federated.global_model.owners import VectorShards
from p2pcodistill.federated.global_model.partitions import ContributionMark, PartitionTracker
from p2pcodistill.federated.global_model.vectors import WeightDeltas

GOOD_LOSS = 1.08


@pytest.fixture(scope="module")
def without_c() -> float:
    """The loss of a fresh run of the other three."""
    return (
        Consortium({name: size for name, size in SIZES.items() if name != "c"}).run("abd").agreed("abd").loss
    )


@pytest.mark.in_ci("during")
@pytest.mark.parametrize("after_s", [10.0, 100.0], ids=["during", "after"])
def test_the_model_owes_nothing_to_a_revoked_member(after_s: float, without_c: float) -> None:
    digests = set()
    for offset in (0.0, 5.0):
        consortium = Consortium()
        consortium.label_offsets["c"] = offset
        consortium.start("abcd")
        consortium.wait(after_s)
        consortium.copies.revoke("c")
        consortium.settle()
        outcome = consortium.agreed("abd")
        digests.add(outcome.finished.digest)
    assert len(digests) == 1, "whatever its data were"
    assert outcome.loss == pytest.approx(without_c, abs=0.02)
    assert [event.without for event in consortium.of(TrainingBegunAgain, "a")] == [["c"]]
    assert (outcome.finished.without, outcome.finished.steps) == (["c"], dict.fromkeys("abd", NUM_STEPS))


def test_nobody_begins_again_for_a_member_that_has_retired_or_never_came() -> None:
    consortium = Consortium().run("abc")
    digest = consortium.agreed("abc").finished.digest
    consortium.copies.revoke("d")
    consortium.copies.revoke("c", keeps_contribution=True)
    consortium.settle()
    finished = consortium.agreed("ab").finished
    assert (finished.digest, finished.retired, consortium.num_updates("a")) == (digest, ["c"], NUM_STEPS)


def test_a_dead_member_that_has_trained_on_a_revoked_one_does_not_count() -> None:
    consortium = Consortium().run("abcd")
    consortium.kill("d")
    consortium.copies.revoke("c")
    consortium.settle()
    outcome = consortium.agreed("ab")
    assert [*outcome.finished.steps] == ["a", "b"] and outcome.loss < GOOD_LOSS


@pytest.mark.parametrize("topology", [*in_soak("full"), "ring"])
def test_a_member_that_has_lost_its_disk_fetches_its_contribution(topology: str) -> None:
    consortium = Consortium(topology=topology).run("abcd")
    digest = consortium.agreed("abcd").finished.digest
    consortium.wipe("c")
    consortium.run("c")
    assert consortium.agreed("cabd").finished.digest == digest
    assert consortium.of(ContributionSought, "c") and consortium.num_updates("c") == NUM_STEPS


def test_what_it_trains_alone_on_an_empty_disk_never_replaces_that() -> None:
    consortium = Consortium().run("abcd")
    digest = consortium.agreed("abcd").finished.digest
    consortium.kill("abd")
    consortium.wipe("c")
    assert not consortium.run("c").outcomes["c"].is_well
    assert consortium.run("cabd").agreed("cabd").finished.digest == digest


def restored() -> tuple[Consortium, str]:
    """A run that has ended with this digest, after which c has put an early backup back."""
    consortium = Consortium()
    consortium.start("abcd")
    consortium.wait(10.0)
    node = consortium.nodes["c"]
    old = [(frame.signed, b"".join(frame.chunks)) for frame in node.store.chain("c")]
    checkpoint, schemas = copy.deepcopy(consortium.checkpoints["c"]), dict(node.store.record.pinned_schemas)
    consortium.settle()
    digest = consortium.agreed("abcd").finished.digest
    consortium.wipe("c")
    for signed, data in old:
        node.store.adopt(signed, data)
    for origin, schema in schemas.items():
        node.store.record.pin_schema(origin, schema)
    consortium.checkpoints["c"] = checkpoint
    return consortium, digest


def test_a_disk_from_a_backup_goes_on_from_what_the_others_hold() -> None:
    consortium, digest = restored()
    assert consortium.run("c").agreed("cabd").finished.digest == digest


def test_what_is_trained_on_from_a_backup_without_peers_makes_no_model_with_theirs() -> None:
    consortium, _ = restored()
    consortium.kill("abd")
    consortium.run("c").run("abcd").run("abcd")
    assert [consortium.outcomes[name].finished for name in "abcd"] == [None] * 4


def test_no_model_is_made_of_a_sum_that_lacks_what_others_have_trained_on() -> None:
    consortium = Consortium().run("abcd")
    consortium.kill("abcd")
    for name in "abd":
        consortium.nodes[name].store.drop("c")
    consortium.run("abd")
    assert all("revoke c" in consortium.outcomes[name].said for name in "abd")
    assert [consortium.outcomes[name].finished for name in "abd"] == [None] * 3


def test_the_survivor_of_a_large_member_learns_as_well_as_alone_and_knows_that_nobody_confirms_it() -> None:
    alone = Consortium({"b": 200, "a": 6000}).run("b").outcomes["b"].loss
    consortium = Consortium({"b": 200, "a": 6000})
    consortium.start("ab")
    consortium.wait(3.0)
    consortium.kill("a")
    consortium.settle()
    outcome = consortium.outcomes["b"]
    assert outcome.finished.steps["a"] == 8 and outcome.loss < alone + 0.02
    assert not outcome.is_well and "`retired`" in outcome.said
    consortium.copies.revoke("a", keeps_contribution=True)
    consortium.settle()
    assert consortium.agreed("b").finished.digest == outcome.finished.digest


def test_survivors_do_not_forget_the_classes_of_a_dead_member() -> None:
    faults = [{"kind": "kill", "sites": ("d",), "at_step": 65}]
    sites = dict.fromkeys(hospitals.NAMES, hospitals.Site(num_steps=120))
    run = hospitals.train(sites=sites, faults=faults, wait_s=3.0)
    inputs_NF, labels_N = hospitals.draw([6, 7], 200, seed=7)
    assert (run.students["a"].model(inputs_NF).argmax(1) == labels_N).float().mean() > 0.8, "it was 0.92"


def test_sites_that_have_trained_one_after_the_other_take_their_mean() -> None:
    consortium = Consortium()
    for names in ("ab", "c", "d"):
        consortium.run(names).kill(names)
        assert not consortium.outcomes[names[0]].is_well
    assert consortium.run("dcba").agreed("abcd").loss < GOOD_LOSS


def test_a_cut_that_heals_just_before_the_end_does_not_double_the_model() -> None:
    consortium = Consortium()
    consortium.start("abcd")
    consortium.wait(1.0)
    consortium.cut("ab")
    consortium.wait(WAIT_S + 22)
    consortium.heal("ab")
    consortium.settle()
    assert consortium.agreed("abcd").loss < GOOD_LOSS


def test_new_rows_are_only_trained_on_in_a_new_stage_which_a_new_member_can_join() -> None:
    consortium = Consortium().run("abc")
    digest = consortium.agreed("abc").finished.digest
    consortium.sizes["a"] = 2000
    outcome = consortium.run("a").outcomes["a"]
    assert not outcome.is_well and "p2pcodistill continue" in outcome.said
    assert (outcome.finished.digest, outcome.finished.weights["a"]) == (digest, 400)
    first_slopes = {}
    consortium.after_step = lambda name, student: first_slopes.setdefault(
        name, student.model.weight[0, 0].item()
    )
    consortium.copies.go_on()
    outcome = consortium.run("abcd").agreed("abcd")
    assert first_slopes["d"] == pytest.approx(3.0, abs=0.5), "it begins with the last model"
    assert (outcome.finished.lineage, outcome.finished.weights["a"]) == ({"1": digest}, 2000)
    assert outcome.finished.steps == dict.fromkeys("abcd", NUM_STEPS) and outcome.loss < GOOD_LOSS


@pytest.mark.parametrize("names", ["ab", "abc"])
def test_healthy_members_are_not_left_out_for_a_tiny_slow_one(names: str) -> None:
    slow = hospitals.Site(range(8), learning_rate=2e-4, num_rows=20)
    sites = dict.fromkeys(names, hospitals.Site(range(8), learning_rate=0.03)) | {"a": slow}
    run = hospitals.train(names=names, sites=sites)
    assert not any(run.of(ContributionLeftOut, name) for name in names)
    assert hospitals.accuracy(run.students["a"].model) > 0.9


def lie(monkeypatch: pytest.MonkeyPatch, weight: float, tell: Any) -> None:
    """The member of this `weight` publishes what `tell` makes of its contribution."""
    to_snapshot = FlatLayout.to_snapshot

    def told(layout: FlatLayout, own: Contribution, **options: Any) -> Any:
        return to_snapshot(layout, tell(own) if own.metadata.weight == weight else own, **options)

    monkeypatch.setattr(FlatLayout, "to_snapshot", told)


def test_a_jump_is_refused_whatever_its_member_counts_and_its_last_sound_version_stays(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def jump(own: Contribution) -> Contribution:
        if own.metadata.step < 40:
            return own
        return replace(
            own,
            metadata=replace(own.metadata, num_exchanges=10**6),
            amounts=WeightDeltas(own.amounts.flat_N + 500),
        )

    lie(monkeypatch, SIZES["d"], jump)
    outcome = Consortium().run("abcd").outcomes["a"]
    assert not outcome.is_well and "jumped" in outcome.said
    assert outcome.finished.steps["d"] == 32 and outcome.loss < GOOD_LOSS


def test_under_a_cap_a_huge_member_that_sends_noise_costs_little(monkeypatch: pytest.MonkeyPatch) -> None:
    def noise(own: Contribution) -> Contribution:
        metadata = replace(
            own.metadata, weight=1e6 * own.metadata.weight, has_importance=True, num_steps=10**9, step=10**9
        )
        amounts_N = 1000 * torch.randn(
            len(own.amounts), generator=torch.Generator().manual_seed(metadata.serial)
        )
        return Contribution(
            metadata,
            WeightDeltas(amounts_N.half()),
            torch.full((len(own.amounts),), 127, dtype=torch.int8),
            own.buffers,
        )

    honest = dict.fromkeys("abcd", hospitals.Site(range(8)))
    without = hospitals.accuracy(hospitals.train(sites=honest).students["a"].model)
    lie(monkeypatch, 77, noise)
    run = hospitals.train(names="abcde", sites=honest | {"e": hospitals.Site(num_rows=77)}, max_share=0.25)
    assert run.differ("abcd") == []
    assert hospitals.accuracy(run.students["a"].model) > without - 0.05


def test_a_member_that_retires_stays_under_the_cap() -> None:
    consortium = Consortium(SIZES | {"e": 100}, max_share=0.25).run("abcde")
    before = consortium.agreed("abcde").finished
    assert before.capped
    retired = min(before.capped, key=before.capped.get)
    consortium.copies.revoke(retired, keeps_contribution=True)
    consortium.settle()
    assert consortium.agreed("abcde".replace(retired, "")).finished.digest == before.digest


def test_under_a_cap_no_claim_to_have_trained_apart_takes_more_than_that_share() -> None:
    metadata = ContributionMetadata(
        num_exchanges=5, history=ContributionHistory(apart={"d": UnsyncedExchanges(5, 5)})
    )
    own = Contribution(metadata, WeightDeltas(torch.ones(3).half()), torch.zeros(3), {})
    partitions = PartitionTracker(
        "a", {"d": ContributionMark(0, 0, torch.zeros(()))}, 0.25, VectorShards([1])
    )
    for claimed in (10**9, 10**12):
        own = partitions.meet(
            own,
            "d",
            ContributionMetadata(history=ContributionHistory(apart={"a": UnsyncedExchanges(claimed)})),
            dict.fromkeys("abd", 1.0),
        )
        assert own.amounts.flat_N.tolist() == [0.75] * 3


def test_one_members_word_does_not_make_a_site_give_up_its_training() -> None:
    roster, trained = ModelMembers("a", ["b"]), ContributionHistory(heard={"b": SeenVersion("x", 3)})
    for names, expected in [(("nobody",), ()), (("b",), ()), (("a", "a"), ()), (("a",), ("a",))]:
        assert agreed_without(roster, trained, (), {"b": ContributionHistory(without=names)}) == expected


def test_a_script_that_makes_no_step_after_a_revocation_gets_no_model(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    consortium = Consortium().run("abcd")
    monkeypatch.setattr(Student, "update", lambda student: student.codistiller.finish())
    consortium.copies.revoke("c")
    consortium.settle()
    assert all(consortium.outcomes[name].said == Naming("without any step") for name in "abd")


def test_the_running_statistics_of_a_dead_member_are_left_out() -> None:
    sites = {"a": hospitals.Site(has_norm=True), "b": hospitals.Site(has_norm=True, num_rows=5000)}
    last = {}
    sites["a"].before_step = lambda student: last.update(mean=student.model[1].running_mean.clone())
    run = hospitals.train(
        names="ab", sites=sites, faults=[{"kind": "kill", "sites": ("b",), "at_step": 15}], wait_s=3.0
    )
    assert torch.allclose(run.students["a"].model[1].running_mean, last["mean"], atol=0.1)
