"""Libraries that open files without Python read the originals, and change none of them."""

import contextlib
import importlib.util
import json
import os
import sqlite3
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import numpy as np
import pytest

from p2pcodistill.assembly.mirror import folders
from p2pcodistill.assembly.mirror.originals import Originals

PLAYER = """
import json, mmap, os, sqlite3, sys, traceback, warnings
import numpy as np, pyarrow as pa
from pyarrow import csv, dataset, feather, fs, ipc, orc, parquet
warnings.simplefilter("ignore")
table = pa.table({"x": [1]})
def run(database, *statements, **options):
    with sqlite3.connect(database, **options) as connection:
        return [connection.execute(each).fetchall() for each in statements][-1]
def as_library(name, code):
    exec(compile(code, "/site-packages/tool.py", "exec"), globals() | {"__name__": name})
for line in sys.stdin:
    path, code = json.loads(line)
    try:
        exec(code)
        print(json.dumps(""), flush=True)
    except Exception as error:
        sys.audit("sys.excepthook", None, type(error), error, None)
        print(json.dumps("".join(traceback.format_exception_only(error))), flush=True)
"""
PLACES = ["project", "far"]
DATABASES = ["project/rows.db", "far/a b?.db", "far/wal.db", ".lab/rows.db"]
OPEN_DATABASES = [
    "shared/rows.db",
    ".cache/rows.db",
    "project/mlflow.db",
    "project/tracked.db",
    "far/tracked.db",
]
type Play = Callable[[object, str], str]


@pytest.fixture(scope="module")
def home(tmp_path_factory: pytest.TempPathFactory) -> Path:
    home = tmp_path_factory.mktemp("home")
    for name in (*DATABASES, *OPEN_DATABASES, "project/large.db"):
        (home / name).parent.mkdir(exist_ok=True)
        with contextlib.closing(sqlite3.connect(home / name)) as database, database:
            database.execute(f"pragma journal_mode={'wal' if 'wal' in name else 'delete'}")
            database.execute(
                f"create table rows as select zeroblob({2_000_000 if 'large' in name else 1}) as x"
            )
    for folder in (home / place for place in PLACES):
        (folder / "parts").mkdir()
        np.save(folder / "rows.npy", np.arange(9, dtype=np.uint8))
        for name in ("rows.bin", "parts/part-0.parquet"):
            (folder / name).write_bytes(bytes(range(9)))
    (home / "project/large.bin").write_bytes(bytes(2_000_000))
    for name, module in (("far/rows.h5", "h5py"), ("far/frame.h5", "tables")):
        code = f"import {module}; {module}.File({str(home / name)!r}, 'w').close()"
        if importlib.util.find_spec(module):
            subprocess.run([sys.executable, "-c", code], check=True)
    return home


@pytest.fixture(scope="module")
def play(home: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Play]:
    """Runs code that knows a `path` in one guarded script, and returns its error. No original may have changed."""
    site, project = tmp_path_factory.mktemp("runs") / "site", home / "project"
    files = {each for each in home.rglob("*") if each.is_file()} - {home / name for name in OPEN_DATABASES}
    contents = {file: file.read_bytes() for file in files}
    originals = Originals(None, [], project, shared=[home / "shared"])
    variables = os.environ | originals.environment(site, None) | {"HOME": str(home)}
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with (
        folders.own_folder(site, project, site.parent, originals.roots) as own,
        subprocess.Popen(
            [sys.executable, "-c", PLAYER], cwd=own, env=variables, text=True, **pipes
        ) as script,
    ):

        def play(path: object, code: str) -> str:
            print(json.dumps([str(path), code]), file=script.stdin, flush=True)
            error = json.loads(script.stdout.readline())
            assert [file for file, data in contents.items() if file.read_bytes() != data] == []
            return error

        yield play
    originals.release()


