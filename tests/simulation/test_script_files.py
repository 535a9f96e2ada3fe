"""A simulated script reads the user's files, and changes none of them."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from p2pcodistill.assembly.mirror import folders
from p2pcodistill.assembly.mirror.guard import p2pcodistill_programs as programs
from p2pcodistill.assembly.mirror.originals import Originals, mirrored
from p2pcodistill.errors import ConfigError, GroupError

LARGE = b"trained" * 200_000
FILES = {
    **dict.fromkeys(["model.pt", "out/last.safetensors", "out/a.pt2", "out/big.csv"], LARGE),
    **dict.fromkeys(["scores.csv", "../results/best.txt", "../elsewhere/old.ckpt"], b"old"),
    **{f"photos/cats/{number}.png": b"cat" for number in range(9)},
}


@pytest.fixture
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(folders, "_MAX_MIRRORED_FILES", 8)
    for name, contents in FILES.items():
        (tmp_path / "project" / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "project" / name).write_bytes(contents)
    return tmp_path / "project"


confines = pytest.mark.skipif(not programs.landlock_version(), reason="the system lacks Landlock")


def originals_of(project: Path, code: str, *arguments: str) -> Originals:
    script = project / "train.py"
    script.write_text(
        f"import os, shutil, subprocess, sys\nfrom pathlib import Path\nHOME = Path(sys.argv[1])\n{code}"
    )
    return Originals(script, arguments, project)


def run(project: Path, code: str) -> tuple[str, list[str], list[str]]:
    """What `code` complains of, its own files in the end, and the shared ones. It knows the real project as `HOME`."""
    script, site, originals = project / "train.py", project / "runs/site", originals_of(project, code)
    with folders.own_folder(site, project, site.parent, originals.roots) as own:
        assert (own / "model.pt").is_symlink() and (own / "photos").is_symlink()
        environment = os.environ | originals.environment(site, None)
        command = [sys.executable, mirrored(site, script), project]
        done = subprocess.run(command, cwd=own, env=environment, capture_output=True, text=True)
    assert [name for name, contents in FILES.items() if (project / name).read_bytes() != contents] == []
    shared = [Path(path).name for path in originals.written() if not Path(path).is_relative_to(site)]
    return done.stderr, sorted(path.name for path in own.parent.rglob("*") if not path.is_dir()), shared


@pytest.mark.parametrize(
    ("code", "own"),
    [
        ("assert sum(len(files) for *_, files in os.walk('photos')) == 9", []),
        ("Path('model.pt').write_text('new'); Path('out/new.pt').touch()", ["model.pt", "new.pt"]),
        (
            "open('out/big.csv', 'a').write('x'); assert os.path.getsize('out/big.csv') == 1_400_001",
            ["big.csv"],
        ),
        ("shutil.rmtree('out'); os.remove('model.pt')", []),
        ("Path('part').touch(); os.replace('part', 'model.pt')", ["model.pt"]),
        pytest.param(
            "os.system('echo new > scores.csv; rm -r out model.pt > /dev/null')",
            ["scores.csv"],
            marks=confines,
        ),
        ("Path('../results/best.txt').write_text('new')", ["best.txt"]),
        ("shutil.copy('scores.csv', Path(__file__).resolve().parent / 'model.pt')", ["model.pt"]),
        (
            "import torch, safetensors.torch as st; torch.save(1, f='model.pt'); st.save_file({}, 'out/last.safetensors')",
            ["last.safetensors", "model.pt"],
        ),
        (
            "import torch, warnings; warnings.simplefilter('ignore'); given = torch.nn.Linear(1, 1), (torch.ones(1),)\n"
            "if hasattr(torch.jit, 'save'): torch.jit.save(torch.jit.trace(*given), 'model.pt')\n"
            "else: torch.save(1, 'model.pt')\n"  # torch 2.16
            "torch.export.save(torch.export.export(*given), 'out/a.pt2')",
            ["a.pt2", "model.pt"],
        ),
        (
            "import torch, warnings; warnings.simplefilter('ignore')\n"
            "if hasattr(torch.jit, 'save'): torch.jit.save(torch.jit.trace(torch.relu, torch.ones(1)), 'model.pt')\n"
            "else: torch.save(1, 'model.pt')",
            ["model.pt"],
        ),
        ("import tokenizers as t; t.Tokenizer(t.models.BPE()).save('out/big.csv')", ["big.csv"]),
        (
            "import pyarrow as a, pyarrow.parquet as p; p.write_table(a.table({'x': [1]}), 'out/big.csv')",
            ["big.csv"],
        ),
    ],
)
def test_what_a_run_writes_is_its_own(project: Path, code: str, own: list[str]) -> None:
    assert run(project, code) == ("", own, [])


@pytest.mark.parametrize(
    "code",
    [
        "(HOME / 'scores.csv').write_text('new')",
        "Path('part').touch(); shutil.move('part', HOME / 'model.pt')",
        "shutil.rmtree(HOME / 'out', ignore_errors=True)",
        "os.rename(HOME / 'out', HOME / 'earlier')",
        "os.remove('photos/cats/0.png')",
        pytest.param("os.system('touch -c model.pt'); os.remove(HOME / 'model.pt')", marks=confines),
        pytest.param(
            "os.system('chmod u+w model.pt'); os.replace('scores.csv', HOME / 'model.pt')", marks=confines
        ),
        "open(HOME.parent / 'elsewhere/old.ckpt', 'r+')",
        "import safetensors; safetensors.serialize_file({}, HOME / 'out/last.safetensors')",
        "(file := HOME / 'out/last.safetensors').touch(); open(file, 'w')",
        "(file := HOME / 'out/last.safetensors').chmod(0o644); open(file, 'w')",
    ],
)
def test_a_script_that_reaches_an_original_is_stopped(project: Path, code: str) -> None:
    assert "site().folder" in run(project, code)[0].splitlines()[-1]


def test_a_logged_run_keeps_the_description_of_its_experiment(project: Path) -> None:
    for experiment in ("mlruns/1", "mlruns/1/earlier", "mlruns/2"):
        (project / experiment).mkdir(parents=True)
        (project / experiment / "meta.yaml").write_text(experiment)
    assert run(project, "os.mkdir('mlruns/1/run'); Path('mlruns/1/run/loss').touch()") == (
        "",
        ["loss", "meta.yaml"],
        [],
    )
    assert (project / "runs/site/work/project/mlruns/1/meta.yaml").read_text() == "mlruns/1"


@pytest.mark.slow
def test_mirrors_add_no_cache_of_their_own_to_that_of_datasets(
    project: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HF_DATASETS_CACHE", str(project.parent / ".cache"))
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    (project / "rows.csv").write_text("x\n0\n1\n")
    code = """
