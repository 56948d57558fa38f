# foedus: `make demo` and `make test` are all a newcomer needs. Versions come from constraints.txt.
# Reinstalls only when pyproject.toml, the constraints or the C code change. PYTHON=python3.12 chooses the interpreter.

ifeq ($(OS),Windows_NT)
$(error Windows is not supported: install WSL 2 (wsl --install), then run make inside it)
endif

PYTHON ?= python3
BASE ?= $(shell git rev-parse --verify --quiet origin/main || echo main)
MINUTES ?= 8
# Chooses the cases of each sweep, so that every release runs others.
SEED ?= $(shell sed -n 's/^version = "\(.*\)"/\1/p' pyproject.toml)
PORT ?= 8000
EXTRAS ?= server,dashboard,tables,torch
VENV := .venv
BIN := $(VENV)/bin
BUILT_FROM := pyproject.toml $(wildcard aggregators/compute/*.c privacy/committee/mpc/*.c)
INSTALL := $(BIN)/pip install --quiet --disable-pip-version-check -c constraints.txt
# Tests start hundreds of interpreters: let them share compiled bytecode, and keep each to one thread.
TEST_ENV := PYTHONDONTWRITEBYTECODE= PYTHONHASHSEED=0 OMP_NUM_THREADS=1
RESUMING := $(if $(RESUME),'--resume=$(RESUME)')
PARALLEL := -n logical --maxprocesses 4 --dist loadfile $(RESUMING)
PYTEST := $(TEST_ENV) $(BIN)/pytest $(PARALLEL)
# The middle and the slow tier each get half of the minutes.
CHANGED = '--changed=$(BASE)' --minutes=$(shell awk 'BEGIN { print $(MINUTES) / 2 }')
TEST_TOOLS := 'dp-accounting<0.7' hypothesis pytest pytest-asyncio pytest-timeout pytest-xdist
# The tests that depend most on the versions of libraries, and whole federations for the server's dependencies.
FLOOR_TESTS := tests/huggingface tests/models tests/client_sdk/adapters tests/client_sdk/cluster tests/client_sdk/dpsgd \
    tests/client_sdk/tasks/huggingface tests/end_to_end/test_one_round.py tests/end_to_end/test_command_line.py
# The tests that need torchvision and timm, and those of DP-SGD that depend most on the version of PyTorch.
NEWEST_TESTS := tests/examples/templates/test_images.py tests/client_sdk/cluster/test_dpsgd.py \
    tests/client_sdk/cluster/test_torch_versions.py tests/client_sdk/dpsgd/test_encoder_cache.py tests/client_sdk/dpsgd/test_graph.py \
    tests/client_sdk/dpsgd/test_isolation.py tests/client_sdk/dpsgd/test_operator_sweep.py
SMOKE_TESTS := tests/end_to_end/test_one_round.py tests/end_to_end/test_command_line.py
NEED_DATA := fine_tuning joining layer_choice modes private_language_model private_robust private_tuning real_series real_tables robust_accuracy robust_few_sites
BENCHMARKS ?= $(filter-out $(NEED_DATA),$(basename $(notdir $(wildcard benchmarks/*.py))))
PY314 := build/python-3.14/bin/python

.PHONY: help demo test test-middle test-changed test-slow test-tiers test-costs test-mutations test-gpu test-deploy test-floors test-newest test-py314 smoke-py314 test-all services slurm browsers flower check format docs docs-serve protos bench wheel wheels clean
.DEFAULT_GOAL := help
.DELETE_ON_ERROR:

help:
	@echo 'make demo    four hospitals train a model with DP-SGD and secure aggregation, despite an attacker'
	@echo '             These variables run the heart demo instead, which adds only what you ask for:'
	@echo '               PRIVACY=1                 use DP-SGD'
	@echo '               ATTACK=ipm                add a Byzantine site'
	@echo '               AGGREGATOR=multi-krum     use a robust aggregation rule'
	@echo '               COORDINATOR=asynchronous  aggregate whenever half of the updates have arrived'
	@echo '               COORDINATOR=gossip        exchange models between the hospitals'
	@echo '             Other variables:'
	@echo '               CLUSTER=1                 train a language model, with several processes per site'
	@echo '               DEMO_JSON=FILE            also write the result as JSON'
	@echo 'make test    run the quick tests; ARGS="-k layout" selects some'
	@echo 'make test-changed  run the tests that detect mutations, and MINUTES=8 of others, chosen by your changes'
	@echo 'make test-all  run everything that a release needs, for hours; repeat it to continue after an interrupt'
	@echo '             CONTRIBUTING.md lists the targets for its parts, for GPUs and for deployments'
	@echo 'make check   check formatting, lint, types, import rules, the size of the core, generated files and the links of the manual'
	@echo 'make bench   run the benchmarks, which takes hours; BENCHMARKS="aggregate transport" selects some'
	@echo 'make docs    regenerate the reference pages, and build the manual as a web site'
	@echo '             docs-serve: also serve it on this machine, so that its search works'
	@echo 'make protos  regenerate the protobuf modules'
	@echo 'make wheel   build dist/foedus-*.whl'
	@echo 'make wheels  build dist/wheels for machines without internet; see deploy/offline.md for EXTRAS and REQUIREMENTS'
	@echo 'make clean   remove everything that was built'

# The command reads DEMO_JSON, ATTACK, AGGREGATOR, PRIVACY and COORDINATOR from the environment; `make demo ATTACK=…` exports them.
demo: $(VENV)/.installed-demo
	$(BIN)/foedus demo $(if $(CLUSTER),shakespeare,$(if $(ATTACK)$(AGGREGATOR)$(PRIVACY)$(COORDINATOR),heart,hospitals))

test: $(VENV)/.installed-test
	$(PYTEST) --tier=quick $(ARGS)

test-middle: $(VENV)/.installed-dev
	$(PYTEST) --tier=middle $(ARGS)

test-changed: $(VENV)/.installed-dev
	$(PYTEST) --tier=middle --guards $(CHANGED) $(ARGS)
	$(PYTEST) --tier=slow '--sample=$(SEED)' $(CHANGED) $(if $(SHARD),--shard=$(SHARD)) $(ARGS)

test-all: $(VENV)/.installed-dev services slurm browsers
	REQUIRE_SERVICES=1 REQUIRE_SLURM=1 REQUIRE_BROWSERS=1 REQUIRE_RELEASES=1 \
	    $(BIN)/python tests/support/everything.py '--seed=$(SEED)' $(RESUMING) -- '$(subst ','\'',$(ARGS))'

test-tiers: $(VENV)/.installed-dev
	$(PYTEST) '--sample=$(SEED)' $(ARGS)

test-slow: $(VENV)/.installed-dev
	$(PYTEST) --tier=slow $(if $(SHARD),--shard=$(SHARD)) $(ARGS)

test-costs: $(VENV)/.installed-dev
	$(TEST_ENV) $(BIN)/pytest -p tiers -p results -p sampling -p costs --collect-only -qq

test-mutations: $(VENV)/.installed-dev
	$(TEST_ENV) $(BIN)/python tests/support/mutations.py $(RESUMING) $(MUTATIONS)

test-gpu: $(VENV)/.installed-dev
	-$(BIN)/python benchmarks/private_steps.py --device cuda
	TEST_DEVICE=cuda $(TEST_ENV) $(BIN)/pytest tests/gpu $(ARGS)

test-deploy: $(VENV)/.installed-dev
	tests/support/install_deploy.sh
	TEST_DEPLOY=1 $(TEST_ENV) $(BIN)/pytest tests/deploy/live $(ARGS)

test-floors: .venv-floors/.installed
	$(TEST_ENV) .venv-floors/bin/pytest -p old_versions $(PARALLEL) --tier=quick --tier=middle $(FLOOR_TESTS) $(ARGS)

test-newest: .venv-newest/.installed
	$(TEST_ENV) .venv-newest/bin/pytest $(PARALLEL) $(NEWEST_TESTS) $(ARGS)

test-py314: | $(PY314)
	$(MAKE) test VENV=.venv-py314 PYTHON=$(PY314)

smoke-py314: .venv-smoke/.installed
	$(TEST_ENV) .venv-smoke/bin/pytest --tier=quick --tier=middle --no-fork $(SMOKE_TESTS) $(ARGS)

services:
	tests/support/install_services.sh

slurm:
	tests/support/install_slurm.sh

browsers:
	tests/support/install_browsers.sh

flower: .venv-flower/.installed
	.venv-flower/bin/python -c 'import flwr'
	$(TEST_ENV) .venv-flower/bin/python -m pytest tests/simulations/flower $(ARGS)

check: $(VENV)/.installed-dev
	$(BIN)/ruff format --check .
	$(BIN)/ruff check .
	$(BIN)/mypy
	$(BIN)/lint-imports
	$(BIN)/python tests/support/core_size.py
	$(BIN)/python docs/generate.py --check
	$(BIN)/python docs/build_site.py
	PYTHON='$(PYTHON)' protos/check.sh

format: $(VENV)/.installed-dev
	$(BIN)/ruff format .
	$(BIN)/ruff check --fix .

docs: $(VENV)/.installed-dev
	$(BIN)/python docs/generate.py
	$(BIN)/python docs/build_site.py

docs-serve: docs
	$(BIN)/python -m http.server --bind 127.0.0.1 --directory build/manual/site $(PORT)

protos:
	PYTHON='$(PYTHON)' protos/generate.sh

# ByzFL's aggregation rules need none of its other dependencies.
bench: .venv-flower/.installed
	.venv-flower/bin/pip install --quiet --disable-pip-version-check -c benchmarks/constraints.txt --no-deps byzfl
	@for name in $(BENCHMARKS); do .venv-flower/bin/python "benchmarks/$$name.py" $(or $(ARGS),--json) || exit 1; done

wheel: $(VENV)/.installed-dev
	$(BIN)/python -m build --wheel

wheels:
	$(REQUIRE_PYTHON)
	$(PYTHON) deploy/build_wheels.py '$(EXTRAS)' $(REQUIREMENTS)

clean:
	rm -rf .venv .venv-bench .venv-floors .venv-flower .venv-newest .venv-protos .venv-py314 .venv-smoke build dist *.egg-info \
	    .hypothesis .pytest_cache .mypy_cache .ruff_cache .import_linter_cache
	rm -f aggregators/compute/_kernels*.so privacy/committee/mpc/_gates*.so
	find . -name __pycache__ -type d -prune -exec rm -rf {} +

define REQUIRE_PYTHON
	@command -v $(PYTHON) >/dev/null || \
	    { echo 'foedus needs Python 3.11 or newer and found no "$(PYTHON)": install it, or name one with PYTHON=…' >&2; exit 2; }
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 11))' || \
	    { echo 'foedus needs Python 3.11 or newer; "$(PYTHON)" is' "$$($(PYTHON) -V 2>&1)"': name a newer one with PYTHON=…' >&2; exit 2; }
	@$(PYTHON) -c 'import ensurepip' || \
	    { echo '"$(PYTHON)" cannot make a virtual environment: install its venv package (python3-venv)' >&2; exit 2; }
endef

# The Mac's architecture comes from Python, because an Intel build of it also runs on Apple silicon.
$(BIN)/python:
	$(REQUIRE_PYTHON)
	@[ "$$(uname -s)" = Darwin ] || exit 0; \
	    version=$$(sw_vers -productVersion); machine=$$($(PYTHON) -c 'import platform; print(platform.machine())'); \
	    [ "$${version%%.*}" -ge 14 ] && [ "$$machine" = arm64 ] || \
	    { echo "The pinned PyTorch needs Apple silicon, macOS 14 or newer and an arm64 Python; this is macOS $$version" \
	        "with an $$machine Python. Upgrade them, or use a Linux container or virtual machine." >&2; exit 2; }
	$(PYTHON) -m venv $(VENV)

$(VENV)/.installed-demo: $(BUILT_FROM) constraints.txt | $(BIN)/python
	$(INSTALL) -e '.[server,torch,dashboard]'
	@touch $@

# The tests compile only the modules that they import.
$(VENV)/.installed-test: $(BUILT_FROM) constraints.txt | $(BIN)/python
	$(INSTALL) --no-compile -e '.[test]'
	@touch $@ $(VENV)/.installed-demo

$(VENV)/.installed-dev: $(BUILT_FROM) constraints.txt | $(BIN)/python
	$(INSTALL) -e '.[dev]'
	@touch $@ $(VENV)/.installed-test $(VENV)/.installed-demo

# Flower needs older versions of some packages, so its environment is layered on top of the main one.
.venv-flower/.installed: $(VENV)/.installed-dev benchmarks/constraints.txt
	$(BIN)/python -m venv --clear .venv-flower
	$(BIN)/python -c 'import sysconfig; print("import site; site.addsitedir(%r)" % sysconfig.get_path("purelib"))' \
	    > "$$(.venv-flower/bin/python -c 'import sysconfig; print(sysconfig.get_path("purelib"))')/main.pth"
	.venv-flower/bin/pip install --quiet --disable-pip-version-check -c benchmarks/constraints.txt flwr
	@touch $@

.venv-floors/.installed: $(BUILT_FROM) tests/floors.txt
	$(PYTHON) -m venv .venv-floors
	.venv-floors/bin/pip install --quiet --disable-pip-version-check --no-compile -c tests/floors.txt $(TEST_TOOLS) lightning pillow trl \
	    -e '.[server,cluster,huggingface,sklearn,tables,dashboard,metrics]'
	@touch $@

.venv-newest/.installed: $(BUILT_FROM) constraints.txt tests/newest.txt
	$(PYTHON) -m venv .venv-newest
	grep -v '^torch==' constraints.txt > .venv-newest/constraints.txt
	.venv-newest/bin/pip install --quiet --disable-pip-version-check --no-compile -c .venv-newest/constraints.txt \
	    -r tests/newest.txt $(TEST_TOOLS) expecttest -e '.[server,torch,cluster,sklearn]'
	@touch $@

$(PY314):
	tests/support/install_python.sh 3.14

.venv-smoke/.installed: $(BUILT_FROM) constraints.txt | $(PY314)
	$(PY314) -m venv .venv-smoke
	.venv-smoke/bin/pip install --quiet --disable-pip-version-check --no-compile -c constraints.txt $(TEST_TOOLS) -e '.[server]'
	@touch $@
