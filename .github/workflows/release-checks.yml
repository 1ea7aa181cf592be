# `make test-release` and `make mutants`, divided into jobs because GitHub stops a job after six
# hours. The stage `kubernetes` is omitted, because it needs cgroup v1 and the runners have only v2.
name: Release checks

on:
  schedule:
    - cron: "17 3 * * 0"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  release:
    name: make ${{ matrix.make }}
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    strategy:
      fail-fast: false
      matrix:
        make:
          - test-release STAGES=dist
          - test-release STAGES=newest-versions
          - test-release STAGES=lowest-versions
          - test-release STAGES=old-sqlite
          - test-release STAGES=apple-sqlite
          - test-release STAGES=django-unverified
          - test-release STAGES=slow
          - test-release STAGES=old-crashes
          - test-release STAGES=power-cuts
          - test-release STAGES=power-cuts-old
          - test-release STAGES=containers
          - test-release STAGES=containers-docker
          # The stage `hosts` takes hours, so each of its scenarios has its own job.
          - test-hosts ARGS=--scenario=dns
          - test-hosts ARGS=--scenario=balancer
          - test-hosts ARGS=--scenario=migrations
          - test-hosts ARGS=--scenario=growth
          - test-hosts ARGS=--scenario=commands
          - test-hosts ARGS=--scenario=procedures
          - test-hosts ARGS=--scenario=upgrade
          - test-hosts ARGS=--scenario=single
          - test-hosts ARGS=--scenario=round-trip
          - test-hosts ARGS=--scenario=takeover
    container:
      # The script installs Debian packages as root, and some tests create Linux namespaces. The
      # test hosts limit their memory, which requires the runner's own cgroup hierarchy.
      image: debian:12
      options: --init --privileged --cgroupns=host
      # The tests' Docker daemons store images in /tmp, which must not be an overlay file system.
      volumes:
        - /tmp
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
      - run: .ci/run --release ${{ matrix.make }}
        env:
          # `make test-release` sets this variable itself, but `make test-hosts` does not.
          RAFTDJANGO_SKIP_NOTHING: "1"
      - uses: actions/upload-artifact@v4
        if: failure()
        with:
          name: logs-of-job-${{ strategy.job-index }}
          path: artifacts/logs

  mutants:
    name: make mutants
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: make mutants
