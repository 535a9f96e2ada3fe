"""`node` takes a script and its ranks as torchrun does, and older command lines mean what they did."""

from __future__ import annotations

import os
import shlex
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.cards.config import FIELDS
from p2pcodistill.cli import main, node_ranks
from p2pcodistill.cli.commands import _parser
from p2pcodistill.cli.node import _node_config
from p2pcodistill.errors import DeviceError

FLAGS_OF_0_9_0 = {
    **dict.fromkeys(("name", "listen", "peers", "identity", "topology", "task", "data", "run"), "7"),
    **dict.fromkeys(("run-folder", "wait", "set", "evaluate", "job-key", "die-with-parent"), "7"),
    **dict.fromkeys(("average", "baseline", "cross-site", "follow", "check", "check-peers", "describe"), ""),
}
Gpus = Callable[..., None]


def config_of(line: str) -> NodeConfig:
    return _node_config(_parser().parse_args(["node", "--name", "berlin", *shlex.split(line)]))[0]


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "sites").mkdir()
    (tmp_path / "sites/a.toml").write_text('[group]\nmodule = "lab.old"\nscript_arguments = ["--old"]\n')


@pytest.fixture
def gpus(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Gpus]:
    """Gives the machine a driver, and other processes a PyTorch that counts so many GPUs."""

    def install(count: int | str, is_available: str = "True", error: str = "") -> None:
        (tmp_path / "site-packages").mkdir()
        (tmp_path / "site-packages/torch.py").write_text(
            f"import os\nclass cuda:\n    device_count = lambda: {count}\n"
            f"    is_available = lambda: {is_available}\n"
            "    get_arch_list = lambda: ['sm_80', 'sm_90']\n"
            "    get_device_capability = lambda index: (6, 1) if index == 1 else (8, 0)\n"
            f"def ones(size, device):\n    if {error!r}:\n        raise RuntimeError({error!r})\n"
            "    return type('Tensor', (), {'item': lambda _: 1})()\n"
        )

    monkeypatch.setenv("PYTHONPATH", str(tmp_path / "site-packages"))
    for name in ("CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES"):
        monkeypatch.setenv(name, "")  # so that it is put back in any case
        monkeypatch.delenv(name)
    monkeypatch.setattr(node_ranks, "_DRIVERS", [tmp_path])
    node_ranks._probe_gpus.cache_clear()
    yield install
    node_ranks._probe_gpus.cache_clear()


def test_the_flags_are_spellings_of_keys() -> None:
    keys = "--set group.script=train.py --set group.num_ranks=8 --set group.device=cpu"
    keys += """ --set 'group.script_arguments=["--lr", "3e-4"]'"""
    assert config_of("--script train.py --ranks 8 --device cpu -- --lr 3e-4") == config_of(keys)
    assert config_of("-m lab.train") == config_of("--set group.module=lab.train")


@pytest.mark.parametrize(
    "passed", ["--name x --help", "other.toml", "-- -m -- ''", "'a b' \"c'd\" 3 ü", "--s", "-1"]
)
@pytest.mark.parametrize("before", ["--script train.py", "-m lab.train --data a b", "sites/a.toml"])
def test_a_script_gets_all_that_follows_the_dashes(before: str, passed: str) -> None:
    config = config_of(f"{before} -- {passed}")
    assert (config.name, list(config.group.script_arguments)) == ("berlin", shlex.split(passed))


def test_flags_replace_the_program_of_a_file_and_start_from_the_current_folder() -> None:
    group = config_of("sites/a.toml --script train.py").group
    assert (group.script, group.module, group.script_arguments) == (Path.cwd() / "train.py", None, ("--old",))


@pytest.mark.parametrize("line", ["--data a b -- sites/a.toml", "-- sites/a.toml", "sites/a.toml --"])
def test_dashes_may_still_end_a_list_before_the_file(line: str) -> None:
    group = config_of(line).group
    assert (group.module, group.script_arguments) == ("lab.old", ("--old",))


@pytest.mark.parametrize(
    ("line", "told"),
    [
        ("train.py", "write --script train.py"),
        ("-- --lr 3e-4", "give --script"),
        ("--script ''", "empty value"),
        ("-m train.py", "no name of a module"),
        ("--ranks gpu --device cpu", "give a number"),
        ("--ranks gpu", "sees no GPU"),
        ("--ranks 2 --device cuda", "0 GPUs for 2 ranks"),
    ],
)
def test_mistakes_get_one_line(line: str, told: str, gpus: Gpus, capsys: pytest.CaptureFixture[str]) -> None:
    gpus(0)
    assert main(["node", "--name", "berlin", *shlex.split(line)]) == 2
    (error,) = capsys.readouterr().err.splitlines()
    assert told in error and not Path("runs").exists()


