# Each target works alone on a machine that has Python 3.11 to 3.14.
# PYTHON=... chooses one. The default is the first on the path that has such a version and runs, which a shim may not.
IS_SUPPORTED := import sys; sys.exit(not (3, 11) <= sys.version_info < (3, 15))
SUPPORTED_PYTHON = $(shell IFS=:; for name in python3 python3.14 python3.13 python3.12 python3.11 python; do for folder in $$PATH; do \
  "$$folder/$$name" -c '$(IS_SUPPORTED)' >/dev/null 2>&1 && { echo "'$$folder/$$name'"; exit; }; done; done)
PYTHON ?= $(or $(SUPPORTED_PYTHON),python3)
NO_PYTHON := Python 3.11 to 3.14 is needed, and none is on the path. Install one, or name it: make PYTHON=/path/to/python ...
VENV := .venv
BIN := $(VENV)/bin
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
.PHONY: help run test test-all quick prove prove-fixed fuzz chaos pipeline partitions controls power-loss soak stress bench bench-compare lint format site audit clean
.PHONY: tutorial manual-programs first-run interpreters celery-suites celery-kills task-outage rolling-update shard-faults sqs-tofu
.PHONY: model model-fixed properties full-load release-check
.PHONY: reference typescript-types django-tasks applications
.PHONY: deploy kube-chaos kube-test

$(BIN)/python:
	$(if $(filter file,$(origin PYTHON)),$(if $(SUPPORTED_PYTHON),,$(error $(NO_PYTHON))))
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 11))' || { \
	  echo "Python 3.11 or newer is needed and $(PYTHON) is older or does not run: make PYTHON=python3.12 ..." >&2; exit 1; }
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info >= (3, 15))' || \
	  echo "LevelDB has no ready package for $(PYTHON): pip will compile it, or fail. Better: make PYTHON=python3.14 ..." >&2
	@echo "Creating $(VENV) ..."
	@$(PYTHON) -m venv $(VENV) || { rm -f $@; \
	  echo "$(PYTHON) can't create an environment. On Debian and Ubuntu, install python3-venv and run make again."; exit 1; }

# What a node needs, without the tools for tests: a fifth of the size and of the time.
$(VENV)/.runtime: pyproject.toml falconq_cluster/__init__.py | $(BIN)/python
	@echo "Installing FalconQ Cluster into $(VENV), about 20 s:"
	@rm -f $@
	@{ PYTHONUNBUFFERED=1 $(BIN)/python -m pip install --disable-pip-version-check --use-pep517 --editable . && touch $@; } \
	  | sed -n 's/^Collecting \([A-Za-z0-9._-]*\).*/  \1/p; s/^Installing collected.*/  ... writing files/p'
	@test -e $@

$(VENV)/.installed: pyproject.toml falconq_cluster/__init__.py | $(BIN)/python
	@echo "Installing FalconQ Cluster and all tools for its tests into $(VENV), about a minute ..."
	@$(BIN)/python -m pip install --quiet --disable-pip-version-check --no-compile --use-pep517 --editable '.[dev]'
	@touch $(VENV)/.runtime $@

.venv-lowest/.installed: tests/lowest.py $(VENV)/.installed
	@$(BIN)/python -m tests.lowest $(@D)
	@touch $@

.venv-audit/.installed: Makefile
	@test -x .venv-audit/bin/python || $(PYTHON) -m venv .venv-audit
	@.venv-audit/bin/python -m pip install --quiet --disable-pip-version-check --no-compile 'bandit>=1.9,<2' 'pip-audit>=2.10,<3' 'cyclonedx-bom>=7.5,<8'
	@touch $@

##@ Every day

run: $(VENV)/.runtime ## A local cluster of three nodes with a small demo; APPLY=topics.yaml declares topics and queues
	$(BIN)/falconq dev up --demo --restart $(if $(APPLY),--apply '$(APPLY)') $(ARGS)

test: SUITE := short
test: JOBS ?= $(shell expr $$(nproc) + 1)
test-all: SUITE := all
test-all: JOBS ?= $(shell expr 2 \* $$(nproc) + 1)

