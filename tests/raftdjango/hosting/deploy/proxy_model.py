"""Models of Caddy, the network, DNS and a load balancer, for the machines in `fleet.py`."""

import json
from types import SimpleNamespace

from raftdjango.hosting.deploy.remote import probes, proxy, proxy_config
from raftdjango.hosting.proxy.cutover import hold_route

PROXY = "shop-proxy.service"
STANDBY = "shop-proxy.standby.service"
SOCKET = "shop-web.socket"
AUTHORITY = "acme.invalid-directory"


class Caddy:
    """The proxy of one host."""

    def __init__(self, host):
        self.host = host
        self.fleet = host.fleet
        self.ca_file = host.site.root / "ca.crt"
        self.loaded = None
        """The configuration of the running proxy."""
        self.ports = {}
        self.loads = 0
        self.log = ""
        self.program = None
        self.has_standby = False

    @property
    def is_listening(self):
        return bool(self.loaded) or self.has_standby

    def generate_config(self):
        config = self.fleet.config
        servers = {
            name: {"listen": [f":{port}"], "routes": []} for name, port in config.ports.items()
        }
        options = SimpleNamespace(
            loopback_address="127.0.0.1",
            domains=[],
            port=0,
            hold_s=config.hold_s,
            holding_file=self.host.site.holding_file,
        )
        apps = {
            "hold": hold_route(options),
            "http": {"servers": servers, "root_ca_pem_files": [str(self.ca_file)]},
            "tls": {"certificates": {"automate": config.domains}},
        }
        return json.dumps({"apps": apps, "nodes": config.nodes})

    def load(self):
        self.loaded = self.host.site.proxy_file.read_text()
        self.ports = proxy_config.ports(self.loaded)
        self.loads += 1
        unit = (self.host.unit_directory / PROXY).read_text()
        self.program = self.program or proxy.program_in(unit)
        if proxy_config.is_for_current_caddy(self.loaded):
            assert self.program.read_text().startswith("v2.11")
        assert self.host.web_port() not in self.ports.values()
        domains = proxy_config.domains(self.loaded)
        if "https" in self.ports:
            assert any(self._directory(domain).exists() for domain in domains)
        for domain in domains:
            if not self._directory(domain).exists():
                self._obtain(domain)

    def stop(self):
        self.program = None
        self.loaded = None
        self.ports = {}

    def _directory(self, domain):
        return self.host.site.certificates / AUTHORITY / domain

    def _obtain(self, domain):
        network = self.fleet.network
        for host in self.fleet.hosts.values():
            if host.is_up:
                assert "http" in host.caddy.ports
                assert json.loads(host.caddy.loaded)["nodes"] == self.fleet.config.nodes
        if network.acme_error:
            self.log = json.dumps({"logger": "tls.obtain", "error": network.acme_error})
            return
        network.issued.append((self.host.node, domain))
        self._directory(domain).mkdir(parents=True)
        for kind in ("crt", "key", "json"):
            (self._directory(domain) / f"{domain}.{kind}").touch()

    def has_peer(self):
        port = self.ports.get("peers")
        return any(
            host is not self.host
            and host.caddy.ports.get("peers", 0) == port
            and port not in host.blocked_ports
            and host.web_status() == "ok"
            and not host.site.switching_file.exists()
            for host in self.fleet.hosts.values()
        )

    def get(self, path):
        if path == "/raft/proxy/peer":
            return probes.Response(200 if self.has_peer() else 503, b"")
        is_ok = path == "/raft/proxy" or self.host.passes_health_check()
        return probes.Response(200 if is_ok else 503, b"")


class Network:
    """DNS, and the connections between the developer's computer and the hosts."""

    def __init__(self, fleet):
        self.fleet = fleet
        self.records = {}
        self.public_addresses = {f"192.0.2.{number}": f"n{number}" for number in range(1, 6)}
        self.other_servers = set()
        self.issued = []
        self.acme_error = None

    def resolve(self, site, domain):
        return list(self.records.get(domain, []))

    def contact(self, site, address, port, domain=""):
        result = {"error": None, "has_route": True, "identity": ""}
        is_developer = not hasattr(site, "root")
        if is_developer and ":" in address:
            return result | {"error": "Network is unreachable", "has_route": False}
        if address in self.other_servers:
            return result
        host = self.fleet.hosts.get(self.public_addresses.get(address, address.split(".")[0]))
        if host and port in host.open_ports() - host.blocked_ports:
            return result | {"identity": f"shop {host.node}"}
        return result | {"error": "timed out"}

    def bind(self, port):
        is_free = port not in self.fleet.current.open_ports()
        return SimpleNamespace(close=lambda: None) if is_free else None


class Balancer:
    """The slowest load balancer that the settings allow.

    It fails the test if it could send a request to a machine that cannot serve it.
    """

    def __init__(self, fleet):
        self.fleet = fleet
        self.admitted = set(fleet.hosts)
        self.removals = []
        self._health = dict.fromkeys(fleet.hosts, (True, fleet.now))
        fleet.now += fleet.config.readmit_s
        fleet.on_step = self._check

    def _check(self, kind):
        for host in self.fleet.hosts.values():
            self._update(host)
        assert self.admitted
        for host in map(self.fleet.hosts.get, self.admitted):
            assert host.web_port() or host.caddy.is_listening
            assert host.web_status() in {"ok", "draining"} or host.caddy.has_peer()

    def _update(self, host):
        config = self.fleet.config
        was_healthy, since = self._health[host.node]
        duration_s = self.fleet.now - since
        if was_healthy and duration_s >= config.readmit_s:
            self.admitted.add(host.node)
        if not was_healthy and duration_s >= config.drain_s:
            self.admitted.discard(host.node)
        if host.passes_health_check() != was_healthy:
            self._health[host.node] = (not was_healthy, self.fleet.now)
            if was_healthy:
                self.removals.append(host.node)
