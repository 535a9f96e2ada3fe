"""What a site remembers besides frames, in `site.json` in the store's folder."""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from p2pcodistill.core.checkpoint.manifest import DIGEST_BYTES
from p2pcodistill.core.files.atomic import write_durably
from p2pcodistill.core.identity import PublicIdentity
from p2pcodistill.errors import RunFolderError
from p2pcodistill.migrations.run_folder import upgraded_site_record

_FORMAT_VERSION = 1


class SiteRecord:
    """The site's incarnation, the schema hash pinned for each origin, the members' keys, present and past, whether the
    run has finished, and what is known of attempts.

    Everything saved is durable.
    """

    def __init__(self, path: Path | None) -> None:
        """Read `path` if it exists; with None, nothing is written. Raises RunFolderError if it is damaged, OSError."""
        self._path = path
        self._incarnation, self._pins, self._keys, self._former_keys, self._finished_with, self.attempts = (
            _read(path) if path else (0, {}, {}, {}, None, {})
        )

    @property
    def incarnation(self) -> int:
        """The incarnation saved last; 0 if there is none yet."""
        return self._incarnation

    def save_incarnation(self, incarnation: int) -> None:
        """Save `incarnation`. Raises ValueError if it is below the saved one, OSError."""
        if incarnation < self._incarnation:
            raise ValueError(f"incarnation {incarnation} is below the saved {self._incarnation}")
        self._write(incarnation, self._pins, self._keys)
        self._incarnation = incarnation

    @property
    def pinned_schemas(self) -> Mapping[str, bytes]:
        """The schema hashes pinned for the frames of origins."""
        return self._pins

    def pin_schema(self, origin: str, schema_hash: bytes) -> None:
        """Replace the schema hash pinned for `origin`. Raises OSError."""
        if self._pins.get(origin) == schema_hash:
            return
        pins = self._pins | {origin: schema_hash}
        self._write(self._incarnation, pins, self._keys)
        self._pins = pins

    @property
    def finished_with(self) -> tuple[str, ...] | None:
        """None until the site has finished its run. Then the members with whom nothing is left to do, if that is known."""
        return self._finished_with

    def save_finish(self, members: tuple[str, ...]) -> None:
        """Replace `finished_with`. It holds for this process even if it raises OSError."""
        if members != self._finished_with:
            self._finished_with = members
            self._write(self._incarnation, self._pins, self._keys)

    def save_attempts(self, attempts: Mapping[str, Any]) -> None:
        """Replace `attempts`, which only `gossip.attempts` reads. It holds for this process even if it raises OSError."""
        self.attempts = dict(attempts)
        self._write(self._incarnation, self._pins, self._keys)

    def members_with_new_keys(self, keys: Mapping[str, PublicIdentity]) -> frozenset[str]:
        """Those in `keys` that had other keys when `save_keys` was last called."""
        return frozenset(
            member for member, key in keys.items() if self._keys.get(member, str(key)) != str(key)
        )

    def keys_of(self, member: str) -> tuple[PublicIdentity, ...]:
        """All keys that `member` has had, as far as they were saved, the newest first."""
        texts = [self._keys[member]] if member in self._keys else []
        return tuple(PublicIdentity.parse(text) for text in (*texts, *self._former_keys.get(member, ())))

    def save_keys(self, keys: Mapping[str, PublicIdentity]) -> None:
        """Save the members' keys. Raises OSError."""
        texts = {member: str(key) for member, key in keys.items()}
        if texts == self._keys:
            return
        replaced = {member: self._keys[member] for member in self.members_with_new_keys(keys)}
        former = self._former_keys | {
            member: [text, *self._former_keys.get(member, [])] for member, text in replaced.items()
        }
        before, self._former_keys = self._former_keys, former
        try:
            self._write(self._incarnation, self._pins, texts)
        except OSError:
            self._former_keys = before
            raise
        self._keys = texts

    def _write(self, incarnation: int, pins: Mapping[str, bytes], keys: Mapping[str, str]) -> None:
        if self._path is None:
            return
        record = {
            "format_version": _FORMAT_VERSION,
            "incarnation": incarnation,
            "pinned_schemas": {origin: schema_hash.hex() for origin, schema_hash in sorted(pins.items())},
            "public_identities": dict(sorted(keys.items())),
            "former_public_identities": dict(sorted(self._former_keys.items())),
            "finished_with": self._finished_with,
        } | ({"attempts": self.attempts} if self.attempts else {})
        write_durably(self._path, (json.dumps(record, indent=2) + "\n").encode())


def _read(
    path: Path,
) -> tuple[
    int, dict[str, bytes], dict[str, str], dict[str, list[str]], tuple[str, ...] | None, dict[str, Any]
]:
    try:
        record = upgraded_site_record(json.loads(path.read_bytes()))
        incarnation = record["incarnation"]
        pins = {origin: bytes.fromhex(text) for origin, text in record["pinned_schemas"].items()}
        keys, former_keys = dict(record["public_identities"]), dict(record["former_public_identities"])
        attempts = dict(record.get("attempts", {}))
        finished_with = None if record["finished_with"] is None else tuple(map(str, record["finished_with"]))
        if (
            record["format_version"] != _FORMAT_VERSION
            or type(incarnation) is not int
            or incarnation < 0
            or any(len(pin) != DIGEST_BYTES for pin in pins.values())
        ):
            raise ValueError("its values are not those that this version writes")
    except FileNotFoundError:
        return 0, {}, {}, {}, None, {}
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        raise RunFolderError(
            f"{path} is damaged or was written by another version ({type(error).__name__}: {error}): "
            "remove it to start as a new incarnation, with no schema pinned"
        ) from None
    return incarnation, pins, keys, former_keys, finished_with, attempts
