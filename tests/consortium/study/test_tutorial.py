"""The tutorial's study, as it is printed there: three real nodes, five folds, a script that crashes and a killed node."""

import contextlib
import re
from pathlib import Path

import pytest
from consortium.study.sites import until
from helpers.patience import LIMIT_S
from helpers.tutorials import Reader, script_warnings

from p2pcodistill.consortium.study.decisions import OVER
from p2pcodistill.consortium.study.runs import read_study

PAGE = (Path(__file__).parents[3] / "docs/tutorials/study.md").read_text()
SITES = ("berlin", "tokyo", "lima")
STEP = "    codistiller.step()\n"
HOLD = """\
    import os, time
    if (options.fold, step) == (3, 10) and not os.path.exists("held") and "/baseline/" not in os.getcwd():
        open("held", "w").close()
        time.sleep(3600)
"""
"""Lima's node is killed here. Its script only gets further if it finds its own file again."""


def is_told(run):
    """Cards may come after the word that ends a run."""
    if run.state == "complete":
        return all(site in run.cards and run.cards[site].test for site in SITES)
    return run.state in OVER


@pytest.mark.slow
@pytest.mark.timeout(3 * LIMIT_S)
def test_five_folds_after_one_command(tmp_path, capsys):
    with contextlib.closing(Reader(PAGE, tmp_path, run="digits", lead="berlin")) as reader:
        script, fault = reader.python[1], re.search(r"add `(assert .*?)`", PAGE)[1]
        for site, added in zip(SITES, ("", f"    {fault}\n", HOLD), strict=True):
            (tmp_path / site / "train.py").write_text(script.replace(STEP, STEP + added))

        def ended():
            folder = reader.run_folder("berlin")
            until(lambda: all(map(is_told, read_study(folder).runs)), tmp_path, reader.nodes)
            return read_study(folder).runs

        reader.follow("Agree once")
        assert re.search(r"```text\n(  study .*?)```", PAGE, re.DOTALL)[1] in capsys.readouterr().err
        reader.follow("Follow", "Submit")
        for path in ("digits-002", "digits-003", "digits-004/work/lima/held"):
            until((reader.run_folder("lima") / path).exists, tmp_path, reader.nodes)
        reader.nodes["lima"].kill()
        reader.nodes["lima"].wait()
        reader.type(*reader.commands("Follow")[2])

        runs = ended()
        assert [run.state for run in runs] == ["complete", "incomplete", *["complete"] * 3]
        assert [*runs[1].failures] == ["tokyo"]
        capsys.readouterr()
        reader.follow("See what happened")
        seen = capsys.readouterr().out
        assert "AssertionError" in seen and "consensus" in seen and "ended worse than alone" in seen
        ((_, repeat),) = reader.commands("Repeat a run")
        assert repeat in seen

        (tmp_path / "tokyo/train.py").write_text(script)
        reader.follow("Repeat a run")
        complete = [run for run in ended() if run.state == "complete"]

    assert [run.values["fold"] for run in complete] == [0, 2, 3, 4, 1]
    for run in complete:
        folders = [reader.run_folder(site) / run.name for site in SITES]
        assert len({(folder / "consensus.safetensors").read_bytes() for folder in folders}) == 1
        assert [*map(script_warnings, folders)] == [[]] * len(SITES)
    for site in SITES:
        models = {
            (reader.run_folder(site) / f"{run.name}/work/{site}/model.pt").read_bytes() for run in complete
        }
        assert len(models) == 5 and not (tmp_path / site / "model.pt").exists()
    logs = sorted(reader.run_folder("lima").glob("*/group.log"))
    assert [log.read_text().count("the workers start") for log in logs] == [1, 1, 1, 2, 1, 1]
