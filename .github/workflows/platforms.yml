# Runs `make test` on the systems that .ci/run does not use.
name: Platforms

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  test:
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 40
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04-arm, macos-15]
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
      - run: make test
        env:
          DYNAMO_RAY_NATIVE: "1" # fail if the C extension does not compile
      # These include the tests of real sockets and threads, and need Linux.
      - if: runner.os == 'Linux'
        run: sudo apt-get update && sudo apt-get install --yes spin && make test-extended
        env:
          DYNAMO_RAY_NATIVE: "1"
