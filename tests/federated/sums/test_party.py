"""The protocol of masked sums: what it hides, and how members agree whatever fails."""

import random
import shutil
from pathlib import Path

import pytest
import torch
from federated.sums.parties import WAIT_S, Parties
from helpers.seeds import seeds
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pcodistill.errors import RefusedError
from p2pcodistill.federated.sums import masks, numbers, records
from p2pcodistill.federated.sums.asking import UNTIL_OVERDUE
from p2pcodistill.federated.sums.events import SCORES_SUM, SumAwaited, SumTaken, sum_in_words
from p2pcodistill.federated.sums.own_parts import LONG_WAIT_S
from p2pcodistill.federated.sums.records import Entry, MaskedPart, MaskKey, Proposal, SumId, Total, Wanted
from p2pcodistill.federated.sums.store import FolderSumStore
from p2pcodistill.simulation.virtual.run import seeded_identity

PARTS = {name: torch.tensor([10**place]) for place, name in enumerate("abcde")}
ONE = PARTS["a"]


def asked(members="abc", asking=None, **options):
    net = Parties(members, **options)
    net.start()
    for name in members if asking is None else asking:
        net.ask(name, PARTS[name])
    return net


def totals(net, names, **options):
    return [net.total(name, ONE, **options) for name in names]


def records_of(net, kind):
    messages = [records.decode(content) for _, _, content in net.sent if isinstance(content, bytes)]
    return [
        each for some in messages if not isinstance(some, Wanted) for each in some if type(each.says) is kind
    ]


def parts_found(net, secrets):
    """The members whose numbers show in any message, or in any sum or difference of two bodies but the total."""
    bodies = {content[2] for _, _, content in net.sent if not isinstance(content, bytes)}
    texts = [content for _, _, content in net.sent if isinstance(content, bytes)]
    values = [int.from_bytes(body, "little") for body in bodies]
    size = len(next(iter(bodies)))
    pairs = [(a + sign * b) % (1 << 8 * size) for a in values for b in values for sign in (1, -1)]
    seen = b"".join([*texts, *bodies, *(value.to_bytes(size, "little") for value in pairs)])
    found = set()
    for name, secret in secrets.items():
        plain = numbers.encode("x", secret)
        if any(plain[start : start + 8] in seen for start in range(0, len(plain), 8)):
            found.add(name)
    return found


@pytest.mark.parametrize("is_masked", [True, False])
def test_all_messages_of_three_members_show_no_part_unless_the_masks_are_taken_away(monkeypatch, is_masked):
    if not is_masked:
        monkeypatch.setattr(masks, "mask", lambda pieces, *_: list(pieces))
    secrets = {name: torch.randn(200) * 100 for name in "abc"}
    net = Parties("abc", [("a", "relay"), ("b", "relay"), ("c", "relay")])
    net.start()
    for name, secret in secrets.items():
        net.ask(name, secret)
    net.run()
    for name in "abc":
        total, members = net.total(name, secrets["a"])
        assert members == "abc" and total == pytest.approx(sum(secrets.values()).tolist(), abs=1e-4)
    assert parts_found(net, secrets) == (set() if is_masked else {"a", "b", "c"})


def test_masks_are_new_in_another_run_of_the_same_name_with_the_same_keys():
    bodies = []
    for _ in range(2):
        net = asked()
        net.run()
        bodies.append({each.says.body for each in records_of(net, MaskedPart)})
    assert len(bodies[0]) == 3 and not bodies[0] & bodies[1]


def test_each_node_receives_each_part_once_and_no_total():
    net, part = Parties("abcd"), torch.arange(100_000)
    net.start()
    for name in "abcd":
        net.ask(name, part)
    net.run()
    assert net.total("d", part) == ((4 * part).tolist(), "abcd")
    for name in "abcd":
        pieces = [content[2] for _, to, content in net.sent if to == name and not isinstance(content, bytes)]
        assert sum(map(len, pieces)) == 3 * 8 * len(part)


def test_a_missing_member_is_awaited_once_takes_the_totals_later_and_is_awaited_again():
    net = Parties("abc", [("a", "b"), ("b", "c")])
    net.start("a", "b")
    for number in range(2):
        for name in "ab":
            net.ask(name, PARTS[name], number=number)
        if not number:
            net.run(WAIT_S - 5)
            assert totals(net, "ab") == [None, None] and net.events["a"] == [
                SumAwaited("x", ["c"], WAIT_S, [])
            ]
        net.run(0 if number else 5)
        assert totals(net, "ab", number=number) == [([11], "ab")] * 2
    net.start("c")
    for number in range(2):
        net.ask("c", PARTS["c"], number=number)
        net.run()
        assert net.total("c", ONE, number=number) == ([11], "ab")
    assert {each.signer for each in records_of(net, MaskedPart)} == {"a", "b"}
    for name in "abc":
        net.ask(name, PARTS[name], number=2)
        net.run()
    assert totals(net, "abc", number=2) == [([111], "abc")] * 3


