# Every target installs what it needs. `make help` lists the targets.
PYTHON_VERSION := $(file < .python-version)
PYTHON ?= python$(PYTHON_VERSION)
BIN := .venv/bin
TEST_READY := .venv/.test-ready
READY := .venv/.ready
GRPC_READY := .venv-grpc/.ready
MYSQLCLIENT_READY := .venv/.mysqlclient-ready
DEMO_READY := build/demo/.ready
PEERS := build/peers
PEERS_READY := $(PEERS)/.ready
LOCK_READY := build/lock/.ready
COMPILE = UV_CUSTOM_COMPILE_COMMAND='make lock' build/lock/bin/uv pip compile --quiet --universal \
	--python-version $(PYTHON_VERSION) --fork-strategy fewest --no-emit-index-url --generate-hashes $(LOCK)
# The lock files are complete, so pip need not resolve. If it does, pip 23.2 treats "coverage[toml]"
# as unpinned and fails as soon as a newer "coverage" is released.
INSTALL_LOCKED := -m pip install --quiet --no-deps --no-compile --require-hashes -r
GRPC_EXTRAS = $(addprefix --extra ,app mysql orjson postgresql punq rocketmq-compression rocketmq-grpc sqlalchemy testing)
SUITES = $(BIN)/python -m tests.tooling.suites $(if $(CORES),--cores=$(CORES)) $(if $(PHASE),--phase=$(PHASE)) $(PARTS)
# With PARTS, PHASE or both goals, `make test` schedules the quick and the other tests in one run,
# so that each suite is collected once.
WITH_EXTENDED = $(PARTS)$(PHASE)$(filter test-extended,$(MAKECMDGOALS))
# Each worker collects all tests, so a large number of them would not pay off.
QUICK_TESTS = PYTHONDONTWRITEBYTECODE= PYTHONPATH="$(CURDIR)/tests/startup" $(BIN)/python -m pytest \
	-m quick -n $(or $(CORES),auto --maxprocesses 8) --dist loadfile
AGGREGATE_TESTS = $(if $(COMMANDS),differential) $(if $(PROGRAMS),twins) $(if $(RUNS),test_aggregate_model.py)
QUICK_MYSQL_TESTS := -m "not slow" tests/contracts/test_outbox_store.py tests/acceptance/kinds \
	tests/adapters/sqlalchemy/deliveries/test_store.py tests/adapters/sqlalchemy/deliveries/test_failures.py \
	tests/adapters/sqlalchemy/timers/test_timers.py tests/adapters/sqlalchemy/sagas/test_sagas.py \
	tests/adapters/sqlalchemy/connections/test_process_list.py \
	tests/adapters/app/test_async.py::test_a_start_makes_the_driver_log_no_warning \
	tests/compat/test_migration.py::test_a_table_that_another_run_rebuilds_is_read_again

define REQUIRE_PYTHON
@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 14))' || \
	{ echo 'Python 3.14 is required: install it, or select it with: make PYTHON=/path/to/python ...' >&2; exit 1; }
endef

.DEFAULT_GOAL := help
.PHONY: help setup demo demo-console test test-changed test-extended test-all test-mysql versions coverage check format services services-install services-stop services-status e2e cdc model model-durable model-aggregates overlap once faults soak guards bench bench-peers docs reference lock wheel dist clean

help: ## Show this list
	@sed -n 's/^\([a-z0-9-]*\):.*## \(.*\)/\1\t\2/p' Makefile | expand -t 18

setup: $(READY) $(GRPC_READY) ## Install the development environments, .venv and .venv-grpc

demo: $(DEMO_READY) ## Run the demo
	PYTHONPATH=adapters build/demo/bin/python -m examples.demo

demo-console: $(READY) ## Show the web console on SQLite with live traffic; PORT=8470
	@$(BIN)/python -m examples.console_demo $(PORT)

test: $(if $(WITH_EXTENDED),$(READY) $(GRPC_READY),$(TEST_READY)) ## Run the core's tests and one of each other file, without servers; PARTS=kafka runs a whole folder, CORES=1
ifeq ($(WITH_EXTENDED),)
	$(QUICK_TESTS)
	@echo 'The quick tests passed. To run the rest: make test-extended'
