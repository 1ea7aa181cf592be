from raftdjango.settings import configure_production

from .settings import *

configure_production(
    globals(),
    name="mysite",
    domain="mysite.test",
    machines={"n1": "10.0.0.1", "n2": "10.0.0.2", "n3": "10.0.0.3"},
    backups="/mnt/nas",
    alerts="ops@mysite.test",
    mail="smtp://mail.mysite.test:25",
    ssh_user="admin",
    balancer=["10.0.0.100"],
)
RAFTDJANGO["ALERT_AFTER_S"] = 30
RAFTDJANGO["DEPLOY"]["CADDY"] = "system"
RAFTDJANGO["DEPLOY"]["DRAIN_S"] = 5
RAFTDJANGO["DEPLOY"]["READMIT_S"] = 5
RAFTDJANGO["DEPLOY"]["WORKERS"] = 2
# Three machines that share a busy processor need more time than real machines.
RAFTDJANGO["DEPLOY"]["FINISH_S"] = 30
RAFTDJANGO["DEPLOY"]["HOLD_S"] = 70
STORAGES["staticfiles"] = {
    "BACKEND": "django.contrib.staticfiles.storage.ManifestStaticFilesStorage"
}
