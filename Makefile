# Each target works alone on a machine that has Python 3.14. LevelDB has no ready package for a later one.
# PYTHON=... chooses one. The default is the first on the path that has this version and runs, which a shim may not.
IS_SUPPORTED := import sys; sys.exit(sys.version_info[:2] != (3, 14))
SUPPORTED_PYTHON = $(shell IFS=:; for name in python3 python3.14 python; do for folder in $$PATH; do \
  "$$folder/$$name" -c '$(IS_SUPPORTED)' >/dev/null 2>&1 && { echo "'$$folder/$$name'"; exit; }; done; done)
PYTHON ?= $(or $(SUPPORTED_PYTHON),python3)
NO_PYTHON := Python 3.14 is needed, and it is not on the path. Install it, or name it: make PYTHON=/path/to/python ...
VENV := .venv
BIN := $(VENV)/bin
# The versions of all dependencies. With LOCK=/dev/null, a new .venv gets the newest ones.
LOCK := requirements.lock
PIP_INSTALL := $(BIN)/python -m pip install --disable-pip-version-check --constraint $(LOCK)
# Extra arguments: make test ARGS="-k journal". Tests that are named by their path run even if they are slow.
ARGS ?=
# With LOWEST=1, tests run with the lowest versions of the product's dependencies that pyproject.toml allows.
TESTED := $(if $(LOWEST),.venv-lowest,$(VENV))

# JOBS is the number of test workers: more than there are cores, because cluster tests mostly wait. With JOBS=0, --pdb works.
define lint-and-test
$(BIN)/ruff check .
$(BIN)/ruff format --check .
@# The tests are compiled once, beside mypy, and not by each worker.
$(TESTED)/bin/python -m pytest --suite $(SUITE) --collect-only $(ARGS) >/dev/null 2>&1 & $(BIN)/mypy && wait
$(TESTED)/bin/python -m pytest --suite $(SUITE) -n $(JOBS) --maxprocesses 8 $(ARGS)
endef

.DEFAULT_GOAL := help
.PHONY: help run test test-all lint format reference typescript-types site lock dist tags clean deploy kube-test kube-chaos
.PHONY: chaos partitions controls stress bench bench-compare applications celery-suites

$(BIN)/python:
	$(if $(filter file,$(origin PYTHON)),$(if $(SUPPORTED_PYTHON),,$(error $(NO_PYTHON))))
	@$(PYTHON) -c '$(IS_SUPPORTED)' || { \
	  echo "Python 3.14 is needed, and $(PYTHON) has another version or does not run: make PYTHON=python3.14 ..." >&2; exit 1; }
	@echo "Creating $(VENV) ..."
	@$(PYTHON) -m venv $(VENV) || { rm -f $@; \
	  echo "$(PYTHON) can't create an environment. On Debian and Ubuntu, install python3.14-venv and run make again."; exit 1; }

# An environment that uv has created has no pip. ensurepip installs that program only as pip3.
$(BIN)/pip3: | $(BIN)/python
	@$(BIN)/python -m ensurepip >/dev/null || { \
	  echo "$(VENV) has no pip, and can't install it. Delete $(VENV), and run make again." >&2; exit 1; }

# The build group of pyproject.toml. An isolated build would take their newest versions instead.
$(VENV)/.build: $(LOCK) | $(BIN)/pip3
	@$(PIP_INSTALL) --quiet --no-compile --upgrade editables hatchling setuptools
	@touch $@

# What a node needs, without the tools for tests: a fifth of the size.
$(VENV)/.runtime: pyproject.toml falconq_cluster/__init__.py $(VENV)/.build
	@echo "Installing FalconQ Cluster into $(VENV), about 20 s:"
	@rm -f $@
	@{ PYTHONUNBUFFERED=1 $(PIP_INSTALL) --use-pep517 --no-build-isolation --editable . && touch $@; } \
	  | sed -n 's/^Collecting \([A-Za-z0-9._-]*\).*/  \1/p; s/^Installing collected.*/  ... writing files/p'
	@test -e $@

# uv is a minute faster than pip, but ignores its settings. So pip does the work if those name an index, or if uv fails.
$(VENV)/.tested: EXTRA := test
$(VENV)/.installed: EXTRA := dev
WANTED = --quiet --no-build-isolation --editable '.[$(EXTRA)]'
$(VENV)/.tested $(VENV)/.installed: pyproject.toml falconq_cluster/__init__.py $(VENV)/.build
	@echo "Installing FalconQ Cluster and the tools of its extra '$(EXTRA)' into $(VENV) ..."
	@$(PIP_INSTALL) --quiet uv
	@{ ! $(BIN)/python -m pip config list | grep -q 'index[-_a-z]*=' && \
	  $(BIN)/uv pip install --system-certs --python $(VENV) --constraint $(LOCK) $(WANTED); } || \
	  $(PIP_INSTALL) --no-compile --use-pep517 $(WANTED)
	@touch $(VENV)/.runtime $(VENV)/.tested $@

.venv-lowest/.installed: tests/lowest.py $(VENV)/.installed
	@$(BIN)/python -m tests.lowest $(@D)
	@touch $@

help:
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "make %-17s%s\n", $$1, $$2 }' $(MAKEFILE_LIST)
	@echo "All other checks are stages of CI: .ci/run runs a fixed set, --all runs every one, and --list shows them."

run: $(VENV)/.runtime ## Start three local nodes; APPLY=FILE declares topics
	$(BIN)/falconq dev up --demo --restart $(if $(APPLY),--apply '$(APPLY)') $(ARGS)

test: SUITE := short
test: JOBS ?= $(shell expr $$(nproc) + 1)
test-all: SUITE := all
test-all: JOBS ?= $(shell expr 2 \* $$(nproc) + 1)

