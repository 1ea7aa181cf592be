"""Add these lines to your production settings to give the raftnodes your own certificates."""

import os

NODE_ID = os.environ.get("RAFTDJANGO_NODE_ID", "n1")
RAFTDJANGO |= {
    "NODES": {
        "n1": "https://10.0.0.1:7001",
        "n2": "https://10.0.0.2:7001",
        "n3": "https://10.0.0.3:7001",
    },
    "CA_FILE": "/etc/mysite/tls/ca.crt",
    "CERT_FILE": f"/etc/mysite/tls/{NODE_ID}.crt",
    "KEY_FILE": f"/etc/mysite/tls/{NODE_ID}.key",
}
