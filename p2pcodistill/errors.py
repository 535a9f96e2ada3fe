"""The whole exception tree.

It has two branches. A `UserError` can be fixed by changing a file, a flag or the machine: the command line prints its
message as one line and exits with its status. A `RefusedError` means that something from outside was not accepted: the node
counts it, reports it and carries on. The class says which check failed; the message names the file, key or peer.
"""

from __future__ import annotations

import errno
import re
import shlex

_PASSING = frozenset(
    (
        *(errno.EIO, errno.ESTALE, errno.ENODEV, errno.ENOLCK, errno.ETIMEDOUT, errno.ENOTCONN),
        errno.ESHUTDOWN,
        *(errno.EHOSTDOWN, errno.EHOSTUNREACH, errno.ENETDOWN, errno.ENETUNREACH, errno.EADDRNOTAVAIL),
        *(errno.EMFILE, errno.ENFILE, errno.ENOMEM),
    )
)
"""Errors that may pass: disks and networks that do not answer or are not up yet, and resources that are used up for now."""


SECRET_PREFIX = "p2p1-secret-"
"""With this, the text of every secret key begins."""
_SECRET = re.compile(rf"({SECRET_PREFIX})(?:[\w-]|\\[nr]|[\r\n])+", re.IGNORECASE)
_CONTROL = re.compile("[\x00-\x08\x0a-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069]")
"""What moves a terminal's cursor, starts a command to it, or turns the direction of writing round."""


def escaped(text: str) -> str:
    """`text` with its control characters written as Python writes them, so that a terminal shows it as one line."""
    return _CONTROL.sub(lambda found: ascii(found[0])[1:-1], text)


def install_command(extra: str) -> str:
    """The command that installs the libraries of an extra. It names these, since the package itself is on no index."""
    from importlib import metadata

    try:
        requirements = metadata.requires("p2pcodistill") or []
    except metadata.PackageNotFoundError:  # it runs from a folder on the path
        requirements = []
    marker = f'; extra == "{extra}"'
    libraries = [each.removesuffix(marker) for each in requirements if each.endswith(marker)]
    return shlex.join(["pip", "install", *(libraries or [f"/path/to/p2pcodistill[{extra}]"])])


class P2PCodistillError(Exception):
    """Base of every error that this package raises on purpose. Its text never shows a pasted secret key, and has no control
    characters, whatever names it quotes."""

    def __str__(self) -> str:
        lines = _SECRET.sub(r"\1...", super().__str__()).split("\n")  # several, if it ends with a log
        return "\n".join(map(escaped, lines))


# --- for the user to fix


class UserError(P2PCodistillError):
    """The command cannot do what it was asked to; the message says what to change."""

    exit_status = 2


class ConfigError(UserError):
    """A configuration file or a command-line argument is not valid."""


class IdentityError(UserError):
    """An identity file or a public identity is missing, unreadable, exposed or malformed."""


class TopologyError(UserError):
    """A topology cannot be built, or does not fit the members of the run."""


class DataError(UserError):
    """Training data is missing, empty or too small."""


class NotTextError(DataError):
    """A file of data is no text in the encoding that it declares."""


class RunFolderError(UserError):
    """A run folder is in use, or belongs to another configuration."""


class FolderInUseError(RunFolderError):
    """A run folder is in use, perhaps by a node on a machine that has died and whose lock will soon expire."""

    exit_status = 1


class AddressError(UserError):
    """An address does not parse, or cannot be bound."""


class GroupError(UserError):
    """The site's workers cannot be started, or gave up because of something that the user has to fix."""


class NeedsRealNodesError(GroupError):
    """A script in virtual time has turned out to train in several processes."""


class SeparationError(GroupError):
    """A study's run would have used another's files. The other sites only hear the `cause`, a fixed word."""

    def __init__(self, cause: str, words: str) -> None:
        super().__init__(words)
        self.cause = cause


class DeviceError(GroupError):
    """The machine has fewer GPUs than its ranks need."""


class BeginAgainError(GroupError):
    """The workers have learnt something that the global model must not have, or that it has in another version, for the
    reason `why`. A node launches them anew, without their training checkpoints."""

    def __init__(self, why: str) -> None:
        super().__init__(
            f"{why}, so training cannot go on from where it is: move away the training checkpoints that the script has "
            "written, and start it again"
        )