test: $(VENV)/.installed $(TESTED)/.installed ## Lint, types and the short suite, in a few minutes; needs only Python
	$(lint-and-test)

test-all: $(VENV)/.installed $(TESTED)/.installed ## The same with all tests; skips those whose tools are missing
	$(lint-and-test)

# Another name for `make test`.
quick: test

lint: $(VENV)/.installed ## Style and types
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy

format: $(VENV)/.installed ## Lay out the code
	$(BIN)/ruff check --fix .
	$(BIN)/ruff format .

reference: $(VENV)/.installed ## The manual's generated parts: settings, errors, metrics, routes, alerts and the Python API
	$(BIN)/python -m tools.site.generate

site: $(VENV)/.installed ## docs/ as a site in build/site, which needs no server: open index.html
	NO_MKDOCS_2_WARNING=1 $(BIN)/mkdocs build --strict --quiet

clean: ## Remove what was made, also the data of the local cluster
	rm -rf $(VENV) .venv-lowest .venv-tools .venv-audit build dist falconq-data .hypothesis .mypy_cache .pytest_cache .ruff_cache

help: ## This list
	@awk -F ':.*## ' '/^##@ / { printf "%s%s\n", seen++ ? "\n" : "", substr($$0, 5) } \
	  /^[a-z-]+:.*## / { printf "  make %-17s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

##@ Kubernetes

# The values reach the program through the environment, so that the shell does not interpret them.
deploy: ## Install or update on Kubernetes from a pushed IMAGE, and send a test message; docs/operate/kubernetes.md has more variables
	@$(PYTHON) -u k8s/deploy $(if $(IMAGE),--image "$$IMAGE") $(if $(NAMESPACE),--namespace "$$NAMESPACE") \
	  $(if $(VOLUME_SIZE),--volume-size "$$VOLUME_SIZE") $(if $(STORAGE_CLASS),--storage-class "$$STORAGE_CLASS") \
	  $(if $(PULL_SECRET),--pull-secret "$$PULL_SECRET") $(if $(BASE),--base "$$BASE") \
	  $(if $(OVERLAY),--overlay "$$OVERLAY") $(if $(CONTEXT),--context "$$CONTEXT") $(if $(TIMEOUT),--timeout "$$TIMEOUT")

kube-test: $(VENV)/.installed ## The guides' commands on a real Kubernetes; ARGS=--short for install and kills only; needs root
	$(BIN)/python -m tests.kube $(ARGS)

kube-chaos: ## Chaos Mesh's kills, or the files in ARGS, on Kubernetes under the judge; docs/internals/chaos.md has the variables
	@$(PYTHON) -u -m chaos.kube --judge $(ARGS)

##@ Long checks

release-check: $(VENV)/.installed ## Every stage of CI, and all long checks with fresh seeds, in about three hours; needs root
	$(BIN)/python -m tests.release_check $(ARGS)

prove: $(VENV)/.installed ## The simulation for SECONDS (default an hour): the kept seeds, then those from FROM on; fails if a feature never ran
	$(BIN)/python -m tests.sim --complete --kept all --seeds $(or $(FROM),5000000)-$$(( $(or $(FROM),5000000) + 1000000 )) --seconds $(or $(SECONDS),3600)

prove-fixed: $(VENV)/.installed ## The simulation with the same seeds every time, in about ten minutes
	$(BIN)/python -m tests.sim --complete --kept all --seeds 1-70

model: $(VENV)/.installed ## The machine beside a restarting twin and a naive model, for SECONDS (default 600) with the seeds from FROM on
	$(BIN)/python -m tests.unit.machine.mixed $(or $(FROM),1000)-$$(( $(or $(FROM),1000) + 100000 )) --complete --seconds $(or $(SECONDS),600)

model-fixed: $(VENV)/.installed ## The same with the same seeds every time, in about five minutes
	$(BIN)/python -m tests.unit.machine.mixed 1-300 --complete

properties: $(VENV)/.installed ## The properties with 200 examples each, the same ones every time
	$(BIN)/python -m pytest -q -n $(shell nproc) -m hypothesis --hypothesis-profile fixed tests/unit $(ARGS)

