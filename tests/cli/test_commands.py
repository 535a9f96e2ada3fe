"""The command line: help, version, keygen, and a clear line with status 2 for everything a user can get wrong."""

import contextlib
import errno
import fcntl
import io
import re
import shutil
import socket
import stat
import subprocess
import sys
from types import SimpleNamespace

import psutil
import pytest
import tomli_w
from helpers.patience import GENEROUS_S
from helpers.wording import Naming

from p2pcodistill.cli import commands as cli
from p2pcodistill.cli.commands import main
from p2pcodistill.core.identity import Identity, PublicIdentity
from p2pcodistill.core.node import plan as site_plan
from p2pcodistill.core.runfolder import lock_folder


def run(*arguments, cwd):
    with (
        contextlib.chdir(cwd),
        contextlib.redirect_stdout(io.StringIO()) as out,
        contextlib.redirect_stderr(io.StringIO()) as err,
    ):
        try:
            status = main(list(map(str, arguments)))
        except SystemExit as stop:  # of argparse
            status = stop.code
    return SimpleNamespace(returncode=status, stdout=out.getvalue(), stderr=err.getvalue())


def test_the_module_is_the_command(tmp_path):
    command = [sys.executable, "-m", "p2pcodistill", "keygen", "a b"]
    result = subprocess.run(command, capture_output=True, text=True, cwd=tmp_path, timeout=GENEROUS_S)
    assert_one_line(result, "cannot name a site")


def assert_one_line(result, *expected, status=2):
    assert result.returncode == status, result
    assert result.stderr.startswith("p2pcodistill: ") and result.stderr.count("\n") == 1, result.stderr
    assert "Traceback" not in result.stderr
    for text in expected:
        assert text in result.stderr


@pytest.fixture
def folder(tmp_path):
    """A folder with an identity for berlin, and a file for this site that lists tokyo."""
    identity = Identity.from_secrets(b"b" * 32, b"c" * 32)
    identity.save(tmp_path / "berlin.key")
    table = {
        "name": "berlin",
        "listen": "tcp://127.0.0.1:0",
        "peers": [{"name": "tokyo", "public_identity": str(Identity.generate().public)}],
    }
    (tmp_path / "berlin.toml").write_text(tomli_w.dumps(table))
    return tmp_path


def test_help_and_version_are_for_strangers(capsys):
    commands = (
        [],
        ["node"],
        ["simulate"],
        ["keygen"],
        ["frame"],
        ["frame", "inspect"],
        ["frame", "decode"],
        ["topology"],
        ["report"],
        ["vocabulary", "train"],
    )
    for arguments in ([*command, "--help"] for command in commands):
        with pytest.raises(SystemExit) as stop:
            main(arguments)
        assert stop.value.code == 0
    shown = capsys.readouterr().out
    assert "--peers" in shown and "simulate pair" in shown and "PUBLIC-IDENTITY" in shown
    assert "frame decode runs/trial-berlin --origin tokyo" in shown
    with pytest.raises(SystemExit):
        main(["--version"])
    assert capsys.readouterr().out.startswith("p2pcodistill 0.")


def test_windows_is_refused_by_name(monkeypatch, capsys):
    monkeypatch.setattr(sys, "platform", "win32")
    assert main(["keygen", "berlin"]) == 2
    assert "Windows is not supported" in capsys.readouterr().err


