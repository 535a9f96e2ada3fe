"""No member comes to hold two totals over different members, unless all that remain have chosen so."""

import random
import shutil
from pathlib import Path

import pytest
import torch
from federated.sums.parties import WAIT_S, Parties
from federated.sums.test_party import PARTS, asked, records_of, totals
from helpers.seeds import seeds

from p2pcodistill.federated.sums.asking import UNTIL_OVERDUE
from p2pcodistill.federated.sums.events import SumAwaited, sum_in_words
from p2pcodistill.federated.sums.records import MaskedPart
from p2pcodistill.federated.sums.store import FolderSumStore


def completed(net):
    """The sets of members whose total somebody could add up who has seen all messages of all links."""
    signers = {}
    for record in records_of(net, MaskedPart):
        signers.setdefault((record.sum, record.says.proposal), set()).add(record.signer)
    return {"".join(key[1].members) for key, names in signers.items() if names == {*key[1].members}}


def ask_all(net, names, *title, **options):
    for name in names:
        net.ask(name, PARTS[name], *title, **options)


def test_a_member_whose_part_is_still_on_its_way_is_awaited_and_the_others_are_told_why():
    net = asked(asking="c")
    net.run()
    net.kill("c")
    ask_all(net, "ab")
    net.run(5 * WAIT_S)
    assert totals(net, "ab") == [None] * 2 and net.events["a"] == [SumAwaited("x", ["c"], None, [], True)]
    assert "min_members" not in sum_in_words(net.events["a"][0])
    net.start("c")
    ask_all(net, "c")
    net.run()
    assert totals(net, "abc") == [([111], "abc")] * 3 and completed(net) == {"abc"}


@pytest.mark.parametrize(
    ("title", "number", "change"),
    [("x", 1, {}), ("y", 0, {}), ("x", 0, {"stage": 2}), ("x", 0, {"withdrawals": ["e"]})],
)
def test_a_member_that_has_added_is_awaited_in_all_later_sums_and_after_restarts(
    title, number, change, tmp_path
):
    net = asked(store=lambda name: FolderSumStore(tmp_path / name))
    net.run()
    for name in "abc":
        net.kill(name)
    net.start("a", "b", **change)
    ask_all(net, "ab", title, number=number)
    net.run(3 * WAIT_S)
    assert completed(net) == {"abc"} and net.events["b"][-1] == SumAwaited(title, ["c"], None, [], True)


@pytest.mark.parametrize("has_entered", [False, True])
def test_a_sum_only_goes_on_without_a_contributor_once_all_others_have_retired_it(has_entered):
    net = asked("abcd")
    net.run()
    ask_all(net, "d" if has_entered else "", number=1)
    net.run()
    net.kill("d")
    ask_all(net, "abc", number=1)
    for name in "abc":
        net.run(3 * WAIT_S)
        assert completed(net) == {"abcd"}
        net.up[name].trust("d", False)
    net.run(5)
    assert totals(net, "abc", number=1) == [([111], "abc")] * 3


def test_a_member_that_has_forgotten_a_contributor_is_held_back_and_all_go_on_when_that_returns():
    net = asked()
    net.run()
    net.kill("a"), net.kill("c")
    net.shelves["a"] = {}
    net.start("a")
    ask_all(net, "ab", number=1)
    net.run(3 * WAIT_S)
    net.start("c")
    ask_all(net, "c", number=1)
    net.run(WAIT_S)
    assert totals(net, "abc", number=1) == [([111], "abc")] * 3 and completed(net) == {"abc"}


def test_a_latecomer_stays_out_of_a_sum_that_is_proposed_anew():
    net = asked(asking="b")
    net.run()
    net.kill("b")
    ask_all(net, "a")
    net.run(2 * WAIT_S)
    net.shelves["b"] = {}
    net.start("b")
    ask_all(net, "cb")
    net.run(2 * WAIT_S)
    assert totals(net, "abc") == [([11], "ab")] * 3


