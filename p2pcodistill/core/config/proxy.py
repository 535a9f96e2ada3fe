"""The proxy through which a site connects to its peers: its URL, its password, and the hosts that bypass it.

No message of this module repeats a URL, because that may hold a password.
"""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from urllib.parse import unquote, urlsplit

from p2pcodistill.core.files.encoding import decode
from p2pcodistill.errors import ConfigError

FROM_ENVIRONMENT = "environment"
MAX_PASSWORD_FILE_BYTES = 4096
MAX_SOCKS_FIELD_BYTES = 255
_SCHEMES = {"http": "http", "https": "https", "socks5": "socks5", "socks5h": "socks5"}
_DEFAULT_PORTS = {"http": 80, "https": 443, "socks5": 1080}
_VARIABLES = ("https_proxy", "HTTPS_PROXY", "all_proxy", "ALL_PROXY")
_SHAPE = "write http://HOST:PORT, https://HOST:PORT or socks5://HOST:PORT, with USER@ before the host if it needs one"
_RULE = re.compile(r"(?:\*?\.)?(?P<host>[\w.-]+|\[[0-9a-f:.]+\])(?::(?P<port>[0-9]{1,5}))?", re.ASCII)
_HOST = re.compile(r"[\w.:-]+", re.ASCII)


@dataclass(frozen=True, slots=True)
class Proxy:
    """A proxy that speaks `http`, `https` or `socks5`. As text, it is a URL without user and password."""

    scheme: str
    host: str
    port: int
    user: str | None = None
    password: str = field(default="", repr=False)
    password_file: Path | None = None
    """Takes the place of `password`."""
    no_proxy: tuple[str, ...] = ()

    def __str__(self) -> str:
        return f"{self.scheme}://{host_and_port(self.host, self.port)}"

    def is_for(self, host: str, port: int) -> bool:
        """Whether this host is dialled through the proxy. Its name is not looked up for that."""
        return not any(_matches(rule, host.lower(), port) for rule in self.no_proxy)

    def credentials(self) -> tuple[bytes, bytes] | None:
        """User and password. The file is read anew, so that a password can change during a run. Raises ConfigError."""
        if self.user is None:
            return None
        password = self.password if self.password_file is None else _read_password(self.password_file)
        found = self.user.encode(errors="surrogateescape"), password.encode(errors="surrogateescape")
        if self.scheme == "socks5" and max(map(len, found)) > MAX_SOCKS_FIELD_BYTES:
            raise ConfigError(f"SOCKS5 takes no user or password of over {MAX_SOCKS_FIELD_BYTES} bytes")
        return found