else
	$(SUITES)
endif

test-changed: $(TEST_READY) ## Run the changed tests, and those that mirror the changed modules; BASE=main
	$(BIN)/python -m tests.tooling.changed $(BASE)

test-extended: $(READY) $(GRPC_READY) ## Run the other tests, except slow ones and those whose server is not running; PARTS=kafka, CORES=1, PHASE=serverless
	$(if $(filter test,$(MAKECMDGOALS)),@:,$(SUITES) --without-quick)

test-all: $(READY) $(GRPC_READY) services ## Start the servers, run all tests including slow ones, then test-mysql; PARTS=kafka
	PRAGMATIC_DDD_SERVICES=required $(SUITES) --all
	$(if $(PARTS),,$(MAKE) test-mysql)

test-mysql: $(READY) ## Run the MariaDB tests on MySQL 8.4 (needs micromamba); QUICK=1, MYSQL=8.0
	$(if $(MYSQL),PRAGMATIC_DDD_MYSQL_VERSION=$(MYSQL)) $(BIN)/python -m tests.tooling.on_mysql $(if $(QUICK),$(QUICK_MYSQL_TESTS))

versions: $(READY) ## Run a slice of the tests on the oldest and newest servers (needs micromamba and Debian); PARTS="mysql redis-8.8"
	$(BIN)/python -m tests.tooling.versions $(PARTS)

coverage: $(TEST_READY) ## Show the lines and branches that `make test` does not reach; TESTS=tests/unit, CORES=1
	$(QUICK_TESTS) $(TESTS) --cov

check: $(READY) ## Check lint, formatting, types, import rules, the references in tests, the generated pages and installed dependencies
	$(BIN)/ruff check
	$(BIN)/ruff format --check
	$(BIN)/python -m tests.tooling.references
	$(BIN)/mypy
	PYRIGHT_PYTHON_IGNORE_WARNINGS=1 $(BIN)/pyright --pythonpath $(BIN)/python
	$(BIN)/lint-imports --no-cache
	$(BIN)/python -m tests.tooling.database_names
	$(BIN)/python -m docs.generator --check
	$(BIN)/python -m pip check

format: $(READY) ## Format the code and apply the safe fixes
	$(BIN)/ruff check --fix-only
	$(BIN)/ruff format

services: ## Start PostgreSQL, MariaDB, RocketMQ, Kafka, RabbitMQ, Redis and Prometheus on this machine
	$(REQUIRE_PYTHON)
	$(PYTHON) tests/services start

services-install: ## Install the servers without starting them
	$(REQUIRE_PYTHON)
	$(PYTHON) tests/services install

services-stop: ## Stop the servers
	$(REQUIRE_PYTHON)
	$(PYTHON) tests/services stop

services-status: ## Show which servers are running
	$(REQUIRE_PYTHON)
	$(PYTHON) tests/services status

e2e: $(READY) $(GRPC_READY) services ## Run the end-to-end scenario on every database and broker; PARTS=web
	$(BIN)/python -m tests.acceptance.e2e $(PARTS)

cdc: $(READY) ## Test change data capture on Kafka Connect; QUICK=1, PARTS="postgresql switch"
	$(BIN)/python -m tests.acceptance.cdc $(if $(QUICK),--quick) $(PARTS)

model: $(READY) ## Run the model-based outbox test; SEED=7, EXAMPLES=2000
	$(BIN)/pytest -m "" tests/model/test_model.py $(if $(SEED),--hypothesis-seed=$(SEED))

model-durable: $(READY) ## Run the model-based test of deliveries and timers on each running database; SEED=7, RUNS=200
	$(BIN)/pytest tests/model/durable -m slow

model-aggregates: $(READY) ## Run the model-based test of aggregates and commands on each running database; SEED=7, COMMANDS=2000, PROGRAMS=2000 or RUNS=50
	$(BIN)/pytest -m slow $(or $(addprefix tests/model/aggregates/,$(AGGREGATE_TESTS)),tests/model/aggregates)

