"""Keeps a member's contribution to the global model valid under its former key, if the member was retired and then
admitted again with a new one."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Mapping, Sequence

from p2pcodistill.core.checkpoint.manifest import SignedManifest, Version, verify_manifest
from p2pcodistill.core.identity import PublicIdentity
from p2pcodistill.errors import ReplayedError, SignatureError


class FormerKeys:
    """Verifies manifests in a run whose members have these `keys`, and some of them also `former` ones.

    A former key cannot connect, so its frames only come from other members. It is not accepted for any version that is as
    new as one that the present key is known to have signed, such as those among the frames `held` in the store.
    """

    def __init__(
        self,
        keys: Mapping[str, PublicIdentity],
        former: Mapping[str, Sequence[PublicIdentity]],
        held: Iterable[SignedManifest] = (),
    ) -> None:
        self._former = {keys[name]: olds for name, olds in former.items()}
        self._resumed: dict[PublicIdentity, Version] = {}
        """The earliest version that each present key has signed."""
        for signed in held:
            with contextlib.suppress(SignatureError, ReplayedError):
                self.verify(signed.body, signed.signature, keys[signed.manifest.origin])

    def verify(self, body: bytes, signature: bytes, public: PublicIdentity) -> SignedManifest:
        """Like `verify_manifest`, but the former keys of the member with the key `public` count too. Raises RefusedError."""
        try:
            signed = verify_manifest(body, signature, public)
        except SignatureError:
            for old in self._former.get(public, ()):
                with contextlib.suppress(SignatureError):
                    return self._unless_overtaken(verify_manifest(body, signature, old), public)
            raise
        if public in self._former:
            self._resumed[public] = min(signed.version, self._resumed.get(public, signed.version))
        return signed

    def _unless_overtaken(self, signed: SignedManifest, public: PublicIdentity) -> SignedManifest:
        if public in self._resumed and signed.version >= self._resumed[public]:
            origin = signed.manifest.origin
            raise ReplayedError(
                f"a former key of {origin} has signed a checkpoint that is newer than one of its new key: if the former "
                f"key may have been stolen, revoke {origin} without --keep"
            )
        return signed
