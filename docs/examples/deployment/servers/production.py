"""mysite/production.py, which all machines share."""

from raftdjango.settings import configure_production

from .settings import *

configure_production(
    globals(),
    name="mysite",
    domain="www.example.com",
    # The address from which your load balancer connects. Omit it if you use DNS records instead.
    balancer="10.0.0.9",
    machines={"n1": "10.0.0.1", "n2": "10.0.0.2", "n3": "10.0.0.3"},
    alerts="ops@example.com",
    mail="smtp://mail.example.com:587",
    # To use a bucket, pass "s3://BUCKET", and delete the line that sets ARCHIVE and BACKUPS.
    backups=None,
)
RAFTDJANGO |= {"ARCHIVE": "/archive", "BACKUPS": "/backup"}
