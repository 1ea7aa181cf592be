name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  test:
    name: make test, with only Python and make
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: make test
      - run: make dist
      - uses: actions/upload-artifact@v4
        if: failure()
        with:
          name: logs-of-make-test
          path: artifacts/logs

  everything:
    name: .ci/run, with services and the full Git history
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    container:
      # The script installs Debian packages as root, and some tests create Linux namespaces.
      image: debian:12
      options: --init --privileged
    steps:
      - name: Install Git so that the checkout includes the history
        run: apt-get update -qq && apt-get install -y -qq --no-install-recommends ca-certificates git
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      - run: git config --system --add safe.directory "$GITHUB_WORKSPACE"
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: .ci/run
      - uses: actions/upload-artifact@v4
        if: failure()
        with:
          name: logs-of-ci-run
          path: artifacts/logs
