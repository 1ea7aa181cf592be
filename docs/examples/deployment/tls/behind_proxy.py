"""Also add these lines if a reverse proxy on each machine terminates TLS for the raftnode.

That proxy is separate from the site's proxy, and must connect to the raftnode over loopback.
"""

RAFTDJANGO |= {
    "CERT_FILE": "",
    "KEY_FILE": "",
    "LISTEN": "127.0.0.1:7101",
}
