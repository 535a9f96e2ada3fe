"""One TCP connection, encrypted by CURVE, between rank 0 of a user-launched job and its node. It never reconnects.

libzmq would reconnect by itself, and silently lose the messages in flight. So a broken connection is closed, and both
ends treat the next one as a new session.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import secrets
import socket
import time
from collections.abc import Callable, Iterator

import zmq
from zmq.utils.monitor import recv_monitor_message

from p2pcodistill.core.config.site import NODE_VARIABLE
from p2pcodistill.core.group.job import messages as job_messages
from p2pcodistill.core.group.job.key import JobCredentials
from p2pcodistill.core.group.job.messages import (
    MAX_JOB_MESSAGE_BYTES,
    AnyMessage,
    Attach,
    Attached,
    TurnedAway,
    decode_job_message,
    encode_job_message,
)
from p2pcodistill.core.group.link_messages import Welcome
from p2pcodistill.core.transport.base import join_address, split_address
from p2pcodistill.errors import GroupError, IdentityError, MachineError, MalformedError

_REDIAL_MS = 250
_DIAL_TIMEOUT_MS = 3000
_POLL_MS = 100
_MAX_QUEUED_SENDS = 16
_MAX_CUT_HANDSHAKES = 4
"""A node ends a handshake that is meant for another key without a word. Once, it may just have been shutting down."""


def attach_message(num_ranks: int) -> Attach:
    """What this process says on each of its connections."""
    token = secrets.token_hex(8)
    return Attach(job_messages.JOB_LINK_VERSION, token, socket.gethostname(), os.getpid(), num_ranks)


def _resolved(address: str, attempt: int) -> str | None:
    """The addresses of a name take turns, since libzmq only tries the first of one family. None if it has none now."""
    host, port = split_address(address)
    try:
        found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except OSError, UnicodeError:
        return None
    return join_address(str(found[attempt % len(found)][4][0]), port)


class JobConnection:
    """A connection on which the node has welcomed the job, with `spec` (JSON) and `welcome`. For one thread at a time.

    Waits for the node while `goes_on()`. Raises MachineError if it has not answered by then, IdentityError if it does not
    take the key, and GroupError if it turns the job away.
    """

    def __init__(self, job: JobCredentials, attach: Attach, goes_on: Callable[[], bool]) -> None:
        self._job = job
        for attempt in itertools.takewhile(lambda _: goes_on(), itertools.count()):
            if (address := _resolved(job.address, attempt)) and self._dial(address, attach, goes_on):
                self._heard_s = time.monotonic()
                return
            time.sleep(_REDIAL_MS / 1000)
        raise MachineError(
            f"no node has answered at {job.address}: start it with job.listen in its file, on an address that this "
            "machine can reach; a node whose job has finished takes no other"
        )

    def _dial(self, address: str, attach: Attach, goes_on: Callable[[], bool]) -> bool:
        """Returns whether the node has answered at this one of its addresses."""
        job = self._job
        with contextlib.ExitStack() as resources:
            context: zmq.Context[zmq.Socket[bytes]] = resources.enter_context(zmq.Context())
            self.socket = dealer = resources.enter_context(context.socket(zmq.DEALER))
            dealer.curve_secretkey, dealer.curve_publickey = job.key.secret, job.key.public
            dealer.curve_serverkey = job.key.node_key
            dealer.linger, dealer.ipv6 = 0, "[" in address
            dealer.sndhwm, dealer.maxmsgsize = _MAX_QUEUED_SENDS, MAX_JOB_MESSAGE_BYTES
            dealer.reconnect_ivl, dealer.connect_timeout = _REDIAL_MS, _DIAL_TIMEOUT_MS
            self.monitor = resources.enter_context(
                dealer.get_monitor_socket(
                    zmq.EVENT_HANDSHAKE_SUCCEEDED
                    | zmq.EVENT_HANDSHAKE_FAILED_AUTH
                    | zmq.EVENT_DISCONNECTED
                    | zmq.EVENT_CLOSED
                )
            )
            resources.callback(dealer.disable_monitor)
            dealer.connect(address)
            if (answer := self._attach(attach, goes_on)) is None:
                return False
            self.spec, self.welcome = answer
            self._resources = resources.pop_all()
        return True

    def _attach(self, attach: Attach, goes_on: Callable[[], bool]) -> tuple[str, Welcome] | None:
        address, key = self._job.address, self._job.key
        poller = zmq.Poller()
        poller.register(self.socket, zmq.POLLIN)
        poller.register(self.monitor, zmq.POLLIN)
        spec, num_cut = "", 0
        while goes_on():
            ready = dict(poller.poll(_POLL_MS))
            if self.socket in ready:
                match self._receive():
                    case Attached(text):
                        spec = text
                    case Welcome() as welcome:
                        return spec, welcome
                    case TurnedAway(why):
                        raise GroupError(f"the node at {address} refuses this job: {why}")
            elif self.monitor in ready:
                event = recv_monitor_message(self.monitor)["event"]
                if event == zmq.EVENT_CLOSED:  # no connection has come about
                    break
                if event == zmq.EVENT_HANDSHAKE_SUCCEEDED:
                    num_cut = 0
                    self.offer(encode_job_message(attach))
                elif event == zmq.EVENT_HANDSHAKE_FAILED_AUTH:
                    raise IdentityError(
                        f"the job key is for the run {key.run!r}, but the node of {key.site} at {address} takes another "
                        "run's: write a new key there with `p2pcodistill node FILE --job-key KEY`"
                    )
                elif (num_cut := num_cut + 1) >= _MAX_CUT_HANDSHAKES:
                    raise IdentityError(
                        f"what listens at {address} is not the node that the job key is for ({key.site}): use the key "
                        f"that this node writes, and the port of its job.listen in {NODE_VARIABLE}"
                    )
        return None

    def _receive(self) -> AnyMessage:
        try:
            return decode_job_message(self.socket.recv())
        except MalformedError as error:
            raise GroupError(
                f"the node at {self._job.address} cannot be understood ({error}): install the same release of "
                "p2pcodistill at both"
            ) from None

    def offer(self, data: bytes) -> bool:
        """Send an encoded message if that needs no waiting. Returns whether it was sent."""
        try:
            self.socket.send(data, zmq.DONTWAIT)
        except zmq.Again:
            return False
        return True

    def arrivals(self) -> Iterator[AnyMessage]:
        """The messages that have arrived. After the last one of a connection, raises ConnectionError, which says why it is
        lost. Raises GroupError for a message that cannot be read."""
        is_cut = self.monitor.poll(0)  # before the messages, so that none is left behind
        while self.socket.poll(0):
            message = self._receive()
            if isinstance(message, TurnedAway):
                raise ConnectionError(message.why)
            self._heard_s = time.monotonic()
            yield message
        if is_cut:
            raise ConnectionError("the connection was closed")
        if time.monotonic() - self._heard_s > job_messages.SILENCE_S:
            raise ConnectionError(f"it has been silent for {job_messages.SILENCE_S:g} s")

    def close(self) -> None:
        """Drop the connection, and what has not been sent. Safe to call twice."""
        self._resources.close()
