"""`continue` leads all sites into the next stage, in which the run folder takes other rows, steps and members."""

import tomllib
from pathlib import Path

import pytest
from consortium.conftest import Desks

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.assembly.plan import SitePlan
from p2pcodistill.consortium.membership import MembershipState
from p2pcodistill.core.config.strict import load_toml, parse_model
from p2pcodistill.core.identity import Identity
from p2pcodistill.core.node.attempts import AttemptCounter
from p2pcodistill.core.runfolder import RunPaths
from p2pcodistill.errors import RunFolderError

BY_HAND = """name = "north"  # ours
[global_model]
[task]
name = "table"
data = ["notes.csv"]
label_column = "label"
"""


def start_once(file: Path) -> SitePlan:
    """What a node does with its run folder."""
    if "consortium" in load_toml(file):
        config, membership = MembershipState.of_file(file)
        config = membership.among_members(config)
    else:
        config = parse_model(NodeConfig, load_toml(file), source="test")
    plan = SitePlan(config, base_folder=file.parent)
    plan.open_run_folder().close()
    return plan


@pytest.fixture
def by_hand(desks: Desks) -> Path:
    file = desks.folder("north") / "north.toml"
    file.write_text(BY_HAND)
    Identity.generate().save(file.with_suffix(".key"))
    return file


def test_the_lead_signs_the_next_stage_and_a_site_accepts_it(desks: Desks, nobody_answers: None) -> None:
    desks.lead()
    desks.admit(desks.accept("tokyo").split()[-1])
    desks.accept("tokyo", "")
    files = [desks.folder(name) / f"{name}.toml" for name in ("berlin", "tokyo")]
    for file in files:
        start_once(file)
    assert "only the lead" in desks.refuse("tokyo", "continue tokyo.toml")
    for _ in range(2):
        assert "stage 2" in desks.do("berlin", "continue berlin.toml --steps 70").err
    shown = desks.do("tokyo", f"accept {desks.mail('tokyo')} --name tokyo")
    assert "+ global_model.stage = 2" in shown.err
    for file in files:
        spec = start_once(file).group_spec(RunPaths(Path()), link_address="", link_token="")
        assert (spec.global_model.stage, spec.training.num_steps) == (2, 70)


def test_without_a_lead_each_site_changes_its_own_file(desks: Desks, by_hand: Path) -> None:
    assert "--stage 2" in desks.refuse("north", "continue north.toml")
    start_once(by_hand)
    by_hand.write_text(BY_HAND.replace("notes.csv", "more.csv"))
    with pytest.raises(RunFolderError, match="p2pcodistill continue"):
        start_once(by_hand)
    assert "num_steps" in desks.refuse("north", "continue north.toml --steps -3")
    desks.do("north", "continue north.toml --steps 900")
    table = tomllib.loads(by_hand.read_text())
    assert (table["global_model"], table["training"]) == ({"stage": 2}, {"num_steps": 900})
    assert "# ours" in by_hand.read_text()
    start_once(by_hand)
    assert "stage 2 already" in desks.refuse("north", "continue north.toml --stage 2")


def test_a_language_model_takes_other_data_within_a_stage(by_hand: Path) -> None:
    site = 'name = "north"\n[global_model]\n[task]\nname = "language-model"\n'
    for data in ("web.txt", "books.txt"):
        by_hand.write_text(f'{site}data = ["{data}"]\n')
        assert start_once(by_hand).stage == 1
    by_hand.write_text(by_hand.read_text() + 'held_out = ["web.txt"]\n')
    with pytest.raises(RunFolderError, match="held_out"):
        start_once(by_hand)


def test_a_later_stage_keeps_its_model_and_never_goes_back(desks: Desks, by_hand: Path) -> None:
    start_once(by_hand)
    desks.do("north", "continue north.toml")
    by_hand.write_text(by_hand.read_text() + "hidden_sizes = [8]\n")
    with pytest.raises(RunFolderError, match="hidden_sizes"):
        start_once(by_hand)
    by_hand.write_text(by_hand.read_text().removesuffix("hidden_sizes = [8]\n"))
    start_once(by_hand)
    by_hand.write_text(BY_HAND)
    with pytest.raises(RunFolderError, match="stage was 2"):
        start_once(by_hand)


def test_training_checkpoints_go_once_for_each_stage(tmp_path: Path) -> None:
    paths = RunPaths(tmp_path)
    checkpoint, other = paths.training / "step-00000250", paths.training / "pretrained-commit.json"
    checkpoint.mkdir(parents=True)
    other.touch()
    for stage, is_kept in [(1, True), (2, False), (2, True)]:
        checkpoint.mkdir(exist_ok=True)
        AttemptCounter(paths).enter(stage)
        assert (checkpoint.exists(), other.exists()) == (is_kept, True)
    assert AttemptCounter(paths).number == 1


def test_beginning_again_deletes_nothing(tmp_path: Path) -> None:
    paths = RunPaths(tmp_path)
    names = [
        "training/step-00000250/shared.pt",
        "baseline/model/weights",
        "model/weights",
        "model.safetensors",
    ]
    for stage in (2, 3):
        for file in map(tmp_path.joinpath, names):
            file.parent.mkdir(parents=True, exist_ok=True)
            file.unlink(missing_ok=True)
            file.write_text(str(stage))
        AttemptCounter(paths).enter(stage)
    assert (
        paths.model.exists() and (tmp_path / "model/weights").exists()
    )  # until a new result takes their place
    for name in names[:2]:
        assert sorted(file.read_text() for file in paths.aside.glob(f"*/{name}")) == ["2", "3"]


def test_a_new_stage_does_not_resume_the_baseline_of_the_last(tmp_path: Path) -> None:
    paths = RunPaths(tmp_path)
    lone, own = paths.training / "baseline/step-00000250", paths.training / "own-model"
    for folder in (lone, own, tmp_path / "baseline/model"):
        folder.mkdir(parents=True)
    AttemptCounter(paths).begin_again()  # after a revocation, which changes nothing of the site's rows
    assert lone.exists() and not own.exists()
    AttemptCounter(paths).enter(2)
    assert not lone.exists() and not (tmp_path / "baseline").exists()
