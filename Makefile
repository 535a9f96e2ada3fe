# Every target sets up what it needs: the first call creates .venv, later ones start at once.
#   PYTHON    the interpreter to use (3.14 or newer; that of .python-version is preferred)
#   OLDEST_PYTHON  Python 3.14, for test-oldest and for hivemind
#   PIP_ARGS  extra arguments for pip, for example to choose a CPU or CUDA build of torch (see CONTRIBUTING)
#   WITH_UV   if set, uv installs all but torch: sooner, but from PyPI, whatever pip is told. If that fails, pip does
PYTHON ?= $(shell for p in python$$(cat .python-version) python3 $(OLDEST_PYTHON); do $$p -c $(SUPPORTED) 2>/dev/null && { echo $$p; break; }; done)
OLDEST_PYTHON ?= python3.14
SUPPORTED := 'import sys; sys.exit(sys.version_info < (3, 14))'
VERSION := 'import sys; print(*sys.version_info[:2], sep=".")'
PIP_ARGS ?=
# Settings for other projects must not reach into this environment.
unexport PYTHONPATH PYTHONOPTIMIZE PYTHONSAFEPATH PYTHONWARNINGS PYTEST_ADDOPTS PYTEST_PLUGINS PYTEST_DISABLE_PLUGIN_AUTOLOAD
export PIP_USER := 0
VENV := .venv
BIN := $(VENV)/bin
# Three stamps: for the package alone, with what the tests need, and with the linters and the site builder too.
DEMO_READY := $(VENV)/.ready-for-demo
TEST_READY := $(VENV)/.ready-for-tests
READY := $(VENV)/.ready
PINS := --constraint constraints.txt
INSTALL = $(BIN)/python -m pip install --quiet --no-compile $(PINS) $(PIP_ARGS)
COMPILE := PYTHONDONTWRITEBYTECODE= $(BIN)/python -c
# For the benchmarks against Flower, torchft and hivemind. The last needs an older torch, which has no build for 3.15.
PEERS := .venv-peers
PEERS_READY := $(PEERS)/.ready
# The newer of the two releases of torchtitan that the recipe takes; the older is in every environment. Its libraries grain
# and array-record have no build for 3.15, so only test-oldest installs it.
TITAN := $(VENV)/newest-torchtitan
TITAN_READY := $(TITAN)/.ready
NEWEST := .venv-newest
OLDEST := .venv-oldest
# An environment from which a new one takes the packages that it can use, as hard links.
LINK_FROM :=
ARGS ?=
PYTEST := $(BIN)/python -m pytest --dist loadfile --no-loadscope-reorder

# What the GPU check imports, besides PyTorch. Pip adds what these need.
GPU_PACKAGES = blake3 blosc2 cryptography msgpack networkx numpy pcodec psutil pydantic pyzmq rich safetensors tomli-w
GPU_BUNDLE := build/gpu-check
GPU_PYTHON ?= $(shell cat .python-version)

.PHONY: demo reproduce test test-all test-newest test-oldest durations quick fuzz soak check docs site results bench bench-peers gpu-check gpu-bundle test-gpu-bundle clean help

demo: $(DEMO_READY) ## two sites codistil on real text, with a live view; ends with a table and a report
	$(BIN)/p2pcodistill simulate simulations/pair.toml $(ARGS)

reproduce: $(READY) ## run the scenarios of simulations/RESULTS.md; takes hours, resumes where it was stopped (ARGS="two_phase" for one)
	$(BIN)/python -m simulations.reproduce $(ARGS)
	$(BIN)/python -m tools.claims

test: $(TEST_READY) ## the quick tests, and real nodes in each training mode: five to eight minutes on two cores
	$(PYTEST) -n 2 -m "not slow and not soak" $(ARGS)

test-all: $(TEST_READY) ## all tests but the drills of make soak: about an hour on two cores
	$(PYTEST) -n 3 $(ARGS) # 3 even on two cores: tests with real processes wait

test-newest: ## all tests without constraints.txt, in a fresh .venv-newest
	rm -rf $(NEWEST)
	$(MAKE) $(NEWEST)/.ready-for-tests VENV=$(NEWEST) PINS=
	@$(NEWEST)/bin/python -m pip freeze | grep -E '^(torch|transformers)[= ]'
	$(MAKE) test-all VENV=$(NEWEST) PINS=

test-oldest: $(OLDEST)/constraints.txt ## real nodes in each training mode, and torchtitan 0.4.0, with Python 3.14 and the lower bounds of pyproject.toml, in .venv-oldest
	$(MAKE) $(OLDEST)/newest-torchtitan/.ready VENV=$(OLDEST) PYTHON="$(OLDEST_PYTHON)" PINS="--constraint $<" \
	  LINK_FROM=$(if $(wildcard $(TEST_READY)),$(VENV))
	$(OLDEST)/bin/python -m pytest -n 2 --dist loadfile -m "smoke or oldest" $$(grep -rlE --include 'test_*.py' 'mark\.(smoke|oldest)' tests) $(ARGS)

