"""No run of a study gets another's files, and each finds its own again."""

import contextlib
import json
import os
import shutil
import subprocess
import sys
import time
from pathlib import Path

import pytest
import safetensors.torch
import torch

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.assembly.mirror import folders
from p2pcodistill.assembly.mirror.guard.p2pcodistill_guard.journal import Journal
from p2pcodistill.consortium.commands.study_run import config_of_run, doubts_in, in_mirror, require_separate
from p2pcodistill.consortium.study.config import StudyConfig
from p2pcodistill.consortium.study.documents import QueueEntry
from p2pcodistill.core.config.site import GroupConfig
from p2pcodistill.errors import ConfigError, SeparationError


@pytest.fixture
def run(tmp_path, monkeypatch):
    """Gives the folder of a run, and the context in which its script starts."""
    (project := tmp_path / "home/project").mkdir(parents=True)
    monkeypatch.chdir(project)
    for name in ("train.py", "rows.csv", "notes.txt"):
        (project / name).write_text("original")
    table = StudyConfig(max_runs=9, parameters={"fold": {"min": 0, "max": 9}, "way": {"choices": ("sgd",)}})

    def of(number, **group):
        study = NodeConfig(name="a", study=table, group=GroupConfig(script=Path("train.py"), **group))
        config = config_of_run(
            study, project, number, QueueEntry(values={"fold": number, "way": "sgd"}, members=("a", "b"))
        )
        config.run_folder.parent.mkdir(parents=True, exist_ok=True)
        for name in ("lock", "study.json"):  # by which the search for the user's files skips the mirrors
            (config.run_folder.parent / name).touch()
        return config.run_folder, in_mirror(config, project)

    return of


def test_a_killed_run_finds_its_own_files_and_the_next_run_none_of_them(run, tmp_path):
    folder, mirror = run(1)
    with mirror:
        Path("runs").mkdir()
        for name in ("model.pt", "notes.txt", "runs/log"):
            Path(name).write_text("first")
        os.utime("notes.txt", (1, 1))
        stamp = Path("rows.csv").stat().st_mtime_ns
        Path("rows.csv").write_text("")  # as a power failure may leave a copy
        os.utime("rows.csv", ns=(stamp, stamp))
        shutil.copytree(folder, tmp_path / "killed", symlinks=True)
    shutil.rmtree(folder)
    (tmp_path / "killed").rename(folder)
    with run(1)[1]:
        assert [Path(name).read_text() for name in ("model.pt", "notes.txt", "rows.csv")] == [
            "first",
            "first",
            "original",
        ]
    assert {path.name for path in (folder / "work/project").iterdir()} == {"model.pt", "notes.txt", "runs"}
    with run(2)[1]:
        assert [path.read_text() for path in Path().iterdir()] == ["original"] * 3


def play(run, number, code, meanwhile=lambda: None, **group):
    """Launch `code` in a run, with the events that a node would log."""
    folder, mirror = run(number, **group)

    def log(*names):
        now_s, events = time.time(), folder / "events.jsonl"
        with events.open("a") as file:
            file.writelines(json.dumps({"event": name, "time_unix_s": now_s}) + "\n" for name in names)
        while events.stat().st_mtime <= now_s:  # the file system's clock is coarse
            events.touch()

    with mirror:
        log("node-started", "group-started", "group-joined")
        done = subprocess.run([sys.executable, "-c", f"import os\n{code}"], capture_output=True, text=True)
        meanwhile()
        log("group-exited")
    require_separate(folder)
    assert not done.returncode, done.stderr
    return done.stdout.strip()


def caching(path, fold):
    return f"""
os.makedirs(os.path.dirname(path := {str(path)!r}), exist_ok=True)
if not os.path.exists(path):
    open(path, "w").write("{fold}")
try:
    print(open(path).read())
except BaseException:
    pass
"""


@pytest.mark.parametrize(
    "name", ["many/split.txt", "{top}/scratch/0.pt", "{top}/.cache/lab/split", "../../far/x"]
)
def test_another_runs_output_is_only_read_in_a_shared_folder(run, tmp_path, monkeypatch, name):
    monkeypatch.setattr(folders, "_MAX_MIRRORED_FILES", 0)
    Path("many/photos").mkdir(parents=True)
    (tmp_path / "far").mkdir()
    path = Path(name.format(top=tmp_path))
    assert play(run, 1, caching(path, 1)) == "1"
    assert play(run, 1, f"os.remove({str(path)!r})" + caching(path, "again")) == "again"
    with pytest.raises(SeparationError, match=rf"{path.name}.*-001.*group\.shared_folders"):
        play(run, 2, caching(path, 2))
    assert play(run, 3, caching(path, 3), shared_folders=(path.parent,)) == "again"


