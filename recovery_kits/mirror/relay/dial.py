"""Connects a relay to the target's disk server and negotiates the export, over TLS if configured."""

import os
import ssl

from agent.system import syscalls
from recovery_kits.mirror.nbd.negotiation import ExportInfo, greet, request_tls, select_export
from recovery_kits.mirror.nbd.protocol import NbdError
from recovery_kits.mirror.nbd.wire import Wire, create_client_wire, enable_fast_failure
from recovery_kits.mirror.relay.handshake import RelayCredentials, RelaySettings


async def dial(settings: RelaySettings) -> tuple[Wire, ExportInfo]:
    """Connect to the disk server, start TLS if there are credentials, and select the export.

    Raises NbdError.
    """
    wire = create_client_wire(settings.address, settings.port, settings.export, settings.limit_s)
    try:
        async with wire.step():
            await wire.connect(settings.address, settings.port, settings.local)
            await greet(wire)
            if settings.credentials is not None:
                await request_tls(wire)
                await wire.start_tls(create_tls_context(settings.credentials))
            info = await select_export(wire, settings.export)
    except NbdError as error:
        if isinstance(error.__cause__, ssl.SSLError):  # The errno of an SSLError is not a system errno.
            raise NbdError(wire.subject, f"TLS error: {_describe_tls_error(error.__cause__)}") from error
        raise
    sock = wire.release()
    enable_fast_failure(sock, settings.user_timeout_ms)
    return Wire(sock, wire.subject, settings.limit_s), info


def create_tls_context(credentials: RelayCredentials, *, as_server: bool = False) -> ssl.SSLContext:
    """Create a mutual TLS 1.3 context from `credentials`, for a client or, with `as_server`, for a server."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if as_server else ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname, context.verify_mode = False, ssl.CERT_REQUIRED
    context.load_verify_locations(cadata=credentials.trusted)
    # OpenSSL loads keys only from files. A memfd keeps the key in memory and private to this process.
    descriptor = syscalls.memfd_create("credentials")
    try:
        os.write(descriptor, (credentials.certificate + credentials.private_key).encode())
        context.load_cert_chain(f"/proc/self/fd/{descriptor}")
    finally:
        os.close(descriptor)
    return context


def _describe_tls_error(error: ssl.SSLError) -> str:
    """Return a readable cause of a TLS error, such as "certificate verify failed", with advice."""
    cause = (error.reason or str(error)).lower().replace("_", " ")
    return f"{cause}. Check that all nodes have the same cluster key"