durations: $(TEST_READY) ## make test-all, which then renews tests/durations.toml (ARGS=FILE for only some of it)
	mkdir -p build && rm -f build/durations.log
	$(MAKE) test-all ARGS="--log-durations=build/durations.log $(ARGS)"
	$(BIN)/python tests/helpers/durations.py build/durations.log

quick: $(TEST_READY) ## make test without its real nodes
	$(PYTEST) -n 2 -m "not slow and not smoke and not soak" $(ARGS)

fuzz: $(TEST_READY) ## decode a million mutated frames (ARGS="--num 50000 --seed 7" for another number and seed)
	$(BIN)/python tests/fuzz_frames.py $(ARGS)

soak: $(TEST_READY) ## the seeds and variants that CI leaves out, all fault scenarios, 2,000 random histories of a global model, 1,000 of averaging and 1,300 with aborts, 100 kill -9 in a ring of four, an hour of exchanges (ARGS="--kills 10 --minutes 5" for less)
	$(BIN)/python -m pytest -m soak
	PYTHONPATH=tests $(BIN)/python -m histories 70000 72000
	PYTHONPATH=tests $(BIN)/python -m histories 1000 2000 --averaging
	PYTHONPATH=tests $(BIN)/python -m histories 0 500 --attempts
	PYTHONPATH=tests $(BIN)/python -m histories 0 500 --global-attempts
	PYTHONPATH=tests $(BIN)/python -m histories 0 300 --cross-site
	PYTHONPATH=tests $(BIN)/python -m histories 0 300 --habits
	$(BIN)/python tests/soak.py $(ARGS)

check: $(READY) site ## format, lint, types, layers, and the manual's site
	$(BIN)/ruff format --check .
	$(BIN)/ruff check .
	$(BIN)/mypy
	$(BIN)/lint-imports

docs: $(READY) ## write the tables of keys in docs/ from the docstrings, and the results from what simulations/ and benchmarks/ have stored
	$(BIN)/python tools/tables.py
	$(BIN)/python -m tools.claims
	$(BIN)/python -m tools.benchmark_tables

site: $(READY) ## the manual as a web site with search, in build/site; a broken link fails it
	NO_MKDOCS_2_WARNING=1 $(BIN)/mkdocs build --strict

results: $(READY) $(PEERS_READY) ## measure all of benchmarks/RESULTS.md on DATA=FOLDER (see benchmarks/plan.toml); says how long that takes, and resumes
	$(BIN)/python -m benchmarks --store $(if $(DATA),--data "$(DATA)"); \
	  status=$$?; $(BIN)/python -m tools.benchmark_tables && exit $$status

bench: $(READY) ## the benchmarks that need no data; prints one JSON object per line (ARGS="--store fused_loss" runs one, and records it for make docs)
	$(BIN)/python -m benchmarks $(ARGS)

bench-peers: $(READY) $(PEERS_READY) ## against Flower (with BANKING77=FOLDER, which has train.csv and test.csv, and CIFAR10=download), torchft (with TEXTS=FOLDER of .txt files) and hivemind
	$(BIN)/python -m benchmarks $(ARGS) photos $(CIFAR10)
	$(BIN)/python -m benchmarks $(ARGS) versus_flower $(BANKING77)
	$(BIN)/python -m benchmarks $(ARGS) many_sites
	$(BIN)/python -m benchmarks $(ARGS) versus_torchft $(TEXTS)
	$(BIN)/python -m benchmarks $(ARGS) exchange_vs_hivemind

gpu-check: $(DEMO_READY) ## does it work on this machine's GPUs, and what does joining cost there? (ARGS="habits" or "costs" for a part)
	$(BIN)/p2pcodistill gpu-check $(ARGS)

gpu-bundle: $(DEMO_READY) ## build/gpu-check.tar.gz: the same for a machine with PyTorch where nothing can be installed
	rm -rf $(GPU_BUNDLE)
	$(BIN)/python -m pip install --quiet --no-compile --only-binary=:all: --python-version $(GPU_PYTHON) \
	  $(foreach glibc,2_17 2_26 2_27 2_28,--platform manylinux_$(glibc)_x86_64) --platform manylinux2014_x86_64 \
	  --constraint constraints.txt --target $(GPU_BUNDLE) $(GPU_PACKAGES)
	tar -c --exclude=__pycache__ p2pcodistill benchmarks examples/ddp.py | tar -x -C $(GPU_BUNDLE)
	tar -czf $(GPU_BUNDLE).tar.gz -C build gpu-check

