"""The imports that forked processes inherit.

These modules must not read settings on import, because each process has its own settings.
"""

# ruff: noqa: F401

from __future__ import annotations

import gc
import os

os.environ.pop("DJANGO_SETTINGS_MODULE", None)

import celery.apps.beat
import celery.apps.worker
import celery.bin.celery
import celery.concurrency.prefork
import django.contrib.admin
import django.contrib.messages.middleware
import django.contrib.sessions.backends.db
import django.core.management.commands.migrate
import django.test
import docutils.core
import docutils.parsers.rst.states
import docutils.writers.html4css1
import kombu.transport.redis
import uvloop

import raftdjango.backends.sqlite3.base
import raftdjango.management.commands.raftnode
import raftdjango.middleware
import raftdjango.node.member
import raftdjango.node.replica.node

gc.freeze()  # Otherwise the garbage collector of each forked process would scan all of this.