def test_a_sum_with_a_limited_wait_is_made_again_without_a_member_whose_part_stays_away():
    net = asked(asking="c")
    net.run()
    net.kill("c")
    for name in "ab":
        net.ask(name, PARTS[name], patience=UNTIL_OVERDUE)
    net.run(WAIT_S + 5)
    assert totals(net, "ab") == [([11], "ab")] * 2
    assert {each.says.proposal.members for each in records_of(net, MaskedPart)} == {
        ("a", "b", "c"),
        ("a", "b"),
    }
    net.start("c")
    net.ask("c", PARTS["c"])
    net.run()
    assert net.total("c", ONE) == ([11], "ab")
    assert "c" not in {each.signer for each in records_of(net, MaskedPart)}


def test_a_site_on_its_own_publishes_no_part_and_then_waits_for_all_who_come_together():
    net = asked(asking="a")
    net.run(5 * WAIT_S)
    assert not records_of(net, MaskedPart) and net.events["a"] == [SumAwaited("x", ["b", "c"], None, [])]
    for name in "bc":
        net.ask(name, PARTS[name])
        net.run(10)
    assert totals(net, "abc") == [([111], "abc")] * 3


def test_a_wait_is_told_again_once_another_member_is_missing():
    net = asked("abcd", asking="abd")
    net.run(10)
    net.kill("d")
    net.ask("c", PARTS["c"])
    net.run(10)
    assert [event.members for event in net.events["a"]] == [["c"], ["d"]]


def test_a_wait_is_told_to_be_over_if_the_last_other_member_is_revoked():
    net = asked("ab", asking="a")
    net.run(10)
    net.up["a"].trust("b", False)
    net.run(5)
    assert net.events["a"] == [SumAwaited("x", ["b"], None, []), SumTaken("x", 0, ["a"], [], 0)]


def test_a_part_stays_as_it_was_published(tmp_path):
    net = asked("ab", asking="b", store=lambda name: FolderSumStore(tmp_path / name))
    net.run()
    net.kill("b")
    net.ask("a", PARTS["a"])
    net.kill("a")
    net.start()
    net.ask("a", torch.tensor([7]))
    net.ask("b", torch.tensor([20]))  # b has published nothing yet
    net.run()
    assert totals(net, "ab") == [([21], "ab")] * 2
    assert [net.answers[name]["x", 0].has_changed for name in "ab"] == [True, False]
    net.kill("a"), net.kill("b"), net.start("a")
    net.ask("a", PARTS["a"])
    assert (
        net.total("a", ONE) == ([21], "ab") and len(list((tmp_path / "a").iterdir())) == 2
    )  # the total, and who has added


def test_a_sum_ends_although_nobody_has_the_entry_that_the_parts_were_for():
    net = asked(asking="c")
    net.run()
    net.kill("c")
    for name in "ab":
        net.ask(name, PARTS[name])
    net.run(5)
    net.kill("a"), net.kill("b"), net.start("a", "b")
    for name in "ab":
        net.ask(name, PARTS[name])
    net.run(2 * WAIT_S)
    assert totals(net, "ab") == [None] * 2
    net.shelves["c"] = {}
    net.start("c")
    net.ask("c", PARTS["c"])
    net.run(2 * WAIT_S)
    assert totals(net, "abc") == [([111], "abc")] * 3


def test_a_total_stays_when_a_member_retires_and_reaches_it_under_a_new_key():
    net = asked()
    net.run()
    for name in "ab":
        net.up[name].trust("c", False)
        net.answers[name].clear()
        net.ask(name, PARTS[name])
    assert totals(net, "ab") == [([111], "abc")] * 2
    for name in "abc":
        net.kill(name)
    net.identities["c"], net.shelves["c"] = seeded_identity(1, "c"), {}
    net.start()
    net.ask("c", PARTS["c"])
    net.run()
    assert net.total("c", ONE) == ([111], "abc") and not net.blamed


def test_a_damaged_total_is_fetched_again(tmp_path):
    net = asked("ab", store=lambda name: FolderSumStore(tmp_path / name))
    net.run()
    net.kill("a")
    for file in (tmp_path / "a").iterdir():
        file.write_bytes(file.read_bytes()[:-1] + b"?")
    net.start("a")
    net.ask("a", PARTS["a"])
    net.run()
    assert net.total("a", ONE) == ([11], "ab")


