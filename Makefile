# The project's command runner: `make` alone lists the targets.
PYTHON ?= python3
VENV ?= .venv
BIN := $(VENV)/bin
RELEASE_VENV := .venv-release
SITE_VENV ?= out/site-env
IN_SHARD := $(if $(SHARD),--shard=$(SHARD))
PACKAGES_TO_COVER := backupsync client operator worker_image aggregator_image
CHECK_PYTHON = $(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 15) and "This checkout needs Python 3.15 or newer, this is %s: set PYTHON=/path/to/python3.15" % sys.version.split()[0])'
.DEFAULT_GOAL := help
.PHONY: help setup demo demo-stragglers test test-slow test-gpu explore parity chart-test test-all lint format images cluster cluster-down e2e e2e-full bench bench-full bench-cluster paper paper-quick docs site clean
.PHONY: coverage mutate test-affected test-integration test-wheel lint-workflows dev-install release check-tag publish-images publish

help: ## List the commands
	@grep -hE '^[a-z0-9-]+:.*## ' $(MAKEFILE_LIST) | sort | awk -F ':.*## ' '{printf "  make %-16s %s\n", $$1, $$2}'

setup: $(VENV)/.ready ## Create the development environment in .venv (takes a few minutes, as torch is large)

# The demos install less into the same environment, so that a later `make test` keeps their torch.
DEMO_SETUP := $(or $(wildcard $(VENV)/.ready),$(VENV)/.demo)
$(VENV)/.ready: PACKAGES := --editable '.[dev]'
$(VENV)/.demo: PACKAGES := --editable '.[local,examples]'
$(RELEASE_VENV)/.ready: PACKAGES := hatchling

$(VENV)/.ready $(VENV)/.demo $(RELEASE_VENV)/.ready: pyproject.toml constraints.txt
	@$(CHECK_PYTHON)
	@$(PYTHON) -c 'import ensurepip, venv' || { echo "This Python has no venv: install it (Debian: apt-get install python3-venv)"; exit 1; }
	$(PYTHON) -m venv $(@D)
	@echo "Installing $(lastword $(PACKAGES)) into $(@D)$(if $(filter $(VENV)/%,$@), (torch is large: the first time takes some minutes))"
	@$(@D)/bin/pip install $$([ -t 2 ] || echo --quiet) --disable-pip-version-check --constraint constraints.txt $(PACKAGES)
	@touch $@

demo: $(DEMO_SETUP) ## Train with one slow machine: wait for it, add a backup worker, replace it (two minutes): out/demo/demo.png
	$(BIN)/python examples/demo/demo.py --out out/demo

demo-stragglers: $(DEMO_SETUP) ## Watch two slow workers being detected and replaced (90 seconds): out/stragglers/iteration-time.png
	$(BIN)/python examples/stragglers/demo.py --out out/stragglers

test: SUITE := fast ## Run the fast tests, with one real job of each kind (under five minutes)
test-slow: SUITE := slow ## Run the tests that take too long for make test, such as the property tests and simulated clusters
test-integration: SUITE = integration $(IN_SHARD) ## Run the tests that need other processes, with the parity tests (SHARD=0 to 63 runs a part)

$(VENV)/data-libraries/.ready: tests/parity/data-libraries.txt | $(VENV)/.ready
	rm -rf $(@D)
	$(BIN)/pip install --quiet --disable-pip-version-check --no-deps --target $(@D) --requirement $<
	@touch $@
test-integration parity: $(VENV)/data-libraries/.ready

test test-integration test-slow: setup
	@# Under PYTHONDONTWRITEBYTECODE hundreds of interpreters would each recompile the packages.
	$(BIN)/python -m compileall -q backupsync client operator worker_image aggregator_image
	@# One process more than cores, as many tests wait. Keep the file order: xdist's order runs the slowest last.
	@# These tests' programs keep their data on the CPU. make test-gpu uses the GPUs.
	CUDA_VISIBLE_DEVICES= OMP_WAIT_POLICY=PASSIVE $(BIN)/python -m pytest -n $$(($$(getconf _NPROCESSORS_ONLN) + 1)) --maxprocesses 4 --dist loadfile --no-loadscope-reorder $(if $(MARKERS),-m '$(MARKERS)',--suite $(SUITE)) $(ARGS)