@pytest.mark.parametrize(
    ("line", "told"),
    [("--ranks 0", "nor gpu"), ("--script a.py -m b", "not allowed"), ("--script a.py --lr=1", "after --")],
)
def test_mistakes_that_the_parser_finds(line: str, told: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit, match="2"):
        main(["node", *line.split()])
    assert told in capsys.readouterr().err


@pytest.mark.parametrize(
    ("line", "told"),
    [
        ("--script a.py --ranks gpu", "4 ranks on cuda:0 to cuda:3"),
        ("--script a.py --ranks 2 --device cuda", "2 ranks on cuda:0 to cuda:1 of 4 GPUs"),
        ("--script a.py --ranks 8", "8 ranks on only 4 GPUs"),
        ("--script a.py --ranks 8 --device cpu", "8 ranks on the CPU"),
        ("--set group.device=cpu", "1 rank on the CPU"),
    ],
)
def test_the_node_says_where_its_ranks_train(line: str, told: str, gpus: Gpus) -> None:
    gpus(4)
    config = config_of(line)
    node_ranks.use_device(_parser().parse_args(["node", *line.split()]).device, config.group.num_ranks)
    assert node_ranks.ranks_in_words(config) == told
    assert os.environ.get("CUDA_VISIBLE_DEVICES") == ("" if "--device cpu" in line else None)


def test_a_broken_pytorch_only_stops_a_node_that_has_to_count(gpus: Gpus) -> None:
    gpus("1 / 0")
    assert node_ranks.ranks_in_words(config_of("")) == "1 rank on unknown devices"
    with pytest.raises(DeviceError, match="ZeroDivisionError"):
        config_of("--ranks gpu")


def test_the_first_example_of_the_help_runs_a_script_on_eight_gpus(
    capsys: pytest.CaptureFixture[str],
) -> None:
    with pytest.raises(SystemExit):
        main(["node", "--help"])
    example = capsys.readouterr().out.partition("examples:\n")[2].replace("\\\n", " ").splitlines()[0]
    options = _parser().parse_args(shlex.split(example)[1:])
    assert (options.script, options.ranks, options.arguments) == ("train.py", 8, ["--lr", "3e-4"])
    assert (len(options.peers), options.file) == (2, None)


@pytest.mark.parametrize("line", ["--ranks gpu", "--device cuda"])
def test_gpus_whose_driver_is_too_old_are_refused(
    line: str, gpus: Gpus, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("PYTORCH_NVML_BASED_CUDA_CHECK", "1")
    gpus(2, "os.environ.get('PYTORCH_NVML_BASED_CUDA_CHECK') == '1'")
    assert main(["node", "--name", "berlin", *line.split()]) == 2
    (error,) = capsys.readouterr().err.splitlines()
    assert "2 GPUs" in error and "driver" in error and not Path("runs").exists()
    assert "on the CPU" in node_ranks.ranks_in_words(config_of("--script a.py"))


@pytest.mark.parametrize("line", ["--ranks gpu", "--device cuda --ranks 2"])
def test_a_gpu_without_kernels_is_refused_if_a_rank_would_take_it(
    line: str, gpus: Gpus, capsys: pytest.CaptureFixture[str]
) -> None:
    gpus(2, error="CUDA error: no kernel image is available for execution on the device")
    assert main(["node", "--name", "berlin", *line.split()]) == 2
    (error,) = capsys.readouterr().err.splitlines()
    assert "no kernels for cuda:1:" in error and not Path("runs").exists()
    assert "no kernels" in node_ranks.ranks_in_words(config_of("--script a.py --ranks 2"))
    node_ranks.use_device("cuda", 1)


def test_a_gpu_that_is_only_busy_is_not_refused(gpus: Gpus) -> None:
    gpus(2, error="CUDA error: out of memory")
    assert config_of("--ranks gpu").group.num_ranks == 2


def test_cards_are_switched_on_but_a_table_in_the_file_sends_nothing_more() -> None:
    assert config_of("--script train.py").cards is None
    cards = config_of("--script train.py --cards --set cards.min_rows=7").cards
    assert cards is not None and (cards.fields, cards.min_rows) == (tuple(FIELDS), 7)
    Path("sites/b.toml").write_text('[cards]\nfields = ["progress"]\n')
    cards = config_of("sites/b.toml --script train.py --cards").cards
    assert cards is not None and cards.fields == ("progress",)
