"""`raftctl alerts`, the service that emails `ADMINS` when the site is unhealthy.

monitor.py   observes the site, sends the emails, and tells the other machines what was reported
recorder.py  runs the checks in `ops/health/checks.py`, and records their results
policy.py    decides when this machine sends an email about a topic
topics.py    observes the cluster and each check for the policy, and stores their reports
mail.py      sends an email without using the database or a task queue
heartbeat.py tells an outside service that the site is still running
idling.py    keeps the database connections between polls, for as long as the raftnode runs
"""
