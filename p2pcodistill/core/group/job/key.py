"""The key with which a user-launched job authenticates to its site's node, and the two environment variables that hold
the key and the node's address.

The node derives the keys of both ends from the site's identity, so it stores nothing. The job's depends on the run as
well: whoever has it can train for this site in this run, but can neither sign for the site nor connect to its peers.
"""

from __future__ import annotations

import hmac
import json
import os
import shlex
import stat
from dataclasses import dataclass, field
from pathlib import Path

import zmq
from zmq.utils import z85

from p2pcodistill.core.config.site import JOB_KEY_VARIABLE, NODE_VARIABLE
from p2pcodistill.core.identity import (
    KEY_BYTES,
    MAX_IDENTITY_FILE_BYTES,
    Identity,
    is_site_name,
    tidy_address,
)
from p2pcodistill.errors import AddressError, ConfigError, IdentityError

_HOW = "write one at the node with `p2pcodistill node FILE --job-key KEY`"


def node_secret(identity: Identity) -> bytes:
    """The secret CURVE key of the node's port for jobs, in Z85."""
    return _derive(identity, "node")


def _derive(identity: Identity, purpose: str) -> bytes:
    text = f"p2pcodistill-job-link/{purpose}"
    return z85.encode(hmac.digest(identity.signing_secret + identity.curve_secret, text.encode(), "sha256"))


@dataclass(frozen=True, slots=True)
class JobKey:
    """The job's `secret` CURVE key and the public one of its node, both in Z85, and the run and site that they are for."""

    run: str
    site: str
    node_key: bytes
    secret: bytes = field(repr=False)

    @classmethod
    def of(cls, identity: Identity, *, run: str, site: str) -> JobKey:
        """The key for jobs of the site with this identity; always the same."""
        return cls(run, site, zmq.curve_public(node_secret(identity)), _derive(identity, f"job/{run}"))

    @property
    def public(self) -> bytes:
        """The job's public key, in Z85."""
        return zmq.curve_public(self.secret)

    def save(self, path: Path) -> None:
        """Write the key to a file of mode 0600, unless that has it already. Raises IdentityError if it holds anything else,
        and OSError."""
        keys = {"node_key": z85.decode(self.node_key).hex(), "secret": z85.decode(self.secret).hex()}
        content = (json.dumps({"run": self.run, "site": self.site, **keys}, indent=2) + "\n").encode()
        if path.exists():
            if path.stat().st_size != len(content) or path.read_bytes() != content:
                raise IdentityError(
                    f"{path} exists and is not this run's job key: choose another name, or move it away"
                )
            return
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, Identity.MODE)
        try:
            with os.fdopen(descriptor, "wb") as file:
                file.write(content)
        except OSError:  # a part of a key would be in the way of the next one
            path.unlink(missing_ok=True)
            raise

    @classmethod
    def load(cls, path: Path) -> JobKey:
        """Read what `save` wrote. Raises IdentityError if it is missing, malformed or readable by anyone else."""
        try:
            with path.open("rb") as file:
                mode = stat.S_IMODE(os.fstat(file.fileno()).st_mode)
                content = file.read(MAX_IDENTITY_FILE_BYTES)
        except OSError as error:
            raise IdentityError(
                f"cannot read the job key {path} ({error.strerror}): {_HOW}, and copy it to each machine of the job"
            ) from None
        try:
            table = json.loads(content)
            keys = [bytes.fromhex(table[name]) for name in ("node_key", "secret")]
            names = [table["run"], table["site"]]
            is_key = all(len(key) == KEY_BYTES for key in keys) and all(map(is_site_name, names))
        except ValueError, TypeError, KeyError, RecursionError:
            is_key = False
        if not is_key:
            raise IdentityError(f"{path} is not a job key: {_HOW}")
        if mode & 0o077:
            raise IdentityError(
                f"others can read the job key {path} (mode {mode:04o}): run `chmod 600 {shlex.quote(str(path))}`"
            )
        return cls(names[0], names[1], z85.encode(keys[0]), z85.encode(keys[1]))


@dataclass(frozen=True, slots=True)
class JobCredentials:
    """What a job's launcher passes to it: the node's address, and the key."""

    address: str
    key: JobKey


def is_in_job() -> bool:
    """Whether the environment says that this process belongs to a job."""
    return NODE_VARIABLE in os.environ or JOB_KEY_VARIABLE in os.environ


def read_job() -> JobCredentials:
    """The job that this process belongs to, if it `is_in_job`. Raises UserError."""
    address, path = os.environ.get(NODE_VARIABLE), os.environ.get(JOB_KEY_VARIABLE)
    if not address or not path:
        raise ConfigError(
            f"{JOB_KEY_VARIABLE if address else NODE_VARIABLE} is not set: a job needs both {NODE_VARIABLE}="
            f"tcp://HOST:PORT and {JOB_KEY_VARIABLE}=FILE to attach to its node, or neither to train alone"
        )
    from p2pcodistill.core.transport.base import check_address  # late: only jobs need it

    try:
        address = check_address(tidy_address(address), listen=False)
    except AddressError:
        raise AddressError(
            f"{NODE_VARIABLE} is {address!r}: write tcp://HOST:PORT, with the node's machine and the port of its job.listen"
        ) from None
    return JobCredentials(address, JobKey.load(Path(path)))