test-gpu-bundle: $(TEST_READY) ## build that archive, and run its checks with tiny models in an environment that only has PyTorch
	$(MAKE) gpu-bundle GPU_PYTHON=$$($(BIN)/python -c $(VERSION))
	$(BIN)/python tests/try_gpu_bundle.py $(GPU_BUNDLE).tar.gz

clean: ## remove the virtual environments and caches, but not runs/
	rm -rf $(VENV) $(PEERS) $(NEWEST) $(OLDEST) .mypy_cache .pytest_cache .ruff_cache .import_linter_cache .hypothesis build *.egg-info

help: ## this list
	@grep -E '^[a-z-]+:.*## ' $(MAKEFILE_LIST) | sed -E 's/^([a-z-]+):.*## /  make \1\t/'

$(READY): EXTRAS := [dev]
$(READY): INCLUDED := $(TEST_READY)
$(TEST_READY): EXTRAS := [test]
$(READY) $(TEST_READY) $(DEMO_READY): pyproject.toml constraints.txt
	@test -n "$(PYTHON)" && "$(PYTHON)" -c $(SUPPORTED) || \
	  { echo "p2pcodistill needs Python 3.14 or newer: install one, or call make PYTHON=/path/to/python3.15" >&2; exit 2; }
	@test ! -e $(BIN)/python || test "$$($(BIN)/python -c $(VERSION))" = "$$("$(PYTHON)" -c $(VERSION))" || \
	  { echo "$(VENV) has another Python than $(PYTHON): delete that folder, or call make PYTHON=python$$($(BIN)/python -c $(VERSION))" >&2; exit 2; }
	@echo "Installing into $(VENV): this takes a few minutes, once."
	"$(PYTHON)" -m venv $(VENV)
	$(if $(LINK_FROM),$(LINK_FROM)/bin/python tools/link_packages.py $(VENV))
	@# The pip that comes with Python takes three times as long to choose among the files of an index.
	$(INSTALL) pip $(if $(WITH_UV),uv)
	$(INSTALL) --no-warn-conflicts torch
	@# Importing compiles. For torch, another core does that while the rest is installed.
	@$(COMPILE) 'import torch._dynamo, torch.distributed.run' 2>/dev/null & \
	  { $(if $(WITH_UV),$(BIN)/uv pip install --quiet --python $(BIN)/python $(PINS) --editable '.$(EXTRAS)' ||) \
	    PYTHONWARNINGS=ignore $(INSTALL) --editable '.$(EXTRAS)'; } && wait
	@$(COMPILE) 'import p2pcodistill.training.trainer.main, torch._dynamo, matplotlib.figure'
	@touch $@ $(INCLUDED) $(DEMO_READY)

$(OLDEST)/constraints.txt: pyproject.toml constraints.txt tools/oldest.py
	rm -rf $(OLDEST) && mkdir $(OLDEST)
	"$(OLDEST_PYTHON)" tools/oldest.py >$@ || { rm $@; echo "This needs Python 3.14: install it, or call make OLDEST_PYTHON=/path/to/python3.14" >&2; exit 2; }

$(TITAN_READY): tests/integration/titan-requirements.txt | $(TEST_READY)
	rm -rf $(TITAN)
	$(BIN)/python -m pip install --quiet --no-compile --no-deps $(PIP_ARGS) --target $(TITAN) --requirement $<
	@touch $@

$(PEERS_READY): Makefile | $(DEMO_READY)
	"$(OLDEST_PYTHON)" -m venv --clear $(PEERS)
	$(PEERS)/bin/pip install --quiet $(PIP_ARGS) 'hivemind==1.1.12' 'torch==2.13.0'
	@# Flower's simulation needs Ray, which has no build for 3.15. It gets the PyTorch of .venv, for a fair comparison.
	"$(OLDEST_PYTHON)" -m venv $(PEERS)/simulation
	$(PEERS)/simulation/bin/pip install --quiet $(PIP_ARGS) 'flwr[simulation]==1.47.0' $$(grep -E '^(torch|scikit-learn)==' constraints.txt)
	@# The other two run with the Python of .venv.
	$(BIN)/python -m pip install --quiet --target $(PEERS)/flower 'flwr==1.47.0'
	@# torchft runs with the PyTorch of .venv, and with the version of opentelemetry that it names. It has to be
	@# compiled with Rust; if that fails, only its own benchmark is left out.
	-$(BIN)/python -m pip install --quiet --target $(PEERS)/torchft --no-deps 'torchft==0.2.0' && \
	  $(BIN)/python -m pip install --quiet --target $(PEERS)/torchft 'opentelemetry-sdk==1.39.*' 'opentelemetry-exporter-otlp-proto-http==1.39.*'
	@touch $@
