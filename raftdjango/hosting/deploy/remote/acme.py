"""Let the proxy obtain this machine's public certificates, and then open port 443.

A machine without certificates goes through three configurations:

1. It answers on port 80, and requests nothing. The authority may send its challenge to any machine,
   and Caddy waits a minute after a failure, so all machines must be able to pass challenges on.
2. It requests its certificates.
3. It opens port 443. This comes last, because a browser tries another DNS record after a refused
   connection, but not after a TLS error.

Nothing deletes a certificate, because authorities limit how many they issue.
"""

from __future__ import annotations

import json
import re
import time
from typing import TYPE_CHECKING

from . import durable, probes, proxy, proxy_config, releases, services
from .system import StepFailed, progress, quote_output, read_text, try_run

if TYPE_CHECKING:
    from pathlib import Path

    from .services import Files
    from .site import Site

POLL_INTERVAL_S = 1
RATE_LIMITED = "urn:ietf:params:acme:error:rateLimited"


def missing_certificates(site: Site, domains: list[str]) -> list[str]:
    """Return the domains for which this machine has no certificate from the site's authority."""
    # Caddy names each authority's directory after its URL, with different punctuation.
    authority = _without_punctuation(site.acme_url.removeprefix("https://"))
    directories = [
        path for path in site.certificates.glob("*") if _without_punctuation(path.name) == authority
    ]
    return [
        domain for domain in domains if not any(_is_complete(path / domain) for path in directories)
    ]


def _without_punctuation(text: str) -> str:
    return re.sub(r"[^a-z0-9]", "", text.lower())


def _is_complete(directory: Path) -> bool:
    return all((directory / f"{directory.name}.{kind}").exists() for kind in ("crt", "key", "json"))


def without_new_domains(site: Site, files: Files) -> Files:
    """Return a release's files, with a proxy that requests no certificate for a new domain."""
    text = files.get(str(site.proxy_file))
    if text is None:
        return files
    domains = _established_domains(site, text)
    restricted = proxy_config.restrict(text, domains, serve_https=bool(domains))
    return files | {str(site.proxy_file): restricted}


def _established_domains(site: Site, text: str) -> list[str]:
    domains = proxy_config.domains(text)
    new_domains = set(missing_certificates(site, domains))
    installed = read_text(site.proxy_file)
    if "https" in proxy_config.ports(installed):
        # After a change of ACME_URL, waiting for the others would close port 443 on all machines.
        new_domains -= set(proxy_config.domains(installed))
    return [domain for domain in domains if domain not in new_domains]


def complete_proxy(site: Site, release_id: str) -> None:
    """Obtain any missing certificates, install the release's whole configuration, and test it."""
    text = releases.files_of(site, release_id)[str(site.proxy_file)]
    domains = proxy_config.domains(text)
    if missing := missing_certificates(site, domains):
        progress(f"Requesting a certificate for {', '.join(missing)}.")
        serve_https = bool(_established_domains(site, text))
        requested_at = time.monotonic()
        # A reload ends the delay that follows the failures of an earlier deploy.
        proxy.mark_outdated(site)
        proxy.configure(site, proxy_config.restrict(text, domains, serve_https=serve_https))
        _wait_for_certificates(site, missing, requested_at)
    if domains:
        durable.sync_file_systems(site.certificates)
    proxy.configure(site, text)
    unit = services.StartedUnit(site.proxy_unit)
    unit.wait(site, "The proxy", lambda: probes.visitor_problem(site))


def _wait_for_certificates(site: Site, domains: list[str], requested_at: float) -> None:
    deadline = requested_at + site.timeout_s
    reason = None
    while missing := missing_certificates(site, domains):
        latest_reason = _last_error(site, requested_at)
        if latest_reason and _is_rate_limit(latest_reason):
            raise StepFailed(
                f"The release is running, but this machine got no certificate for "
                f"{', '.join(missing)}, because the certificate authority reports a rate limit:\n"
                f"{quote_output(latest_reason)}\nDeploy again when the limit has expired. Until "
                "then, point your DNS records only at machines that have a certificate."
            )
        if latest_reason and latest_reason != reason:
            reason = latest_reason
            progress(f"The request failed, and will be repeated:\n{quote_output(reason)}")
        if time.monotonic() > deadline:
            raise StepFailed(
                f"The release is running, but this machine got no certificate for "
                f"{', '.join(missing)} within {site.timeout_s} seconds. Caddy reports:\n"
                f"{quote_output(reason or 'No error so far.')}\nThis machine must be able to reach "
                f"{site.acme_url}, and requests for /.well-known/acme-challenge/ on port 80 must "
                "reach the site, also through a load balancer. Fix the cause, and deploy again."
            )
        time.sleep(POLL_INTERVAL_S)


def _is_rate_limit(reason: str) -> bool:
    # An overloaded Let's Encrypt uses the same type of error, but a retry may then succeed.
    return RATE_LIMITED in reason and "Service busy" not in reason


def _last_error(site: Site, since: float) -> str | None:
    """Return the last reason that Caddy has logged for not getting a certificate."""
    age_ms = int((time.monotonic() - since) * 1000)
    options = ["--quiet", "--output=cat", f"--unit={site.proxy_unit}", f"--since=-{age_ms}ms"]
    for line in reversed(try_run(["journalctl", *options]).stdout.splitlines()):
        if "tls.obtain" in line and (match := re.search(r'"error": ?("(?:[^"\\]|\\.)*")', line)):
            return str(json.loads(match[1]))
    return None
