"""`stored-private` is from a private study of 0.8.0, with two runs of four steps."""

from pathlib import Path

from p2pcodistill.consortium.run_file import RunFile
from p2pcodistill.consortium.study.config import Parameter, StudyConfig
from p2pcodistill.core.config.strict import parse_model
from p2pcodistill.federated.privacy.ledger import charged_before

STORED = Path(__file__).parent / "stored-private"


def test_the_signed_file_of_the_run_declares_its_study() -> None:
    settings = RunFile.read(STORED / "trial.run.toml").settings
    study = parse_model(StudyConfig, settings["study"], source="[study]")
    assert study.max_runs == 2
    assert study.parameters == {
        "fold": Parameter(min=0, max=4),
        "rate": Parameter(min=1e-5, max=0.1),
        "net": Parameter(choices=("small", "large")),
    }


def test_the_second_run_knows_what_the_first_has_spent(tmp_path: Path) -> None:
    assert charged_before(tmp_path / "unread.ledger", STORED / "trial-002") == 4
