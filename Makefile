# `make demo` and `make test` need only python3 and make. ARGS=... passes options to most targets.
PYTHON ?= python3
VENV ?= .venv
SEEDS ?= 10000
SEED ?= 1
PY := $(VENV)/bin/python
DEV := $(VENV)/.dev
LOWEST := .venv-lowest
OLD_SQLITE := .cache/sqlite-3.34
EVERY_KIND_OF_WRITE := \
	tests/system/cluster/test_everyday.py::test_every_kind_of_write_on_every_node_shows_on_the_others
USE_SQLITE_FEATURES := backends events testing transaction test_exceptions.py test_locks.py \
	storage/test_backend.py management/test_migration_lease.py \
	$(addprefix ops/restore/test_,as_of.py rehearsal.py undo.py) \
	$(addprefix management/commands/test_,dumpdata.py migrate.py migrate_entries.py) \
	$(addprefix applier/test_,change_recorder.py change_where.py digests.py foreign_keys.py operations.py)
# PORT counts on the command line only, since many environments have one that means something else.
PORT_OPTION = $(if $(filter command,$(origin PORT)),--base-port $(PORT))

# The tests start hundreds of interpreters, and each would compile all sources anew.
unexport PYTHONDONTWRITEBYTECODE
# Each environment imports only a small part of what it installs.
export PIP_COMPILE = 0

# The named targets are commands, even where a folder has the same name.
.PHONY: $(shell sed -n 's/^\([a-z-]*\):.*/\1/p' Makefile)

# `make help` lists the targets whose description follows ##, and `make help-all` adds those with ###.
help: ## Show this list
	@awk -F ':.* ## ' '/^[a-z-]+:.* ## / {printf "  make %-12s %s\n", $$1, $$2}' Makefile
help-all: ## Also show the single suites, the simulators and the maintainers' tools
	@awk -F ':.* ###? ' '/^[a-z-]+:.* ###? / {printf "  make %-17s %s\n", $$1, $$2}' Makefile

# Each of these files records that the extra of its name is installed.
$(VENV)/.demo $(VENV)/.dev $(VENV)/.dist $(VENV)/.docs: $(VENV)/.%: pyproject.toml
	@echo "Installing raftdjango[$*] into $(VENV) ..."
	@test -x $(PY) || $(PYTHON) -m venv $(VENV)
	@$(PY) -m pip install --quiet --disable-pip-version-check --upgrade pip
	@$(PY) -m pip install --quiet --disable-pip-version-check --editable '.[$*]'
	@touch $@

$(LOWEST)/.lowest: pyproject.toml tests/support/lowest.py
	@echo "Installing the lowest versions that pyproject.toml allows into $(LOWEST) ..."
	@$(PYTHON) -m venv --clear $(LOWEST)
	@$(PYTHON) -P tests/support/lowest.py > $(LOWEST)/versions.txt
	@$(LOWEST)/bin/python -m pip install --quiet --disable-pip-version-check \
		--requirement $(LOWEST)/versions.txt \
		eventlet gevent hypothesis pytest pytest-django pytest-timeout pytest-xdist pyyaml redis
	@$(LOWEST)/bin/python -m pip install --quiet --disable-pip-version-check --no-deps --editable .
	@touch $@

$(OLD_SQLITE):
	micromamba create -y -q -p $(abspath $@) -c conda-forge --no-deps $(subst -,=,$(@F))

demo: $(VENV)/.demo ## Run three nodes and the booking site until Ctrl-C (PORT=7000)
	@$(PY) manage.py demo $(PORT_OPTION) $(ARGS)
demo-stop: ## Stop a demo that was left running
	@! test -x $(PY) || $(PY) manage.py demo --stop
demo-clean: ## Stop the demo and delete its data
	@test ! -e .demo || ! test -x $(PY) || $(PY) manage.py demo --stop
	rm -rf .demo

test: $(DEV) ## Run lint, types and the quick tests, in about three minutes (SEED=1)
	$(PY) -m tests.support.runner basic --seed $(SEED)
test-all: $(DEV) ## Run what CI runs; it needs services and a browser, and says what to install
	$(PY) -m tests.support.runner basic further --seed $(SEED)
test-rest: $(DEV) ### Run only what test-all adds to test
	$(PY) -m tests.support.runner further --seed $(SEED)
test-slow: $(DEV) ## Run the tests that take minutes each, which test-all leaves out
	$(PY) -m pytest -m slow $(ARGS)
test-lowest: $(LOWEST)/.lowest ### Run Celery's tests and a short suite with the lowest allowed versions
	$(LOWEST)/bin/python -m pytest -n 3 --dist loadfile --durations=5 -m 'not slow' \
		tests/raftdjango/celery tests/raftdjango/api/test_views.py \
		tests/raftdjango/management/commands/test_raftcerts.py \
		tests/raftdjango/node/link/http/test_server.py tests/raftdjango/node/link/http/test_tls.py \
		tests/system/celery --ignore=tests/system/celery/test_changes_with_faults.py \
		tests/system/cluster/green_threads.py $(EVERY_KIND_OF_WRITE) $(ARGS)
test-old-sqlite: $(DEV) $(OLD_SQLITE) ### Run the backend's tests on the lowest allowed SQLite
	$(PY) -m tests.support.old_sqlite $(OLD_SQLITE)/lib/libsqlite3.so.0 -n 2 --dist loadfile \
		-m 'not (needs or slow)' $(addprefix tests/raftdjango/,$(USE_SQLITE_FEATURES)) \
		--ignore-glob='*/test_consistent_reads*' --ignore-glob='*/test_client.py' \
		--ignore-glob='*/test_users_tests.py' $(EVERY_KIND_OF_WRITE) $(ARGS)
test-django: $(DEV) ### Run those of Django's own tests that write (LABELS=...)
	$(PY) -m tests.system.django_suite $(LABELS)
test-django-live: $(DEV) ### Run Django's own tests on three nodes (LABELS=...)
	$(PY) -m tests.system.django_suite --live $(LABELS)
test-celery: $(DEV) ### Run Celery's own tests with Redis and with three nodes as the broker (LABELS=brief)
	$(PY) -m tests.system.celery_suite $(LABELS)
test-third-party: $(DEV) ### Run applications' own tests on three nodes (APPS=django-treebeard)
	$(PY) -m tests.system.third_party $(APPS)
coverage: $(DEV) ### Measure the branch coverage of raftcore by its own tests
	$(PY) -m pytest -n auto --cov=raftcore --cov-branch --cov-report=term-missing:skip-covered \
		tests/raftcore --ignore=tests/raftcore/mutants --ignore=tests/raftcore/test_simulation.py

soak: $(DEV) ### Simulate the consensus core (SEEDS=10000)
	$(PY) -m tests.support.simulated_core $(SEEDS)
soak-nodes: $(DEV) ### Simulate whole raftnodes (SEEDS=10000)
	$(PY) -m tests.support.simulated_nodes $(SEEDS)
soak-replicas: $(DEV) ### Simulate a thousand replicas (ARGS="--seconds 120")
	$(PY) -m tests.support.simulated_nodes.with_replicas 40 $(ARGS)
workloads: $(DEV) ### Judge clients' histories on a real cluster with faults (ARGS="--seconds 600")
	$(PY) -m tests.system.workloads $(ARGS)
archive: $(DEV) ### Compare 100 moments from an S3 archive with the database, under faults (needs weed)
	$(PY) -m tests.system.archive.proof $(ARGS)
oracle: $(DEV) ### Compare a real cluster with stock SQLite on random programs (ARGS="--seconds 600")
	$(PY) -m tests.system.oracle $(ARGS)
sites: $(DEV) ### Use Wagtail, django-mptt, Oscar and pretix on one file and on three nodes (ARGS=brief)
	$(PY) -m tests.system.sites $(ARGS)
two-hours: $(DEV) ### Run two hours of periodic tasks in two minutes, with kills (ARGS="--seed 7")
	$(PY) -m tests.system.celery.two_hours $(ARGS)
mutants: $(DEV) ### Put known mistakes into the code, and show which tests notice each
	$(PY) -m tests.raftcore.mutants $(ARGS)
bench: $(DEV) ## Measure whole pages on three machines beside PostgreSQL and stock SQLite
	$(PY) -m benchmarks.pages $(ARGS)
bench-rows: $(DEV) ### Measure single writes beside them, without HTTP and without a delay
	$(PY) -m benchmarks $(ARGS)
bench-core: $(DEV) ### Measure the consensus core and its log beside PySyncObj
	$(PY) -m benchmarks.core $(ARGS)

check: $(DEV) ## Check lint, format, types, generated code and migrations
	$(PY) -m ruff check .
	$(PY) -m ruff format --check .
	$(PY) -m mypy
	$(PY) -m tests.support.protobuf --check
	$(PY) manage.py makemigrations --check --dry-run
proto: $(DEV) ### Generate the protobuf modules
	$(PY) -m tests.support.protobuf
docs: $(VENV)/.docs ## Build the manual in docs/_build; warnings and broken links are errors
	$(PY) -m sphinx -q -W --keep-going docs docs/_build
dist: $(VENV)/.dist ### Build the sdist and the wheel in dist/, and check them
	rm -rf dist
	$(PY) -m build --quiet
	$(PY) -m twine check --strict dist/*
clean: ## Delete what the tools have left behind
	rm -rf .pytest_cache .mypy_cache .ruff_cache .hypothesis build dist ./*.egg-info artifacts docs/_build
