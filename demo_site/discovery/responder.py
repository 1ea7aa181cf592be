"""A DNS server that resolves the names of registered services.

It reads with `local()`, so it keeps working when the cluster has no leader or majority.
"""

from __future__ import annotations

import socketserver
import threading
from contextlib import suppress
from typing import TYPE_CHECKING

import dns.exception
import dns.flags
import dns.message
import dns.name
import dns.opcode
import dns.rcode
import dns.rdata
import dns.rrset
from django.db import close_old_connections, connections
from django.utils import timezone
from dns.rdataclass import IN
from dns.rdatatype import ANY, SRV, A, RdataType

from demo_site.discovery.models import Instance
from raftdjango.consistency import local

if TYPE_CHECKING:
    from datetime import datetime

ZONE = dns.name.from_text("demo.test")
TTL_MAX_S = 5
"""Maximum TTL of a DNS record. This limits how long a resolver can serve an outdated answer."""


def build_response(query: dns.message.Message) -> dns.message.Message:
    """Return the response to a DNS query. Queries for names outside `ZONE` are rejected."""
    response = dns.message.make_response(query)
    if query.opcode() != dns.opcode.QUERY or len(query.question) != 1:
        response.set_rcode(dns.rcode.NOTIMP)
    elif query.question[0].rdclass != IN or not query.question[0].name.is_subdomain(ZONE):
        response.set_rcode(dns.rcode.REFUSED)
    else:
        response.flags |= dns.flags.AA
        _add_records(response, query.question[0])
    return response


@local()
def _add_records(response: dns.message.Message, question: dns.rrset.RRset) -> None:
    """Add the records that answer `question` to the response.

    The names `SERVICE` and `NAME.SERVICE` have A records, and `_SERVICE._tcp` has SRV records.
    """
    now = timezone.now()
    instances = Instance.objects.filter(expires_at__gt=now)
    record_type = A
    match _relative_labels(question.name):
        case [] | ["_tcp"]:
            # These names have no records, but NXDOMAIN would imply that they have no subdomains.
            return
        case [service, "_tcp"] if service.startswith("_"):
            instances = instances.filter(service=service[1:])
            record_type = SRV
        case [service]:
            instances = instances.filter(service=service)
        case [name, service]:
            instances = instances.filter(service=service, name=name)
        case _:
            instances = instances.none()
    if not instances:
        response.set_rcode(dns.rcode.NXDOMAIN)
    if question.rdtype in {record_type, ANY}:
        for instance in instances:
            _add_instance(response, question.name, record_type, instance, now)


def _relative_labels(name: dns.name.Name) -> list[str]:
    """Return the lowercase labels of a DNS name, without the `ZONE` suffix."""
    return [label.lower().decode("latin-1") for label in name.relativize(ZONE).labels]


def _add_instance(
    response: dns.message.Message,
    name: dns.name.Name,
    record_type: RdataType,
    instance: Instance,
    now: datetime,
) -> None:
    """Add an instance's A record, or its SRV record and the address of the SRV target."""
    host = dns.name.from_text(f"{instance.name}.{instance.service}", ZONE)
    if record_type == SRV:
        records = [
            (response.answer, name, SRV, f"0 1 {instance.port} {host}"),
            (response.additional, host, A, instance.address),
        ]
    else:
        records = [(response.answer, name, A, instance.address)]
    ttl = min(int((instance.expires_at - now).total_seconds()), TTL_MAX_S)
    for section, owner, rdtype, text in records:
        rrset = response.find_rrset(section, owner, IN, rdtype, create=True)
        rrset.add(dns.rdata.from_text(IN, rdtype, text), ttl)


def handle_packet(packet: bytes, *, over_tcp: bool) -> bytes:
    """Return the encoded response to a packet, or b"" if the packet is not a valid query."""
    with suppress(dns.exception.DNSException):
        query = dns.message.from_wire(packet)
        size_max = 65535 if over_tcp else min(max(query.payload, 512), 1232)
        # If the response is too large for UDP, truncating it makes the client retry over TCP.
        return build_response(query).to_wire(
            None, size_max, prefer_truncation=True, prepend_length=over_tcp
        )
    return b""


class UDPHandler(socketserver.BaseRequestHandler):
    def handle(self) -> None:
        packet, socket = self.request
        # Discard expired or broken database connections, as Django does for each HTTP request.
        close_old_connections()
        if data := handle_packet(packet, over_tcp=False):
            socket.sendto(data, self.client_address)


class TCPHandler(socketserver.StreamRequestHandler):
    timeout = 10

    def handle(self) -> None:
        with suppress(OSError):  # The client disconnected or timed out.
            while True:
                # Over TCP, each DNS message is preceded by its length as a two-byte integer.
                length = int.from_bytes(self.rfile.read(2))
                data = handle_packet(self.rfile.read(length), over_tcp=True)
                if not data:
                    break
                self.wfile.write(data)
        connections.close_all()


class UDPServer(socketserver.UDPServer):
    allow_reuse_address = True


class TCPServer(socketserver.ThreadingTCPServer):
    allow_reuse_address = True
    daemon_threads = True


def start(address: tuple[str, int]) -> None:
    """Start background threads that serve DNS over UDP and TCP until the process exits."""
    for server in (TCPServer(address, TCPHandler), UDPServer(address, UDPHandler)):
        threading.Thread(target=server.serve_forever, name="DNS", daemon=True).start()
