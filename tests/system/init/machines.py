"""Three machines on the loopback interface that run the production settings from `init`."""

from __future__ import annotations

import secrets
from contextlib import ExitStack, closing
from pathlib import Path

import requests

from tests.support.harness import Server, free_ports
from tests.support.waiting import TIMEOUT_S, wait_until
from tests.system.init.checkout import Checkout

NAMES = ("n1", "n2", "n3")


class Machines(ExitStack):
    def __init__(self, checkout: Checkout) -> None:
        super().__init__()
        self._checkout = checkout
        self._directory = checkout.root.parent
        self._raft_ports = dict(zip(NAMES, free_ports(3), strict=True))
        self._web_ports = dict(zip(NAMES, free_ports(3), strict=True))
        self._variables = {
            "SECRET_KEY": secrets.token_urlsafe(50),
            "RAFTDJANGO_SECRET": secrets.token_urlsafe(32),
        }
        self._browser = self.enter_context(requests.Session())
        self._browser.trust_env = False
        self._cookies: dict[str, str] = {}

    @property
    def options(self) -> list[str]:
        """The production options for `init`."""
        urls = [f"http://127.0.0.1:{port}" for port in self._raft_ports.values()]
        backups = self._directory / "backups"
        site = ["--domain=127.0.0.1", "--balancer=127.0.0.1"]
        return [*site, f"--backups={backups}", "--alerts=none", "--machines", *urls]

    def start(self, module: str, **variables: str) -> None:
        """Start a cluster with the data of the development site, and a web server on each node."""
        self._variables |= {"DJANGO_SETTINGS_MODULE": module, **variables}
        self._separate_data_directories(module)
        nodes = [
            self.launch(name, "manage.py", "raftnode", port=port)
            for name, port in self._raft_ports.items()
        ]
        export = str(self._directory / "export")
        Path(export).mkdir()
        self._checkout.manage("raftctl", "backup", "--all", export)
        self.manage("n1", "collectstatic", "--no-input")
        for node in nodes:
            node.wait()
        self.manage("n1", "raftctl", "restore", export, "--all", "--yes", "--run-tasks")
        gunicorn = ["-m", "gunicorn", "--no-control-socket", f"{module.partition('.')[0]}.wsgi"]
        servers = [
            self.launch(name, *gunicorn, "--timeout=0", f"--bind=127.0.0.1:{port}", port=port)
            for name, port in self._web_ports.items()
        ]
        for name, server in zip(NAMES, servers, strict=True):
            server.wait()
            wait_until(lambda name=name: self.request(name, "/raft/health").ok, f"{name}'s health")

    def _separate_data_directories(self, module: str) -> None:
        # Real machines all use the same path in /srv.
        path = self._checkout.root / f"{module.replace('.', '/')}.py"
        call = "configure_production(globals(),"
        replacement = f'import os\n{call} data_dir=os.environ["MACHINE_DIRECTORY"],'
        assert call in path.read_text()
        path.write_text(path.read_text().replace(call, replacement))
        for name in (*NAMES, "backups/archive"):
            (self._directory / name).mkdir(parents=True)

    def variables(self, name: str) -> dict[str, str]:
        own = {"RAFTDJANGO_NODE_ID": name, "MACHINE_DIRECTORY": str(self._directory / name)}
        return self._variables | own

    def manage(self, name: str, *arguments: str) -> str:
        return self._checkout.manage(*arguments, **self.variables(name))

    def launch(self, name: str, *arguments: str, port: int = 0) -> Server:
        server = Server(
            [self._checkout.python, *arguments],
            port=port,
            log=self._directory / f"{name}.log",
            environment=self._checkout.environment | self.variables(name),
            cwd=self._checkout.root,
        )
        self.enter_context(closing(server)).launch()
        return server

    def request(self, name: str, path: str, form: dict | None = None) -> requests.Response:
        """Send one visitor's request as a load balancer would after terminating TLS."""
        host = f"127.0.0.1:{self._web_ports[name]}"
        response = self._browser.request(
            "GET" if form is None else "POST",
            f"http://{host}{path}",
            data=form,
            headers={
                "X-Forwarded-Proto": "https",
                "Origin": f"https://{host}",
                "X-CSRFToken": self._cookies.get("csrftoken", ""),
            },
            cookies=self._cookies,
            allow_redirects=False,
            timeout=TIMEOUT_S,
        )
        self._cookies |= response.cookies.get_dict()
        return response

    def log_in(self, path: str, **form: str) -> None:
        # n1 is the only machine that is known to have applied the restore.
        assert self.request("n1", path).status_code == 200
        response = self.request("n1", path, form)
        assert response.status_code == 302, response.text

    def assert_served_by_all(self, path: str, content: bytes) -> None:
        for name in NAMES:
            response = self.request(name, path)
            assert response.status_code == 200, (self._directory / f"{name}.log").read_text()
            assert content in response.content