overlap: $(READY) ## Overlap two operations at each SQL statement; QUICK=1, SEED=7, PARTS="mariadb publish"
	$(PYTHON) tests/services start postgresql mariadb
	$(BIN)/python -m tests.model.overlap $(if $(QUICK),--quick) $(if $(SEED),--seed $(SEED)) $(PARTS)

faults: $(READY) $(GRPC_READY) $(if $(filter recovery,$(or $(PARTS),recovery)),$(MYSQLCLIENT_READY)) services ## Inject faults into real processes; QUICK=1, PARTS="kill outage"
	$(BIN)/python -m tests.acceptance.faults $(if $(QUICK),--quick) $(PARTS)

once: $(READY) services ## Test the inboxes with duplicates, reordering and killed consumers; QUICK=1
	$(BIN)/python -m tests.acceptance.once $(if $(QUICK),--quick)

soak: $(READY) ## Run a web service and its workers under failures and restarts for 90 minutes; MINUTES=5
	$(PYTHON) tests/services start mariadb rocketmq
	$(BIN)/python -m tests.acceptance.soak $(if $(MINUTES),--minutes $(MINUTES))

guards: $(READY) services ## Remove each guard from the code and check that its test fails; PARTS=G4
	$(BIN)/python -m tests.acceptance.guards $(PARTS)

bench: $(READY) $(GRPC_READY) services ## Run the benchmarks; QUICK=1, STRICT=1, PARTS="drain store"
	$(BIN)/python -m tests.benchmarks $(if $(QUICK),--quick) $(if $(STRICT),--strict) $(PARTS)

bench-peers: $(PEERS_READY) ## Compare the relay, subscribers and jobs with other libraries; QUICK=1, PARTS="outbox whole_path jobs"
	$(PYTHON) tests/services start postgresql \
		$(if $(filter whole_path,$(or $(PARTS),whole_path)),$(foreach server,mariadb rocketmq,$(findstring $(server),$(or $(VARIANTS),$(server))))) \
		$(if $(filter jobs,$(PARTS)),$(if $(filter mariadb_rocketmq,$(VARIANTS)),mariadb rocketmq))
	PYTHONPATH=adapters $(PEERS)/bin/python -m tests.benchmarks.peers $(if $(QUICK),--quick) $(PARTS) \
		$(if $(VARIANTS),--variants $(VARIANTS)) $(if $(CONTENDERS),--contenders $(CONTENDERS)) $(if $(ROUNDS),--rounds $(ROUNDS)) \
		$(if $(WORKLOADS),--workloads $(WORKLOADS))

docs: $(READY) ## Build the documentation into build/docs; QUICK=1 omits source links, ONLINE=1 links to Python and SQLAlchemy
	$(BIN)/sphinx-build -W -E --keep-going -b html -d build/docs/.doctrees docs build/docs/html

reference: $(TEST_READY) ## Regenerate the reference of settings, commands, errors, warnings, metrics and checks
	$(BIN)/python -m docs.generator

lock: $(LOCK_READY) ## Regenerate requirements/*.txt; LOCK=--upgrade upgrades the versions
	$(COMPILE) pyproject.toml --extra all --group test --group frameworks --group lint \
		--group docs -o requirements/dev.txt
	$(COMPILE) --resolution lowest-direct pyproject.toml --extra all --group test \
		--group frameworks -o requirements/minimum.txt
	$(COMPILE) pyproject.toml --extra all --group test --group frameworks \
		-c requirements/dev.txt -o requirements/test.txt
	$(COMPILE) pyproject.toml $(GRPC_EXTRAS) --group test -c requirements/dev.txt \
		-o requirements/grpc.txt
	$(COMPILE) pyproject.toml --extra app --extra kafka --extra mysql --extra postgresql \
		--group peers -c requirements/dev.txt -o requirements/peers.txt
	$(COMPILE) pyproject.toml --extra app --group demo -c requirements/dev.txt \
		-o requirements/demo.txt
	$(COMPILE) --group mysqlclient -o requirements/mysqlclient.txt
	$(COMPILE) --group lock -o requirements/lock.txt

