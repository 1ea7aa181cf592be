"""Compose the emails about the proxies and their certificates."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.conf import get_settings
from raftdjango.hosting.deploy.config import read_deploy_setting
from raftdjango.manual import help_command
from raftdjango.ops.alerts.messages import Email
from raftdjango.ops.alerts.proxy_probes import State

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from raftdjango.ops.alerts.proxy_probes import Finding

SUBJECTS = {
    State.OK: "The proxy has recovered on {nodes}",
    State.RENEWAL_OVERDUE: "A certificate is not being renewed on {nodes}",
    State.INVALID_CERTIFICATE: "A certificate is missing or invalid on {nodes}",
    State.UNREACHABLE: "The proxy is not responding on {nodes}",
}
IMPACTS = {
    State.OK: "The problem that was reported for the proxy or its certificates is resolved.",
    State.RENEWAL_OVERDUE: "HTTPS still works, but it will fail when the certificate expires.",
    State.INVALID_CERTIFICATE: "Visitors who reach an affected machine get a security error.",
    State.UNREACHABLE: "Visitors may be unable to connect to an affected machine.",
}
CERTIFICATE_ADVICE = (
    "Next step: To see why no certificate was issued, run 'sudo journalctl -u {unit}' on the "
    "affected machine. Check that the domain's DNS records list only the site's working machines, "
    "and that port 80 is open to the internet and between the machines. Then run "
    "'sudo systemctl restart {unit}' to request the certificate again immediately.\n"
    f"Documentation: {help_command('an-https-certificate-is-invalid-or-overdue')}"
)
PROXY_ADVICE = (
    "Next step: Run 'sudo systemctl restart {unit}' on the affected machine. If the proxy does not "
    "start, run 'sudo journalctl -u {unit}' to see the reason. If the proxy is running, check that "
    "no firewall blocks the port between the machines.\n"
    f"Documentation: {help_command('the-proxy-is-not-responding')}"
)


def compose_proxy_email(state: State, findings_by_node: Mapping[str, Sequence[Finding]]) -> Email:
    """Compose one email about several machines whose proxies are in the same state."""
    paragraphs = [IMPACTS[state]]
    for findings in findings_by_node.values():
        paragraphs.extend(f"Problem: {finding.text}" for finding in findings)
    if state is not State.OK:
        advice = PROXY_ADVICE if state is State.UNREACHABLE else CERTIFICATE_ADVICE
        name = read_deploy_setting().get("NAME", "NAME")
        paragraphs.append(advice.format(unit=f"{name}-proxy"))
    paragraphs.append(f"This is the view from machine {get_settings().node_id}.")
    subject = SUBJECTS[state].format(nodes=", ".join(findings_by_node))
    return Email(subject, "\n\n".join(paragraphs) + "\n")
