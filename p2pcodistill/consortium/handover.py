"""How the right to sign a run's lists passes from one key to the next.

At first, the key of the first member signs. Each handover is signed by the key that gives the right up, and every later list
carries all of them. So a site that only knows an earlier key can verify the newest list, however long it was away.
"""

from __future__ import annotations

import base64
from collections.abc import Sequence
from typing import Annotated

import msgpack
from pydantic import Field

from p2pcodistill.core.checkpoint.manifest import MAX_COUNTER
from p2pcodistill.core.config.site import PublicIdentityText
from p2pcodistill.core.config.strict import SiteName, StrictModel
from p2pcodistill.core.identity import Identity, PublicIdentity
from p2pcodistill.errors import ConfigError, SignatureError

MAX_HANDOVERS = 32
ListNumber = Annotated[int, Field(ge=1, lt=MAX_COUNTER)]
SignatureText = Annotated[str, Field(pattern=r"^[A-Za-z0-9+/]{86}==$")]
_DOMAIN = b"p2pcodistill handover 1\0"


class Handover(StrictModel):
    """List `number` of `run` is the last that the key `by` signs. Then the member `lead` signs, with the key `to`."""

    run: SiteName
    number: ListNumber
    lead: SiteName
    by: PublicIdentityText
    to: PublicIdentityText
    signature: SignatureText

    @classmethod
    def sign(cls, run: str, number: int, lead: str, by: Identity, to: PublicIdentity) -> Handover:
        """The handover with these fields, signed by `by`."""
        signature = base64.b64encode(by.sign(_text(run, number, lead, str(by.public), str(to)))).decode()
        return cls(run=run, number=number, lead=lead, by=str(by.public), to=str(to), signature=signature)


def check_chain(handovers: Sequence[Handover]) -> None:
    """Raise ConfigError unless each of the `handovers` is signed by the key that the one before it names."""
    for before, one in zip((None, *handovers), handovers, strict=False):
        if before is not None and (one.by != before.to or one.number <= before.number):
            raise ConfigError(f"the handover in list {one.number} does not follow from the one before it")
        try:
            text = _text(one.run, one.number, one.lead, one.by, one.to)
            PublicIdentity.parse(one.by).verify(base64.b64decode(one.signature), text)
        except SignatureError:
            raise ConfigError(f"the handover in list {one.number} is forged") from None


def _text(run: str, number: int, lead: str, by: str, to: str) -> bytes:
    return _DOMAIN + bytes(msgpack.packb((run, number, lead, by, to)))
