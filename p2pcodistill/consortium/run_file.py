"""The run's file: all that has to be equal at the sites, in TOML, signed by the lead. It is also the invitation.

Its settings come first, and `[membership]` below them has the list of members, the list's number, and one signature. The
list includes a digest of the settings, so the signature covers both. It covers values and not bytes: comments, line ends
and encodings may change on the way. The file holds no secret.
"""

from __future__ import annotations

import base64
import contextlib
import tomllib
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any

import tomli_w
from pydantic import Field

from p2pcodistill.checkpoint.manifest import MAX_COUNTER
from p2pcodistill.config.strict import StrictModel, load_toml, parse_model
from p2pcodistill.consortium.members import MAX_MEMBERS, TOPIC, Member, MemberList, short_digest
from p2pcodistill.consortium.settings import check_settings
from p2pcodistill.errors import ConfigError, SignatureError
from p2pcodistill.files.atomic import write_durably
from p2pcodistill.files.encoding import decode
from p2pcodistill.gossip.messages import MAX_STATEMENT_BYTES, Statement
from p2pcodistill.gossip.statements import sign_statement, verify_statement
from p2pcodistill.identity import Identity

SUFFIX = ".run.toml"
_TABLE = "membership"
_HEAD = """\
# The run "{run}", which {lead} leads. This file is the invitation, and holds no secret. To take part:
#   p2pcodistill accept {run}{suffix} --name NAME --data FILE [--address HOST:PORT]
# Only the lead can change it. After an edit, it has to sign again: p2pcodistill invite {lead}.toml

"""
_RULE = "# --- written and signed by p2pcodistill ---\n"


class _Membership(StrictModel):
    number: Annotated[int, Field(ge=1, lt=MAX_COUNTER)]
    signature: Annotated[str, Field(pattern=r"^[A-Za-z0-9+/]{86}==$")]
    members: Annotated[tuple[Member, ...], Field(min_length=1, max_length=MAX_MEMBERS)]
    revoked: Annotated[tuple[Member, ...], Field(max_length=MAX_MEMBERS)] = ()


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

    @classmethod
    def sign(cls, settings: Mapping[str, Any], listed: MemberList, number: int, lead: Identity) -> RunFile:
        """The file with these settings, and the members of `listed` as list `number`. Raises ConfigError."""
        table = listed.model_dump(mode="json") | {"settings": short_digest(settings)}
        listed = parse_model(MemberList, table, source="the list of members")
        if len(body := listed.encode()) > MAX_STATEMENT_BYTES:
            raise ConfigError(f"the list of members would be over the cap of {MAX_STATEMENT_BYTES} bytes")
        return cls(
            settings,
            listed,
            sign_statement(lead.sign, settings["run"], TOPIC, listed.lead.name, number, body),
        )

    @classmethod
    def read(cls, path: Path, *, may_be_edited: bool = False) -> RunFile:
        """The file at `path`, which anybody may have written. Raises ConfigError unless its settings are harmless and
        (unless it `may_be_edited`) its first member has signed it. Whether that is the right lead is for the caller to
        say."""
        settings = load_toml(path)
        if not isinstance(table := settings.pop(_TABLE, None), dict):
            raise ConfigError(
                f"{path} is not a run's file, or is cut short: it has no [{_TABLE}]. The lead has one that ends in {SUFFIX}"
            )
        check_settings(settings, source=str(path))
        signed = parse_model(_Membership, table, source=f"{path}, [{_TABLE}]")
        entries = signed.model_dump(mode="json", include={"members", "revoked"})
        listed = parse_model(MemberList, entries | {"settings": short_digest(settings)}, source=str(path))
        lead = listed.lead
        statement = Statement(
            TOPIC, lead.name, signed.number, listed.encode(), base64.b64decode(signed.signature)
        )
        try:
            if not may_be_edited:
                verify_statement(statement, settings["run"], lead.identity)
        except SignatureError:
            raise ConfigError(
                f"{path} is forged, or was edited after {lead.name} signed it: ask {lead.name} for the file "
                f"again. (The lead signs its own edits with `p2pcodistill invite {lead.name}.toml`.)"
            ) from None
        return cls(settings, listed, statement)

    def write(self, path: Path) -> None:
        """Write the file. If one with the same settings is there, its comments are kept. Raises OSError."""
        head = (
            _HEAD.format(run=self.run, lead=self.listed.lead.name, suffix=SUFFIX)
            + tomli_w.dumps(self.settings)
            + "\n"
        )
        with contextlib.suppress(FileNotFoundError, ConfigError, tomllib.TOMLDecodeError):
            kept = (
                decode(path.read_bytes(), path, error=ConfigError).replace("\r\n", "\n").partition(_RULE)[0]
            )
            if short_digest(tomllib.loads(kept)) == self.listed.settings:
                head = kept
        signature = base64.b64encode(self.statement.signature).decode()
        text = f"{head}{_RULE}\n" + tomli_w.dumps(
            {_TABLE: {"number": self.statement.serial, "signature": signature}}
        )
        for key, members in (("members", self.listed.members), ("revoked", self.listed.revoked)):
            for member in members:
                text += f"\n[[{_TABLE}.{key}]]\n" + tomli_w.dumps(member.model_dump(exclude_defaults=True))
        write_durably(path, text.encode())
