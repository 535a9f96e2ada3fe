"""`--check` lists all that is wrong at once."""

from __future__ import annotations

import socket
import sys
from pathlib import Path
from typing import Any

import pytest

from p2pcodistill.cli.checking.check import require_all
from p2pcodistill.core.identity import Identity
from p2pcodistill.errors import AddressError, ConfigError, UserError, install_command


def site(**changes: Any) -> dict[str, Any]:
    peers = [{"name": name, "public_identity": str(Identity.generate().public)} for name in ("tokyo", "lima")]
    return {"name": "berlin", "listen": "tcp://127.0.0.1:0", "topology": "ring", "peers": peers} | changes


def test_all_mistakes_are_listed_and_peers_are_called_by_their_names(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        table = site(
            listen=f"tcp://127.0.0.1:{taken.getsockname()[1]}",
            topology="pair",
            task={"data": ["missing.txt"]},
            training={"num_step": 5, "learning_rate_drops": [[1, "half"], [2, "half"]]},
        )
        table["peers"][0] |= {"public_identity": "PASTE HERE", "address": "tokyo.example"}
        table["peers"][1] |= {"adress": "tcp://lima.example:5600"}
        with pytest.raises(ConfigError, match="10 things") as raised:
            require_all(table, tmp_path, source="berlin.toml")

    lines = str(raised.value).splitlines()
    for words in (
        "peers.tokyo.public_identity",
        "the address of tokyo",
        "'peers.lima.adress': did you mean 'address'?",
        "did you mean 'num_steps'?",
        "learning_rate_drops.1",
        "no identity file",
        "pair",
        "in use",
        "missing.txt",
    ):
        assert sum(words in line for line in lines) == 1, words


def test_a_missing_extra_is_listed_beside_missing_data(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    Identity.generate().save(tmp_path / "berlin.key")
    monkeypatch.setitem(sys.modules, "transformers", None)
    task = {"name": "text-classification", "pretrained": "a/b", "classes": ["x", "y"], "data": ["notes.csv"]}
    with pytest.raises(ConfigError, match=r"(?s)2 things keep.*notes\.csv.*pip install .*transformers>="):
        require_all(site(task=task), tmp_path, source="berlin.toml")
    assert require_all(site(), tmp_path, source="berlin.toml").name == "berlin"


@pytest.mark.parametrize(
    ("keys", "is_needed"),
    [
        ({"name": "text-classification", "pretrained": "a/b"}, True),
        ({"name": "text-classification", "pretrained": "a/b", "adapter_rank": 0}, False),
        ({"name": "images", "pretrained": "a/b"}, True),
        ({"name": "images", "pretrained": "a/b", "head_only": True}, False),
        ({"name": "images"}, False),
    ],
)
def test_peft_is_asked_for_only_where_adapters_are_trained(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, keys: dict[str, object], is_needed: bool
) -> None:
    Identity.generate().save(tmp_path / "berlin.key")
    monkeypatch.setitem(sys.modules, "peft", None)
    with pytest.raises(UserError, match="no such file or folder") as raised:
        require_all(
            site(task=keys | {"classes": ["x", "y"], "data": ["gone"]}), tmp_path, source="berlin.toml"
        )
    assert (f"peft: {install_command('fine-tuning')}" in str(raised.value)) == is_needed


def test_a_mistake_is_listed_once_and_not_for_what_follows_from_it(tmp_path: Path) -> None:
    Identity.generate().save(tmp_path / "berlin.key")
    assert require_all(site(), tmp_path, source="berlin.toml").name == "berlin"

    with pytest.raises(AddressError, match=r"^[^\n]*$"):
        require_all(site(listen="berlin"), tmp_path, source="berlin.toml")
    with pytest.raises(ConfigError, match=r"^[^\n]*did you mean 'topology'\?$"):
        require_all(
            {"topolgy": "ring"} | {k: v for k, v in site().items() if k != "topology"}, tmp_path, source="f"
        )
