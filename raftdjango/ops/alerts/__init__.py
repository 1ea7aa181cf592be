"""`raftctl alerts`, the service that emails `ADMINS` when the site is unhealthy.

monitor.py         observes the site, and shares what was reported with the other machines
policy.py          decides when this machine sends an email about the cluster or its backups
messages.py        composes those emails
proxy_watch.py     tracks the state of each machine's proxy
proxy_probes.py    connects to a proxy and inspects its certificates
proxy_policy.py    decides which machine reports a change of a proxy
proxy_messages.py  composes the emails about proxies
service_watch.py   tracks the problems of the web server, Celery and jobs, and composes their emails
mail.py            sends an email without using the database or a task queue
"""
