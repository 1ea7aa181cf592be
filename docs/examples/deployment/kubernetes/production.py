"""mysite/production.py, for the pods of mysite.yaml. Each pod's name is its node id."""

from raftdjango.settings import configure_production

from .settings import *

configure_production(
    globals(),
    name="mysite",
    domain="www.example.com",
    # WhiteNoise serves the static files, because the containers have no proxy.
    proxy=False,
    machines={f"mysite-{n}": f"http://mysite-{n}.mysite-raft" for n in range(3)},
    alerts="ops@example.com",
    mail="smtp://mail.example.com:587",
    # To use a bucket, pass "s3://BUCKET", and delete the line that sets ARCHIVE and BACKUPS.
    backups=None,
)
RAFTDJANGO |= {"ARCHIVE": "/archive", "BACKUPS": "/backup"}
RAFTDJANGO["LISTEN"] = "0.0.0.0:7001"