import datasets
datasets.disable_progress_bars()
load = lambda name: datasets.load_dataset("csv", data_files=str(name), split="train")
for number in "01":  # as two sites
    os.environ["P2PCODISTILL_SITE_NUMBER"] = number
    own = load(HOME / "rows.csv").filter(lambda row: row["x"] == int(os.environ["P2PCODISTILL_SITE_NUMBER"]))
    assert own["x"] == [int(number)]
assert load("rows.csv").map(lambda row: {"y": 5})["y"] == [5, 5]
Path("rows.csv").write_text("x\\n2\\n")
assert load("rows.csv")["x"] == [2]
"""
    assert run(project, code) == ("", ["rows.csv"], [])
    assert sorted(path.name[:5] for path in project.parent.rglob("*.arrow")) == ["cache", "cache", "csv-t"]


def test_new_files_that_all_runs_share_are_named(project: Path) -> None:
    code = f"for step in 5, 5: open(f'{project.parent}/scratch{{step}}.pt', 'w'); open('photos/index', 'w')"
    assert run(project, code) == ("", [], ["index", "scratch5.pt"])


@confines
@pytest.mark.parametrize(
    "code",
    [
        "os.system('rm -r photos/cats')",
        "assert os.system('mkdir photos/dogs || ln -s cats photos/dogs')",
        "os.system('cp scores.csv model.pt')",
        "os.popen('rm out/linked/*').read()",
        "subprocess.run(['mv', 'photos/cats/0.png', 'photos/cats/1.png'], env={})",
        "subprocess.run(['mv', HOME, HOME.with_name('earlier')])",
        "os.spawnlp(os.P_WAIT, 'rm', 'rm', HOME / 'scores.csv')",
        "import threading; threading.Thread(target=os.system, args=['rm photos/cats/*']).start()",
    ],
)
def test_other_programs_can_only_read_the_originals(project: Path, code: str) -> None:
    (project / "out/linked").symlink_to(project.parent / "elsewhere")
    told, _, shared = run(project, f"{code}; open('photos/index', 'w')")
    assert "Permission denied" in told and shared == ["index"]


NO_LANDLOCK = "import p2pcodistill_programs as p; p.landlock_version = int\n"


@pytest.mark.parametrize(
    "code",
    [
        "os.system('rm photos/cats/*')",
        "subprocess.run(['sh', '-c', 'echo >model.pt'])",
        "subprocess.run(args=['rm', 'scores.csv'], cwd=HOME)",
        "Path('tidy.sh').write_text('rm photos/cats/*'); os.system('sh tidy.sh')",
        "os.execlp('rm', 'rm', HOME / 'scores.csv')",
    ],
)
def test_no_unconfined_program_is_handed_an_original(project: Path, code: str) -> None:
    assert programs.TRUST_VARIABLE in run(project, NO_LANDLOCK + code)[0]


@pytest.mark.parametrize(
    ("code", "is_warned_of"),
    [
        (
            "Path('six.sh').write_text('case $((2 * 3)) in\\n*) ;; esac'); os.system('sh six.sh'); os.remove('six.sh')",
            True,
        ),
        ("os.system('uname -a; cat scores.csv > /dev/null')", True),
        ("import ctypes.util, platform; platform.processor(); assert ctypes.util.find_library('m')", False),
    ],
)
def test_harmless_programs_need_no_landlock(project: Path, code: str, is_warned_of: bool) -> None:
    originals_of(project, code).require_safe()
    assert run(project, NO_LANDLOCK + code) == ("", [], [])
    assert (project / "runs/site" / programs.UNCONFINED_FILE).exists() == is_warned_of


def test_trusted_programs_are_free(project: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(programs.TRUST_VARIABLE, "yes")
    assert run(project, "os.system('cp model.pt photos/index')") == ("", [], ["index"])


@confines
@pytest.mark.parametrize(
    "code",
    [
        "os.environ['TMPDIR'] = str(HOME.parent); os.system('mktemp'); subprocess.run('mktemp', env=os.environ)",
        "cache = '@/.cache/hub'; os.system(f'touch {cache}/.lock')",
        "import ctypes; subprocess.check_call(['sleep', '.2'], preexec_fn=lambda: ctypes.CDLL(None).prctl(1, 15))",
        "import atexit; atexit.register(os.system, 'rm photos/cats/0.png 2> /dev/null')",
    ],
)
def test_harmless_programs_work_when_confined(project: Path, code: str) -> None:
    (project.parent / ".cache/hub").mkdir(parents=True)
    assert run(project, code.replace("@", str(project.parent))) == ("", [], [])
    assert (project / "runs/site" / programs.CONFINED_FILE).exists()


@pytest.mark.parametrize(
    ("code", "arguments", "is_refused"),
    [
        ("torch.save(model.state_dict(), '@/model.pt')", "", True),
        ("OUT_DIR = Path('@/out')  # for checkpoints", "", False),
        ("", "--output_dir @/out --fast", False),
        ("", "--save=@/model.pt", True),
        ("torch.load('@/model.pt')  # torch.save(model, '@/model.pt')", "--held-out @/out", False),
        ("torch.save(model, '@/new.pt')", "--out @/out/{name}", False),
        ("out = '@/out/' + name", "--out out", False),
    ],
)
def test_saving_over_an_old_model_is_refused_beforehand(
    project: Path, code: str, arguments: str, is_refused: bool
) -> None:
    originals = originals_of(
        project, *(each.replace("@", str(project)) for each in (code, *arguments.split()))
    )
    with pytest.raises(ConfigError, match="folder") if is_refused else contextlib.nullcontext():
        originals.require_safe()


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has leases")
def test_others_may_save_a_leased_file_and_the_script_still_may_not(project: Path) -> None:
    originals, file = originals_of(project, ""), project / "out/big.csv"

    def append(environment: dict[str, str]) -> None:
        command = f"env -i /bin/sh -c 'echo >> {file}'; true"
        writer = subprocess.Popen(command, shell=True, env=os.environ | environment, start_new_session=True)
        try:
            while writer.poll() is None:
                originals.require_no_writer()
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(writer.pid, signal.SIGKILL)
            writer.wait()
        originals.require_no_writer()

    originals.lease()
    try:
        append({})
        assert file.read_bytes() == LARGE + b"\n"
        with pytest.raises(GroupError, match=r"big\.csv"):
            append(originals.environment(project / "runs/site", None))
    finally:
        originals.release()
    assert file.read_bytes() == LARGE + b"\n"


@pytest.mark.parametrize("name", ["log_reg.json", ".lab/model.json", "best", "latest"])
def test_what_only_resembles_a_log_or_a_cache_stays_as_does_a_link_to_a_model(
    project: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    path = project.parent / "home" / name
    path.parent.mkdir(parents=True)
    if path.suffix:
        path.write_text("{}")
    else:
        path.symlink_to(project.parent / "elsewhere" / ("old.ckpt" if name == "best" else ""))
    monkeypatch.setenv("HOME", str(project.parent / "home"))
    said, before = (
        "Path('new').touch(); os.replace('new', Path.home() / os.environ['NAME'])",
        path.lstat().st_ino,
    )
    monkeypatch.setenv("NAME", name)
    assert "site().folder" in run(project, said)[0] and path.lstat().st_ino == before
