# Builds the files of a release, and keeps them as artifacts of the run. It publishes nothing.
name: Wheels

on:
  push:
    tags: ["v*"]
  schedule:
    - cron: "43 3 * * 2" # so that a broken build shows before a release
  workflow_dispatch:

permissions:
  contents: read

jobs:
  wheels:
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm, macos-15]
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
      - run: python -m pip install build cibuildwheel==4.4.0 twine
      - run: python -m build --sdist --outdir build/packages
      # Building from the source archive shows that it is complete.
      - run: cibuildwheel --config-file '{package}/.ci/cibuildwheel.toml' --output-dir build/packages build/packages/*.tar.gz
      - run: twine check --strict build/packages/*
      - uses: actions/upload-artifact@v7
        with:
          name: ${{ runner.os }}-${{ runner.arch }}
          path: build/packages/
          if-no-files-found: error
