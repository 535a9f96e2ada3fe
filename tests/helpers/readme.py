"""The commands that a page prints, as sites on this machine type them."""

from __future__ import annotations

import re
import shlex
from collections.abc import Mapping


def node_arguments(
    command: str, name: str, places: Mapping[str, tuple[int, str]], num_ranks: int
) -> list[str]:
    """Those of Berlin's `command`, with the port and public identity that `places` has for each site, and so many ranks.

    Another site swaps names with Berlin.
    """
    swapped = {"berlin": name, name: "berlin"}
    command = re.sub(rf"\b(berlin|{name})\b", lambda found: swapped[found[0]], command)
    command = re.sub(
        r"tcp://(\w+)\.example:5600#IDENTITY",
        lambda peer: "tcp://127.0.0.1:{}#{}".format(*places[peer[1]]),
        command,
    )
    command = command.replace("tcp://0.0.0.0:5600", f"tcp://127.0.0.1:{places[name][0]}")
    assert ".example" not in command and "0.0.0.0" not in command
    return shlex.split(re.sub(r"--ranks \w+", f"--ranks {num_ranks}", command))[1:]
