"""How messages spell the commands that they recommend, so that the commands work on this machine.

A machine that `raftctl deploy` has set up has `NAME-manage` instead of a usable `manage.py`. The
spelling goes into a message's template. Finished messages are never rewritten, because they may
quote the user's data. Don't use this module for a text that nodes compare, such as an apply result.
"""

from __future__ import annotations

import os
import re
import shlex
import shutil

from django.utils import translation
from django.utils.functional import lazy

SERVICE_VARIABLE = "RAFTDJANGO_SERVICE"
"""The environment variable that names the raftnode's systemd service, for use in messages."""
SITE_OPTION_VARIABLE = "RAFTDJANGO_SITE_OPTION"
"""Set by the console script to the option that selects its site, which is "" for production."""
LOCAL_VARIABLE = "RAFTDJANGO_LOCAL"
"""Makes the console script act on this machine's node. Our Dockerfile sets it."""
STORING_SUBCOMMANDS = frozenset({"alerts", "autobackup"})
"""The subcommands whose messages are stored or emailed, and therefore have other readers."""
STAGING_WORDS = frozenset({"staging", "stage", "preprod", "preview", "qa", "uat"})
PRODUCTION_WORDS = frozenset({"production", "prod"})
PLAIN_MANAGE = "manage.py"
PLAIN_START = "manage.py raftnode"
CONTAINER_MANAGE = "raftdjango manage"
CONTAINER_START = "raftdjango run"


def find_commands() -> tuple[str, str]:
    """Return the program that runs management commands, and the command that starts a raftnode."""
    service = os.environ.get(SERVICE_VARIABLE, "")
    match = re.fullmatch(r"([a-z0-9_-]+)-raftnode", service)
    # cron's PATH omits the script's directory.
    path = os.pathsep.join([*os.get_exec_path(), "/usr/local/bin"])
    # A site that was set up by hand has the service, but not the script.
    if match is None or not shutil.which(f"{match[1]}-manage", path=path):
        is_container = bool(os.environ.get(LOCAL_VARIABLE))
        return (CONTAINER_MANAGE, CONTAINER_START) if is_container else (PLAIN_MANAGE, PLAIN_START)
    sudo = "sudo " if shutil.which("sudo") else ""
    return f"{sudo}{match[1]}-manage", f"{sudo}systemctl start {service}"


MANAGE, START_RAFTNODE = find_commands()
SET_ASIDE_ALL = f"{MANAGE} raftctl set-aside --all"


def is_for_console_script() -> bool:
    """Return whether this process works for a `raftdjango` command on the developer's computer."""
    return SITE_OPTION_VARIABLE in os.environ


def site_option() -> str:
    """Return the option with which the console script selects the site of this process."""
    module = os.environ.get("DJANGO_SETTINGS_MODULE") or "SITE"
    default = "" if MANAGE == CONTAINER_MANAGE else f"--site {shlex.quote(module)}"
    return os.environ.get(SITE_OPTION_VARIABLE, default)


def is_production() -> bool:
    """Return whether the operator has selected production, as opposed to a site like staging."""
    words = set(re.findall(r"[a-z]+", site_option().rpartition(".")[2].lower()))
    if words & STAGING_WORDS:
        return False
    # `manage.py` has no default site, so only the name of the settings module tells.
    return not words or not is_for_console_script() or bool(words & PRODUCTION_WORDS)


def site_command(arguments: str) -> str:
    """Return the command line that acts on this site from the developer's computer.

    Without the site's option, the advice of a staging site would be carried out in production.
    """
    name, _, rest = arguments.partition(" ")
    return " ".join(filter(None, ["raftdjango", name, site_option(), rest]))


def site_or_raftctl_command(name: str) -> str:
    """Return a command of the console script, or of `raftctl` on a site that was set up by hand."""
    return f"{MANAGE} raftctl {name}" if MANAGE == PLAIN_MANAGE else site_command(name)


def is_deployed_machine() -> bool:
    """Return whether a deploy has set up this machine, and so manages the cluster's members."""
    return MANAGE not in {PLAIN_MANAGE, CONTAINER_MANAGE}


def stop_services_advice() -> str:
    """Return instructions for repeating a command while nothing uses this machine's databases."""
    service = os.environ.get(SERVICE_VARIABLE, "")
    if MANAGE == CONTAINER_MANAGE:
        return "Start the container with RAFTDJANGO_IDLE=1, and run this command in it again."
    if not service.endswith("-raftnode"):
        return "Stop the raftnode and the application processes, and run this command again."
    systemctl = "sudo systemctl" if shutil.which("sudo") else "systemctl"
    return (
        "Stop the site's services on this machine, and run this command again.\n"
        f"To stop them: {systemctl} stop '{service.removesuffix('raftnode')}*'\n"
        f"To start them afterward: {systemctl} start multi-user.target timers.target"
    )


def quoted_start_command() -> str:
    """Return `START_RAFTNODE` in quotes, or name the service of a site that was set up by hand."""
    service = os.environ.get(SERVICE_VARIABLE)
    if service and START_RAFTNODE == PLAIN_START:
        return f"'systemctl start {service}' (the service runs '{PLAIN_START}')"
    return f"'{START_RAFTNODE}'"


def gettext(template: str) -> str:
    """Translate a template, which cannot be an f-string, and adapt the commands in it."""
    text = re.sub(r"manage\.py raftnode(?! --)", START_RAFTNODE, translation.gettext(template))
    return text.replace(PLAIN_MANAGE, MANAGE)


gettext_lazy = lazy(gettext, str)
