"""The run's file: all that has to be equal at the sites, in TOML, signed by the lead. It is also the invitation.

Its settings come first, and `[membership]` below them has the list of members, the list's number, and one signature. The
list includes a digest of the settings, so the signature covers both. It covers values and not bytes: comments, line ends
and encodings may change on the way. The file holds no secret.
"""

from __future__ import annotations

import base64
import contextlib
import re
import tomllib
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import tomli_w

from p2pcodistill.consortium.handover import ListNumber, SignatureText
from p2pcodistill.consortium.members import MemberList, format_mark, short_digest, unmarked
from p2pcodistill.consortium.portable_toml import as_toml_1_0
from p2pcodistill.consortium.settings import check_settings
from p2pcodistill.consortium.signed_list import SignedList
from p2pcodistill.core.config.strict import StrictModel, load_toml, parse_model
from p2pcodistill.core.files.atomic import write_durably
from p2pcodistill.core.files.encoding import decode
from p2pcodistill.core.gossip.messages import Statement
from p2pcodistill.core.identity import Identity
from p2pcodistill.errors import ConfigError, RefusedError

SUFFIX = ".run.toml"
_TABLE = "membership"
_HEAD = """\
# The run "{run}", which {lead} leads. This file is the invitation, and holds no secret. To take part:
#   p2pcodistill accept {run}{suffix} --name NAME {own} FILE [--address HOST:PORT]
# Only the lead can change it. After an edit, it has to sign again: p2pcodistill invite {lead}.toml

"""
_HEAD_PATTERN = re.compile(re.sub(r"\\{\w+\\}", r"[\\w.-]{1,63}", re.escape(_HEAD)))
_RULE = "# --- written and signed by p2pcodistill ---\n"
_ENTRIES = ("members", "revoked", "retired", "handovers", "start")


class _Membership(StrictModel):
    number: ListNumber
    signature: SignatureText


def is_run_file(table: Mapping[str, Any]) -> bool:
    """Whether `table` is that of a run's file, and not of a site's own."""
    return _TABLE in table


@dataclass(frozen=True, slots=True)
class RunFile:
    """The content of a run's file. `statement` is the signed form of the list, as it travels between nodes."""

    settings: Mapping[str, Any]
    listed: MemberList
    statement: Statement

    @property
    def run(self) -> str:
        """The run's name."""
        return str(self.settings["run"])

    @property
    def signed(self) -> SignedList:
        """The list with its statement."""
        return SignedList(self.listed, self.statement)

    @classmethod
    def sign(cls, settings: Mapping[str, Any], listed: MemberList, number: int, lead: Identity) -> RunFile:
        """The file with these settings, and the members of `listed` as list `number`. Raises ConfigError, also if it is
        not the turn of the key `lead`."""
        table = listed.model_dump(mode="json") | {"settings": short_digest(settings)}
        listed = parse_model(MemberList, table, source="the list of members")
        return cls(settings, listed, SignedList.sign(listed, settings["run"], number, lead).statement)

    @classmethod
    def read(cls, path: Path, *, may_be_edited: bool = False) -> RunFile:
        """The file at `path`, which anybody may have written. Raises ConfigError unless its settings are harmless and
        (unless it `may_be_edited`) its lead has signed it. Whether that is the right lead is for the caller to say."""
        settings = load_toml(path)
        if not isinstance(table := settings.pop(_TABLE, None), dict):
            raise ConfigError(
                f"{path} is not a run's file, or is cut short: it has no [{_TABLE}]. The lead has one that ends in {SUFFIX}"
            )
        table = unmarked(table, source=str(path))
        check_settings(settings, source=str(path))
        entries = {key: table.pop(key) for key in _ENTRIES if key in table}
        head = parse_model(_Membership, table, source=f"{path}, [{_TABLE}]")
        listed = parse_model(MemberList, entries | {"settings": short_digest(settings)}, source=str(path))
        signed, lead = SignedList.of(listed, head.number, base64.b64decode(head.signature)), listed.lead_name
        try:
            if not may_be_edited:
                signed.verify(settings["run"])
        except RefusedError:
            raise ConfigError(
                f"{path} is forged, or was edited after {lead} signed it: ask {lead} for the file "
                f"again. (The lead signs its own edits with `p2pcodistill invite {lead}.toml`.)"
            ) from None
        return cls(settings, listed, signed.statement)

    def write(self, path: Path) -> None:
        """Write the file. If one with the same settings is there, its comments are kept. Raises OSError."""
        own = "--data" if "task" in self.settings else "--script"
        comment = _HEAD.format(run=self.run, lead=self.listed.lead_name, suffix=SUFFIX, own=own)
        head = comment + tomli_w.dumps(self.settings) + "\n"
        with contextlib.suppress(FileNotFoundError, ConfigError, tomllib.TOMLDecodeError):
            kept = (
                decode(path.read_bytes(), path, error=ConfigError).replace("\r\n", "\n").partition(_RULE)[0]
            )
            if short_digest(tomllib.loads(kept)) == self.listed.settings:
                head = _HEAD_PATTERN.sub(lambda _: comment, as_toml_1_0(kept))  # the lead may have changed
        signature = base64.b64encode(self.statement.signature).decode()
        entries = self.listed.model_dump(include=set(_ENTRIES), exclude_defaults=True)
        text = f"{head}{_RULE}\n" + tomli_w.dumps(
            {_TABLE: format_mark(entries) | {"number": self.statement.serial, "signature": signature}}
        )
        if start := entries.pop("start", None):
            text += f"\n[{_TABLE}.start]\n" + tomli_w.dumps(start)
        for key, tables in entries.items():
            for table in tables:
                text += f"\n[[{_TABLE}.{key}]]\n" + tomli_w.dumps(table)
        write_durably(path, text.encode(), mode=0o666)