def test_sums_with_a_limited_wait_neither_await_contributors_nor_make_any():
    net = asked(asking="")
    ask_all(net, "abc", "length", patience=UNTIL_OVERDUE)
    net.run()
    net.kill("c")
    ask_all(net, "ab")
    net.run(2 * WAIT_S)
    assert totals(net, "ab") == [([11], "ab")] * 2


@pytest.mark.parametrize("stored", ["stored", "stored-contributors"])
def test_contributors_are_known_from_a_stored_store_with_or_without_their_note(stored, tmp_path):
    """b has added to a's sums."""
    shutil.copytree(Path(__file__).with_name(stored), tmp_path, dirs_exist_ok=True)
    net = Parties("abc", store=lambda name: FolderSumStore(tmp_path / name))
    net.start("a", "c")
    ask_all(net, "ac", "later")
    net.run(3 * WAIT_S)
    assert not completed(net) and net.events["a"] == [SumAwaited("later", ["b"], None, [], True)]


@pytest.mark.parametrize("seed", seeds(40, in_ci=range(10)))
def test_long_outages_and_lost_disks_in_a_series_of_sums_give_no_total_of_fewer_members(seed):
    chance, net = random.Random(seed), asked("abcd", seed=seed)
    net.run()
    for number in (1, 2, 3):
        victims = chance.sample("abcd", chance.choice([1, 2]))
        for name in chance.sample("abcd", 4):
            ask_all(net, name, number=number)
            net.deliver(chance.randrange(30))
            if name in victims:
                net.kill(name)
        net.run(2 * WAIT_S)
        if chance.random() < 0.4:
            net.shelves[victims[0]] = {}
        for name in victims:
            net.start(name)
            ask_all(net, name, number=number)
            net.run(chance.choice([0, 2 * WAIT_S]))
        net.run(2 * WAIT_S)
        assert totals(net, "abcd", number=number) == [([1111], "abcd")] * 4
    assert completed(net) == {"abcd"}


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("of_b", [None, 2])
@pytest.mark.parametrize(("adds", "expected"), [(True, ([111], "abc")), (False, ([11], "ab"))])
def test_by_default_two_wait_for_a_third(seed, of_b, adds, expected):
    net = Parties("abc", seed=seed, min_members={"a": None, "b": of_b, "c": None})
    net.start("a", "b")
    ask_all(net, "ab")
    net.run(3 * WAIT_S)
    assert not net.published["a"] and totals(net, "ab") == [None] * 2
    assert net.events["a"] == [SumAwaited("x", ["c"], None, [], False)]
    net.start("c")
    ask_all(net, "c", adds=adds)
    net.run(3 * WAIT_S)
    assert totals(net, "abc") == [expected] * 3 and completed(net) == {expected[1]}


@pytest.mark.parametrize(("adds", "expected"), [(True, ([0], "")), (False, ([11], "ab"))])
def test_by_default_a_brief_sum_among_two_who_are_left_needs_that_the_third_never_added(adds, expected):
    net = Parties("abc", min_members=dict.fromkeys("abc"))
    net.start()
    ask_all(net, "ab")
    ask_all(net, "c", adds=adds)
    net.run()
    net.kill("c")
    ask_all(net, "ab", "later", among="a b", patience=UNTIL_OVERDUE)
    net.run(2 * WAIT_S)
    assert net.total("a", PARTS["a"], "later") == expected


@pytest.mark.parametrize("allows_pair", [False, True])
def test_two_never_sum_while_a_third_is_a_member_and_else_only_if_they_allow_it(allows_pair):
    net = Parties("abc", min_members=dict.fromkeys("abc", 3), allows_pair=allows_pair)
    net.start("a", "b")
    for name in "ab":
        net.ask(name, torch.ones(1))
    net.run(3 * WAIT_S)
    assert not net.published and net.total("a", torch.ones(1)) is None
    for name in "ab":
        net.up[name].trust("c", False)
        net.ask(name, torch.ones(1), "later")
    net.run(WAIT_S)
    assert net.total("a", torch.ones(1), "later") == (([2.0], "ab") if allows_pair else ([0.0], ""))
