"""The node's persistent state other than checkpoints, in `site.json` in the store's folder."""

from __future__ import annotations

import contextlib
import copy
import json
import threading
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
    """The site's launch counter (*incarnation*), the hash of each other site's model schema, the members' present and
    former keys, whether the run has finished, and the known training attempts.

    Everything saved is durable. Any thread may save.
    """

    def __init__(self, path: Path | None) -> None:
        """Read `path` if it exists; with None, nothing is written. Raises RunFolderError if it is damaged, OSError."""
        self._path = path
        self.lock = threading.Lock()
        """Held while the file is written."""
        self.incarnation = 0
        """The incarnation saved last; 0 if there is none yet."""
        self.pinned_schemas: dict[str, bytes] = {}
        """The schema hashes pinned for the frames of origins."""
        self.finished_with: tuple[str, ...] | None = None
        """None until the site has finished its run. Then the members with whom nothing is left to do, if that is known."""
        self.attempts: dict[str, Any] = {}
        self._keys: dict[str, str] = {}
        self._former_keys: dict[str, list[str]] = {}
        if path is not None:
            with contextlib.suppress(FileNotFoundError):
                self._read(path)

    def save_incarnation(self, incarnation: int) -> None:
        """Save `incarnation`. Raises ValueError if it is below the saved one, OSError."""
        with self.lock:
            if incarnation < self.incarnation:
                raise ValueError(f"incarnation {incarnation} is below the saved {self.incarnation}")
            self._save(incarnation=incarnation)

    def pin_schema(self, origin: str, schema_hash: bytes) -> None:
        """Replace the schema hash pinned for `origin`, if `gossip.announcements` allows that. Raises OSError."""
        with self.lock:
            if self.pinned_schemas.get(origin) != schema_hash:
                self._save(pinned_schemas=self.pinned_schemas | {origin: schema_hash})

    def save_finish(self, members: tuple[str, ...] = ()) -> None:
        """Replace `finished_with`. It holds for this process even if it raises OSError."""
        with self.lock:
            if members != self.finished_with:
                self.finished_with = members
                self._save()

    def save_attempts(self, attempts: Mapping[str, Any]) -> None:
        """Replace `attempts`, which only `gossip.attempts` reads. It holds for this process even if it raises OSError."""
        with self.lock:
            self.attempts = dict(attempts)
            self._save()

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
        """Save whose keys count now: local keyframes made of what other keys signed are not found again. Raises OSError."""
        texts = {member: str(key) for member, key in keys.items()}
        with self.lock:
            former = {
                member: [self._keys[member], *self._former_keys.get(member, [])]
                for member in self.members_with_new_keys(keys)
            }
            if texts != self._keys:
                self._save(_keys=texts, _former_keys=self._former_keys | former)

    def _save(self, **changed: Any) -> None:
        """Write the record with these `changed` attributes, and only then take them."""
        new = copy.copy(self)
        vars(new).update(changed)
        record = {
            "format_version": _FORMAT_VERSION,
            "incarnation": new.incarnation,
            "pinned_schemas": {origin: pin.hex() for origin, pin in sorted(new.pinned_schemas.items())},
            "public_identities": dict(sorted(new._keys.items())),
            "former_public_identities": dict(sorted(new._former_keys.items())),
            "finished_with": new.finished_with,
        } | ({"attempts": new.attempts} if new.attempts else {})
        if self._path is not None:
            write_durably(self._path, (json.dumps(record, indent=2) + "\n").encode())
        vars(self).update(changed)

    def _read(self, path: Path) -> None:
        try:
            record = upgraded_site_record(json.loads(path.read_bytes()))
            self.incarnation = record["incarnation"]
            self.pinned_schemas = {name: bytes.fromhex(pin) for name, pin in record["pinned_schemas"].items()}
            self._keys = dict(record["public_identities"])
            self._former_keys = dict(record["former_public_identities"])
            self.attempts = dict(record.get("attempts", {}))
            if record["finished_with"] is not None:
                self.finished_with = tuple(map(str, record["finished_with"]))
            if (
                record["format_version"] != _FORMAT_VERSION
                or type(self.incarnation) is not int
                or self.incarnation < 0
                or any(len(pin) != DIGEST_BYTES for pin in self.pinned_schemas.values())
            ):
                raise ValueError("its values are not those that this version writes")
        except (ValueError, KeyError, TypeError, AttributeError) as error:
            raise RunFolderError(
                f"{path} is damaged or was written by another version ({type(error).__name__}: {error}): "
                "remove it to start as a new incarnation, with no schema pinned"
            ) from None