@pytest.mark.parametrize(
    ("min_members", "adding", "expected"),
    [
        ({}, "ac", ([101], "ac")),
        ({"a": 4}, "abc", ([110], "bc")),
        ({"a": 3}, "ab", ([0], "")),
        ({}, "", ([0], "")),
    ],
)
def test_members_that_may_not_add_only_receive_the_total(min_members, adding, expected):
    net = asked(asking="", min_members=min_members)
    for name in "abc":
        net.ask(name, PARTS[name], adds=name in adding, is_private=name == "b" and name not in adding)
    net.run()
    assert totals(net, "abc") == [expected] * 3
    assert {each.signer for each in records_of(net, MaskedPart)} == set(expected[1])
    assert net.answers["a"]["x", 0].private == ("" if "b" in adding else "b")


def test_a_sum_among_some_members_waits_for_no_others():
    net = asked(asking="")
    for name in "abc":
        net.ask(name, PARTS[name], among="a c")
    net.run()
    assert totals(net, "abc") == [([101], "ac")] * 3


@pytest.mark.parametrize(
    ("change", "is_lasting", "expected"),
    [({"withdrawals": ["c"]}, True, 11), ({"stage": 2}, False, 11), ({"stage": 2}, True, 111)],
)
def test_all_is_summed_anew_after_a_revocation_or_in_a_new_stage(change, is_lasting, expected):
    net = asked()
    net.run()
    for name in "abc":
        net.kill(name)
    net.start("a", "b", **change)
    for name in "ab":
        net.up[name].trust("c", False)
        net.ask(name, PARTS[name], is_lasting=is_lasting)
    net.run()
    assert [total[0] for total in totals(net, "ab")] == [[expected]] * 2


def test_a_member_in_another_stage_is_named():
    net = Parties("ab")
    net.start("a"), net.start("b", stage=2)
    net.ask("a", ONE), net.ask("b", ONE)
    net.run(10)
    assert net.events["a"] == [SumAwaited("x", ["b"], None, ["b"])]


def test_the_member_with_another_shape_is_told_and_can_correct_it():
    net = asked(asking="ab")
    net.run()
    net.ask("c", torch.zeros(2))
    net.run()
    assert "adds float32 [2] to the sum 'x', but at a, b, it is int64 [1]" in net.answers["c"]["x", 0].error
    net.ask("c", PARTS["c"])
    net.run()
    assert totals(net, "abc") == [([111], "abc")] * 3


def test_no_part_is_masked_with_a_key_that_its_member_has_not_signed():
    net = asked(asking="ab")
    net.run()
    mask_keys = {each.signer: each.says.mask_key for each in records_of(net, Entry)}
    own, false = (MaskKey(name, 9, masks.public_key(name.encode() * 32)) for name in "cb")
    says = [
        Entry(own, "int64 [1]", 2),
        MaskedPart(Proposal(5, (mask_keys["a"], false, own)), records.Body.of([bytes(8)])),
    ]
    signed = [
        records.sign_record(net.identities["c"].sign, "run", SumId("1", "x", 0), "c", each) for each in says
    ]
    net.up["a"].hear("c", next(records.encode_records(signed)), 0.0)
    net.act("a")
    assert "a" not in {each.signer for each in records_of(net, MaskedPart)}


def test_forged_records_wrong_pieces_and_useless_keys_are_refused():
    net = asked(asking="")
    body, sum_id = records.Body.of([bytes(8)]), SumId("1", "x", 0)
    total = Total(Proposal(1, ()).rank, ("b", "c"), "int64 [1]", (), (), body)

    def tell(signer, key, says):
        record = records.sign_record(net.identities[key].sign, "run", sum_id, signer, says)
        net.up["a"].hear("c", next(records.encode_records([record])), 0.0)
        net.act("a")

    tell("c", "b", total)
    tell("b", "c", total)
    tell("c", "c", Entry(MaskKey("c", 1, bytes(32)), "int64 [1]", 2))
    tell("c", "c", total)
    net.up["a"].receive("c", body.id, 0, b"12345678", 0.0)
    net.ask("a", ONE)
    assert [blame.reason for blame in net.blamed] == ["bad-signature", "malformed", "bad-checksum"]
    assert len(net.events["a"]) == 4 and net.total("a", ONE) is None


@pytest.mark.parametrize("seed", seeds(60, in_ci=range(15)))
def test_members_agree_through_kills_lost_disks_and_cut_links(seed):
    chance = random.Random(seed)
    links = [
        ("a", "b"),
        ("b", "c"),
        ("c", "relay"),
        ("d", "relay"),
        *chance.sample([("a", "d"), ("a", "c")], 1),
    ]
    net = asked("abcd", links=links, seed=seed)
    for _ in range(8):
        net.deliver(chance.randrange(25))
        name = chance.choice([*"abcd", "relay"])
        if chance.random() < 0.5:
            net.cut = set(chance.sample(links, 2))
            net.connect()
            continue
        net.kill(name)
        if chance.random() < 0.3:
            net.shelves[name] = {}
        net.start(name)
        if name in PARTS:
            net.ask(name, PARTS[name])
    net.cut = set()
    net.connect()
    net.run(30)
    assert totals(net, "abcd") == [([1111], "abcd")] * 4 and not net.blamed