@pytest.mark.parametrize("name", ["cache", "data/prepared", "runs/cache", "../cache"])
def test_a_shared_cache_is_built_once(run, name):
    told = [play(run, fold, caching(f"{name}/x.pt", fold), shared_folders=(Path(name),)) for fold in (1, 2)]
    assert told == ["1", "1"] and Path(name, "x.pt").read_text() == "1"


@pytest.mark.parametrize("name", [".", "..", "rows.csv"])
def test_what_cannot_be_shared_is_refused(run, name):
    with pytest.raises(ConfigError, match="shared_folders"):
        play(run, 1, "", shared_folders=(Path(name),))


def test_the_mirrors_copy_of_an_output_counts_until_the_user_saves_the_file(run):
    play(run, 1, caching(Path("split").absolute(), 1))
    with pytest.raises(SeparationError, match="split"):
        play(run, 2, caching("./split", 2))
    Path("split").write_text("mine")
    assert play(run, 3, caching("./split", 3)) == "mine"


def test_what_a_program_has_written_counts(run, tmp_path):
    (tmp_path / "far").mkdir()
    play(run, 1, f"import subprocess; subprocess.run(['cp', 'rows.csv', {str(tmp_path / 'far')!r}])")
    with pytest.raises(SeparationError, match="touch"):
        play(run, 2, caching(tmp_path / "far/rows.csv", 2))


@pytest.mark.parametrize(
    ("text", "saved", "collides"),
    [
        ("Arguments(output_dir='@')", "checkpoint-20/model.safetensors", True),
        ("torch.save(x, f'{settings.folder}/best.pt')", "best.pt", True),
        ("Path('@') / 'models' / 'best.pt'", "models/best.pt", True),
        ("Arguments(output_dir=f'@/{fold}', seed=0\n)", "0/model.safetensors", False),
        ("f'@/{fold}best.pt'", "0best.pt", False),
        ("['@/fold0.pt', '@/fold1.pt'][fold]", "fold0.pt", False),
        ("Path('@', choice('adam', 'sgd'), 'models', 'best.pt')", "sgd/models/best.pt", False),
        ("savefig('@/curve.png')", "curve.png", True),
        ("to_csv('@/scores.csv')", "scores.csv", True),
        ("'@/train.log'", "train.log", False),
    ],
)
def test_a_fixed_path_for_all_runs_is_refused_before_the_launch(run, tmp_path, text, saved, collides):
    Path("train.py").write_text(text.replace("@", str(out := tmp_path / "my out")))
    Path("settings.yaml").write_text(f"folder: {out}\n")
    play(run, 1, caching(out / saved, 1))
    with run(1)[1]:
        pass
    with pytest.raises(SeparationError, match=saved) if collides else contextlib.nullcontext(), run(2)[1]:
        pass


@pytest.mark.parametrize(
    "code",
    [
        "os.path.exists(@) or open(@, 'w').write('heading'); open(@, 'a').write('row')",
        "import logging; logging.basicConfig(filename=@, filemode='w'); logging.error('row')",
    ],
)
def test_all_runs_may_append_or_log_to_one_file(run, tmp_path, code):
    Path("train.py").write_text(code := code.replace("@", repr(str(tmp_path / "scores.csv"))))
    play(run, 1, code)
    play(run, 2, code)
    assert (tmp_path / "scores.csv").read_text().count("row") == (1 if "logging" in code else 2)


def test_a_script_that_has_changed_to_a_relative_path_is_launched(run, monkeypatch):
    monkeypatch.setenv("PWD", str(Path.cwd()))
    play(run, 1, caching(Path("best.pt").absolute(), 1))
    Path("train.py").write_text(code := "open('best.pt', 'w').write('2')")
    play(run, 2, code)
    assert Path("best.pt").read_text() == "1"


def test_a_refusal_in_a_shared_folder_does_not_advise_to_share_it(run):
    code = "open('cache/x.pt', 'w').write('1')"
    play(run, 1, code, shared_folders=(Path("cache"),))
    with pytest.raises(SeparationError, match="use a cache that exists"):
        play(run, 2, code, shared_folders=(Path("cache"),))


