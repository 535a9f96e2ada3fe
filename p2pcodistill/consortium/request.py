"""The line that a site sends back to the lead: who it is, and which run it has agreed to. It holds no secret.

The site signs it, which shows that it has the key, and that nothing was lost in the mail.
"""

from __future__ import annotations

import base64
from dataclasses import dataclass

import msgpack

from p2pcodistill.consortium.members import ONLY_TESTS, Member, short_digest
from p2pcodistill.consortium.run_file import RunFile
from p2pcodistill.core.config.strict import parse_model
from p2pcodistill.core.identity import KEY_BYTES, SIGNATURE_BYTES, Identity, PublicIdentity, tidy_key
from p2pcodistill.errors import SECRET_PREFIX, ConfigError, SignatureError

PREFIX = "p2p1-join-"
MAX_REQUEST_CHARS = 1024
_DOMAIN = b"p2pcodistill request 1\0"


@dataclass(frozen=True, slots=True)
class AdmissionRequest:
    """`member` asks to be admitted to the run for which `terms_of` gives `terms`."""

    member: Member
    terms: bytes

    def sign(self, identity: Identity) -> str:
        """The line."""
        member, public = self.member, identity.public
        fields = (
            member.name,
            member.address,
            ONLY_TESTS if member.only_tests else member.only_relays,
            public.signing_key + public.curve_key,
            self.terms,
        )
        body = msgpack.packb(fields)
        return PREFIX + base64.urlsafe_b64encode(body + identity.sign(_DOMAIN + body)).decode().rstrip("=")


def terms_of(run_file: RunFile) -> bytes:
    """What stands for a run, its first key and its settings in a request."""
    return bytes.fromhex(short_digest([str(run_file.listed.keys[0]), run_file.listed.settings]))


def parse_requests(text: str) -> list[AdmissionRequest]:
    """The requests in `text`, one after the other, however a mail program has wrapped and quoted them. Raises
    ConfigError."""
    before, *lines = tidy_key(text).split(PREFIX)
    if before.lower().startswith(SECRET_PREFIX):
        raise ConfigError(
            "this is a site's SECRET key, which is exposed now: that site has to accept again in a new folder"
        )
    if before or not lines:
        raise ConfigError(
            f"give the line that `p2pcodistill accept` printed at the site: it begins with {PREFIX}"
        )
    return [
        _parse(tidy_key(line), f"line {number}" if len(lines) > 1 else "the line")
        for number, line in enumerate(lines, 1)
    ]


def is_unfinished(text: str) -> bool:
    """Whether `text` ends with a line that has begun, and is not whole."""
    _, prefix, line = tidy_key(text).rpartition(PREFIX)
    try:
        _parse(line, "the line")
    except ConfigError:
        return bool(prefix)
    return False


def _parse(encoded: str, what: str) -> AdmissionRequest:
    if len(encoded) > MAX_REQUEST_CHARS:
        raise ConfigError(
            f"{what} is oversized: it has {len(encoded)} characters, and no site's has over {MAX_REQUEST_CHARS}"
        )
    try:
        raw = base64.b64decode(encoded + "=" * (-len(encoded) % 4), altchars=b"-_", validate=True)
        body, signature = raw[:-SIGNATURE_BYTES], raw[-SIGNATURE_BYTES:]
        name, address, role, keys, terms = msgpack.unpackb(body, max_map_len=0, max_ext_len=0)
        if type(keys) is not bytes or len(keys) != 2 * KEY_BYTES or type(terms) is not bytes:
            raise ValueError("not a request")
        public = PublicIdentity(keys[:KEY_BYTES], keys[KEY_BYTES:])
        public.verify(signature, _DOMAIN + body)
    except ValueError, TypeError, msgpack.UnpackException, SignatureError:
        raise ConfigError(f"{what} is incomplete, mistyped or forged: copy it again, in full") from None
    table = {"name": name, "public_identity": str(public), "address": address}
    table |= {"only_tests": True} if role == ONLY_TESTS else {"only_relays": role}
    return AdmissionRequest(parse_model(Member, table, source=what), terms)
