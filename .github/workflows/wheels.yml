# Builds the files of a release, and keeps them as artifacts of the run. It publishes nothing.
name: Wheels

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  wheel:
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 30
    strategy:
      fail-fast: false
      matrix:
        # A wheel may need a glibc as new as that of its runner.
        runner: [ubuntu-22.04, ubuntu-22.04-arm]
        python: ["3.11", "3.12", "3.13"]
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: ${{ matrix.python }}
      - run: make wheel PYTHON=python${{ matrix.python }}
      - name: Try the wheel outside the checkout
        run: |
          cd "$RUNNER_TEMP"
          python -m venv trial
          trial/bin/pip install --constraint "$GITHUB_WORKSPACE/constraints.txt" "$GITHUB_WORKSPACE"/build/packages/*.whl
          trial/bin/python -c 'from dynamo_ray.native import module, why_unused; assert module(), why_unused()'
          trial/bin/dynamo-ray demo
      - uses: actions/upload-artifact@v4
        with:
          name: python${{ matrix.python }}-${{ runner.arch }}
          path: build/packages/
          if-no-files-found: error
