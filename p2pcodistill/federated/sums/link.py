"""Carries the messages about sums over the link between rank 0 and its node, which only sees their fields."""

from __future__ import annotations

from dataclasses import astuple, fields
from typing import TYPE_CHECKING, Any, TypeVar

from p2pcodistill.core.group.link_messages import ServiceAnswer, ServiceRequest
from p2pcodistill.errors import MalformedError
from p2pcodistill.federated.sums.asking import SumAnswered, SumAsked, SumLink

if TYPE_CHECKING:  # the node imports this module, and no torch
    from p2pcodistill.core.group.exchange import RankExchange

_Message = TypeVar("_Message", SumAsked, SumAnswered)


def connect_sums(exchange: RankExchange) -> SumLink | None:
    """The link over which rank 0 asks for sums; None on other ranks."""
    if (ask := exchange.ask_service) is None:
        return None
    link = SumLink(lambda asked: ask(ServiceRequest(astuple(asked))))
    exchange.service_client = _Client(link)
    return link


def read_fields(kind: type[_Message], values: tuple[Any, ...]) -> _Message:
    """The message of this `kind` that has these `values`. They may come from a user's script. Raises MalformedError."""
    try:
        message = kind(*values)
    except TypeError:
        raise MalformedError(f"a message about a sum cannot have {len(values)} fields") from None
    for field, value in zip(fields(kind), values, strict=False):
        if ("None" if value is None else type(value).__name__) not in str(field.type).split(" | "):
            raise MalformedError(f"the {field.name} of a sum is not a valid {field.type}")
    return message


class _Client:
    def __init__(self, link: SumLink) -> None:
        self._link = link

    def hear(self, answer: ServiceAnswer) -> None:
        self._link.hear(read_fields(SumAnswered, answer.fields))

    def ask_again(self) -> None:
        self._link.ask_again()
