"""The TCP server of the comm layer. It authenticates peers, and receives and acknowledges their messages.

Invariants:
- Connections are accepted only from the addresses of peers.
- Each address may have only a few unauthenticated connections, each for a short time. A new connection evicts
  the oldest one, so an attacker who holds connections open cannot lock a peer out.
- A flood of connections does not starve the agent's other tasks.
- Only the newest authenticated connection per peer and comm path is kept.
- A retransmitted message is delivered only once.
- A message that is not from the peer's current incarnation is not delivered, because an attacker may have
  delayed it.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections import defaultdict
from collections.abc import Callable, Set
from functools import partial

from agent.comm.channel import Channel, Ends, welcome
from agent.comm.codec import Letter, UnreadableLetter, decode_letter
from agent.comm.keys import Keyring
from agent.comm.outbox import ACK_BYTES
from agent.comm.stats import CommTrouble, Tally
from agent.comm.wire import BadDatagram, Opener
from agent.core.ids import NodeId, PathId

MAX_UNPROVEN = 8  # The maximum number of unauthenticated connections from one address.
# Longer than the client's idle timeout, so the client closes first. Also bounds how long an attacker can
# delay a message.
IDLE_S = 15.0
_ACCEPT_PAUSE_S = 0.1  # The delay after a failed accept, for example with too many open files.


class Inbox:
    """Receives all messages that peers send to this node over TCP."""

    def __init__(
        self,
        me: NodeId,
        keyring: Keyring,
        opener: Opener,
        *,
        handshake_s: float,
        # Receives the sender, the sender's incarnation and the message.
        deliver: Callable[[NodeId, int, Letter | UnreadableLetter], None],
        tally: Tally,
    ) -> None:
        self._me, self._keyring, self._opener = me, keyring, opener
        self._handshake_s, self._deliver, self._tally = handshake_s, deliver, tally
        self._unproven = defaultdict[str, list[socket.socket]](list)  # By remote address, oldest first.
        self._proven: dict[tuple[NodeId, PathId], Channel] = {}
        # The incarnation and ID of each peer's latest message.
        self._newest: dict[NodeId, tuple[int, int]] = {}

    async def accept(
        self, path: PathId, listener: socket.socket, remotes: Set[str], group: asyncio.TaskGroup
    ) -> None:
        """Accept and serve connections on one comm path until cancelled.

        Connections from addresses that are not in `remotes` are closed immediately.
        """
        loop = asyncio.get_running_loop()
        while True:
            # `sock_accept` does not yield to other tasks while connections are pending.
            await asyncio.sleep(0)
            try:
                sock, address = await loop.sock_accept(listener)
            except OSError:
                self._tally.drop(CommTrouble.RECEIVE_FAILED)
                await asyncio.sleep(_ACCEPT_PAUSE_S)
                continue
            if (remote := address[0].partition("%")[0]) not in remotes:
                self._tally.drop(CommTrouble.STRANGER)
                sock.close()
                continue
            if len(pending := self._unproven[remote]) == MAX_UNPROVEN:
                self._tally.drop(CommTrouble.CROWD)
                with contextlib.suppress(OSError):  # The connection may be closed already.
                    pending.pop(0).shutdown(socket.SHUT_RDWR)
            pending.append(sock)
            serving = group.create_task(self._serve(path, sock, pending))
            # The task may be cancelled before it starts, so it cannot close the socket itself.
            serving.add_done_callback(partial(_close, sock))

    def hang_up(self) -> None:
        """Close all authenticated connections. Peers reconnect when they have a message to send."""
        for channel in self._proven.values():
            channel.close()

    async def _serve(self, path: PathId, sock: socket.socket, unproven: list[socket.socket]) -> None:
        writer: asyncio.StreamWriter | None = None
        try:
            try:
                async with asyncio.timeout(self._handshake_s):
                    reader, writer = await asyncio.open_connection(sock=sock)
                    endpoints, channel = await welcome(
                        reader, writer, self._keyring, opener=self._opener, me=self._me, path=path
                    )
            finally:
                if sock in unproven:
                    unproven.remove(sock)
        except (OSError, EOFError):  # OSError includes TimeoutError.
            self._tally.drop(CommTrouble.HANDSHAKE)
        except BadDatagram as error:
            self._tally.drop(error.reason)
        else:
            await self._listen(endpoints, channel)
        finally:
            if writer is not None:
                writer.transport.abort()

    async def _listen(self, ends: Ends, channel: Channel) -> None:
        key = ends.client, ends.path
        if key in self._proven:
            self._proven[key].close()  # The old connection's task exits when its next read fails.
        self._proven[key] = channel
        try:
            while True:
                async with asyncio.timeout(IDLE_S):
                    message_id = self._take(ends, await channel.receive())
                    await channel.send(message_id.to_bytes(ACK_BYTES, "big"))
        except (OSError, EOFError):  # This is how a connection normally ends.
            pass
        except BadDatagram as error:
            self._tally.drop(error.reason)
        finally:
            if self._proven.get(key) is channel:
                del self._proven[key]

    def _take(self, ends: Ends, body: bytes) -> int:
        """Decode a message, deliver it unless it is a duplicate, and return the ID to acknowledge."""
        message_id, content = decode_letter(body)
        incarnation, last_id = self._newest.get(ends.client, (ends.incarnation, -1))
        if incarnation != ends.incarnation or message_id > last_id:
            self._deliver(ends.client, ends.incarnation, content)
            self._newest[ends.client] = ends.incarnation, message_id
        return message_id


def _close(sock: socket.socket, _served: asyncio.Task[None]) -> None:
    sock.close()
