"""The command `keygen`: creates a site's identity."""

from __future__ import annotations

import argparse
import sys
from pathlib import Path

from p2pcodistill.cli.parsing import Commands


def add_keygen(commands: Commands) -> None:
    """Add this command to those of the command line."""
    keygen = commands.add_parser(
        "keygen",
        description="Create the key pair that identifies a site. The secret key is written to NAME.key, and the public "
        "identity is printed: send that line to the other sites, which need it for --peers. If the file "
        "exists, it is kept, and its public identity is printed again.",
    )
    keygen.add_argument("name", metavar="NAME", help="the site's name, which its peers use too")
    keygen.add_argument(
        "--out", metavar="FILE", type=Path, help="where to write the secret key (default: NAME.key)"
    )
    keygen.set_defaults(call=_keygen)


def _keygen(options: argparse.Namespace) -> int:
    from p2pcodistill.core.identity import Identity, check_site_name

    path: Path = options.out or Path(f"{check_site_name(options.name)}.key")
    if path.exists():
        identity = Identity.load(path)
        print(f"{path} already exists and is kept: move it away to create a new identity", file=sys.stderr)
    else:
        identity = Identity.generate()
        identity.save(path)
        print(f"secret identity of {options.name}: {path} (keep it on this machine)", file=sys.stderr)
    print("public identity, for the other sites:", file=sys.stderr)
    print(identity.public)
    return 0