fuzz: $(VENV)/.installed ## CASES of damaged bytes (default a million) for each reader, requests for SECONDS (600), by SEED, and the properties
	$(BIN)/python -m tests.fuzz.bytes --cases $(or $(CASES),1000000) --seed $(or $(SEED),1)
	$(BIN)/python -m tests.fuzz --seconds $(or $(SECONDS),600) --seed $(or $(SEED),1)
	$(BIN)/python -m pytest -q -n $(shell nproc) -m hypothesis --hypothesis-profile long --hypothesis-seed $(or $(SEED),1) tests/unit

soak: $(VENV)/.installed ## A mixed load for SECONDS (default 600) on shards whose nodes are killed
	$(BIN)/python -m tests.soak --seconds $(or $(SECONDS),600) $(ARGS)

stress: $(VENV)/.installed ## Offers 1.5 million messages a minute for SECONDS (default 600) while leaders are killed, into build/stress
	$(BIN)/python -m tests.stress --seconds $(or $(SECONDS),600) $(ARGS)

full-load: $(VENV)/.installed ## The fault tests of real processes, with publishers that never slow down
	FULL_LOAD=1 $(BIN)/python -m pytest -q $$(grep -rl --include='test_*.py' 'Publishers(' tests/cluster) $(ARGS)

shard-faults: $(VENV)/.installed ## ROUNDS (default 3) of kills, partitions, moves and splits of real shards, under the chaos judge
	ROUNDS=$(or $(ROUNDS),3) $(BIN)/python -m pytest -q -s tests/cluster/shards/test_faults.py tests/cluster/shards/test_moves.py

chaos: $(VENV)/.installed ## Every experiment for SECONDS (default 120) on a local cluster; needs root
	for group in mesh/c mesh/i mesh/n mesh/p mesh/s mesh/t disk/; do \
	  $(BIN)/python -m chaos run chaos/$$group*.yaml --seconds $(or $(SECONDS),120) --clients \
	    --target "build/chaos/$$(echo $$group | tr -d /)" $(ARGS) || exit 1; done
	$(BIN)/python -m chaos run chaos/mesh/partition-*.yaml --seconds 6 --clients --members 5 --target build/chaos/five-members $(ARGS)

# ROWS chooses files by their names, or by patterns: make partitions ROWS="disk-stuck sync-*" ROLES=leader
ROW_FILES = $(foreach row,$(or $(ROWS),*),chaos/$(1)/$(row).yaml)
AT_ROLES = $(addprefix --role ,$(or $(ROLES),leader follower))

pipeline: $(VENV)/.installed ## A pipeline of real workers must drain at every limit, also under faults; needs root
	$(BIN)/python -m chaos run --pipeline all --target build/chaos/pipeline $(ARGS)
	$(BIN)/python -m chaos run chaos/mesh/container-kill-leader.yaml chaos/mesh/partition-leader.yaml chaos/disk/power-loss.yaml \
	  --seconds 15 --pipeline token-bytes --target build/chaos/pipeline-faults $(ARGS)
	$(BIN)/python -m chaos run --pipeline disk-low --scale 8 --target build/chaos/pipeline-disks $(ARGS)
	$(BIN)/python -m chaos run --pipeline disk-full --stall 135 --target build/chaos/pipeline-outage $(ARGS)
	$(BIN)/python -m chaos run $(call ROW_FILES,gray) chaos/disk/repair.yaml $(AT_ROLES) \
	  --times 1 --pipeline token-bytes --target build/chaos/pipeline-gray $(ARGS)

partitions: $(VENV)/.installed ## What a paused, slow or cut-off node costs publishers and workers; ROWS and ROLES choose the faults; needs root
	for members in $(or $(MEMBERS),3); do \
	  $(BIN)/python -m chaos run $(call ROW_FILES,gray) $(AT_ROLES) --failover $(if $(SECONDS),--seconds $(SECONDS)) --members $$members \
	    --target build/chaos/partitions-$$members $(ARGS) || exit 1; done

