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

import asyncio
import contextlib
import socket
from collections import defaultdict
from collections.abc import Callable, Set
from functools import partial

from agent.comm import sockets
from agent.comm.channel import Channel, Endpoints, server_handshake
from agent.comm.codec import TcpMessage, UnreadableMessage, decode_message
from agent.comm.keys import Keyring
from agent.comm.outbox import ACK_BYTES
from agent.comm.stats import CommFailure, Tally
from agent.comm.wire import FrameDecryptor, InvalidFrameError
from agent.core.ids import NodeId, PathId

MAX_UNAUTHENTICATED = 8  # The maximum number of unauthenticated connections from one address.
# Longer than the client's idle timeout, so the client closes first. Also bounds how long an attacker can
# delay a message.
IDLE_TIMEOUT_S = 15.0
_ACCEPT_PAUSE_S = 0.1  # The delay after a failed accept, for example with too many open files.


class Inbox:
    """Receives all messages that peers send to this node over TCP."""

    def __init__(
        self,
        me: NodeId,
        keyring: Keyring,
        decryptor: FrameDecryptor,
        *,
        handshake_timeout_s: float,
        # Receives the sender, the sender's incarnation and the message.
        deliver: Callable[[NodeId, int, TcpMessage | UnreadableMessage], None],
        tally: Tally,
    ) -> None:
        self._me, self._keyring, self._decryptor = me, keyring, decryptor
        self._handshake_timeout_s, self._deliver, self._tally = handshake_timeout_s, deliver, tally
        self._unauthenticated = defaultdict[str, list[socket.socket]](
            list
        )  # By remote address, oldest first.
        self._authenticated: dict[tuple[NodeId, PathId], Channel] = {}
        # The incarnation and ID of each peer's latest message.
        self._last_message: dict[NodeId, tuple[int, int]] = {}

    async def accept(
        self, path: PathId, listener: socket.socket, remotes: Set[str], group: asyncio.TaskGroup
    ) -> None:
        """Accept and serve connections on one comm path until cancelled.

        Connections from addresses that are not in `remotes` are closed immediately.
        """
        while True:
            try:
                sock, remote = await sockets.accept(listener)
            except OSError:
                self._tally.drop(CommFailure.RECEIVE_FAILED)
                await asyncio.sleep(_ACCEPT_PAUSE_S)
                continue
            if remote not in remotes:
                self._tally.drop(CommFailure.STRANGER)
                sock.close()
                continue
            if len(pending := self._unauthenticated[remote]) == MAX_UNAUTHENTICATED:
                self._tally.drop(CommFailure.CROWD)
                with contextlib.suppress(OSError):  # The connection may be closed already.
                    pending.pop(0).shutdown(socket.SHUT_RDWR)
            pending.append(sock)
            serving = group.create_task(self._serve(path, sock, pending))
            # The task may be cancelled before it starts, so it cannot close the socket itself.
            serving.add_done_callback(partial(_close, sock))

    def close_connections(self) -> None:
        """Close all authenticated connections. Peers reconnect when they have a message to send."""
        for channel in self._authenticated.values():
            channel.close()

    async def _serve(self, path: PathId, sock: socket.socket, pending: list[socket.socket]) -> None:
        writer: asyncio.StreamWriter | None = None
        try:
            try:
                async with asyncio.timeout(self._handshake_timeout_s):
                    reader, writer = await asyncio.open_connection(sock=sock)
                    endpoints, channel = await server_handshake(
                        reader, writer, self._keyring, decryptor=self._decryptor, me=self._me, path=path
                    )
            finally:
                if sock in pending:
                    pending.remove(sock)
        except asyncio.IncompleteReadError as error:
            if error.partial:  # A peer that only probes the port sends nothing.
                self._tally.drop(CommFailure.HANDSHAKE)
        except OSError:  # OSError includes TimeoutError.
            self._tally.drop(CommFailure.HANDSHAKE)
        except InvalidFrameError as error:
            self._tally.drop(error.reason)
        else:
            await self._receive_messages(endpoints, channel)
        finally:
            if writer is not None:
                writer.transport.abort()

    async def _receive_messages(self, endpoints: Endpoints, channel: Channel) -> None:
        key = endpoints.client, endpoints.path
        if key in self._authenticated:
            self._authenticated[key].close()  # The old connection's task exits when its next read fails.
        self._authenticated[key] = channel
        try:
            while True:
                async with asyncio.timeout(IDLE_TIMEOUT_S):
                    message_id = self.handle_message(
                        endpoints.client, endpoints.incarnation, await channel.receive()
                    )
                    await channel.send(message_id.to_bytes(ACK_BYTES, "big"))
        except OSError, EOFError:  # This is how a connection normally ends.
            pass
        except InvalidFrameError as error:
            self._tally.drop(error.reason)
        finally:
            if self._authenticated.get(key) is channel:
                del self._authenticated[key]

    def handle_message(self, peer: NodeId, incarnation: int, body: bytes) -> int:
        """Decode a message, deliver it unless it is a duplicate, and return the ID to acknowledge.

        Messages that arrive as datagrams also pass through here, because they may repeat one sent over TCP.
        """
        message_id, content = decode_message(body)
        last_incarnation, last_id = self._last_message.get(peer, (incarnation, -1))
        if last_incarnation != incarnation or message_id > last_id:
            self._deliver(peer, incarnation, content)
            self._last_message[peer] = incarnation, message_id
        return message_id


def _close(sock: socket.socket, _served: asyncio.Task[None]) -> None:
    sock.close()
