# `make demo` and `make test` need only Python 3.14. They install what they need in .venv,
# at the versions in constraints.txt, with uv if it is present. PYTHON=... chooses the interpreter.

export RAY_USAGE_STATS_ENABLED := 0
export PYTHON
# Container images often set this variable, which makes every pytest worker recompile every test.
unexport PYTHONDONTWRITEBYTECODE

run := .venv/bin/python -m
cores := $(shell getconf _NPROCESSORS_ONLN)
# Use at most four workers, because each spends several seconds on imports. With `worksteal`, the
# tests of a file mostly run in the same worker and share their fixtures.
spread := -n $(cores) --maxprocesses 4 --dist worksteal --in-memory
# One worker more, for tests that wait in real time.
spread_wider := $(spread) -n $(shell expr $(cores) + 1)
extended := -m 'extended and not (ray or slow)'
simulations := tests/sim tests/core/exact $(wildcard tests/add_ons/*/sim) tests/native/test_serving_mutants.py
# Tests with Ray run one at a time, because their time-outs are sensitive to load.
on_ray := $(run) pytest -m 'ray and not slow'
first_on_ray := tests/test_docs.py::test_readme_snippets_run_as_printed_and_start_ray_themselves
c_files := dynamo_ray/native/*.[ch] dynamo_ray/native/*/*.[ch]
seeds ?= 20000
cut ?= 12
only ?= slow

.PHONY: help docs demo test release-check test-all test-extended test-simulations test-ray fault-test slow-test check format ray-test sanitize lint bench chaos cluster-test redis-test soak clean setup wheel packages

help:
	@echo 'make demo          start a small cluster, break it, and show that no data is lost'
	@echo 'make test          run the linters, the quick tests, and the README on Ray'
	@echo 'make test-all      run the remaining tests, except the slow ones'
	@echo 'make release-check run every check on the last commit, or only stages="NAME ..."'
	@echo 'make fault-test    run only the drills and the upgrade of make test-all'
	@echo 'make slow-test     run the slow tests, or those whose markers match only="..."'
	@echo 'make check         run the linters and the quick tests of the core'
	@echo 'make format        format the Python and C code'
	@echo 'make ray-test      run the tests with Ray actors on a later Ray release, ray=RELEASE'
	@echo 'make sanitize      run the tests of the C code with assertions, ASan and UBSan'
	@echo 'make bench         compare performance with other stores'
	@echo 'make chaos         inject faults into the store and into Ray under load'
	@echo 'make cluster-test  test cluster.yaml on hosts in network namespaces (needs root)'
	@echo 'make redis-test    run the tests of Redis clients against a cluster (needs npm)'
	@echo 'make soak          run all tests, with seeds=$(seeds) simulated clusters'
	@echo 'make docs          generate docs/reference/api.md, and build a site with search in build/docs'
	@echo 'make wheel         build a wheel for this system and a source archive in build/packages'
	@echo 'make clean         remove caches and built packages, but not .venv'

demo:
	@.ci/setup runtime
	@.venv/bin/dynamo-ray demo

test: lint
	@$(run) pytest $(spread) -m 'not (ray or extended or slow)' $(options)
	@$(on_ray) $(first_on_ray)

test-all: test-extended test-simulations test-ray

test-extended: setup
	@$(run) pytest $(spread_wider) $(extended) $(addprefix --ignore ,$(simulations)) $(options)

# .ci/run gives these only idle time, so a test may stand still for minutes.
test-simulations: setup
	@$(run) pytest $(spread) $(extended) --timeout 3000 $(simulations) $(options)

test-ray: setup
	@$(on_ray) $(addprefix --deselect ,$(first_on_ray)) $(options)

release-check:
	@accept='$(accept)' .ci/release-check $(stages)

fault-test: setup
	@$(on_ray) tests/system/chaos tests/system/upgrade/test_upgrading.py

slow-test: setup
	@$(run) pytest -m 'slow and ($(only))' --timeout 900 $(options)

check: lint
	@$(run) pytest $(spread) -m 'not (extended or slow)' tests/architecture tests/core tests/sim

ray-test: setup
	@.ci/with-ray $(ray)

sanitize: setup
	@.ci/sanitize

# On macOS, mypy would otherwise report the Linux calls that the code tries and can do without.
lint: setup
	@$(run) ruff check --quiet --output-format concise .
	@$(run) ruff format --check --quiet .
	@.venv/bin/clang-format --dry-run --Werror $(c_files)
	@$(run) mypy --platform linux

format: setup
	@$(run) ruff check --quiet --select I --fix .
	@$(run) ruff format --quiet .
	@.venv/bin/clang-format -i $(c_files)

docs: setup
	@$(run) docs.generate_api
	@$(run) docs.generate_site

bench: setup
	@$(run) benchmarks latency_across_failure
	@$(run) benchmarks speed_beside_peers
	@$(run) benchmarks exact_key_speed

chaos: setup
	@$(run) pytest tests/system/chaos --chaos-json build/chaos.json

cluster-test: setup
	@DYNAMO_RAY_CUT_S=$(cut) $(run) pytest tests/system/machines

redis-test: setup
	@$(run) tests.system.redis_clients

soak: setup
	@HYPOTHESIS_PROFILE=soak $(run) pytest --seeds $(seeds) --timeout 14400

# Public indexes refuse the tag `linux` of a compiled wheel. auditwheel finds the oldest glibc that
# the wheel works with, and tags it so. The wheels of a release come from .ci/cibuildwheel.toml.
wheel:
	@.ci/setup runtime
	@rm -rf build/packages build/untagged
	@$(run) venv build/tools && build/tools/bin/pip install --quiet build twine
	@DYNAMO_RAY_NATIVE=1 build/tools/bin/python -m build --outdir build/untagged
ifeq ($(shell uname),Linux)
	@build/tools/bin/pip install --quiet auditwheel patchelf
	@PATH="$(CURDIR)/build/tools/bin:$$PATH" auditwheel repair -w build/packages build/untagged/*.whl
	@mv build/untagged/*.tar.gz build/packages
else
	@mv build/untagged build/packages
endif
	@build/tools/bin/twine check --strict build/packages/*

packages: wheel

setup:
	@.ci/setup

clean:
	@rm -rf build dist .hypothesis .mypy_cache .pytest_cache .ruff_cache
	@find dynamo_ray cli tests benchmarks examples .editable -name __pycache__ -prune -exec rm -rf {} + 2>/dev/null || true