wheel: $(READY) ## Build the wheel into build/dist
	$(BIN)/pip wheel --quiet --no-deps --no-build-isolation --wheel-dir build/dist .

# The wheel is built from the sdist, which shows that the sdist is complete. With its cache, pip
# would reuse the wheel of an earlier sdist of the same version.
dist: $(TEST_READY) ## Build the sdist and the wheel into an empty build/dist, and test these files
	rm -rf build/dist
	$(BIN)/hatchling build --target sdist --directory build/dist
	$(BIN)/pip wheel --quiet --no-deps --no-build-isolation --no-cache-dir --wheel-dir build/dist build/dist/*.tar.gz
	PRAGMATIC_DDD_DIST=build/dist PRAGMATIC_DDD_SERVICES=package_index $(BIN)/pytest -m "" tests/wheel/test_wheel.py

clean: ## Remove .venv, .venv-grpc, build/ and every cache
	rm -rf .venv .venv-grpc build .mypy_cache .pytest_cache .ruff_cache .hypothesis .import_linter_cache .nox
	find . -name __pycache__ -type d -prune -exec rm -rf {} +

$(DEMO_READY): requirements/demo.txt
	$(REQUIRE_PYTHON)
	test -x build/demo/bin/python || $(PYTHON) -m venv build/demo
	@echo 'Installing requirements/demo.txt into build/demo'
	build/demo/bin/python $(INSTALL_LOCKED) requirements/demo.txt
	@touch $@

$(TEST_READY): requirements/test.txt pyproject.toml
	$(REQUIRE_PYTHON)
	test -x $(BIN)/python || $(PYTHON) -m venv .venv
	@# An environment that uv created may have no pip.
	@$(BIN)/python -c 'import pip' 2>/dev/null || $(BIN)/python -m ensurepip --default-pip
	@echo 'Installing requirements/test.txt into .venv (this can take a minute)'
	$(BIN)/python $(INSTALL_LOCKED) requirements/test.txt
	$(BIN)/python -m pip install --quiet --no-deps --no-build-isolation -e .
	@touch $@

# Adds the linters, type checkers and documentation tools, which `make test` does not need.
$(READY): $(TEST_READY) requirements/dev.txt
	@echo 'Installing the rest of requirements/dev.txt into .venv (this can take a minute)'
	$(BIN)/python $(INSTALL_LOCKED) requirements/dev.txt
	@touch $@

# mysqlclient is compiled from source, so only the target that needs it installs it.
$(MYSQLCLIENT_READY): requirements/mysqlclient.txt | $(READY)
	$(BIN)/python -m tests.services.mysqlclient
	@echo 'Compiling requirements/mysqlclient.txt into .venv'
	$(BIN)/python $(INSTALL_LOCKED) requirements/mysqlclient.txt
	@touch $@

# RocketMQ's two clients share a package name, so the gRPC client needs a separate environment.
$(GRPC_READY): requirements/grpc.txt pyproject.toml
	$(REQUIRE_PYTHON)
	test -x .venv-grpc/bin/python || $(PYTHON) -m venv .venv-grpc
	@echo 'Installing requirements/grpc.txt into .venv-grpc (this can take a few minutes)'
	.venv-grpc/bin/python $(INSTALL_LOCKED) requirements/grpc.txt
	.venv-grpc/bin/python -m pip install --quiet --no-deps --no-build-isolation -e .
	@touch $@

$(PEERS_READY): requirements/peers.txt
	$(REQUIRE_PYTHON)
	$(PYTHON) -m venv $(PEERS)
	$(PEERS)/bin/python $(INSTALL_LOCKED) requirements/peers.txt
	@touch $@

$(LOCK_READY): requirements/lock.txt
	$(REQUIRE_PYTHON)
	$(PYTHON) -m venv build/lock
	build/lock/bin/python $(INSTALL_LOCKED) requirements/lock.txt
	@touch $@
