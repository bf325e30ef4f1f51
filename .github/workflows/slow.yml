# Runs the tests marked slow, which .ci/run leaves out. tests/architecture/test_ci.py checks that
# the two together select every test.
name: Slow tests

on:
  schedule:
    - cron: "17 2 * * 1,4"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  slow:
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ matrix.minutes }}
    strategy:
      fail-fast: false
      matrix:
        include:
          - { only: ray, minutes: 120 }
          - { only: cluster, minutes: 120 }
          - { only: soak, minutes: 360 }
          - { only: not (ray or cluster or soak), minutes: 90 }
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # the upgrade tests run earlier commits
      - uses: actions/setup-python@v5
        with:
          python-version: "3.11"
      - name: Install what the tests need
        run: |
          sudo apt-get update
          sudo apt-get install --yes etcd-server iproute2 openssh-server redis-server rsync spin
          make setup PYTHON=python3.11
          .venv/bin/python -m pip install hiredis
      # Root may create namespaces and cut the connections of other processes.
      - name: Run the tests
        run: sudo --set-home env CI=true make slow-test only="$ONLY" options=--no-skips
        env:
          ONLY: ${{ matrix.only }}

  # .ci/run leaves the slow tests out of its run with sanitizers too.
  sanitizers:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: "3.11"
      - run: make sanitize PYTHON=python3.11
