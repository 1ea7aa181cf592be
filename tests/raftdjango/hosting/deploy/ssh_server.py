"""An SSH server in this process, which runs commands locally and can be its own jump host."""

import os
import socket
import subprocess
import sys
import threading
from contextlib import suppress

import paramiko

from tests.support.needs import find

REMOTE_PYTHON = sys.executable if hasattr(os, "memfd_create") else "/usr/bin/python3"
"""A deploy needs `os.memfd_create()` on the machines, but conda's Python is built without it."""


def configure_client(tmp_path, monkeypatch):
    """Give `ssh` a configuration of its own, and return its directory, which is on `PATH`."""
    directory = tmp_path / ".ssh"
    directory.mkdir()
    (directory / "config").write_text(
        f"BatchMode yes\nIdentityAgent none\nIdentityFile {directory}/key\n"
        f"UserKnownHostsFile {directory}/known_hosts\nInclude {directory}/*.conf\n"
    )
    (directory / "config").chmod(0o600)
    # ssh ignores HOME when it looks for its default configuration.
    wrapper = directory / "ssh"
    wrapper.write_text(f'#!/bin/sh\nexec {find("ssh")} -F {directory}/config "$@"\n')
    wrapper.chmod(0o700)
    monkeypatch.setenv("PATH", str(directory), prepend=os.pathsep)
    monkeypatch.setenv("HOME", str(tmp_path))
    return directory


class Server:
    def __init__(self, user_key):
        self.user_key = user_key
        self.host_key = paramiko.ECDSAKey.generate()
        self.forced_command = None
        self.greeting = b"A login script prints this without a newline."
        self.environment = None
        self.commands = []
        self.processes = []
        self._transports = []
        self._threads = []
        self._listener = socket.create_server(("127.0.0.1", 0))
        self._listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.port = self._listener.getsockname()[1]
        self._acceptor = self.spawn(self._accept)

    def close(self):
        self._listener.shutdown(socket.SHUT_RDWR)
        self._acceptor.join()
        self._listener.close()
        self.disconnect()
        for thread in self._threads:
            thread.join()

    def disconnect(self):
        for transport in self._transports:
            transport.close()

    def spawn(self, function, *args):
        thread = threading.Thread(target=function, args=args, daemon=True)
        thread.start()
        self._threads.append(thread)
        return thread

    def _accept(self):
        with suppress(OSError):
            while True:
                self._serve(self._listener.accept()[0])

    def _serve(self, connection):
        transport = paramiko.Transport(connection)
        self._transports.append(transport)
        transport.add_server_key(self.host_key)
        transport.start_server(threading.Event(), _Session(self, transport))

    def serve_jump(self, transport):
        tunnel = transport.accept()
        # The tunnel ends with its transport. Closing it on a broken transport would raise.
        tunnel.close = lambda: None
        self._serve(tunnel)

    def execute(self, channel, command):
        self.commands.append(command)
        command = ["sh", "-c", self.forced_command or command]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        with subprocess.Popen(command, bufsize=0, env=self.environment, **pipes) as process:
            self.processes.append(process)
            self.spawn(self._forward_input, channel, process)
            with suppress(OSError, EOFError):
                channel.sendall(self.greeting)
                while data := process.stdout.read(65536):
                    channel.sendall(data)
                channel.send_exit_status(process.wait())
                channel.close()

    def _forward_input(self, channel, process):
        with suppress(OSError, EOFError, ValueError), process.stdin:
            while data := channel.recv(4096):
                process.stdin.write(data)


class _Session(paramiko.ServerInterface):
    def __init__(self, server, transport):
        self._server = server
        self._transport = transport

    def get_allowed_auths(self, username):
        return "publickey"

    def check_auth_publickey(self, username, key):
        is_valid = username == "admin" and key == self._server.user_key
        return paramiko.AUTH_SUCCESSFUL if is_valid else paramiko.AUTH_FAILED

    def check_channel_request(self, kind, chanid):
        return paramiko.OPEN_SUCCEEDED

    def check_channel_direct_tcpip_request(self, chanid, origin, destination):
        self._server.spawn(self._server.serve_jump, self._transport)
        return paramiko.OPEN_SUCCEEDED

    def check_channel_exec_request(self, channel, command):
        self._server.spawn(self._server.execute, channel, command.decode())
        return True
