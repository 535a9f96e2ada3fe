"""Sites that each have a folder of their own, and type commands there."""

from __future__ import annotations

import contextlib
import io
import shlex
import shutil
from dataclasses import dataclass
from pathlib import Path

import pytest

from p2pcodistill.cli.commands import main

TEXT_RUN = "--task text-classification --pretrained some/model --classes no yes --steps 40"


@pytest.fixture(autouse=True)
def no_hub(monkeypatch: pytest.MonkeyPatch, tmp_path_factory: pytest.TempPathFactory) -> None:
    """`new` and `invite` ask the hub for a model's commit."""
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    monkeypatch.setattr(
        "huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path_factory.getbasetemp() / "no-hub")
    )


@dataclass(frozen=True)
class Said:
    status: int
    out: str
    err: str


class Desks:
    """The run `trial`, which berlin leads. Each site works in the folder `NAME/trial`."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.run_file = self.folder("berlin") / "trial.run.toml"

    def folder(self, name: str) -> Path:
        folder = self.root / name / "trial"
        if not folder.exists():
            folder.mkdir(parents=True)
            rows = "".join(f"note {number} of {name},{('no', 'yes')[number % 2]}\n" for number in range(200))
            (folder / "notes.csv").write_text(f"text,label\n{rows}")
        return folder

    def type(self, name: str, command: str) -> Said:
        out, err = io.StringIO(), io.StringIO()
        with (
            contextlib.chdir(self.folder(name)),
            contextlib.redirect_stdout(out),
            contextlib.redirect_stderr(err),
        ):
            status = main(shlex.split(command))
        return Said(status, out.getvalue(), err.getvalue())

    def do(self, name: str, command: str) -> Said:
        said = self.type(name, command)
        assert said.status == 0, said.err
        return said

    def refuse(self, name: str, command: str) -> str:
        """The one line with which the command fails, and changes no file."""
        self.folder(name)
        before = self.files()
        said = self.type(name, command)
        assert (said.status, said.out, said.err.count("\n")) == (2, "", 1), said
        assert self.files() == before
        return said.err

    def files(self) -> dict[Path, bytes]:
        return {path: path.read_bytes() for path in self.root.rglob("*") if path.is_file()}

    def lead(self, flags: str = f"{TEXT_RUN} --data notes.csv --address 127.0.0.1:1") -> None:
        self.do("berlin", f"new . --lead berlin {flags}")

    def mail(self, name: str) -> Path:
        """Send the run's file as it is now to a site."""
        return Path(shutil.copy(self.run_file, self.folder(name).parent / "mail.toml"))

    def accept(self, name: str, flags: str = "--data notes.csv") -> str:
        return self.do(name, f"accept {self.mail(name)} --name {name} {flags}").out.strip()

    def admit(self, *lines: str) -> Said:
        return self.do("berlin", f"admit berlin.toml {' '.join(lines)}")


@pytest.fixture
def desks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Desks:
    monkeypatch.setattr("p2pcodistill.cli.node._importing_quickly", contextlib.nullcontext)
    return Desks(tmp_path)


@pytest.fixture
def nobody_answers(monkeypatch: pytest.MonkeyPatch) -> None:
    async def deliver(*_: object) -> list[str]:
        return []

    monkeypatch.setattr("p2pcodistill.consortium.commands.signing.deliver", deliver)