def test_keygen_writes_a_private_file_and_prints_only_the_public_identity(tmp_path):
    result = run("keygen", "berlin", cwd=tmp_path)
    assert result.returncode == 0
    path = tmp_path / "berlin.key"
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert PublicIdentity.parse(result.stdout) == Identity.load(path).public
    before = path.read_bytes()
    again = run("keygen", "berlin", cwd=tmp_path)
    assert again.returncode == 0 and again.stdout == result.stdout, "printed again"
    assert "berlin.key already exists" in again.stderr
    assert path.read_bytes() == before
    assert_one_line(run("keygen", "a b", cwd=tmp_path), "cannot name a site")


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        (["--set", "trainig.num_steps=3"], ["unknown key 'trainig'", "did you mean 'training'"]),
        (["--set", "training.num_steps=none"], ["training.num_steps", "'none'"]),
        (["--set", "nonsense"], ["KEY=VALUE"]),
        (["--topology", "rign"], ["unknown topology 'rign'", "ring"]),
        (["--topology", "graph.gml"], ["no topology file", "graph.gml"]),
        (["--peers", "tokyo"], ["--peers", "NAME=tcp://HOST:PORT#PUBLIC-IDENTITY"]),
        (["--peers", "tokyo=tcp://t:5600#p2p1-AAAA"], ["--peers tokyo", "copy it again"]),
        (["--peers"], []),
        (["--identity", "nobody.key"], ["no identity file", "p2pcodistill keygen nobody"]),
        (["--listen", "5600"], ["5600", "tcp://"]),
        (["--listen", "udp://127.0.0.1:5600"], ["udp://127.0.0.1:5600"]),
        (["--task", "vision"], ["task.name", "vision"]),
        (["--data", "missing-corpus"], ["missing-corpus"]),
        (["--data", "."], ["berlin.key, which is no data"]),
        (["--data", ""], ["empty value"]),
    ],
    ids=lambda value: " ".join(value) if isinstance(value, list) else None,
)
def test_flags_that_make_no_sense(folder, flags, expected):
    result = run("node", "berlin.toml", *flags, cwd=folder)
    if flags == ["--peers"]:  # argparse's own message
        assert result.returncode == 2 and "expected at least one argument" in result.stderr
    else:
        assert_one_line(result, *expected)
    assert not (folder / "runs").exists()


def test_a_file_after_a_list_is_no_data(folder):
    told = run("node", "--name", "berlin", "--data", "corpus", "berlin.toml", cwd=folder)
    assert_one_line(told, "put berlin.toml before the options")


def test_lists_may_be_given_in_parts():
    parser = cli._parser()
    for command, name in (("node", "data"), ("node", "peers"), ("simulate", "data")):
        given = vars(parser.parse_args([command, "FILE", f"--{name}", "a", f"--{name}", "b", "c"]))[name]
        assert list(map(str, given)) == ["a", "b", "c"]


def test_files_that_make_no_sense(folder):
    assert_one_line(run("node", "missing.toml", cwd=folder), "no such file: missing.toml")
    (folder / "broken.toml").write_text("name = \n")
    assert_one_line(run("node", "broken.toml", cwd=folder), "broken.toml is not valid TOML")
    assert_one_line(run("node", cwd=folder), "a node needs a name")
    assert_one_line(run("simulate", "missing.toml", cwd=folder), "missing.toml")
    (folder / "few.toml").write_text('name = "few"\nmode = "virtual"\ntopology = "ring:4"\n[synthetic]\n')
    assert_one_line(run("simulate", "--namespaces", "few.toml", cwd=folder), 'mode = "processes"')


def test_graphs_that_do_not_fit_the_members(folder):
    (folder / "g.edgelist").write_text("berlin tokyo 0\n")
    assert_one_line(run("node", "berlin.toml", "--topology", "g.edgelist", cwd=folder), "berlin", "weight")
    (folder / "g.edgelist").write_text("berlin lima\n")
    assert_one_line(
        run("node", "berlin.toml", "--topology", "g.edgelist", cwd=folder), "'lima' is not a member"
    )
    (folder / "g.gml").write_text('graph [ node [ id 0 label "berlin" ] node [ id 1 label "tokyo" ] ]')
    assert_one_line(run("node", "berlin.toml", "--topology", "g.gml", cwd=folder), "2 components")


def test_the_own_identity_is_no_peers(folder):
    own = Identity.load(folder / "berlin.key").public
    assert_one_line(run("node", "--name", "berlin", "--peers", f"lima=#{own}", cwd=folder), "'lima'", "own")


