"""A site is told what it adds to sums, decides on its own thresholds, and adds nothing that it has not agreed to."""

from __future__ import annotations

import tomllib
from typing import Any

import pytest
from consortium.memberships import config_of

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.assembly.plan import SitePlan
from p2pcodistill.consortium.terms import _what_leaves
from p2pcodistill.core.config.strict import parse_model
from p2pcodistill.core.identity import Identity
from p2pcodistill.errors import RunFolderError
from p2pcodistill.federated.sums.service import SumService
from p2pcodistill.training.config.sum_terms import what_is_missed, what_is_summed

TASK = {"name": "text-classification", "pretrained": "some/model", "classes": ["no", "yes"]}


def site(**tables: Any) -> NodeConfig:
    return parse_model(NodeConfig, {"name": "berlin", "task": TASK, **tables}, source="berlin.toml")


def test_a_new_run_has_sums_and_a_site_is_told_so_with_its_own_thresholds(desks: Any) -> None:
    desks.lead()
    command = f"accept {desks.mail('tokyo')} --name tokyo --data notes.csv --set sums.min_members=3"
    said = " ".join(desks.do("tokyo", command).err.split())
    for words in (
        "the sum of their embeddings",
        "at least 5 rows",
        "at least 3 members",
        "masks do not hide",
        "Thresholds",
        "[privacy]",
    ):
        assert words in said
    assert "allows_pair" not in said.partition(" until ")[2]
    berlin, tokyo = (config_of(desks, name).sums for name in ("berlin", "tokyo"))
    assert (berlin.min_members, berlin.allows_pair) == (3, True)
    assert (tokyo.min_members, tokyo.allows_pair) == (3, False), "the site's own minimum has no exception"


@pytest.mark.parametrize(("names", "expected"), [("a b", 2), ("a b c", 3), ("a b c d", 3)])
def test_new_asks_for_three_members_if_there_are_and_says_what_two_would_learn(
    desks: Any, names: str, expected: int
) -> None:
    done = desks.do("berlin", f"new sites --sites {names}")
    assert "the other's part" in " ".join(done.err.split())
    text = (desks.folder("berlin") / "sites/a.toml").read_text()
    assert tomllib.loads(text)["sums"] == {"min_members": expected}


def test_a_site_is_told_if_it_tells_its_tokens() -> None:
    def sends(**keys: Any) -> str:
        return " ".join(_what_leaves(site(task={}, global_model=keys)))

    assert "tokens" in sends(outer_optimizer="nesterov") and "tokens" not in sends()


def test_a_network_on_a_table_is_told_of_its_own_sums_and_not_of_a_regressions() -> None:
    task = {"name": "table", "label_column": "label", "classes": ["0", "1"]}
    regression, network = (
        " ".join(what_is_summed(site(task=task | {"hidden_sizes": sizes}, sums={}))) for sizes in ([], [8])
    )
    assert "Hessian" in regression and "--describe" not in regression
    assert "Hessian" not in network and "--describe`, the counts" in network and "validation rows" in network


def test_a_file_without_the_table_is_told_what_it_misses() -> None:
    assert "last layer starts at random" in what_is_missed(site()) and not [*what_is_summed(site())]
    assert what_is_missed(site(sums={})) is None and what_is_missed(site(task={})) is None


def test_the_table_changes_the_hello_and_cannot_be_added_to_a_run_that_has_begun(tmp_path) -> None:
    Identity.generate().save(tmp_path / "berlin.key")
    without, with_sums = (SitePlan(config, base_folder=tmp_path) for config in (site(), site(sums={})))
    assert without.topology_digest != with_sums.topology_digest
    folder = without.open_run_folder()
    (folder.training / "step-1").mkdir()
    folder.close()
    assert SumService.of(site(), tmp_path) is None
    with pytest.raises(RunFolderError, match="head_from_sums"):
        with_sums.check_run_folder()


@pytest.mark.parametrize(
    ("tables", "tells_classes"),
    [({}, True), ({"task": {}, "group": {"script": "train.py"}}, True), ({"task": {}}, False)],
    ids=["classifier", "script", "language model"],
)
def test_class_frequencies_are_listed_wherever_a_site_may_tell_them(tables: Any, tells_classes: bool) -> None:
    config = site(global_model={}, **tables)
    assert any("corrects_label_shift" in line for line in _what_leaves(config)) == tells_classes
