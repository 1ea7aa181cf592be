"""Runs the project on every node of a cluster, and visits its pages."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection
from itertools import count, cycle, islice

from tests.support.waiting import TIMEOUT_S

LIBRARIES = ("cachalot", "waffle", "constance", "sorl")
PROTOCOLS = ("wsgi", "asgi")
_numbers = count(1)


def new_address():
    """Return a client address that no rate limit has seen. It is only sent in a header."""
    return f"192.0.2.{next(_numbers)}"


class Site:
    """An application process on each node. A *server* is a pair of a node and a protocol."""

    def __init__(self, cluster, **variables):
        self.cluster = cluster
        self.workers = {}
        self.servers = [(name, protocol) for name in cluster.names for protocol in PROTOCOLS]
        self._variables = variables
        self._ports = {}
        for name in cluster.names:
            self.restart(name)

    def restart(self, name):
        if name in self.workers:
            self.cluster.dismiss_workers(self.workers[name])
        self.workers[name] = self.cluster.worker(name, **self._variables)
        self._ports[name] = self.workers[name].call("serve")

    def publish(self, name):
        """Write a new number through every library on a node, and return the expected pages."""
        number = next(_numbers)
        self.workers[name].call("publish", number)
        return dict.fromkeys(LIBRARIES, str(number))

    def request(self, server, path, *, method="GET", address="192.0.2.0"):
        """Return the status and the text of a response."""
        name, protocol = server
        port = self._ports[name][protocol]
        headers = {"Host": "localhost", "X-Forwarded-For": address}
        with closing(HTTPConnection("127.0.0.1", port, timeout=TIMEOUT_S)) as connection:
            connection.request(method, f"/{path}", headers=headers)
            response = connection.getresponse()
            return response.status, response.read().decode()

    def page(self, server, path):
        status, text = self.request(server, path)
        log = self.cluster.log_path(server[0], "worker.log")
        assert status == 200, f"{path} on {server}: {status}\n{log.read_text()[-4000:]}"
        return text

    def pages(self, server, query=""):
        return {library: self.page(server, library + query) for library in LIBRARIES}

    def outdated_libraries(self, expected):
        """Let the nodes settle, and return the libraries whose page is stale on any server."""
        self.cluster.settle()
        seen = [self.pages(server) for server in self.servers]
        return {name for pages in seen for name in LIBRARIES if pages[name] != expected[name]}

    def count_allowed(self, path, *, requests, connections, method="GET", servers=None):
        """Spread a new client's requests over the servers, and return how many were allowed."""
        address = new_address()

        def send(server):
            return self.request(server, path, method=method, address=address)[0]

        with ThreadPoolExecutor(connections) as pool:
            statuses = list(pool.map(send, islice(cycle(servers or self.servers), requests)))
        assert set(statuses) <= {200, 429}, statuses
        return statuses.count(200)
