"""The commands that list checkpoints, go back to one, and erase some; and which checkpoints a site keeps."""

import io
import itertools
import json
import shlex
import sys
from pathlib import Path

import pytest
from consortium.conftest import Desks
from consortium.test_continue import BY_HAND, by_hand, start_once  # noqa: F401

from p2pcodistill.cli.commands import main
from p2pcodistill.consortium.membership import MembershipState
from p2pcodistill.consortium.run_file import RunFile
from p2pcodistill.consortium.settings import check_settings, merge_settings, split_settings
from p2pcodistill.errors import ConfigError, RunFolderError
from p2pcodistill.federated.global_model.checkpoints.retention import (
    MAX_THINNED,
    checkpoints_to_prune,
    find_loss_regression,
)
from p2pcodistill.federated.global_model.checkpoints.store import (
    BUFFERS_FILE,
    Checkpoint,
    CheckpointManifest,
    CheckpointPosition,
    CheckpointStore,
    FileDigest,
    LocalNotes,
    MemberVersion,
    digest_of_file,
)

STORED = Path(__file__).with_name("stored") / "rolled-back"


def manifest_of(
    step: int, members: str, rollback: int = 0, *ancestors: CheckpointPosition
) -> CheckpointManifest:
    versions = dict.fromkeys(members.split(), MemberVersion(step, 1))
    files = {BUFFERS_FILE: FileDigest(1, "0" * 32)}
    position = CheckpointPosition(rollback, 0, 1, step)
    return CheckpointManifest(
        position=position, ancestors=ancestors, num_tokens=100 * step, members=versions, files=files
    )


def write(folder: Path) -> dict[str, FileDigest]:
    (folder / BUFFERS_FILE).write_text("x")
    return {BUFFERS_FILE: FileDigest(1, digest_of_file(folder / BUFFERS_FILE))}


@pytest.fixture
def store(desks: Desks, nobody_answers: None) -> CheckpointStore:
    """That of berlin, in a run to which oslo came after step 60."""
    desks.lead()
    desks.admit(*(desks.accept(name).split()[-1] for name in ("tokyo", "oslo")))
    store = CheckpointStore(start_once(desks.folder("berlin") / "berlin.toml").run_folder / "checkpoints")
    for step in (20, 60, 80):
        store.add(manifest_of(step, "berlin tokyo" + " oslo" * (step > 60)), write)
    return store


def start_at(desks: Desks, name: str) -> tuple[int, str | None, float]:
    table = start_once(desks.folder(name) / f"{name}.toml").exchange_spec().global_model
    return table.rollback, table.checkpoint, table.rate_factor


def test_a_rollback_changes_no_settings_and_is_made_once(desks: Desks, store: CheckpointStore) -> None:
    first, _, last = (each.digest for each in store.listed())
    settings = RunFile.read(desks.run_file).settings
    for flags in (
        "--from zzzz",
        "--from ../x",
        "--from ''",
        "--rate-factor 0.5",
        f"--from {first} --rate-factor nan",
    ):
        desks.refuse("berlin", f"continue berlin.toml {flags}")
    for cost in ("6,000 tokens (75%)", " 0 tokens (0%)"):
        assert cost in desks.do("berlin", f"continue berlin.toml --from {first[:6]} --rate-factor 0.5").err
    assert RunFile.read(desks.run_file).settings == settings
    desks.accept("tokyo", "")
    assert start_at(desks, "tokyo") == start_at(desks, "berlin") == (1, first, 0.5)
    assert desks.do("berlin", "checkpoints runs/trial-berlin").out.count("abandoned") == 2
    desks.do("berlin", f"continue berlin.toml --from {last}")
    assert start_at(desks, "berlin") == (2, last, 0.5)
    assert "abandoned" not in desks.do("berlin", "checkpoints runs/trial-berlin").out


def test_erasing_what_is_abandoned_spares_the_next_start_and_earlier_models(
    desks: Desks, store: CheckpointStore
) -> None:
    first, _, last = (each.digest for each in store.listed())
    aside = store.folder.parent / "training/set-aside"
    aside.mkdir(parents=True)
    desks.do("berlin", f"continue berlin.toml --from {first}")
    start_at(desks, "berlin")
    desks.do("berlin", f"continue berlin.toml --from {last}")  # which no node has followed yet
    desks.do("berlin", "checkpoints runs/trial-berlin --erase abandoned")
    assert aside.exists()
    desks.do("berlin", "checkpoints runs/trial-berlin --erase set-aside")
    assert [each.digest for each in store.listed()] == [first, last] and not aside.exists()
    assert store.chosen == last