class SecondTrainingError(GroupError):
    """The workers begin at step 0 in a run that has finished. `why` is what their node has said of that."""

    def __init__(self, why: str, new_run: str) -> None:
        how = f"start all sites with --run {new_run}" if new_run else "the lead gives the run a new name"
        super().__init__(
            f"{why}, and a training from step 0 would inherit its weights: to train anew, {how}, which deletes nothing"
        )


class AbortedAttemptError(GroupError):
    """The workers give up an attempt, as `why` says, that a global model would keep. `advice` is how to go on."""

    def __init__(self, why: str, advice: str) -> None:
        super().__init__(
            f"{why}, but the global model would keep the aborted training. To go on from that, {advice}. To train anew, "
            "all sites begin a run with another name, which deletes nothing"
        )


class CrashLoopError(GroupError):
    """The site's workers crashed more often than the node may restart them. Another start may help, as after any crash."""

    exit_status = 3


class LateFailureError(GroupError):
    """The script has failed after its `finish`. No restart may train over that result."""


class MachineError(UserError):
    """The machine failed, for example a disk or the network. Another start may help, as after any crash."""

    exit_status = 1


class NamespaceError(UserError):
    """Network namespaces cannot be created on this machine, or by this user."""


def may_pass(error: OSError | UserError) -> bool:
    """Whether another start may succeed without anybody's help.

    It may after a `MachineError` and after certain errors of the operating system, be it `error` itself or the one during
    whose handling it was raised (its `__context__`).
    """
    if isinstance(error, MachineError):
        return True
    system_error = error if isinstance(error, OSError) else error.__context__
    return getattr(system_error, "errno", None) in _PASSING


# --- refused: what came from the network, or from a file that somebody else wrote


class RefusedError(P2PCodistillError):
    """Something from outside is refused. `reason` is a stable word by which telemetry counts refusals."""

    reason = "refused"


class MalformedError(RefusedError):
    """Bytes do not parse as what they claim to be."""

    reason = "malformed"


class OversizedError(RefusedError):
    """A declared or actual size exceeds its cap. Raised before anything of that size is allocated."""

    reason = "oversized"


class NoRoomError(RefusedError):
    """The disk or the GPU has no room for a peer's checkpoint."""

    reason = "no-room"


class SignatureError(RefusedError):
    """A signature does not verify under the origin's key."""

    reason = "bad-signature"


class ReplayedError(RefusedError):
    """A version is not newer than what is already known, or belongs to another run."""

    reason = "replayed"


class SchemaMismatchError(RefusedError):
    """Names, shapes or dtypes of tensors differ from those pinned for their origin."""

    reason = "wrong-schema"


class OtherArchitectureError(SchemaMismatchError):
    """The names or shapes of the model's own tensors differ."""


class OtherColumnsError(SchemaMismatchError):
    """A model of a table reads other columns than this site's, which a person at one of the two has to correct."""


class NonFiniteError(RefusedError):
    """A checkpoint holds NaN or infinity."""

    reason = "non-finite"


class ChecksumError(RefusedError):
    """Data does not match its hash or checksum."""

    reason = "bad-checksum"


class HelloMismatchError(RefusedError):
    """A peer has another run, member list, topology or protocol version."""

    reason = "hello-mismatch"


class NotAgreedError(RefusedError):
    """The lead has signed a list of members, but this site has pinned others, or has agreed to other settings."""

    reason = "not-agreed"


class UnansweredError(RefusedError):
    """Nobody has answered at a peer's address for a while."""

    reason = "unanswered"


class UnresolvedError(RefusedError):
    """A peer's host name does not resolve to an address."""

    reason = "unresolved"


class ProxyError(RefusedError):
    """This site's proxy cannot be reached, or refuses to connect it to a peer."""

    reason = "proxy"


class UnknownPeerError(RefusedError):
    """A key is not on the allow-list, or a message is about a site that is not a neighbour."""

    reason = "unknown-peer"


class QuarantinedError(RefusedError):
    """A peer is ignored for a while, because too much of what it sent was refused."""

    reason = "quarantined"


class RevokedError(RefusedError):
    """This site no longer trusts the member's key."""

    reason = "revoked"


class FloodedError(RefusedError):
    """A peer sends more messages than an honest one ever needs to."""

    reason = "flooding"


class UnaskedError(RefusedError):
    """A peer sent a chunk that it was not asked for."""

    reason = "unasked"