@pytest.mark.parametrize("seed", seeds(40, in_ci=range(15)))
def test_members_that_come_as_the_wait_runs_out_cause_no_second_total(seed):
    net = asked("abcde", asking="abc", seed=seed)
    net.run(WAIT_S - 5)
    net.now_s += 5
    for name in net.random.sample("abcde", 5):
        net.ask(name, PARTS[name]) if name in "de" else net.act(name)
        net.deliver(net.random.randrange(12))
    net.run(10)
    found = totals(net, "abcde")
    assert found[0] is not None and found == found[:1] * 5
    signers = {}
    for each in records_of(net, MaskedPart):
        signers.setdefault(each.says.proposal, set()).add(each.signer)
    assert sum(set(proposal.members) == names for proposal, names in signers.items()) == 1


@pytest.fixture(scope="module")
def messages():
    net = asked()
    net.run()
    return sorted({content for _, _, content in net.sent if isinstance(content, bytes)}, key=len)


@settings(max_examples=300, derandomize=True, deadline=None)
@given(st.integers(0, 1000), st.integers(0, 1000), st.binary(max_size=3), st.integers(0, 3))
def test_a_damaged_message_is_read_or_refused(messages, which, at, inserted, num_removed):
    message = messages[which % len(messages)]
    at %= len(message)
    try:
        decoded = records.decode(message[:at] + inserted + message[at + num_removed :])
    except RefusedError:
        return
    assert isinstance(decoded, Wanted) or all(each.sum.name.isprintable() for each in decoded)


def test_stored_sums_of_version_1_are_read(tmp_path):
    """a has published its part of 'open', for which b has entered; both have the total of 'x'."""
    shutil.copytree(Path(__file__).with_name("stored"), tmp_path, dirs_exist_ok=True)
    net = asked("ab", store=lambda name: FolderSumStore(tmp_path / name))
    assert totals(net, "ab") == [([11], "ab")] * 2
    net.ask("a", torch.tensor([7]), "open")
    net.ask("b", PARTS["b"], "open")
    net.run()
    assert totals(net, "ab", title="open") == [([11], "ab")] * 2


def test_a_member_that_is_admitted_later_gives_neither_half_a_majority():
    net = Parties("abcd", links=[("a", "b"), ("c", "d"), ("d", "e")])
    net.start(*"abcd")
    for name in "abcd":
        net.ask(name, PARTS[name])
    net.run(2 * WAIT_S)
    net.members = tuple("abcde")
    for name in "ac":
        net.kill(name), net.start(name), net.ask(name, PARTS[name])
    answers = [net.answers[name]["x", 0] for name in "ac"]
    assert [(answer.present, answer.absent) for answer in answers] == [("a b", "c d"), ("c d", "a b")]


def test_a_lone_survivor_keeps_its_totals_and_shows_them_to_nobody():
    net = Parties("ab")
    net.start("a")
    net.ask("a", ONE)
    net.up["a"].trust("b", False)  # while it waits
    net.run(5)
    assert net.total("a", ONE) == ([1], "a")
    net.kill("a"), net.start("a"), net.up["a"].trust("b", False)
    net.ask("a", torch.tensor([7]))
    assert net.total("a", ONE) == ([1], "a") and net.answers["a"]["x", 0].has_changed
    net.kill("a"), net.start()
    net.ask("b", PARTS["b"])
    net.run(2 * WAIT_S)
    assert net.total("b", ONE) is None


def test_a_site_whose_min_rows_is_raised_publishes_its_part_no_more():
    net = asked()
    while "a" not in {record.signer for record in records_of(net, MaskedPart)}:
        net.deliver(1)
    for name in "abc":
        net.kill(name)
    net.sent.clear(), net.start()
    for name in "abc":
        net.ask(name, PARTS[name], adds=name != "a")
    net.run(10)
    assert "a" not in {record.signer for record in records_of(net, MaskedPart)}
    assert totals(net, "abc") == [([110], "bc")] * 3


def test_a_wait_without_limit_says_so_and_only_advises_retiring_when_it_is_long():
    net = asked(asking="a")
    net.run(LONG_WAIT_S + 10)
    early, late = map(sum_in_words, net.events["a"])
    assert "without a limit" in early and "retire" not in early and "`retired`" in late


def test_a_site_that_waits_for_an_evaluation_is_told_that_all_need_the_same_model():
    of_scores, of_others = (
        sum_in_words(SumAwaited(title, ["b"], None, [])) for title in (f"{SCORES_SUM} 0a1b", "length")
    )
    assert "another model" in of_scores and "another model" not in of_others
