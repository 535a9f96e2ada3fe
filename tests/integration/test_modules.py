"""A site starts a module, whose arguments may change between two starts."""

import pytest

from p2pcodistill.core.config.site import GroupConfig
from p2pcodistill.core.config.strict import parse_model
from p2pcodistill.core.node.workers.program import require_program
from p2pcodistill.errors import ConfigError, GroupError

TRAIN = """
import os, pathlib, sys
from . import NAME
pathlib.Path(NAME + os.environ["RANK"]).write_text(" ".join(sys.argv[1:]))
"""


@pytest.mark.in_ci("2-starts1")
@pytest.mark.parametrize(("num_ranks", "starts"), [(1, [[], ["--resume"]]), (2, [["--log", "all"]])])
async def test_a_module_gets_the_arguments_of_each_start(sites, monkeypatch, num_ranks, starts):
    monkeypatch.chdir(sites.folder)
    (sites.folder / "lab").mkdir()
    (sites.folder / "lab" / "__init__.py").write_text("NAME = 'rank-'")
    (sites.folder / "lab" / "train.py").write_text(TRAIN)
    (site,) = sites.make("berlin", peers=[], group={"module": "lab.train", "num_ranks": num_ranks})
    for arguments in starts:
        site.set(group={"script_arguments": arguments})
        await site.start()
        assert await site.wait() == 0, site.log()
        assert [path.read_text() for path in sites.folder.glob("rank-*")] == [" ".join(arguments)] * num_ranks


@pytest.mark.parametrize(
    "name", ["", "train.py", "lab/train", "-m lab", "lab --resume", ".train", "lab..train"]
)
def test_what_is_no_name_of_a_module_is_refused(name):
    with pytest.raises(ConfigError, match="no name of a module"):
        parse_model(GroupConfig, {"module": name}, source="a file")


def test_a_module_beside_a_script_or_a_missing_one_is_refused():
    with pytest.raises(ConfigError, match="remove one"):
        parse_model(GroupConfig, {"module": "lab", "script": "train.py"}, source="a file")
    with pytest.raises(GroupError, match="absent_lab is neither installed"):
        require_program(GroupConfig(module="absent_lab.train"))


async def test_a_script_that_fails_on_rank_is_told_of_the_plain_launch(sites, monkeypatch):
    monkeypatch.setenv("WORLD_SIZE", "4")  # as a batch system may tell the node
    monkeypatch.setenv("SLURM_NTASKS", "1")
    (sites.folder / "train.py").write_text(
        "import os\nassert not {'RANK', 'WORLD_SIZE', 'SLURM_NTASKS'} & {*os.environ}"
    )
    (site,) = sites.make("berlin", peers=[], group={"script": "train.py", "max_restarts": 0})
    await site.start()
    assert await site.wait() != 0 and "group.launch=plain" in site.log()
    await site.start("--set", "group.launch=plain")
    assert await site.wait() == 0, site.log()
    with pytest.raises(ConfigError, match="single process"):
        parse_model(GroupConfig, {"launch": "plain", "num_ranks": 2}, source="a file")


async def test_a_script_that_fails_on_something_else_is_not(sites):
    (sites.folder / "train.py").write_text("int('n/a')")
    (site,) = sites.make("berlin", peers=[], group={"script": "train.py", "max_restarts": 0})
    await site.start()
    assert await site.wait() != 0 and "ValueError" in site.log() and "launch=plain" not in site.log()
