# Put this file and mysite.env on each of the three machines.
#
# For Celery, add two copies of the service `web` without the health check. Replace gunicorn with
# `celery -A mysite worker` in one copy, and with `celery -A mysite beat` in the other.
#
# Don't run `docker compose down --volumes`, which deletes this machine's data.

x-mysite: &mysite
  image: registry.example.com/mysite:1
  env_file: mysite.env
  environment:
    HOME: /tmp                # gunicorn keeps a socket there
    RAFTDJANGO_DRAIN_DIR: /tmp/drain
  network_mode: host          # the firewall is the same as without containers
  volumes:
    - data:/srv/mysite/data
    # Put these two directories on storage that outlives the machines, or remove them if you use a
    # bucket. Create them first and give them to user 1000, because Docker would give them to root.
    - /mnt/mysite/archive:/archive
    - /mnt/mysite/backup:/backup
  user: "1000:1000"
  read_only: true
  tmpfs: [/tmp]               # large temporary files go to the data volume
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  init: true
  restart: unless-stopped
  stop_grace_period: 60s

services:
  raftnode:
    <<: *mysite
    command: [python, manage.py, raftnode]
    healthcheck:
      test: [CMD-SHELL, "curl -fsSk $$RAFTNODE_URL/raft/v1/health/ready"]
      interval: 30s
      start_period: 1h        # the first start may download a snapshot
  web:
    <<: *mysite
    command:
      - sh
      - -c
      # The loop keeps the site from starting on an empty or outdated database.
      - |
        until python manage.py migrate --check; do
          echo "Waiting for 'migrate --guarded' to succeed."; sleep 5
        done
        exec gunicorn mysite.wsgi --preload --workers=4 --bind=0.0.0.0:8000 --timeout=60
    healthcheck:
      test: [CMD-SHELL, "curl -fsS http://localhost:8000/raft/health"]
      interval: 30s
    depends_on: [raftnode]    # not on its health, so that the site starts in an outage too
  alerts:
    <<: *mysite
    command: [python, manage.py, raftctl, alerts]
  backups:
    <<: *mysite
    command: [python, manage.py, raftctl, autobackup, --schedule]

volumes:
  data:
