# `make demo` and `make test` need only python3 and make. ARGS=... passes options to most targets.
PYTHON ?= python3
VENV ?= .venv
SEEDS ?= 10000
SEED ?= 1
PY := $(VENV)/bin/python
DEV := $(VENV)/.dev
DOCS := $(VENV)/.docs
# INSTALLER='uv pip' is a minute faster, but it ignores pip's configuration, such as a mirror.
INSTALLER ?= pip
INSTALL := install --disable-pip-version-check --constraint constraints.txt
TOX := TOX_UV_PATH=$(abspath $(VENV))/bin/uv $(PY) -m tox run
RUN_STAGES = $(PY) -m tests.support.runner $(1) --seed $(SEED) --stages $(STAGES)
# SAMPLE=8 runs every eighth test. A second process would spend most of its time on imports.
SAMPLE_OPTIONS = $(if $(SAMPLE),--sample=$(SAMPLE) -n 0)
OLD_SQLITE := .cache/sqlite-3.34
WITH_OLD_SQLITE := $(PY) -m tests.support.old_sqlite $(OLD_SQLITE)/lib/libsqlite3.so.0
# Only accept PORT from the command line, because many environments set it for other purposes.
PORT_OPTION = $(if $(filter command,$(origin PORT)),--base-port $(PORT))

# Allow bytecode caching. Otherwise, each of the hundreds of interpreters that the tests start would
# recompile all source files.
unexport PYTHONDONTWRITEBYTECODE
# Don't precompile installed packages, because only a small fraction of their modules is imported.
export PIP_COMPILE = 0

# Declare all named targets as phony, so that they run even if a directory has the same name.
.PHONY: $(shell sed -n 's/^\([a-z-]*\):.*/\1/p' Makefile)

# `make help` lists the targets whose description follows ##, and `make help-all` adds those with ###.
help: ## Show this list
	@awk -F ':.* ## ' '/^[a-z-]+:.* ## / {printf "  make %-12s %s\n", $$1, $$2}' Makefile
help-all: ## Also list the individual test suites, simulators and maintainer tools
	@awk -F ':.* ###? ' '/^[a-z-]+:.* ###? / {printf "  make %-17s %s\n", $$1, $$2}' Makefile

# Show pip's progress when installing the demo, because a first-time user is waiting for it.
PIP_QUIET := --quiet
$(VENV)/.demo: PIP_QUIET :=

# Each stamp file records that the corresponding extra from pyproject.toml has been installed.
$(VENV)/.demo $(VENV)/.dev $(VENV)/.dist $(VENV)/.docs: $(VENV)/.%: pyproject.toml constraints.txt
	@echo "Installing raftdjango[$*] into $(VENV) ..."
	@test -x $(PY) || $(PYTHON) -m venv $(VENV)
	@$(PY) -m pip $(INSTALL) --quiet $(sort pip $(INSTALLER))
	@$(PY) -m $(INSTALLER) $(INSTALL) $(PIP_QUIET) --build-constraint constraints.txt --editable '.[$*]'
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

test: $(DEV) ## Run the linter, type checker and quick tests in about five minutes (SEED=1)
	$(call RUN_STAGES,basic)
test-all: $(DEV) $(DOCS) ## Run the CI test suite; reports any services or browser that you need to install (STAGES=...)
	$(call RUN_STAGES,basic further)
test-rest: $(DEV) $(DOCS) ### Run only the tests that test-all runs in addition to test
	$(call RUN_STAGES,further)
test-release: $(DEV) ### Run the checks that a release needs in addition to test-all (STAGES=...; requires root)
	$(call RUN_STAGES,release)
test-slow: $(DEV) ## Run the long tests and the full sweeps, which test-all excludes
	$(PY) -m pytest -m slow -n 2 --dist loadfile $(ARGS)
test-lowest: $(DEV) ### Run the Celery tests and a short suite with the oldest supported dependencies (SAMPLE=8)
	$(TOX) -e lowest$(if $(SAMPLE),-sample) -- $(SAMPLE_OPTIONS) $(ARGS)
test-newest: $(DEV) ### Run the version-dependent tests with Python 3.15 and the newest packages (SAMPLE=8)
	$(TOX) -e newest$(if $(SAMPLE),-sample) -- $(SAMPLE_OPTIONS) $(ARGS)
test-old-sqlite: $(DEV) $(OLD_SQLITE) ### Run the backend tests on the oldest supported SQLite version (SAMPLE=8)
	$(WITH_OLD_SQLITE) -n 2 --dist loadfile -m 'not (needs or slow)' \
		@tests/selections/old-sqlite.txt $(SAMPLE_OPTIONS) $(ARGS)
test-old-crashes: $(DEV) $(OLD_SQLITE) ### Kill nodes and cut their power after heavy work, on the oldest SQLite (requires root)
	$(WITH_OLD_SQLITE) @tests/selections/old-crashes.txt $(ARGS)
test-apple-sqlite: $(DEV) ### Run the backend tests with the defaults of Apple's SQLite (SAMPLE=8; requires gcc)
	$(PY) -m tests.support.apple_sqlite -n 2 --dist loadfile -m 'not (needs or slow)' \
		@tests/selections/apple-sqlite.txt $(if $(SAMPLE),,@tests/selections/apple-sqlite-full.txt) \
		$(SAMPLE_OPTIONS) $(ARGS)
test-django: $(DEV) ### Run the tests from Django's test suite that write to the database (LABELS=...)
	$(PY) -m tests.system.django_suite $(LABELS)
test-django-live: $(DEV) ### Run Django's test suite on three nodes (LABELS=...)
	$(PY) -m tests.system.django_suite --live $(LABELS)
test-celery: $(DEV) ### Run Celery's test suite with Redis and with three nodes as the broker (LABELS=brief)
	$(PY) -m tests.system.celery_suite $(LABELS)
test-third-party: $(DEV) ### Run the test suites of third-party applications on three nodes (APPS=django-treebeard)
	$(PY) -m tests.system.third_party $(APPS)
test-hosts: $(DEV) ### Deploy to Debian hosts with real systemd, then reboot and replace them (ARGS=--brief; requires root)
	$(PY) -m tests.system.hosts $(ARGS)
test-containers: $(DEV) ### Build the image that init describes, and run it under podman (ARGS=--brief or --engine=docker; requires root)
	$(PY) -m tests.system.containers $(ARGS)
test-kubernetes: $(DEV) ### Run a site on a real Kubernetes cluster, and replace its pods and nodes (ARGS=--up; requires root)
	$(PY) -m tests.system.kubernetes $(ARGS)
coverage: $(DEV) ### Measure branch coverage, including subprocesses, in artifacts/coverage (ARGS=tests/raftcore)
	$(TOX) -e coverage -- $(ARGS)

soak: $(DEV) ### Simulate the consensus core (SEEDS=10000)
	$(PY) -m tests.support.simulated_core $(SEEDS)
soak-nodes: $(DEV) ### Simulate complete raftnodes (SEEDS=10000)
	$(PY) -m tests.support.simulated_nodes $(SEEDS)
soak-containers: $(DEV) ### Simulate the life of containers (SEEDS=10000)
	$(PY) -m tests.support.simulated_containers $(SEEDS)
soak-replicas: $(DEV) ### Simulate a thousand replicas (ARGS="--seconds 120")
	$(PY) -m tests.support.simulated_nodes.with_replicas 40 $(ARGS)
workloads: $(DEV) ### Check client histories for consistency on a real cluster with injected faults (ARGS="--seconds 600")
	$(PY) -m tests.system.workloads $(ARGS)
	$(if $(ARGS),,$(PY) -m tests.system.workloads api)
power-cuts: $(DEV) ### Run nodes under small and heavy writes through power cuts and kills (ARGS="--cuts 100"; requires root)
	$(PY) -m tests.system.power_cuts $(ARGS)
power-cuts-old: $(DEV) $(OLD_SQLITE) ### Do the same on the oldest supported SQLite version
	$(WITH_OLD_SQLITE) --module tests.system.power_cuts $(ARGS)
archive: $(DEV) ### Compare 100 restore points from an S3 archive with the database, with injected faults (requires weed)
	$(PY) -m tests.system.archive.proof $(ARGS)
oracle: $(DEV) ### Compare a real cluster with plain SQLite on random programs (ARGS="--seconds 600")
	$(PY) -m tests.system.oracle $(ARGS)
undo-oracle: $(DEV) ### Undo random requests, and check the results (ARGS="--seed 500 --count 1000")
	$(PY) -m tests.system.undo_oracle $(ARGS)
sites: $(DEV) ### Run Wagtail, django-mptt, Oscar and pretix on plain SQLite and on three nodes (ARGS=brief)
	$(PY) -m tests.system.sites $(ARGS)
two-hours: $(DEV) ### Run two hours of periodic tasks in two minutes while killing processes (ARGS="--seed 7")
	$(PY) -m tests.system.celery.two_hours $(ARGS)
mutants: $(DEV) ### Inject known bugs into the code and report which tests detect each bug
	$(PY) -m tests.raftcore.mutants $(ARGS)
bench: $(DEV) ## List the benchmarks, or run one of them (ARGS=pages)
	@$(PY) -m benchmarks $(ARGS)

check: $(DEV) ## Run the linter and check formatting, complexity, types, generated code and migrations
	$(PY) -m ruff check .
	$(PY) -m ruff format --check .
	$(PY) -m tests.support.complexity
	$(PY) -m mypy
	$(PY) -m tests.support.protobuf --check
	$(PY) manage.py makemigrations --check --dry-run
lock: ### Update constraints.txt after a change to pyproject.toml (ARGS=--upgrade for newer versions)
	@test -x $(VENV)/bin/uv || $(MAKE) $(DEV)
	$(PY) -m uv pip compile --quiet --universal --python-version 3.11 --all-extras --no-annotate \
		--custom-compile-command 'make lock' --output-file constraints.txt pyproject.toml $(ARGS)
proto: $(DEV) ### Generate the protobuf modules (requires Python 3.11)
	$(TOX) -e proto
docs: $(DOCS) ## Build the manual in docs/_build; warnings and broken links are errors
	$(PY) -m sphinx -q -W --keep-going docs docs/_build
pictures: $(DEV) ### Record the animation and the admin screenshot in docs/images from the real demo (requires chromium)
	$(PY) -m tests.system.browser.pictures $(ARGS)
dist: $(VENV)/.dist ### Build the sdist and the wheel in dist/, and check them
	rm -rf dist
	$(PY) -m build --quiet
	$(PY) -m twine check --strict dist/*
clean: ## Delete caches, build output and test artifacts
	rm -rf .pytest_cache .mypy_cache .ruff_cache .hypothesis .tox build dist ./*.egg-info artifacts docs/_build
