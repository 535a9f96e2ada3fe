"""The commands that train nothing, outside a checkout."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from p2pcodistill.cli.commands import main


def test_graph_files_of_the_package_are_found_unless_one_of_your_own_has_the_name(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def num_sites(spec: str) -> int:
        assert main(["topology", spec, "--json"]) == 0
        return json.loads(capsys.readouterr().out)["num_sites"]

    monkeypatch.chdir(tmp_path)
    assert num_sites("topologies/three-continents.json") == 9 and num_sites("pair.edgelist") == 2
    (tmp_path / "pair.edgelist").write_text("a b\nb c\nc a\n")
    assert num_sites("pair.edgelist") == 3
    assert main(["topology", "elsewhere/pair.edgelist"]) == 2
