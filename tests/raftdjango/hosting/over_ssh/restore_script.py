"""A script that stands in for `raftctl restore --request` on the machines."""

import json

from raftdjango.formats.wire.relay import MESSAGE_PREFIX, QUESTION_PREFIX
from raftdjango.ops.restore.pauses import COMMITTING_EVENT, CONFIRMED_EVENT

PAUSED = ["kill celery", "stop celery", "stop web"]
FITS = json.dumps({"misfit": None})
CLOSED = {"deploy", "maintenance"}
RESUMED = [*PAUSED, "stop web", "start web", "start celery", "start web", "start celery"]
AFTER = {"restored": RESUMED, "unchanged": RESUMED[:-2], "incomplete": PAUSED}


def install(hosts, outcome="restored", warning=None, first_line=""):
    lines = [
        first_line,
        f"[ $2 = await-restore ] && echo '{FITS}' && echo {outcome} && exit",
        'echo "$@"',
        'flock -n "$MACHINE/run/shop.deploy.lock" echo unlocked',
    ]
    for call in (
        ["confirm", "Replace?"],
        ["notify", CONFIRMED_EVENT, None],
        ["notify", COMMITTING_EVENT, {"default": 1}],
    ):
        lines.append(f"echo '{QUESTION_PREFIX}{json.dumps(call)}'; read -r reply")
        lines.append('case $reply in *answer*) ;; *) echo "CommandError: $reply" >&2; exit 1; esac')
    lines.append('cd "$MACHINE/.."; grep -l "stop shop-web" */systemctl; ls */run/*.holding')
    report = json.dumps(["report", {"release_warning": warning}])
    lines.append(f"[ {outcome} = restored ] && echo '{MESSAGE_PREFIX}{report}'")
    for host in hosts:
        host.on_manage("\n".join(lines))