@pytest.mark.parametrize("name", DATABASES)
def test_a_database_is_read_and_not_changed(home: Path, play: Play, name: str) -> None:
    reading = (
        "'pragma journal_mode=wal', 'create temp table own as select * from rows', 'select count(*) from own'"
    )
    assert play(home / name, f"assert run(path, {reading}) == [(1,)]") == ""
    assert (
        play(
            home / name,
            "run(':memory:', f\"attach '{path}' as old\", 'create table own as select * from old.rows')",
        )
        == ""
    )
    for code in (
        "run(path, 'delete from rows')",
        f"run('{(home / name).as_uri()}?mode=rw', 'drop table rows', uri=True)",
        "sqlite3.Connection(path).execute('delete from rows')",
        "import _sqlite3; _sqlite3.connect(path)",
        "c = sqlite3.connect(''); c.execute('attach ? as Old', [path]); c.blobopen('rows', 'x', 1, name='oLD').write(b'x')",
        "run(':memory:', f\"attach '{path}' as old\", 'delete from rows')",
        "run(':memory:', f\"attach '{path}' as old\", 'drop table old.rows')",
        "c = sqlite3.connect(''); c.execute('attach ? as old', [path]); c.execute('pragma old.user_version=3')",
        "sqlite3.connect(':memory:').backup(sqlite3.connect(path))",
        "as_library('sqlalchemy.engine', 'sqlite3.dbapi2.connect(path).execute(\"drop table rows\")')",
    ):
        assert f"{home / name} would be changed" in play(home / name, code), code


@pytest.mark.parametrize(
    "opening",
    ["sqlite3.Connection(path)", "sqlite3.connect(path, factory=type('Own', (sqlite3.Connection,), {}))"],
)
def test_a_database_is_read_through_any_connection(home: Path, play: Play, opening: str) -> None:
    code = f"c = {opening}; assert c.execute('select count(*) from rows').fetchall() == [(1,)]"
    assert play(home / "far/a b?.db", code) == ""
    assert "would be changed" in play(home / "far/a b?.db", f"{code}; c.execute('delete from rows')")


def test_an_attached_database_is_writable_only_if_it_is_the_runs_own(home: Path, play: Play) -> None:
    code = """
c = sqlite3.connect(":memory:")
for name, file in ("old", path), ("own", "it's.db"):
    c.cursor().execute("ATTACH DATABASE ? AS ?", [file, name])
c.execute("create table own.copy as select * from old.rows")
c.blobopen("copy", "x", 1, name="own").write(b"x")
assert c.execute("select * from copy").fetchall() == [(b"x",)]
"""
    assert play(home / "project/rows.db", code) == ""
    for attaching in (
        "c.execute('attach ? || ? as old', [path, ''])",
        "c.set_trace_callback(None); c.execute('attach ? as old', [path])",
    ):
        code = f"c = sqlite3.connect(''); {attaching}; c.execute(\"attach '' as own\"); c.execute('drop table rows')"
        assert "not authorized" in play(home / "project/rows.db", code)


@pytest.mark.slow
def test_rows_that_come_from_no_file_are_cached_for_one_run(home: Path, play: Play) -> None:
    code = """
os.environ.update(USE_TORCH="0", HF_HUB_OFFLINE="1", HF_DATASETS_CACHE=path + "/usual")
import datasets
def rows():
    yield {"x": 1}
for folder in None, path + "/named":
    (cache,) = datasets.Dataset.from_generator(rows, cache_dir=folder).cache_files
    assert cache["filename"].startswith(os.getcwd().partition("/mirror/")[0]), cache
"""
    assert play(home / ".cache", code) == ""


@pytest.mark.parametrize("name", [*OPEN_DATABASES, "far/new.db"])
def test_databases_that_are_no_originals_stay_writable(home: Path, play: Play, name: str) -> None:
    code = "sqlite3.connect(path).execute('create table runs (x)')"
    assert play(home / name, f"as_library('mlflow.store', {code!r})" if "tracked" in name else code) == ""
    with contextlib.closing(sqlite3.connect(home / name)) as database:
        assert database.execute("select * from runs").fetchall() == []


@pytest.mark.parametrize("name", ["rows.db", "file:large.db"])
def test_a_database_in_the_mirror_is_the_runs_own(play: Play, name: str) -> None:
    assert (
        play(
            name,
            "run(path, 'delete from rows', uri=True); assert not run(path, 'select * from rows', uri=True)",
        )
        == ""
    )


