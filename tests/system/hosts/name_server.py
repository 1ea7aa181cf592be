"""The DNS server that the hosts, the laptops, the browser and the certificate authority use."""

from __future__ import annotations

import socket
import threading

import dns.message
import dns.rcode
import dns.rdatatype
import dns.rrset

from tests.system.hosts import network

TTL_S = 300


class NameServer:
    """Answer for the site's name, which at first points at the load balancer. Forward nothing."""

    def __init__(self) -> None:
        self._addresses = [network.ADDRESS]
        self._rotates = True
        self._lock = threading.Lock()
        self._socket = socket.socket(type=socket.SOCK_DGRAM)
        self._socket.bind((network.ADDRESS, 53))
        threading.Thread(target=self._serve, daemon=True).start()

    def set_records(self, addresses: list[str], *, rotate: bool = True) -> None:
        """Set the site's A records. With `rotate`, each answer starts with the next address."""
        with self._lock:
            self._addresses = list(addresses)
            self._rotates = rotate

    def _serve(self) -> None:
        while True:
            query, client = self._socket.recvfrom(4096)
            response = self._answer(dns.message.from_wire(query))
            self._socket.sendto(response.to_wire(want_shuffle=False), client)

    def _answer(self, query: dns.message.Message) -> dns.message.Message:
        response = dns.message.make_response(query, recursion_available=True)
        (question,) = query.question
        if question.name.to_text().lower() != f"{network.SITE_NAME}.":
            response.set_rcode(dns.rcode.NXDOMAIN)
        elif question.rdtype == dns.rdatatype.A:
            with self._lock:
                records = dns.rrset.from_text_list(question.name, TTL_S, "IN", "A", self._addresses)
                if self._rotates:
                    self._addresses.append(self._addresses.pop(0))
            response.answer.append(records)
        return response