controls: $(VENV)/.installed ## Overload, slow disks and long round trips, in turns on this tree and on REV (default: release 0.5.0); needs root
	$(BIN)/python -m chaos run $(call ROW_FILES,controls) --against $(or $(REV),f79abf6e) $(if $(SECONDS),--seconds $(SECONDS)) \
	  --target build/chaos/controls $(ARGS)

power-loss: $(VENV)/.installed ## All nodes lose power at once TIMES times (default 100), unsynced data is dropped; needs root
	$(BIN)/python -m chaos run chaos/disk/power-loss.yaml --times $(or $(TIMES),100) --target build/chaos/power-loss $(ARGS)

rolling-update: $(VENV)/.installed ## Pods are updated and rolled back under 500 publishes a second; needs root
	ROLLING_RATE=500 $(BIN)/python -m pytest -q -s tests/deploy/test_rolling.py

##@ Packages, guides and clients

first-run: $(VENV)/.installed ## `make run`, the README and all help in a fresh copy, with the newest and the image's versions; needs the package index
	$(BIN)/python -m pytest -q -s tests/first_run.py

tutorial: $(VENV)/.installed ## The tutorial, the extras and the client alone, each with the wheel and the packages that it names; needs the package index
	$(BIN)/python -m pytest -q tests/tutorial.py tests/client_alone.py

manual-programs: $(VENV)/.installed ## The types and imports of the Python on all pages, with the wheel; needs the package index
	$(BIN)/python -m pytest -q tests/manual_programs.py

interpreters: $(VENV)/.installed ## Tests of the source distribution on each other Python; ARGS="tests/unit tests/cluster" for more
	$(BIN)/python -m tests.interpreters $(ARGS)

applications: $(VENV)/.installed ## Airflow, Wagtail, pretalx and the oldest task libraries on real nodes; needs the package index and PostgreSQL
	$(BIN)/python -m pytest -q -n 2 --durations 5 tests/applications/projects.py tests/applications/libraries.py $(ARGS)

django-tasks: $(VENV)/.installed ## Fresh Django projects follow the guide, and are compared with django-tasks-db; needs the package index
	$(BIN)/python -m pytest -q tests/django_tasks/projects.py $(ARGS)

audit: .venv-audit/.installed ## Known weaknesses in the code and in what the image is made of, and a bill of materials in build/
	.venv-audit/bin/python tools/audit.py $(ARGS)

typescript-types: $(VENV)/.installed ## The TypeScript client's types, from the OpenAPI document, and its reference; needs npm
	test -x clients/typescript/node_modules/.bin/openapi-typescript || (cd clients/typescript && npm install --silent)
	$(BIN)/python -m tests.clients.typescript_types
	$(BIN)/python -m tools.site.typescript_reference

celery-suites: $(VENV)/.installed ## The integration tests that kombu and Celery publish; five minutes, needs redis-server
	$(BIN)/python -m tests.upstream $(ARGS)

celery-kills: $(VENV)/.installed ## 10,000 Celery tasks while a worker and two leaders are killed
	TASKS=10000 $(BIN)/python -m pytest -q -s tests/cluster/tasks/test_celery_kills.py

task-outage: $(VENV)/.installed ## 1,000 tasks each of Celery, Dramatiq and Taskiq behind nginx, through an outage of 40 s
	TASKS=1000 $(BIN)/python -m pytest -q -s tests/cluster/tasks/test_outage.py

sqs-tofu: $(VENV)/.installed ## OpenTofu applies examples/sqs, then plans no change; PLUGINS=DIR has its AWS provider
	$(BIN)/python -m tests.clients.tofu $(PLUGINS)

##@ Speed

bench: $(VENV)/.installed ## Speed beside NATS, RabbitMQ and moto, if installed; ARGS=cost, growth, outcomes, overload, shards or unique for the others; needs wrk, or valgrind for cost
	$(BIN)/python -m bench $(ARGS)

bench-compare: $(VENV)/.installed ## Speed of this tree and of the revision REV, in short turns, with intervals; needs wrk
	$(BIN)/python -m bench --against $(REV) --peers $(ARGS)