@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize(
    "mapped",
    [
        "np.memmap(path + '.bin')",
        "np.memmap(path + '.bin', 'u1', 'r+')",
        "np.load(path + '.npy', mmap_mode='r+')",
    ],
)
def test_a_mapped_original_is_copied_on_write(home: Path, play: Play, place: str, mapped: str) -> None:
    code = f"rows = {mapped}; rows[:] = rows[::-1]; rows.flush(); assert rows[0] == 8"
    assert play(home / place / "rows", code) == ""


def test_a_map_that_is_too_large_to_be_copied_is_read_only(home: Path, play: Play) -> None:
    code = """
def without_memory(*given, access, usual=mmap.mmap, **options):
    if access == mmap.ACCESS_COPY:
        raise OSError(12, "Cannot allocate memory")
    return usual(*given, access=access, **options)
usual, mmap.mmap = mmap.mmap, without_memory
try:
    rows = np.memmap(path)
finally:
    mmap.mmap = usual
assert rows[8] == 8
rows[0] = 1
"""
    assert "rows.bin would be changed" in play(home / "far/rows.bin", code)


@pytest.mark.slow
def test_a_tensor_that_maps_an_original_is_copied_on_write(home: Path, play: Play) -> None:
    code = "import torch; torch.from_file(path, True, 9, dtype=torch.uint8).zero_()\n"
    assert (
        play(
            home / "far/rows.bin",
            code + "torch.UntypedStorage.from_file(path, shared=True, nbytes=9).fill_(1)",
        )
        == ""
    )


def test_a_map_of_the_runs_own_file_is_written(home: Path, play: Play) -> None:
    code = "np.memmap(path)[0] = 7; assert open(path, 'rb').read(1) == bytes([7])"
    assert (
        play("large.bin", code)
        == play(home / "far/new.bin", f"np.memmap(path, mode='w+', shape=1); {code}")
        == ""
    )


@pytest.mark.parametrize(
    "code",
    [
        "open(path, 'r+b').close()",
        "feather.write_feather(table, path)",
        "import pandas; table.to_pandas().to_parquet(path)",
        "csv.write_csv(table, output_file=path)",
        "csv.CSVWriter(path, table.schema).close()",
        "orc.write_table(table, path)",
        "ipc.new_file(path, table.schema).close()",
        "ipc.new_stream(path, table.schema).close()",
        "pa.OSFile(path, 'wb').close()",
        "assert isinstance(pa.output_stream(path), pa.OSFile)",
        "pa.create_memory_map(path, 1)",
        "pa.memory_map(path, 'r+').write(b'x')",
        "fs.LocalFileSystem().open_output_stream(path).close()",
        "fs.LocalFileSystem().delete_file(path); open(path, 'w').write('own')",
        "dataset.write_dataset(table, os.path.dirname(path), format='parquet', "
        "existing_data_behavior='overwrite_or_ignore')",
        "parquet.write_to_dataset(table, os.path.dirname(path), existing_data_behavior='delete_matching')",
    ],
)
def test_native_writers_only_change_the_mirror(home: Path, play: Play, code: str) -> None:
    for place in PLACES:
        assert "part-0.parquet would be changed" in play(home / place / "parts/part-0.parquet", code)
    linking = (
        f"os.symlink({str(home / 'far/rows.bin')!r}, path := tempfile.mkdtemp(dir='.') + '/part-0.parquet')"
    )
    assert play("", f"import tempfile; {linking}; {code}") == ""


@pytest.mark.parametrize(
    ("module", "name", "opening", "change"),
    [
        ("h5py", "rows.h5", "h5py.File", "file['x'] = 1"),
        ("tables", "frame.h5", "tables.open_file", "file.create_array('/', 'x', [1])"),
    ],
)
def test_an_hdf5_file_is_read_and_not_changed(
    home: Path, play: Play, module: str, name: str, opening: str, change: str
) -> None:
    if not importlib.util.find_spec(module):
        pytest.skip(f"{module} is not installed")
    code = f"import {module}\nwith {opening}(path, '{{}}') as file: {{}}"
    assert (
        play(home / "far" / name, code.format("a", "[*file]"))
        == play("own.h5", code.format("w", change))
        == ""
    )
    for mode in ("w", "a", "r+"):
        assert f"{name} would be changed" in play(home / "far" / name, code.format(mode, change))