test-affected: setup ## Run the tests that your uncommitted changes can break (BASE=COMMIT: all changes since then; ONLY= as CI prints it; ARGS= for pytest)
	@$(BIN)/python -m testplan $(if $(BASE),--base='$(BASE)') $(if $(ONLY),--only='$(ONLY)') $(if $(CI_STARTED),--ci-started=$(CI_STARTED)) -- $(ARGS)

test-gpu: setup ## Test the CUDA code on this machine's GPUs, or on a mock (needs g++) if it has none (PARITY=all adds large examples)
	@OMP_WAIT_POLICY=PASSIVE $(BIN)/python tests/mock_cuda/run.py --unless-real pytest tests/gpu -n 2 $(or $(IN_SHARD),$(if $(filter all,$(PARITY)),,-m 'not parity')) $(ARGS)

test-wheel: setup release ## Install the wheel into an empty environment and train a job (FRESH=1 downloads torch again)
	FRESH=$(FRESH) $(BIN)/python -m pytest tests/release/installed_wheel.py $(ARGS)

explore: setup ## Run the property tests repeatedly with fresh seeds (MINUTES=10, JOBS=, WHERE=tests/aggregator/round)
	$(BIN)/python tests/explore.py $(if $(MINUTES),--minutes=$(MINUTES)) $(if $(JOBS),--jobs=$(JOBS)) $(WHERE)

coverage: setup ## Report the branch coverage of the tests in one process, also in out/coverage/index.html
	@$(MAKE) --no-print-directory test ARGS='--fast-seconds=6 $(PACKAGES_TO_COVER:%=--cov=%) --cov-branch --cov-report=term --cov-report=html:out/coverage $(ARGS)'

mutate: setup ## List small changes to the decision logic that no test notices (MINUTES=10, WHERE=backupsync/analysis/waiting)
	$(BIN)/python tests/mutate.py $(if $(MINUTES),--minutes=$(MINUTES)) $(WHERE) $(ARGS)

parity: setup ## Check that public architectures train as in a plain PyTorch loop, and run the large examples
	$(BIN)/python -m pytest tests/parity tests/acceptance/test_examples_train.py -n logical --maxprocesses 4 $(ARGS)

chart-test: setup ## Test the chart, its alerts and dashboards (helm, promtool, prometheus: on the PATH, or `make cluster`)
	REQUIRE_HELM=1 REQUIRE_PROMETHEUS=1 $(BIN)/python -m pytest -n 2 --dist loadfile --no-loadscope-reorder --suite chart $(ARGS)

test-all: ## Run the tests on Python 3.11 to 3.15, the lowest versions of the dependencies and the newest torch (ROWS=)
	$(PYTHON) tests/matrix.py $(ROWS) --args='$(ARGS)'

lint: setup ## Run ruff, mypy --strict and import-linter
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy
	$(BIN)/lint-imports --no-logo

lint-workflows: ## Check the GitHub Actions workflows (needs actionlint)
	actionlint

format: setup ## Format the code
	$(BIN)/ruff check --fix .
	$(BIN)/ruff format .

images: ## Build the three images with docker, podman or buildah (REGISTRY= pushes, PLATFORM=, TAG=, TORCH_BACKEND=, PYTHON_IMAGE=, TORCH_IMAGE=)
	@$(CHECK_PYTHON)
	cd e2e && $(PYTHON) -m images

dev-install: ## Build the images, load them into kind, minikube or our cluster, and install the chart (CONTEXT=, CUDA=1, GRAFANA_IMAGE=, ARGS= for helm)
	@$(CHECK_PYTHON)
	@cd e2e && $(PYTHON) -m images.dev_install $(ARGS)