def host_and_port(host: str, port: int) -> str:
    """`host:port`, with an IPv6 address in brackets."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def check_proxy(text: str) -> str:
    """The value of the key `proxy` without spaces around it. Raises ConfigError."""
    text = text.strip()
    if text == FROM_ENVIRONMENT:
        return text
    if "://" not in text:
        raise ConfigError(f'{_SHAPE}; or "{FROM_ENVIRONMENT}" for the one in https_proxy')
    if ":" in text.partition("://")[2].rpartition("@")[0]:
        raise ConfigError(
            "a password does not belong here, where others may see it: keep USER@ in the URL, and put the password into "
            "a file that proxy_password_file names"
        )
    _parse_url(text)
    return text


def check_rule(text: str) -> str:
    """An entry of `no_proxy`, in lower case. Raises ConfigError."""
    rule = text.strip().lower()
    if rule != "*" and _network(rule) is None and not _RULE.fullmatch(rule):
        raise ConfigError(
            'give one host, domain or network in each entry, such as ["lab.example", "10.0.0.0/8"]'
        )
    return rule


def choose_proxy(
    url: str | None, password_file: Path | None, no_proxy: Sequence[str], environment: Mapping[str, str]
) -> Proxy | None:
    """The proxy that the keys `proxy`, `proxy_password_file` and `no_proxy` describe. Raises ConfigError."""
    if url is None:
        if password_file is not None or no_proxy:
            raise ConfigError("proxy_password_file and no_proxy need a proxy: set `proxy`, or remove them")
        return None
    proxy = _from_environment(environment) if url == FROM_ENVIRONMENT else _parse_url(url)
    if password_file is not None and proxy.user is None:
        raise ConfigError(
            f"proxy_password_file needs a user: write the proxy as {str(proxy).replace('://', '://USER@')}"
        )
    proxy = replace(proxy, password_file=password_file, no_proxy=(*proxy.no_proxy, *no_proxy))
    proxy.credentials()
    return proxy


def proxy_variable(environment: Mapping[str, str]) -> str | None:
    """The name of the variable that names a proxy, if one does."""
    return next((name for name in _VARIABLES if environment.get(name, "").strip()), None)


def _from_environment(environment: Mapping[str, str]) -> Proxy:
    name = proxy_variable(environment)
    if name is None:
        raise ConfigError(
            f'proxy = "{FROM_ENVIRONMENT}", but neither https_proxy nor all_proxy is set (a service does not get the '
            "variables of your shell): set one, or give `proxy` the URL"
        )
    url = environment[name].strip()
    try:
        proxy = _parse_url(url if "://" in url else f"http://{url}")
    except ConfigError as error:
        raise ConfigError(
            f"the variable {name}: {error}; in a password, write / ? # [ ] as %2F %3F %23 %5B %5D"
        ) from None
    # Other programs read this list, too: what only they understand matches no host here.
    listed = environment.get("no_proxy") or environment.get("NO_PROXY", "")
    return replace(proxy, no_proxy=tuple(listed.lower().replace(",", " ").split()))


def _parse_url(url: str) -> Proxy:
    try:
        parts = urlsplit(url)
        host, port = parts.hostname, parts.port
    except ValueError:
        raise ConfigError(f"the URL does not parse: {_SHAPE}") from None
    if parts.path.lower().endswith((".pac", ".dat")):
        raise ConfigError("this is a script for browsers: open it, and give the HOST:PORT that follows PROXY")
    has_more = parts.path not in ("", "/") or parts.query or parts.fragment
    if parts.scheme not in _SCHEMES or not _HOST.fullmatch(host or "") or port == 0 or has_more:
        raise ConfigError(f"the URL is not that of a proxy: {_SHAPE}")
    scheme = _SCHEMES[parts.scheme]
    user, password = (
        unquote(part or "", errors="surrogateescape") for part in (parts.username, parts.password)
    )
    return Proxy(scheme, str(host), port or _DEFAULT_PORTS[scheme], user or None, password)


def _read_password(path: Path) -> str:
    try:
        with path.open("rb") as file:
            raw = file.read(MAX_PASSWORD_FILE_BYTES + 1)
    except OSError as error:
        # Without the path: somebody may have put the password in its place.
        raise ConfigError(
            f"cannot read proxy_password_file ({error.strerror}): give the path of a file that holds the password"
        ) from None
    try:
        text = "" if len(raw) > MAX_PASSWORD_FILE_BYTES else decode(raw, path, error=ConfigError)
    except ConfigError:  # whose message may quote the file
        raise ConfigError(f"{path} is not UTF-8: save the password of the proxy in that encoding") from None
    lines = [line for line in re.split(r"[\r\n]", text) if line.strip()]
    if len(lines) != 1:
        raise ConfigError(f"{path} must hold the password of the proxy on one line, and nothing else")
    return lines[0]


def _matches(rule: str, host: str, port: int) -> bool:
    if rule == "*":
        return True
    found = _RULE.fullmatch(rule)
    if found and found["port"] and int(found["port"]) != port:
        return False
    named = found["host"].strip("[].") if found else rule
    network, address = _network(named), _network(host)
    if network is None or address is None:
        return network is None and address is None and f".{host}".endswith(f".{named}")
    return address.network_address in network


def _network(text: str) -> ipaddress.IPv4Network | ipaddress.IPv6Network | None:
    try:
        return ipaddress.ip_network(text, strict=False)
    except ValueError:
        return None