def test_a_site_is_told_that_it_serves_the_sum_of_sparse_steps(desks: Desks) -> None:
    for name in ("berlin", "tokyo"):
        (desks.folder(name) / "train.py").touch()
    table = "--set global_model.outer_optimizer=nesterov --set global_model.density=0.03"
    desks.lead(f"--script train.py --address 127.0.0.1:1 --set run=sparse {table}")
    accept = f"accept {desks.run_file.with_name('sparse.run.toml')} --name tokyo --script train.py --dry-run"
    assert desks.do("tokyo", accept).err.count("the sum of all members' steps") == 1


def test_a_site_is_told_that_it_serves_checkpoints_and_can_decline(desks: Desks) -> None:
    for name in ("berlin", "tokyo"):
        (desks.folder(name) / "train.py").touch()
    desks.lead("--script train.py --address 127.0.0.1:1 --set global_model.outer_optimizer=nesterov")
    accept = f"accept {desks.run_file} --name tokyo --script train.py --dry-run"
    assert "after a rollback" in desks.do("tokyo", accept).err
    assert (
        "after a rollback"
        not in desks.do("tokyo", f"{accept} --set global_model.serves_checkpoints=false").err
    )


def test_a_stage_from_a_checkpoint_waits_until_a_site_accepts_it(
    desks: Desks, store: CheckpointStore
) -> None:
    digest = store.listed()[0].digest
    desks.accept("tokyo", "")
    desks.do("berlin", f"continue berlin.toml --from {digest} --steps 70")
    _, membership = MembershipState.of_file(desks.folder("tokyo") / "tokyo.toml")
    assert membership.adopt(RunFile.read(desks.run_file).statement)
    assert start_at(desks, "tokyo") == (0, None, 1.0)
    desks.accept("tokyo", "")
    assert start_at(desks, "tokyo") == (1, digest, 1.0)


def test_revoking_costs_what_came_since_and_erasing_is_a_step_of_its_own(
    desks: Desks, store: CheckpointStore
) -> None:
    _, clean, owing = (each.digest for each in store.listed())
    before = desks.files()
    assert "2,000 tokens (25%)" in desks.do("berlin", "revoke berlin.toml oslo --dry-run").err
    assert desks.files() == before
    desks.refuse("berlin", "checkpoints runs/trial-berlin --erase revoked")
    assert "--erase revoked" in desks.do("berlin", "revoke berlin.toml oslo").err
    assert start_at(desks, "berlin") == (1, clean, 1.0)
    assert "oslo" in desks.refuse("berlin", f"continue berlin.toml --from {owing}")
    unkept = [store.folder.with_name(f"{kind}-model.safetensors") for kind in ("interrupted", "replaced")]
    for file in unkept:
        file.write_text("weights that oslo has trained")
    told = desks.do("berlin", "checkpoints runs/trial-berlin --erase revoked").err
    assert store.has(clean) and not store.has(owing)
    assert all(file.name in told and not file.exists() for file in unkept)
    assert "initial weights" in desks.do("berlin", "revoke berlin.toml tokyo").err
    assert start_at(desks, "berlin") == (2, None, 1.0)


def test_revoking_returns_to_nothing_abandoned_or_damaged(desks: Desks, store: CheckpointStore) -> None:
    first = store.listed()[0]
    desks.do("berlin", f"continue berlin.toml --from {first.digest}")
    later = store.add(manifest_of(30, "berlin tokyo", 1, first.manifest.position), write)
    assert later in desks.do("berlin", "revoke berlin.toml oslo --dry-run").err
    (store.path(later) / BUFFERS_FILE).write_text("y")
    assert first.digest in desks.do("berlin", "revoke berlin.toml oslo --dry-run").err