@pytest.mark.parametrize("program", [("--script", "trian.py"), ("-m", "trian")])
def test_a_misspelt_script_leaves_no_run_folder_that_would_refuse_the_right_one(folder, program):
    assert_one_line(run("node", "--name", "berlin", *program, cwd=folder), "trian")
    assert not (folder / "runs").exists()


@pytest.mark.parametrize(
    ("flag", "advice"), [("--avarage", "did you mean --average?"), ("--bs=32", "after --")]
)
def test_a_misspelt_option_is_not_taken_for_one_of_the_script(flag, advice, capsys):
    with pytest.raises(SystemExit):
        main(["node", "--name", "berlin", flag])
    assert capsys.readouterr().err.endswith(f"{advice})\n")


def test_a_check_starts_nothing_and_tells_what_sites_have_to_agree_on(folder, capsys):
    (folder / "text.txt").write_text("All happy families are alike. " * 3000)
    common = []
    for name, peer in (("berlin", "tokyo"), ("tokyo", "berlin")):
        file, key = folder / f"{name}.toml", folder / f"{name}-2.key"
        file.write_text(f'name = "{name}"\ntask.data = ["text.txt"]\n[[peers]]\nname = "{peer}"\n')
        main(["keygen", name, "--out", str(key)])
        capsys.readouterr()
        assert main(["node", str(file), "--identity", str(key), "--check"]) == 0
        *told, last = capsys.readouterr().out.splitlines()
        assert told == [
            f"{name} can start: its settings, key and data are in order.",
            told[1],
            f"run folder: {folder / 'runs' / f'run-{name}'}, with a new run",
            told[3],
            f"learns from: {peer}; teaches: {peer}",
            f"public identities still to be filled in: {peer}",
            told[6],
        ]
        assert told[1].startswith("data: ") and "'All happy families" in told[1]
        assert re.fullmatch(r"trains \d{3},\d{3} parameters on (the CPU|1 GPU)", told[3])
        assert told[6] == Naming(peer, "tunnel", "no address")
        common.append(last)
    assert common[0] == common[1] and "the default run, members and topology " in common[0]
    assert not (folder / "runs").exists()
    for wrong, told in (
        ("group.script=none.py", "none.py does not exist: correct group.script"),
        ("listen=tcp://0.0.0.0", "tcp://0.0.0.0"),
    ):
        assert main(["node", str(file), "--identity", str(key), "--set", wrong, "--check"]) == 2
        assert told in capsys.readouterr().err


def test_a_check_says_that_only_predictions_leave_the_site(folder, capsys):
    (folder / "berlin.toml").write_text('name = "berlin"\ntask = { name = "clicks", shared = {} }\n')
    assert main(["node", str(folder / "berlin.toml"), "--check"]) == 0
    assert capsys.readouterr().out == Naming("only predictions", "no weights")


@pytest.fixture
def stopping_at_once(monkeypatch):
    async def stop_at_once(node, *_):
        node._events.close()
        node._store.close()
        node._folder.close()
        return SimpleNamespace(reason="stopped", exit_status=0)

    monkeypatch.setattr("p2pcodistill.core.node.process.Node.run", stop_at_once)


@pytest.mark.parametrize(("edges", "learns"), [("berlin tokyo {}", False), ("tokyo berlin {}", True)])
def test_a_site_without_a_teacher_is_told_so_at_its_start(folder, capsys, stopping_at_once, edges, learns):
    (folder / "sites.edgelist").write_text(edges)
    assert (
        main(
            [
                "node",
                str(folder / "berlin.toml"),
                "--task",
                "clicks",
                "--topology",
                str(folder / "sites.edgelist"),
            ]
        )
        == 0
    )
    told = "".join(capsys.readouterr())
    assert (told == Naming("learns from nobody", "from tokyo to berlin")) is not learns
    assert ("learns from its neighbours" in told) is learns


