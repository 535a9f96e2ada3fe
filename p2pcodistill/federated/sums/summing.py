"""Sums as a training loop sees them: `codistiller.sums`."""

from __future__ import annotations

import numbers
from collections.abc import Callable, Collection, Generator, Mapping
from dataclasses import astuple, dataclass, replace

import torch
from torch import Tensor

from p2pcodistill.core.diagnostics import warn
from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.distributed.shards import full_tensor
from p2pcodistill.core.distributed.stopping import StopVote
from p2pcodistill.core.strategies.counts import counted_rows
from p2pcodistill.errors import ConfigError
from p2pcodistill.federated.sums import numbers as fixed_point
from p2pcodistill.federated.sums.asking import UNTIL_ENOUGH, SumAnswered, SumAsked, SumLink
from p2pcodistill.federated.sums.config import SumsConfig
from p2pcodistill.federated.sums.records import MAX_NUMBER, MAX_TEXT_CHARS, is_text

POLL_S = 0.005

type Steps[T] = Generator[None, None, T]
"""Work that yields whenever it has to wait for other members, and returns its result."""


@dataclass(frozen=True, slots=True)
class SumResult:
    """The sum of the parts of these `members`, in the order of their names. Without any, the tensor is zero."""

    tensor: Tensor
    members: tuple[str, ...]
    private: tuple[str, ...] = ()
    """The members that have added nothing because of `[privacy]`."""
    has_own_part: bool = False
    """Whether this site is among the `members`."""
    has_changed: bool = False
    """Whether that part is one that it has published before, with other numbers than this time."""
    present: tuple[str, ...] = ()
    """The members that were there, with this site, whether they have added or not. None is revoked or retired."""
    absent: tuple[str, ...] = ()
    """The other such members. They were given up, and may have another total."""
    was_absent: bool = False
    """Whether the others had given this site up when they summed."""

    def why_lacking(self, member: str) -> str:
        """Why the total has no part of `member`, as far as the records of the sum tell; empty if it has one."""
        if member in self.members:
            return ""
        if member in self.private:
            return "it has [privacy]"
        if member in self.present:
            return (
                "it came when the sum had begun, or its sums.min_rows or sums.min_members let it add nothing"
            )
        return "it did not come in time" if member in self.absent else "it has left the run"


def attendance_of(*totals: SumResult) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """The members that were present for all of these `totals`, and those that were absent for any."""
    absent = {name for total in totals for name in total.absent}
    return tuple(name for name in totals[-1].present if name not in absent), tuple(sorted(absent))


@dataclass(frozen=True, slots=True)
class SumSetup:
    """What a site brings to its sums: its table, on rank 0 the `link` to its node, and its rows if they are known."""

    config: SumsConfig
    link: SumLink | None
    is_private: bool = False
    num_rows: float | None = None