test: $(VENV)/.tested $(if $(LOWEST),$(TESTED)/.installed) ## Check style and types, and run the short suite
	$(lint-and-test)

test-all: $(VENV)/.installed $(TESTED)/.installed ## The same with all tests whose tools are installed
	$(lint-and-test)

lint: $(VENV)/.installed ## Check style and types
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy
	$(BIN)/python -m tools.plain_lines

format: $(VENV)/.installed ## Lay out the code
	$(BIN)/ruff check --fix .
	$(BIN)/ruff format .

reference: $(VENV)/.installed ## Generate the manual's reference from the source
	$(BIN)/python -m tools.site.generate

NPM_INSTALL := test -x clients/typescript/node_modules/.bin/openapi-typescript || (cd clients/typescript && npm install --silent)

typescript-types: $(VENV)/.installed ## Generate the TypeScript client's types; needs npm
	$(NPM_INSTALL)
	$(BIN)/python -m tests.clients.typescript_types

site: $(VENV)/.installed ## Build the manual into build/site; its TypeScript API needs npm
	$(NPM_INSTALL) || echo "npm is missing or has failed, so the site lacks the TypeScript reference." >&2
	NO_MKDOCS_2_WARNING=1 $(BIN)/python -m mkdocs build --strict --quiet

# This does not install the project, because the old lock file may contradict pyproject.toml. PySyncObj has no wheel.
lock: COMPILE = $(BIN)/uv pip compile --universal --python-version 3.14 --only-binary :all: --no-binary pysyncobj \
  --system-certs --quiet --no-annotate --custom-compile-command 'make lock'
lock: FOR_IMAGE = $(COMPILE) --constraint $(LOCK) --generate-hashes
lock: | $(BIN)/pip3 ## Renew the lock files; ARGS="-P NAME" for one package
	@$(PIP_INSTALL) --quiet uv
	$(COMPILE) pyproject.toml --extra dev --group build --output-file $(LOCK) $(or $(ARGS),--upgrade)
	$(FOR_IMAGE) pyproject.toml --extra jwt --extra otel --extra s3 --output-file deploy/docker/requirements.txt
	$(FOR_IMAGE) --group build --output-file deploy/docker/requirements-build.txt

dist: ## Build the packages of REV, a release or a commit; needs npm and Helm
	@$(PYTHON) tools/release.py dist "$${REV:-HEAD}"

tags: ## Create the missing tags of all releases
	@$(PYTHON) tools/release.py tags

clean: ## Remove all that was made, also the local nodes' data
	rm -rf $(VENV) .venv-lowest .venv-tools .venv-audit build dist falconq-data .hypothesis .mypy_cache .pytest_cache .ruff_cache

# Make passes the variables of its command line to the script through the environment.
deploy: ## Install or update a pushed IMAGE on Kubernetes
	@k8s/scripts/deploy.sh

kube-test: $(VENV)/.installed ## Follow the guides on a real Kubernetes; needs root
	$(BIN)/python -m tests.kube $(ARGS)

kube-chaos: ## Run Chaos Mesh's kills on Kubernetes, under the judge
	@$(PYTHON) -u -m chaos.kube --judge $(ARGS)

chaos: $(VENV)/.installed ## Run each experiment locally for SECONDS; needs root
	for group in mesh/c mesh/i mesh/n mesh/p mesh/s mesh/t disk/; do \
	  $(BIN)/python -m chaos run chaos/$$group*.yaml --seconds $(or $(SECONDS),120) --clients \
	    --target "build/chaos/$$(echo $$group | tr -d /)" $(ARGS) || exit 1; done
	$(BIN)/python -m chaos run chaos/mesh/partition-*.yaml --seconds 6 --clients --members 5 --target build/chaos/five-members $(ARGS)

# ROWS chooses files by their names, or by patterns: make partitions ROWS="disk-stuck sync-*" ROLES=leader
ROW_FILES = $(foreach row,$(or $(ROWS),*),chaos/$(1)/$(row).yaml)
AT_ROLES = $(addprefix --role ,$(or $(ROLES),leader follower))

partitions: $(VENV)/.installed ## Measure what a sick node costs its clients; needs root
	for members in $(or $(MEMBERS),3); do \
	  $(BIN)/python -m chaos run $(call ROW_FILES,gray) $(AT_ROLES) --failover $(if $(SECONDS),--seconds $(SECONDS)) --members $$members \
	    --target build/chaos/partitions-$$members $(ARGS) || exit 1; done

controls: $(VENV)/.installed ## Compare overload and slowness with REV; needs root
	$(BIN)/python -m chaos run $(call ROW_FILES,controls) --against $(or $(REV),HEAD) $(if $(SECONDS),--seconds $(SECONDS)) \
	  --target build/chaos/controls $(ARGS)

stress: $(VENV)/.installed ## Offer the most messages for SECONDS, and kill leaders
	$(BIN)/python -m tests.stress --seconds $(or $(SECONDS),600) $(ARGS)

bench: $(VENV)/.installed ## Measure speed beside other brokers; see ARGS=--help
	$(BIN)/python -m bench $(ARGS)

bench-compare: $(VENV)/.installed ## Measure speed beside the revision REV; needs wrk
	$(BIN)/python -m bench --against $(REV) --peers $(ARGS)

applications: $(VENV)/.installed ## Run real applications on real nodes; needs PostgreSQL
	$(BIN)/python -m pytest -q -n 2 --durations 5 tests/applications/projects.py tests/applications/libraries.py $(ARGS)

celery-suites: $(VENV)/.installed ## Run the tests of kombu and Celery; needs redis-server
	$(BIN)/python -m tests.upstream $(ARGS)
