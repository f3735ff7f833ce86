# Start with `make demo` or `make test`; `make help` lists all targets. The targets create .venv when they need it.

PYTHON ?= python3
VENV := .venv
BIN := $(VENV)/bin
INSTALLED := $(VENV)/.installed
READY := $(VENV)/.ready
PIP_INSTALL := $(BIN)/python -m pip install --quiet --disable-pip-version-check

# Tests mostly wait for other processes, so there are more workers than cores.
WORKERS ?= 3
# Not PYTEST_ADDOPTS, which would also reach the pytest runs in the examples of the manual.
PYTEST_OPTIONS ?=
PYTEST := $(BIN)/python -m pytest --dist loadfile --no-loadscope-reorder -q --brief -o console_output_style=classic $(PYTEST_OPTIONS)
# `make test` runs these directories, without the tests that are marked as too slow for it.
QUICK := tests/guarantees tests/differential tests/repository tests/unit
# The tests start thousands of processes. Without cached bytecode, each of them would recompile the whole package.
unexport PYTHONDONTWRITEBYTECODE

.PHONY: demo test precompile test-all test-rest test-long test-tools test-upgrade check simulate bench bench-compare bench-databases bench-failover bench-peers bench-start bench-strain fuzz soak-age old-sagas soak lock clean help

help:            ## list these targets
	@grep -E '^[a-z-]+: .*##' $(MAKEFILE_LIST) | sed 's/:.*##/  -/'

# pip's output is shown only if it fails.
define install
	@$(PYTHON) -c 'import sys; sys.exit(0 if sys.version_info >= (3, 15) else "Outlast needs Python 3.15 or later; select one with make PYTHON=python3.15")'
	@test -x $(BIN)/pip || $(PYTHON) -m venv $(VENV)
	@echo "Installing $(2) in $(VENV)"
	@$(PIP_INSTALL) $(3) --constraint constraints.txt --editable '$(1)' \
		> $(VENV)/install.log 2>&1 || { cat $(VENV)/install.log; exit 1; }
endef

$(INSTALLED): pyproject.toml constraints.txt
	$(call install,.,Outlast)
	@touch $(INSTALLED)

# The tests import only a small part of these packages, so Python compiles each module when it is first used.
$(READY): pyproject.toml constraints.txt
	$(call install,.[dev],Outlast and the development tools,--no-compile)
	@touch $(INSTALLED) $(READY)

demo: $(INSTALLED)  ## run three nodes and three services, and kill the leader with SIGKILL; about 30 seconds
	@$(BIN)/outlast demo

test: $(READY)   ## run lint, type checks, unit tests and one test per guarantee; needs only Python, under four minutes
	@$(MAKE) --no-print-directory --jobs 2 check precompile
	@$(PYTEST) -n 4 -m 'not (slow or tools)' $(QUICK)

# Compiles the tests once, on the core that mypy leaves idle. Otherwise every worker would compile all of them.
# A collection error is not reported here, because the test run that follows reports it.
precompile: $(READY)
	@$(BIN)/python -m pytest --collect-only $(QUICK) > /dev/null || true

test-all: test test-rest  ## run the same tests as CI; docs/dev/TESTING.md lists the programs that some tests need

test-rest: $(READY)  ## run the tests that make test leaves out
	$(PYTEST) -n $(WORKERS) $(addprefix --only-slow-in=,$(QUICK))

test-long: $(READY)  ## run CI's tests and the long ones; do this before a release
	OUTLAST_LONG=1 $(PYTEST) -n $(WORKERS)

test-tools: $(READY)  ## run only the tests of the commands, demo, doctor, chaos runs, fuzzers and checkers
	$(PYTEST) -n $(WORKERS) -m tools

test-upgrade: $(READY)  ## upgrade a cluster from an older commit under load: make test-upgrade OLDER=COMMIT
	@folder=$$(mktemp -d) && git archive $(or $(OLDER),HEAD~1) | tar -x -C $$folder && \
	OUTLAST_OLDER=$$folder $(BIN)/python -m pytest tests/integration/operating/test_upgrades.py -k older; \
	status=$$?; rm -rf $$folder; exit $$status

check: $(READY)  ## run only lint and type checks
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy

bench: $(READY)  ## benchmark two-phase commit, sagas and events
	$(BIN)/python -m tests.bench

bench-compare: $(READY)  ## benchmark the working tree against an older commit: make bench-compare OLDER=COMMIT OPTIONS="--rows sagas"
	@folder=$$(mktemp -d) && git archive $(or $(OLDER),HEAD~1) | tar -x -C $$folder && \
	$(BIN)/python -m tests.bench.compare --older $$folder --json compare.json $(OPTIONS); \
	status=$$?; rm -rf $$folder; exit $$status

bench-databases: $(READY)  ## benchmark transactions and events on real databases, compared with plain commits and a plain poller
	$(BIN)/python -m tests.bench.databases --json databases.json

bench-failover: $(READY)  ## measure how long in-flight transactions take to finish after the leader fails
	$(BIN)/python -m tests.bench.failover --json failover.json

bench-peers: $(READY)  ## benchmark sagas against DBOS and Restate, which are installed with pip and npm
	$(BIN)/python -m tests.bench.peers --json peers.json

bench-start: $(READY)  ## measure the startup time of nodes that retain a million transactions
	$(BIN)/python -m tests.bench.old_age start

bench-strain: $(READY)  ## check that throughput recovers after a database stalls under load
	$(BIN)/python -m tests.bench.strain --json strain.json

SEEDS ?= 1000
simulate: $(READY)  ## simulate whole clusters under random faults: make simulate SEEDS=1000
	$(BIN)/python -m tests.simulation --seeds $(SEEDS) --jobs $$(nproc)

MINUTES ?= 10
fuzz: $(READY)   ## fuzz the parsers and adapters; failing inputs are saved in .hypothesis and tried first: make fuzz MINUTES=10
	$(BIN)/python -m tests.fuzz --minutes $(MINUTES)

soak-age: $(READY)  ## check that memory and disk use level off under continuous load: make soak-age MINUTES=10
	$(BIN)/python -m tests.bench.old_age soak --minutes $(MINUTES)

PASSING ?= 500000
old-sagas: $(READY)  ## check that sagas stay open for days while many other transactions finish: make old-sagas PASSING=500000
	OUTLAST_PASSING=$(PASSING) $(BIN)/python -m pytest tests/integration/test_old_sagas.py

SEED ?= 1
soak: $(READY)   ## inject random faults into a real cluster, and write a report to soak-SEED/: make soak MINUTES=10 SEED=1
	$(BIN)/outlast chaos --minutes $(MINUTES) --seed $(SEED) --report soak-$(SEED)

lock: $(READY)   ## regenerate constraints.txt from the installed packages
	$(BIN)/python -m pip freeze --exclude-editable > constraints.txt

clean:           ## remove .venv, caches, and the output of builds and test runs
	rm -rf $(VENV) .outlast build dist .mypy_cache .ruff_cache .pytest_cache .hypothesis
	rm -rf soak-[0-9]* outlast-chaos-[0-9]* compare.json databases.json failover.json peers.json strain.json
