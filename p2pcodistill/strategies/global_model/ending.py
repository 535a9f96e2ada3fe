"""After the last step: a member waits for the last contributions, adds them up, and compares the result with the others."""

from __future__ import annotations

from dataclasses import dataclass, replace

from torch import Tensor

from p2pcodistill.strategies.global_model.member import Member
from p2pcodistill.strategies.global_model.total import digest_of
from p2pcodistill.telemetry.training_events import GlobalModelFinished

CONFIRMATION_WAIT_S = 30.0
"""The longest wait for the others to say that they have the same model, if `wait_s` is not shorter."""
ECHO_WAIT_S = 60.0
"""The longest wait for this site's own last frame to come back from its node. A full disk may have lost it, so it is then
published again without compression, which leaves no doubt about what it decodes to."""


@dataclass(frozen=True, slots=True)
class Result:
    """The global model with which a site ends."""

    weights_N: Tensor
    buffers: dict[str, Tensor]
    digest: str


class Ending:
    """The end of `member`, which has published its last contribution. Call `poll` until it returns the result."""

    def __init__(self, member: Member) -> None:
        self._member = member
        self._begun_s = member.clock()
        self._has_echo = False
        self._result: Result | None = None
        self._confirming_s = 0.0
        member.waiting.begin_end(self._begun_s)

    def poll(self) -> Result | None:
        """The global model, once the others have confirmed it or time is up. Never waits."""
        member = self._member
        has_changed = bool(member.listen())
        now_s = member.clock()
        if self._result is None:
            is_waiting = member.waiting.goes_on(
                member.worth_awaiting(self._unfinished()), "end", step=member.own.note.step, now_s=now_s
            )
            if not self._take_echo(now_s) or is_waiting:
                return None
            self._confirming_s = now_s
        if self._result is None or has_changed:
            weights_N, buffers = member.total.exact(), member.total.buffers()
            self._result = Result(weights_N, buffers, digest_of(weights_N, buffers))
            member.repeat(self._result.digest)
        digest, limit_s = self._result.digest, min(member.config.wait_s, CONFIRMATION_WAIT_S)
        is_agreed = not member.worth_awaiting(
            name for name, note in member.others.items() if note.is_final and note.digest != digest
        )
        return self._result if is_agreed or now_s - self._confirming_s >= limit_s else None

    def _take_echo(self, now_s: float) -> bool:
        """Replace this site's contribution by what its frames decode to, which is what the others add."""
        member, echo = self._member, self._member.echo
        if self._has_echo:
            return True
        if echo is not None and echo.note == member.own.note:
            member.own = replace(member.own, amounts_N=echo.amounts_N.float())
        elif member.roster.others and now_s - self._begun_s < ECHO_WAIT_S:  # a lone site gets none
            return False
        else:
            member.own = replace(member.own, amounts_N=member.own.amounts_N.half().float())
            member.repeat()
        member.total.put(member.roster.site, member.own)
        self._has_echo = True
        return True

    def _unfinished(self) -> list[str]:
        held = self._member.total.held
        return [name for name in self._member.trusted if name not in held or not held[name].note.is_final]

    def describe(self, result: Result) -> GlobalModelFinished:
        """What went into `result`, and who has the same."""
        member = self._member
        digests = {
            name: each.note.digest for name, each in member.total.held.items() if name != member.roster.site
        }
        return GlobalModelFinished(
            step=member.own.note.step,
            digest=result.digest,
            steps={name: each.note.step for name, each in member.total.counted.items()},
            weights={name: each.note.weight for name, each in member.total.counted.items()},
            unfinished=[name for name in self._unfinished() if name not in member.refused],
            left_out={
                **member.total.left_out,
                **dict.fromkeys(sorted(member.arrivals.revoked), "it is revoked"),
            },
            refused={name: why for name, why in member.refused.items() if name in member.trusted},
            confirmed=sorted(name for name, digest in digests.items() if digest == result.digest),
            differing=sorted(name for name, digest in digests.items() if digest not in ("", result.digest)),
        )
