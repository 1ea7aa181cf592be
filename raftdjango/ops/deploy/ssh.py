"""Open an SSH connection as `ssh` would: with the user's configuration, keys and known hosts."""

from __future__ import annotations

import logging
import shlex
from pathlib import Path
from typing import TYPE_CHECKING

import paramiko
from fabric import Connection
from paramiko.hostkeys import HostKeyEntry, InvalidHostKey

from raftdjango.fileio import durable, unsynced
from raftdjango.ops.errors import OperationAborted

if TYPE_CHECKING:
    from collections.abc import Callable

CONNECT_TIMEOUT_S = 20


def connect(destination: str, confirm: Callable[[str], None]) -> Connection:
    """Log in to `[user@]host[:port]`. `confirm` is asked before an unknown host is trusted."""
    # paramiko logs a traceback for each failure, which this function reports in its own words.
    logging.getLogger("paramiko").setLevel(logging.CRITICAL)
    try:
        connection = Connection(destination, connect_timeout=CONNECT_TIMEOUT_S)
        _verify_host_keys(connection, confirm)
        connection.open()
    except paramiko.BadHostKeyException as error:
        raise OperationAborted(
            f"The SSH host key of {error.hostname} has changed. If you have replaced or "
            "reinstalled this machine, forget its old key and deploy again. Otherwise, someone may "
            "be intercepting the connection. To forget the key, run: ssh-keygen -R "
            f"{shlex.quote(_known_hosts_name(error.hostname, connection))}"
        ) from None
    except paramiko.AuthenticationException:
        raise OperationAborted(
            f"SSH rejected the login as {connection.user}. Make sure that you can log in with a "
            "key, without a password. If your key has a passphrase, load it with 'ssh-add'. To "
            "log in as another user, set DEPLOY['SSH_USER']."
        ) from None
    except (paramiko.SSHException, OSError, EOFError, ValueError) as error:
        raise OperationAborted(
            f"The SSH connection to {destination} failed: {str(error).rstrip('.')}. Check that the "
            "machine is running and that you can log in with 'ssh'. If you reach it at a "
            "different address, set DEPLOY['SSH']. To leave it out, use --skip."
        ) from None
    return connection


def _known_hosts_name(host: str, connection: Connection) -> str:
    return host if connection.port == 22 else f"[{host}]:{connection.port}"


def _known_hosts_path() -> Path:
    return Path.home() / ".ssh" / "known_hosts"


def _verify_host_keys(connection: object, confirm: Callable[[str], None]) -> None:
    """Override Fabric's default, which is to trust any host. This includes `ProxyJump` hosts."""
    while isinstance(connection, Connection):
        _load_known_hosts(connection.client.get_host_keys())
        connection.client.set_missing_host_key_policy(_AskAndRemember(confirm))
        connection = connection.gateway


def _load_known_hosts(host_keys: paramiko.HostKeys) -> None:
    # `HostKeys.load()` fails for the whole file if it has a line such as `@cert-authority`.
    path = _known_hosts_path()
    lines = path.read_text(errors="replace").splitlines() if path.exists() else []
    for line in lines:
        if line.startswith(("#", "@")):
            continue
        try:
            entry = HostKeyEntry.from_line(line.strip())
        except (InvalidHostKey, paramiko.SSHException, ValueError):
            continue
        if entry is not None:
            for name in entry.hostnames:
                host_keys.add(name, entry.key.get_name(), entry.key)


class _AskAndRemember(paramiko.MissingHostKeyPolicy):
    """Asks whether to trust an unknown host, and adds its key to `known_hosts`."""

    def __init__(self, confirm: Callable[[str], None]) -> None:
        self._confirm = confirm

    def missing_host_key(
        self, client: paramiko.SSHClient, hostname: str, key: paramiko.PKey
    ) -> None:
        self._confirm(
            f"The host {hostname} is not known yet. The fingerprint of its SSH key is "
            f"{key.fingerprint}. Trust it?"
        )
        path = _known_hosts_path()
        durable.make_directory(path.parent)
        ends_with_newline = not path.exists() or path.read_bytes()[-1:] in {b"", b"\n"}
        with unsynced.open_file(path, "ab") as file:
            file.write(b"" if ends_with_newline else b"\n")
            file.write(f"{hostname} {key.get_name()} {key.get_base64()}\n".encode())
            durable.sync_stream(file)
        durable.sync_directory(path.parent)