release: $(RELEASE_VENV)/.ready ## Build the wheel, sdist, chart, install.yaml and checksums into dist (REGISTRY= of the images; needs helm)
	@$(RELEASE_VENV)/bin/python -m release build

check-tag: ## Check that GIT_TAG names the project's version, and that the changelog describes it
	@$(PYTHON) -m release check-tag '$(GIT_TAG)'

publish-images: ## Build the images for this machine's architecture, and push them to REGISTRY
	$(PYTHON) -m release publish-images

publish: ## Publish the multi-architecture images and the chart to REGISTRY, and dist as a GitHub release
	$(PYTHON) -m release publish

cluster: ## Start a Kubernetes cluster on this machine (root, Go 1.27; prints KUBECONFIG), or repair it
	@cd e2e && $(PYTHON) -m cluster up

cluster-down: ## Stop the cluster; keep only its binaries, images and logs in .cluster
	@cd e2e && $(PYTHON) -m cluster down

e2e: setup ## Test the acceptance path and common faults on Kubernetes (SHARD=0 to 63 adds tests, KEEP=1 keeps the cluster)
	$(BIN)/python e2e/run.py $(IN_SHARD) $(if $(ARGS),-- $(ARGS))

e2e-full: setup ## Run all end-to-end tests
	$(BIN)/python e2e/run.py --full $(if $(ARGS),-- $(ARGS))

bench: setup ## Benchmark iteration time, throughput and memory against PyTorch DDP and raw ZeroMQ (180 minutes; some need root)
	$(BIN)/python bench/bench.py $(ARGS)

bench-full: setup ## Also benchmark scaling, slow networks and wire options (the networks need root)
	$(BIN)/python bench/bench.py --full $(ARGS)

bench-cluster: setup ## Benchmark jobs and the operator on a separate cluster (same requirements as make cluster, plus make images)
	$(BIN)/python bench/cluster/bench.py $(ARGS)

paper: setup ## Reproduce the experiments of the paper in virtual time, into out/paper (FIGURES=, SEEDS=5)
	PYTHONPATH=bench $(BIN)/python -m paper $(if $(FIGURES),--figures $(FIGURES)) $(if $(SEEDS),--seeds=$(SEEDS)) $(ARGS)

paper-quick: ## Like make paper, with fewer points, shorter runs and no tuning
	@$(MAKE) --no-print-directory paper ARGS='--quick $(ARGS)'

docs: setup ## Regenerate the CRD, reference pages, dashboards and the programs in the example manifests
	$(BIN)/python -m reference_pages.formats
	$(BIN)/python -m reference_pages.features
	$(BIN)/python -m reference_pages.reasons
	$(BIN)/python -m reference_pages.client
	$(BIN)/python -m release chart-version
	$(BIN)/python charts/crd.py
	$(BIN)/python charts/readme.py
	$(BIN)/python charts/api_page.py
	$(BIN)/python charts/kubernetes_fields.py
	cd dashboards && $(abspath $(BIN))/python -m backupsync_dashboards
	cd dashboards && $(abspath $(BIN))/python -m backupsync_dashboards.metrics_page
	$(BIN)/python examples/embed.py

site: $(SITE_VENV)/.ready ## Build the documentation site into out/site; a broken link fails it (needs npm; SITE_URL= is its address)
	$(SITE_VENV)/bin/python -m website.build

$(SITE_VENV)/.ready: website/requirements.txt website/package-lock.json
	@command -v npm >/dev/null || { echo "make site needs npm, to download Mermaid: install it (Debian: apt-get install npm)"; exit 1; }
	$(PYTHON) -m venv --clear $(@D)
	$(@D)/bin/pip install --quiet --disable-pip-version-check --requirement website/requirements.txt
	cp website/package.json website/package-lock.json $(@D)
	cd $(@D) && npm ci --loglevel=error --ignore-scripts --no-audit --no-fund
	@touch $@

clean: ## Remove the environments, dist, out and the tool caches
	rm -rf $(VENV) $(RELEASE_VENV) dist out .mypy_cache .ruff_cache .pytest_cache .hypothesis .import_linter_cache