@pytest.mark.parametrize("num_steps", [20, 21])
def test_a_run_that_is_all_burn_in_is_told_so_at_once_and_may_start(
    folder, capsys, stopping_at_once, num_steps
):
    file = folder / "berlin.toml"
    file.write_text(
        f'name = "berlin"\nlisten = "tcp://127.0.0.1:0"\ntask.name = "clicks"\ntraining.num_steps = {num_steps}\n'
        'codistillation.burn_in_steps = 20\n[[peers]]\nname = "tokyo"\n'
    )
    for flags in (["--check"], []):
        assert main(["node", str(file), *flags]) == 0
        told = "".join(capsys.readouterr())
        assert (told == Naming("berlin", "from nobody")) is (num_steps == 20)


def test_a_check_says_what_it_loads_before_it_does(folder, capsys, monkeypatch):
    told = []
    monkeypatch.setattr(
        "p2pcodistill.training.commands.check._check_workers",
        lambda *_, **__: told.append(capsys.readouterr().out) or ([], ""),
    )
    monkeypatch.setattr("p2pcodistill.training.tasks.preflight.require_data", lambda *_, **__: None)
    (folder / "berlin.toml").write_text(
        'name = "berlin"\nlisten = "tcp://127.0.0.1:0"\n[task]\nname = "text-classification"\npretrained = "some/bert"\n'
        'data = ["notes.csv"]\nclasses = ["a", "b"]\n'
    )
    assert main(["node", str(folder / "berlin.toml"), "--check"]) == 0
    assert told[0].startswith("loading some/bert and the data")


def test_a_check_finds_what_would_keep_the_site_from_starting(folder, capsys, monkeypatch):
    (folder / "text.txt").write_text("All happy families are alike. " * 3000)
    file, run_folder = folder / "berlin.toml", folder / "run"
    file.write_text(
        'name = "berlin"\ntask.data = ["text.txt"]\nrun_folder = "run"\n[[peers]]\nname = "tokyo"\n'
    )

    def check(*settings: str) -> tuple[int, str]:
        status = main(["node", str(file), "--check", *(word for one in settings for word in ("--set", one))])
        captured = capsys.readouterr()
        return status, captured.out + captured.err

    with socket.create_server(("127.0.0.1", 0)) as taken:
        listen = f"tcp://127.0.0.1:{taken.getsockname()[1]}"
        status, told = check(f"listen={listen}")
        assert status == 2 and f"cannot listen on {listen}: the port is in use" in told
        run_folder.mkdir()
        with lock_folder(
            run_folder, "node"
        ):  # its own node may hold the port: this is a check before a restart
            status, told = check(f"listen={listen}")
        assert status == 0 and "its node is running now" in told
    status, told = check("group.device=cuda", "group.num_ranks=9", "training.batch_size=1")
    assert status == 2 and "GPUs for 9 rank(s)" in told
    monkeypatch.setattr(psutil, "virtual_memory", lambda: SimpleNamespace(total=1000))
    status, told = check()
    assert status == 2 and "GB of host memory" in told
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=1000))
    status, told = check()
    assert status == 2 and "GB left, but checkpoints of" in told
    num_parameters = int(re.findall(r"checkpoints of ([\d,]+)", told)[0].replace(",", ""))
    monkeypatch.setattr(psutil, "virtual_memory", lambda: SimpleNamespace(total=1 << 40))
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=60 * num_parameters))
    assert check()[0] == 0
    status, told = check("global_model.wait_s=1")
    assert status == 2 and "GB left" in told, "its checkpoints also hold the start and the contribution"


def test_an_exposed_identity_is_refused(folder):
    (folder / "berlin.key").chmod(0o644)
    assert_one_line(run("node", "berlin.toml", cwd=folder), "others can read", "chmod 600")


def test_a_port_in_use_is_named(folder):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = f"tcp://127.0.0.1:{taken.getsockname()[1]}"
        assert_one_line(run("node", "berlin.toml", "--listen", address, cwd=folder), address, "in use")


