"""mysite/production.py, for the containers of compose.yaml."""

from raftdjango.settings import configure_production

from .settings import *

configure_production(
    globals(),
    name="mysite",
    domain="www.example.com",
    # WhiteNoise serves the static files, because the containers have no proxy.
    proxy=False,
    machines={"n1": "http://10.0.0.1", "n2": "http://10.0.0.2", "n3": "http://10.0.0.3"},
    alerts="ops@example.com",
    mail="smtp://mail.example.com:587",
    # To use a bucket, pass "s3://BUCKET", and delete the line that sets ARCHIVE and BACKUPS.
    backups=None,
)
RAFTDJANGO |= {"ARCHIVE": "/archive", "BACKUPS": "/backup"}