class Sums:
    """One rank's side of the masked sums across members. All ranks make the same calls, in the same order.

    `setup` is None without `[sums]`. `stop_vote` is None for a student on its own, whose totals are its own parts.
    """

    def __init__(
        self,
        setup: SumSetup | None,
        ranks: Ranks,
        stop_vote: StopVote | None,
        sleep: Callable[[float], None] | None,
    ) -> None:
        self._setup = setup
        self.ranks = ranks
        self._stop_vote = stop_vote
        self._sleep = sleep
        self._counts: dict[str, int] = {}
        self.num_rows = None if setup is None else setup.num_rows
        """The site's rows, for sums that do not say how many they come from; None: not known."""

    @property
    def stop_requested(self) -> bool:
        """Whether the ranks have agreed to stop."""
        return self._stop_vote is not None and self._stop_vote.is_carried

    @property
    def is_allowed(self) -> bool:
        """Whether the site's file has the table `[sums]`, or there is no node."""
        return self._setup is not None or self._stop_vote is None

    @property
    def config(self) -> SumsConfig | None:
        """The table `[sums]`; None without it."""
        return None if self._setup is None else self._setup.config

    def add(
        self,
        name: str,
        tensor: Tensor,
        *,
        num_rows: float | None = None,
        among: Collection[str] | None = None,
        number: int | None = None,
        adds_ranks: bool = False,
        is_lasting: bool = False,
        patience: str = UNTIL_ENOUGH,
        may_differ: bool = True,
    ) -> Steps[SumResult]:
        """Add `tensor` to a sum across all members, without blocking: `total = yield from sums.add(...)`.

        Args:
            name: The same at all members, as are the tensor's shape and type.
            tensor: The site's part; that of rank 0 counts.
            num_rows: The rows that it comes from; by default, the `weight` given to `join`. With fewer than
                `sums.min_rows`, the site adds nothing, and only receives the total.
            among: Only these members add, such as the `members` of an earlier total; by default, all.
            number: Which sum of that name this is. By default, calls are counted, and `state_dict` has the counts. A sum
                that is asked for again, as after a restart, has the total that it had before.
            adds_ranks: Whether the site's part is the sum of all ranks' tensors instead.
            is_lasting: Whether the total stays that of the first `global_model.stage`, instead of being summed anew.
            patience: One of `asking.PATIENCES`. By default, the sum waits without limit while too few members are there,
                and for each member that has added before.
            may_differ: Whether the site's part may differ from the one that it has published for this sum before. The
                total then has the earlier part, and `has_changed` says so.

        Returns:
            A generator that yields while it waits, and returns the `SumResult`: float64, float32 or int64, on the tensor's
            device, with the same bits on every rank of every member.

        Raises:
            ConfigError: Without `[sums]`, for numbers that are too many, too large or not finite, and if other members
                have another shape.
        """
        if not self.is_allowed:
            raise ConfigError(
                f"the sum {name!r} needs this site's consent: add the table [sums] to the files of all members"
            )
        if not is_text(name):
            raise ConfigError(
                f"a sum's name has 1 to {MAX_TEXT_CHARS} printable characters, and cannot be {name!r}"
            )
        fixed_point.check(name, tensor)
        if number is None:
            number = self._counts.get(name, 0)
            self._counts[name] = number + 1
        if not _is_number(number):
            raise ConfigError(
                f"number= of the sum {name!r} is a whole number from 0, and cannot be {number!r}"
            )
        if type(among) is str:
            raise ConfigError(f"among= of the sum {name!r} takes a list of members, not the text {among!r}")
        part = (
            full_tensor(tensor.detach()).to("cpu", fixed_point.dtype_of_total(tensor), copy=True).contiguous()
        )
        if adds_ranks:
            self.ranks.all_reduce(part)
        if self._stop_vote is None:
            self.ranks.broadcast(part)
            return _at_once(SumResult(part.to(tensor.device), ("",), has_own_part=True, present=("",)))
        if among is not None and not among:
            return _at_once(SumResult(torch.zeros_like(part, device=tensor.device), ()))
        form, is_private = fixed_point.form_of(part), self._setup is not None and self._setup.is_private
        asked = SumAsked(
            name, int(number), form, " ".join(among or ()), is_lasting, is_private, b"", 0, patience
        )
        return self._receive(asked, self._ask(asked, part, num_rows), part, tensor.device, may_differ)

    def wait[T](self, steps: Steps[T]) -> T:
        """Run `steps` to their end, and return their result.

        Raises SystemExit(0) if the node is stopped meanwhile, and ConfigError in virtual time, where nothing can wait.
        """
        while True:
            try:
                next(steps)
            except StopIteration as end:
                result: T = end.value
                return result
            if self.stop_requested:
                raise SystemExit(0)
            if self._sleep is None:
                raise ConfigError(
                    "nothing can wait in virtual time: advance the generator of codistiller.sums.add once in each update"
                )
            self._sleep(POLL_S)

    def has_stop_request(self) -> bool:
        """During long work on a part: whether the node has asked this rank to stop. This counts as a sign of life."""
        return self._stop_vote is not None and self._stop_vote.wants_stop()

    def pause_if_stopped(self) -> Steps[None]:
        """After such work, on every rank: yield for ever if it was cut short, so that half a part is never added."""
        while self._stop_vote is not None and self._stop_vote.poll():
            yield

    def _ask(self, asked: SumAsked, part: Tensor, num_rows: float | None) -> SumAnswered | None:
        """On rank 0, ask the node. Returns an answer if that fails, so that all ranks raise the error."""
        setup = self._setup
        if setup is None or setup.link is None:
            return None
        num_rows = self.num_rows if num_rows is None else num_rows
        adds = not setup.is_private and (num_rows is None or num_rows >= setup.config.min_rows)
        try:
            data = fixed_point.encode(asked.name, part) if adds else b""
        except ConfigError as error:
            return SumAnswered(asked.name, asked.number, error=str(error))
        setup.link.ask(replace(asked, data=data, num_rows=counted_rows(num_rows)))
        return None

    def _receive(
        self,
        asked: SumAsked,
        answer: SumAnswered | None,
        part: Tensor,
        device: torch.device,
        may_differ: bool,
    ) -> Steps[SumResult]:
        assert self._setup is not None and self._stop_vote is not None
        link = self._setup.link
        while True:
            news = None
            if link is not None and (answer := answer or link.answer(asked.name, asked.number)):
                error = self._read(asked, answer, part, may_differ) or answer.error
                news = astuple(replace(answer, error=error, data=b""))
            if (news := self.ranks.broadcast_object(news)) is not None:
                break
            self._stop_vote.poll()
            yield
        if (answer := SumAnswered(*news)).error:
            raise ConfigError(answer.error)
        self.ranks.broadcast(part)
        present, absent = answer.present.split(), answer.absent.split()
        return SumResult(
            part.to(device),
            tuple(answer.members.split()),
            tuple(answer.private.split()),
            answer.has_own_part,
            answer.has_changed,
            tuple(present),
            tuple(name for name in absent if name not in present),
            was_absent=any(name in present for name in absent),
        )

    def _read(self, asked: SumAsked, answer: SumAnswered, part: Tensor, may_differ: bool) -> str | None:
        """Replace `part` by the total. Returns what has gone wrong, if anything."""
        if answer.has_changed and not asked.is_lasting:
            if not may_differ:
                return (
                    f"this site has added other numbers to the sum {answer.name!r} before, so its total is out of date: "
                    "restore them, or to sum anew, see `p2pcodistill continue --help`"
                )
            warn(
                f"the sum {answer.name!r} has this site's part as it was when that was first published, though it "
                "differs now. To sum anew, see `p2pcodistill continue --help`",
                topic="changed sum",
            )
        try:
            num_parts = len(answer.members.split())
            part.copy_(
                fixed_point.decode(answer.data, num_parts, part) if num_parts else torch.zeros_like(part)
            )
        except ConfigError as error:
            return str(error)
        return None

    def state_dict(self) -> dict[str, int]:
        """How many sums of each name have been asked for."""
        return dict(self._counts)

    def load_state_dict(self, counts: Mapping[str, int]) -> None:
        """Count on from there."""
        self._counts.update(counts)


def _is_number(number: object) -> bool:
    return isinstance(number, numbers.Integral) and 0 <= int(number) <= MAX_NUMBER


def _at_once(total: SumResult) -> Steps[SumResult]:
    yield from ()
    return total
