"""Which proxy a site's file and its environment name, and for which hosts."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.core.config.proxy import Proxy, choose_proxy
from p2pcodistill.core.config.strict import parse_model
from p2pcodistill.errors import ConfigError


def from_environment(**variables: str) -> Proxy | None:
    return choose_proxy("environment", None, (), variables)


def test_the_environment_counts_only_on_request():
    assert choose_proxy(None, None, (), {"https_proxy": "http://gate:3128"}) is None
    with pytest.raises(ConfigError, match=r"https_proxy .* all_proxy"):
        from_environment(http_proxy="http://gate:3128", https_proxy="")


@pytest.mark.parametrize(
    ("variables", "expected"),
    [
        ({"https_proxy": "gate:3128", "HTTPS_PROXY": "other:1"}, Proxy("http", "gate", 3128)),
        ({"HTTPS_PROXY": " HTTP://Gate/ "}, Proxy("http", "gate", 80)),
        ({"ALL_PROXY": "socks5h://[fd00::1]"}, Proxy("socks5", "fd00::1", 1080)),
        (
            {"https_proxy": "http://AD%5Cann:p%40s:s@gate:8080"},
            Proxy("http", "gate", 8080, "AD\\ann", "p@s:s"),
        ),
        (
            {"https_proxy": "gate:1", "NO_PROXY": "A.example, .b.example,"},
            Proxy("http", "gate", 1, no_proxy=("a.example", ".b.example")),
        ),
    ],
)
def test_variables_are_read_as_people_write_them(variables, expected):
    assert from_environment(**variables) == expected


@pytest.mark.parametrize(
    ("rule", "direct", "proxied"),
    [
        ("lab.example", ["lab.example", "GPU.lab.example"], ["biolab.example", "example"]),
        (".lab.example", ["lab.example", "gpu.lab.example"], ["biolab.example"]),
        ("*.lab.example", ["gpu.lab.example"], ["biolab.example"]),
        ("lab.example:443", ["lab.example"], []),
        ("lab.example:80", [], ["lab.example"]),
        ("10.0.0.0/8", ["10.1.2.3"], ["110.1.2.3", "::1", "10.example"]),
        ("0.1", [], ["10.0.0.1"]),
        ("fd00::/8", ["fd00::7"], ["10.0.0.1"]),
        ("[::1]:443", ["::1"], ["::2"]),
        ("*", ["anything.example", "10.0.0.1"], []),
        ("<local>", [], ["lab"]),
    ],
)
def test_no_proxy(rule, direct, proxied):
    proxy = Proxy("http", "gate", 1, no_proxy=(rule,))
    assert [host for host in (*direct, *proxied) if proxy.is_for(host, 443)] == proxied


@pytest.mark.parametrize(
    ("keys", "why"),
    [
        ({"proxy": "http://ann:hunter2@gate:3128"}, "password .* proxy_password_file"),
        ({"proxy": "http://ann:hunter2/#@gate:3128"}, "password .* proxy_password_file"),
        ({"proxy": "ann:hunter2@gate:3128"}, "write http://HOST:PORT"),
        ({"proxy": "http://ann:hunter2"}, "does not parse"),
        ({"proxy": "socks4://gate:1080"}, "not .* a proxy"),
        ({"proxy": "http://wpad/proxy.pac"}, "a script for browsers"),
        ({"proxy": {"url": "http://ann:hunter2@gate:3128"}}, "should be a valid string"),
        ({"proxy_password": "hunter2"}, "did you mean 'proxy_password_file'"),
        ({"no_proxy": ["a.example,b.example"]}, "each entry"),
        ({"no_proxy": ["a.example"]}, "need a proxy"),
        (
            {"proxy": "http://gate:1", "proxy_password_file": "hunter2"},
            "write the proxy as http://USER@gate:1",
        ),
        ({"proxy": "http://ann@gate:1", "proxy_password_file": "hunter2"}, "cannot read proxy_password_file"),
    ],
)
def test_mistakes_are_told_without_the_password(keys, why):
    with pytest.raises(ConfigError, match=why) as raised:
        config = parse_model(NodeConfig, {"name": "a", **keys}, source="a.toml")
        choose_proxy(config.proxy, config.proxy_password_file, config.no_proxy, {})
    assert "hunter2" not in str(raised.value)


@settings(derandomize=True, max_examples=200, deadline=None)
@given(st.text("/?#@:[]% \n\\ä", max_size=4), st.text("/?#@:[]% \n\\ä", max_size=4))
def test_no_password_in_the_environment_is_ever_shown(before, after):
    try:
        told = repr(from_environment(https_proxy=f"http://ann:{before}hunter2{after}@gate:3128"))
    except ConfigError as error:
        told = str(error)
    assert "hunter2" not in told


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("end", ["", "\n", "\r\n", "\r\n\r\n"])
def test_a_password_file_is_read_as_editors_save_it(tmp_path, encoding, end):
    (file := tmp_path / "password").write_bytes(f"pä ss{end}".encode(encoding))
    assert choose_proxy("http://ann@gate:1", file, (), {}).credentials() == (b"ann", "pä ss".encode())


@pytest.mark.parametrize("content", [b"", b"ann\nhunter2\n", b"hunter2" * 1000, b"hunter2\xe4"])
def test_a_file_with_anything_else_is_refused(tmp_path, content):
    (file := tmp_path / "password").write_bytes(content)
    with pytest.raises(ConfigError, match="the password of the proxy") as raised:
        choose_proxy("http://ann@gate:1", file, (), {})
    assert "hunter2" not in str(raised.value) and "ä" not in str(raised.value)