@pytest.mark.parametrize("name", [".venv/lib/site-packages/new/entry_points.txt", ".git/index"])
def test_what_the_user_installs_or_commits_during_a_run_is_not_its_output(run, monkeypatch, name):
    monkeypatch.setattr(folders, "_MAX_MIRRORED_FILES", 0)
    (file := Path(name).absolute()).parent.mkdir(parents=True)
    play(run, 1, "os.system('true')", meanwhile=lambda: file.write_text("new"))
    assert play(run, 2, f"print(open({name!r}).read())") == "new"
    assert not [*doubts_in(run(2)[0])]


def test_the_code_that_transformers_has_cached_serves_all_runs(run, tmp_path):
    code = caching(tmp_path / ".cache/modules/modeling.py", 1)
    module = "dict(os=os, __name__='transformers.dynamic_module_utils')"
    code = f"exec(compile({code!r}, '/site-packages/x.py', 'exec'), {module})"
    assert [play(run, fold, code) for fold in (1, 2)] == ["1", "1"]


def test_a_refused_write_ends_the_run_without_a_restart(run, tmp_path):
    play(run, 1, caching(path := tmp_path / "model", 1))
    with pytest.raises(SeparationError, match="would be changed"):
        play(run, 2, f"open({str(path)!r}, 'w')")
    assert path.read_text() == "1"


LIGHTNING = """
import lightning, torch
class Net(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(1, 1)
    def training_step(self, batch):
        return self.layer(batch).sum()
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)
def fit(net, folder):
    saving = lightning.pytorch.callbacks.ModelCheckpoint(folder, save_last=True)
    trainer = lightning.Trainer(max_epochs=1, accelerator="cpu", logger=False, callbacks=[saving])
    trainer.fit(net, torch.utils.data.DataLoader(torch.ones(2, 1)), ckpt_path="last")
"""


@pytest.mark.soak
@pytest.mark.slow
def test_a_trial_may_serve_as_a_pretrained_model_but_is_not_resumed(run):
    subprocess.run([sys.executable, "-c", LIGHTNING + "fit(Net(), 'trial')"], check=True)
    code = "fit(Net.load_from_checkpoint('trial/last.ckpt'), 'own'); fit(Net(), 'own'); os.mkdir('fine')"
    with pytest.raises(SeparationError, match=r"resumes from .*project/trial/last\.ckpt"):
        play(run, 1, f"{LIGHTNING}{code}; fit(Net(), 'trial')")
    assert (run(1)[0] / "work/project/fine").exists()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("code", "causes"),
    [
        ("torch.save(torch.load(f='epoch-9.pt'), 'epoch-10.pt')", ["replaced"]),
        ("save_file(load_file('last.safetensors'), 'last.safetensors')", ["replaced"]),
        ("torch.save(torch.load('epoch-9.pt'), 'own.pt'); torch.save(torch.load('own.pt'), 'own.pt')", []),
        ("torch.save(torch.load('row-1.pt'), 'row-2.pt')", []),
    ],
)
def test_saving_under_the_name_of_the_loaded_weights_casts_doubt(run, code, causes):
    torch.save({"model": (weights := torch.nn.Linear(1, 1).state_dict())}, "epoch-9.pt")
    torch.save({"image": torch.ones(1)}, "row-1.pt")
    safetensors.torch.save_file(weights, "last.safetensors")
    play(run, 1, f"import torch; from safetensors.torch import *; {code}")
    assert [*dict(doubts_in(run(1)[0]))] == causes


@pytest.mark.slow
def test_the_codistiller_only_resumes_its_own_run(run):
    code = """
import torch, p2pcodistill
codistiller = p2pcodistill.join(torch.nn.Linear(2, 2))
torch.save(codistiller.state_dict(), "own.pt")
codistiller.load_state_dict(torch.load("own.pt"))
codistiller.load_state_dict(codistiller.state_dict() | torch.load("trial.pt"))
"""
    torch.save({"run": "another"}, "trial.pt")
    with pytest.raises(SeparationError, match=r"resumes from .*trial\.pt"):
        play(run, 1, code)


def test_a_journal_that_was_cut_goes_on(tmp_path):
    (tmp_path / "written.jsonl").write_text('\n{"/a": "s-001"}\n\n{"/b": "s-0')
    (journal := Journal(tmp_path)).note(Path("/c"), "s-002")
    assert journal.writers() == {"/a": "s-001", "/c": "s-002"}
