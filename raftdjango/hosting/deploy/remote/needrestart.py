"""Keep needrestart from interrupting the site's background work.

After a library has been updated, Ubuntu's needrestart restarts every service that uses it. That
would kill a job, which is never repeated, or a backup, a cutover or a long task. The web server and
the raftnode stop gracefully and face the network, so they still get security updates at once.
"""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

from . import durable
from .system import read_text

if TYPE_CHECKING:
    from .site import Site

CONFIG_DIRECTORY = Path("/etc/needrestart/conf.d")
SERVICES = "job-.+|backup|backup-retry|cutover|manage|celery|process-.+"


def exempt_background_work(site: Site) -> None:
    """Write the site's configuration file, even if needrestart is not installed yet."""
    # The file is Perl. It adds a key, because an assignment would discard the default exemptions.
    text = (
        f"# raftdjango manages this file for the site {site.name}.\n"
        rf"$nrconf{{override_rc}}{{qr(^{site.name}-({SERVICES})\.service\z)}} = 0;"
        "\n"
    )
    path = CONFIG_DIRECTORY / f"raftdjango-{site.name}.conf"
    if read_text(path) != text:
        durable.write_text(path, text)