def test_a_user_at_a_terminal_is_asked(
    desks: Desks, store: CheckpointStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Terminal(io.StringIO):
        def isatty(self) -> bool:
            return True

    monkeypatch.setattr(sys, "stderr", Terminal())
    monkeypatch.setattr(sys, "stdin", Terminal("\ny\n"))
    for status in (2, 0):
        assert main(["revoke", str(desks.folder("berlin") / "berlin.toml"), "oslo"]) == status
        assert len(RunFile.read(desks.run_file).listed.revoked) == (status == 0)


def test_without_a_lead_the_rollback_stands_in_each_file(desks: Desks, by_hand: Path) -> None:  # noqa: F811
    flags = f"--from {'ab' * 16} --rollback 3"
    assert flags in desks.do("north", f"continue north.toml {flags}").err
    assert start_at(desks, "north") == (3, "ab" * 16, 1.0)
    desks.refuse("north", "continue north.toml --from initial --rollback 3")
    by_hand.write_text(BY_HAND)
    with pytest.raises(RunFolderError, match=flags):
        start_once(by_hand)
    desks.do("north", f"continue north.toml {flags}")
    start_once(by_hand)


def test_only_a_sites_own_file_lets_its_initial_weights_leave(desks: Desks) -> None:
    (desks.folder("berlin") / "train.py").touch()
    desks.lead("--script train.py --address 127.0.0.1:1 --set global_model.initial_weights_from=berlin")
    with pytest.raises(ConfigError, match="shares_initial_weights"):
        start_at(desks, "berlin")
    with (desks.folder("berlin") / "berlin.toml").open("a") as file:
        file.write("[global_model]\nshares_initial_weights = true\n")
    start_at(desks, "berlin")
    text = desks.run_file.read_text().replace(
        "[global_model]", "[global_model]\nshares_initial_weights = true"
    )
    desks.run_file.write_text(text)
    assert "shares_initial_weights" in desks.refuse("berlin", "invite berlin.toml")


def test_that_also_holds_for_the_start_of_a_site_that_codistils(tmp_path: Path) -> None:
    own = {"codistillation": {"shares_initial_weights": True}}
    with pytest.raises(ConfigError, match=r"may not set codistillation\.shares_initial_weights"):
        check_settings({"run": "r"} | own, source="run.toml")
    merged = merge_settings({"run": "r"}, own, base_folder=tmp_path, source="own", run_source="run.toml")
    assert merged["codistillation"] == own["codistillation"]
    assert split_settings(own, check_settings({"run": "r"}, source="run.toml").task)[1] == own


@pytest.mark.parametrize(("way", "is_told"), [("--average", True), ("--no-global-model", False)])
def test_the_terms_say_if_the_runs_settings_let_them_leave(desks: Desks, way: str, is_told: bool) -> None:
    for name in ("berlin", "tokyo"):
        (desks.folder(name) / "train.py").write_text("")
    desks.lead(f"--script train.py --address 127.0.0.1:1 {way}")
    terms = desks.do("tokyo", f"accept {desks.mail('tokyo')} --name tokyo --script train.py").err
    assert ("codistillation.shares_initial_weights" in terms) == is_told


@pytest.mark.parametrize("max_bytes", [12, 1000])
def test_gaps_grow_with_age(max_bytes: int) -> None:
    kept: list[Checkpoint] = []
    for hour in range(720):
        manifest = manifest_of(hour, "a b" if hour > 100 else "a")
        kept.append(Checkpoint(str(hour), manifest, LocalNotes(val_loss=2.0 + abs(hour - 333)), hour, False))
        gone = {each.digest for each in checkpoints_to_prune(kept, max_bytes)}
        kept = [each for each in kept if each.digest not in gone]
    hours = [int(each.digest) for each in kept]
    assert len(hours) == min(max_bytes, MAX_THINNED + 3) and {100, 333, 719} < {*hours}
    assert all(
        720 - one <= (6 if max_bytes == 12 else 2) * (720 - two) for one, two in itertools.pairwise(hours)
    )
    assert find_loss_regression(kept)[0].digest == "333"


def test_what_version_0_4_0_has_stored_opens(desks: Desks) -> None:
    from safetensors.torch import load_file

    digest = RunFile.read(STORED / "trial.run.toml").listed.start.checkpoint
    (listed,) = json.loads(desks.do("berlin", f"checkpoints {shlex.quote(str(STORED))} --json").out)
    assert (listed["digest"], listed["val_loss"], [*listed["members"]]) == (digest, 2.0, ["a", "b", "c"])
    desks.do("berlin", f"checkpoints {shlex.quote(str(STORED))} --export {digest[:4]} --out exported")
    assert load_file(desks.folder("berlin") / "exported/model.safetensors")["0.weight"].shape == (64, 16)
