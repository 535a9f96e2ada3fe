"""What stands in for `forks` beside a member of a release before 0.6.0, which applies this rule whatever the others do. So
it must not change. Everything here is pure.

The mean of a mature and a young model is much worse than the mature one. So a side that has done only a small part of the
work discards it, and tells its history as if it had been offline. Its tokens return to the budget. The other side defers its
frames until then, and so has nothing to scale back for. If the smaller side takes the mean instead, then so does the larger.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import replace

from p2pcodistill.federated.global_model.contribution import Metadata
from p2pcodistill.federated.global_model.forks import num_heard
from p2pcodistill.federated.global_model.history import Apart, TokensApart
from p2pcodistill.federated.global_model.work import MAX_TOKENS

MAX_RATIO = 0.4
"""A side gives way if it has trained on less than this many times the other's tokens."""
MAX_RATIO_OF_STRANGERS = 0.8
"""The same if it has never trained on the other's work. Their models have little in common then."""


def count_tokens(
    own: Metadata, others: Mapping[str, Metadata], absent: Collection[str], num_tokens: int
) -> Metadata:
    """`own` after an exchange of `num_tokens` without the `absent`, which `Partitions` has counted already."""
    along = [told for name, told in others.items() if name not in absent]
    num_of_side = num_tokens + sum(told.work.last_tokens for told in along)
    counts = {}
    for name in sorted(absent):
        before = own.history.tokens_apart.get(name, TokensApart())
        if name not in own.history.tokens_apart:
            if own.history.apart[name].num_open > 1:  # this time apart began without a count
                continue
            if name not in others:  # it may have been admitted just now, and lacks earlier stages, too
                of_stage = sum(told.work.num_tokens for told in (own, *others.values()))
                before = TokensApart(0, max(of_stage, own.num_exchanges * num_of_side))
        # A member that has joined this side late takes over its count.
        of_others = [told.history.tokens_apart.get(name, TokensApart()).num_of_side for told in along]
        total = max([before.num_of_side + num_of_side, *of_others])
        counts[name] = TokensApart(before.num_own + num_tokens, min(total, MAX_TOKENS))
    return own.with_history(tokens_apart=counts)


def _has_gone_on_from(name: str, own: Metadata, other: str, told: Metadata) -> bool:
    """Whether the member `name` had all work of the `other` before going on without it, so nothing was learnt twice."""
    if told.is_final:  # it only publishes again if it scales back, and the members wait for that
        return False
    if any(known.num_own for each, known in own.history.apart.items() if each != other):
        return False  # the other may belong to a side, all of which has to scale back alike
    ours = own.history.apart.get(other, Apart())
    theirs = told.history.apart.get(name, Apart())
    is_one_time = ours.num_own - ours.num_open == theirs.num_settled
    return is_one_time and not ours.num_met and ours.num_settled == theirs.num_own


def gives_way(name: str, own: Metadata, other: str, told: Metadata) -> bool:
    """Whether the member `name`, whose metadata is `own`, discards what it has learnt apart from the `other`."""
    ours = own.history.tokens_apart.get(other)
    theirs = told.history.tokens_apart.get(name)
    if ours is None or theirs is None or own.is_final or _has_gone_on_from(name, own, other, told):
        return False
    num_shared = own.num_exchanges - own.history.apart.get(other, Apart()).num_open
    if num_heard(told, name) > num_shared or told.history.apart.get(name, Apart()).num_met:
        return False  # the other side has built on it
    ratio = MAX_RATIO if num_heard(own, other) else MAX_RATIO_OF_STRANGERS
    return ours.num_of_side < ratio * theirs.num_of_side


def without_time_apart(own: Metadata, other: str) -> Metadata:
    """`own` once it has given way to the `other` member. Longer times apart from further members go on."""
    history = own.history
    lost = history.tokens_apart[other]
    apart = {}
    for name, known in history.apart.items():
        num_lost = min(known.num_open, history.apart[other].num_open)
        num_met = known.num_met if known.num_open > num_lost else 0.0
        apart[name] = Apart(known.num_own - num_lost, known.num_open - num_lost, known.num_settled, num_met)
    tokens_apart = {
        name: known._replace(num_own=max(0, known.num_own - lost.num_own))
        for name, known in history.tokens_apart.items()
        if apart[name].num_open
    }
    work = own.work.without(lost.num_own)
    return replace(own, work=work).with_history(apart=apart, tokens_apart=tokens_apart)
