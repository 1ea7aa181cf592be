"""Also add these lines if a reverse proxy on each machine terminates TLS for the raftnode.

That proxy is separate from the site's proxy, which cannot pass visitors to other machines without
CERT_FILE.
"""

RAFTDJANGO |= {
    "CERT_FILE": "",
    "KEY_FILE": "",
    "LISTEN": "127.0.0.1:7101",
}