def test_an_address_that_may_be_up_later_is_worth_another_start(folder):
    result = run("node", "berlin.toml", "--listen", "tcp://192.0.2.1:5600", cwd=folder)
    assert_one_line(result, "192.0.2.1", "not currently an address", status=1)


@pytest.mark.parametrize(("number", "status"), [(errno.EIO, 1), (errno.ESTALE, 1), (errno.EACCES, 2)])
def test_a_disk_that_does_not_answer_is_worth_another_start(folder, monkeypatch, capsys, number, status):
    def fail(*_, **__):
        raise OSError(number, "trouble")

    monkeypatch.chdir(folder)
    (folder / "corpus.txt").write_text("All happy families are alike. " * 1000)
    arguments = ["node", "berlin.toml", "--data", "corpus.txt"]
    monkeypatch.setattr(fcntl, "flock", fail)
    assert main(arguments) == status
    assert f"cannot use the run folder {folder / 'runs' / 'run-berlin'}: trouble" in capsys.readouterr().err
    monkeypatch.setattr(site_plan, "RunFolder", fail)
    assert main(arguments) == status
    assert capsys.readouterr().err == "p2pcodistill: trouble\n"


def test_a_run_folder_of_another_configuration_is_not_touched(folder):
    run_folder = folder / "runs" / "run-berlin"
    run_folder.mkdir(parents=True)
    (run_folder / "config.json").write_text('{"run": "run", "name": "lima"}')
    assert_one_line(run("node", "berlin.toml", cwd=folder), "another configuration", "name was 'lima'")
    assert (run_folder / "config.json").read_text() == '{"run": "run", "name": "lima"}'


def test_data_that_a_run_has_trained_with_may_come_back(folder):
    assert run("node", "berlin.toml", "--data", "corpus.txt", cwd=folder).returncode == 2
    (folder / "runs" / "run-berlin" / "training" / "step-00000010").mkdir(parents=True)
    result = run("node", "berlin.toml", "--data", "corpus.txt", cwd=folder)
    assert result.returncode == 1 and "is its disk mounted?" in result.stderr


@pytest.mark.parametrize(("content", "expected"), [("", "empty"), ("too small\n", "bytes")])
def test_data_that_is_empty_or_too_small_is_named_before_anything_starts(folder, content, expected):
    (folder / "corpus.txt").write_text(content)
    result = run("node", "berlin.toml", "--data", "corpus.txt", cwd=folder)
    assert_one_line(result, "corpus.txt", expected)


def test_a_node_loads_only_what_it_needs_and_then_collects_garbage_again(folder):
    program = (
        "import gc, os, sys, p2pcodistill.cli\n"
        "p2pcodistill.cli.main(['node', 'berlin.toml', '--set', 'no_such_key=1'])\n"
        "unneeded = {'torch', 'numpy', 'p2pcodistill.core.node.workers.attached', 'rich.console', "
        "'p2pcodistill.report.summary', 'p2pcodistill.report.history', "
        "'cryptography.hazmat.primitives.serialization'}\n"
        "print('p2pcodistill.core.node.process' in sys.modules, sorted(unneeded & sys.modules.keys()))\n"
        "print(gc.isenabled(), 'PYDANTIC_DISABLE_PLUGINS' in os.environ)"
    )
    result = subprocess.run([sys.executable, "-c", program], cwd=folder, capture_output=True, text=True)
    assert result.stdout == "True []\nTrue False\n"


def test_a_node_and_its_workers_load_nothing_of_the_laboratory() -> None:
    program = (
        "import sys, p2pcodistill.cli, p2pcodistill.core.node.process, p2pcodistill.report.terminal.live\n"
        "import p2pcodistill.training.trainer.main\n"
        "p2pcodistill.cli.commands._parser('node'), p2pcodistill.core.node.process.Node, p2pcodistill.join\n"
        "print([name for name in sys.modules if name.startswith('p2pcodistill.simulation')])"
    )
    assert subprocess.check_output([sys.executable, "-c", program], text=True) == "[]\n"
