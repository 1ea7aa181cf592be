"""Render the proxy's unit and configuration, and the units that hold the web server's socket."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING

from raftdjango.hosting.proxy.servers import caddy_config

if TYPE_CHECKING:
    from raftdjango.hosting.proxy.options import Proxy

CONFIG_SUFFIX = ".proxy.json"
SOCKET_TEMPLATE = """\
[Unit]
Description=Socket of the web server for {name}

[Socket]
# Requests wait in this socket while the web server restarts.
ListenStream={socket}
SocketUser={user}
SocketMode=0600
Service={name}-web-queue.service
"""
QUEUE_TEMPLATE = """\
[Unit]
Description=Request queue for {name}
# A socket must start some service when a request arrives. It starts this empty service, so that a
# web server that you have stopped stays stopped.
BindsTo={name}-web.socket
# Stop after the web server. During a shutdown, systemd closes the new connections to the socket
# as soon as this service has stopped, even if the web server is still draining.
Before={name}-web.service

[Service]
Type=oneshot
RemainAfterExit=yes
User={user}
ExecStart=/bin/true
"""
PROXY_TEMPLATE = """\
[Unit]
Description=Proxy for {name}
Wants=network-online.target {name}-web.socket
After=network-online.target {name}-web.socket
StartLimitIntervalSec=0

[Service]
Type=notify
User={user}
ExecStart=/usr/bin/caddy run --config {config}
# A reload replaces Caddy's listening sockets. Without this setting, Linux would reset the
# connections that are waiting in the old sockets.
ExecReload=-+/bin/sh -c "echo 1 > /proc/sys/net/ipv4/tcp_migrate_req"
ExecReload=/usr/bin/caddy reload --force --config {config}
SyslogIdentifier={name}-proxy
Restart=always
RestartSec=1
# Caddy waits for running requests when it stops, but a stream may never end.
TimeoutStopSec=30
LimitNOFILE=262144

# The runtime directory has Caddy's admin socket, and the state directory has the certificates.
RuntimeDirectory={name}-proxy
RuntimeDirectoryMode=0700
StateDirectory={name}-proxy
StateDirectoryMode=0700
Environment=XDG_DATA_HOME=%S/{name}-proxy XDG_CONFIG_HOME=%S/{name}-proxy

NoNewPrivileges=yes
AmbientCapabilities=CAP_NET_BIND_SERVICE
CapabilityBoundingSet=CAP_NET_BIND_SERVICE
PrivateDevices=yes
ProtectSystem=strict

[Install]
WantedBy=multi-user.target
"""
WEB_DEPENDENCIES = """
Requires={name}-web.socket
# Stop before the proxy, which must keep passing requests on while the web server drains.
After={name}-web.socket {name}-proxy.service"""
WEB_DIRECTIVES = """
Sockets={name}-web.socket
LimitNOFILE=65536
# Each connection has a thread, and the default limit is low on a machine with little memory.
TasksMax=infinity
"""


def render_proxy_files(proxy: Proxy, user: str) -> dict[str, str]:
    """Return the units, and each node's configuration, by file name."""
    name = proxy.name
    templates = {
        f"{name}-web.socket": SOCKET_TEMPLATE,
        f"{name}-web-queue.service": QUEUE_TEMPLATE,
        f"{name}-proxy.service": PROXY_TEMPLATE,
    }
    values = {
        "name": name,
        "user": user,
        "socket": proxy.web_socket,
        "config": proxy.proxy_file,
    }
    files = {file: template.format(**values) for file, template in templates.items()}
    for node in proxy.hosts:
        files[f"{node}{CONFIG_SUFFIX}"] = json.dumps(caddy_config(proxy, node), indent=2) + "\n"
    return files
