# make run        create the environment, install, train a tiny model (a few minutes on 2 cores)
# make demo       train a pretrained model while a trainer group and an engine are killed
# make test-fast  the core tests, without real jobs
# make test       the core tests, with real kills of every role (10 to 25 minutes)
# make test-all   the core and the extended tests (a few hours); see CONTRIBUTING.md
# make test-ci    the extended tests that .ci/run adds; `make ci-plan` lists them
# make test-gpu   the tests that need a GPU; without one, they are skipped
# make soak       long runs with random faults
# make slurm      jobs on a real Slurm that are preempted or lose their head (needs Slurm's packages)
# make cluster-test  hosts are lost under real jobs on Ray (about an hour; needs root)
# make lint       check style, types and import layers; `make format` fixes the style
# make docs       build the manual as a searchable site: open build/docs/index.html
# make docs-update  regenerate the reference pages of the commands, the keys and the Python API
# make wheel      build the wheel into dist/
# make lock       update requirements-lock.txt after a change to the requirements in pyproject.toml
#
# The environment is .venv, or what VENV names. ARGS goes to the command: make run ARGS="--rl.seed 1"
# Packages come from requirements-lock.txt, through uv or, with INSTALLER=pip, through pip.
# AREA limits `test-fast`, `test` and `test-all` to folders of tests/: make test AREA=serving
# They run in WORKERS processes. WORKERS=0 runs them in pytest's own, as --pdb and -s need.

SHELL := /bin/bash
VENV ?= .venv
# The version in .python-version, if the machine has it.
TESTED_PYTHON := python$(file <.python-version)
PYTHON ?= $(if $(shell $(TESTED_PYTHON) --version 2>/dev/null),$(TESTED_PYTHON),python3)
INSTALLER ?= uv
ARGS ?=
AREA ?=
WORKERS ?= 2
# Many extended tests wait for a time limit, and a third process uses the cores meanwhile.
ifeq ($(origin WORKERS),file)
test-all test-extended test-left-out: WORKERS = 3
test-gpu: WORKERS = 12
endif
RUN_FOLDER ?= outputs/rl_ft-$(shell date +%Y%m%d-%H%M%S)

# What the environment depends on: the interpreter, pyproject.toml up to its tool settings, and
# the requirement files, which include the lock.
KEY := $(shell ($(PYTHON) --version; sed '/^\[tool\./,$$d' pyproject.toml; cat requirements-*.txt) \
	| sha256sum | cut -c1-16)
# An editable install points at one checkout, so point a shared environment at this one.
HERE := $(shell printf '%s' '$(CURDIR)' | sha256sum | cut -c1-16)
INSTALLED := $(VENV)/.installed-$(KEY)-$(HERE)
COMPILED := $(VENV)/.compiled
BIN := $(VENV)/bin

export OMP_NUM_THREADS ?= 1
# Jobs and tests are sized for a CPU, also on a host with GPUs. `test-gpu` restores the user's value.
WITH_GPUS := env $(if $(filter undefined,$(origin CUDA_VISIBLE_DEVICES)),-u CUDA_VISIBLE_DEVICES,\
	CUDA_VISIBLE_DEVICES='$(CUDA_VISIBLE_DEVICES)')
export CUDA_VISIBLE_DEVICES =

.PHONY: run demo test-fast test test-all test-extended test-ci test-left-out test-host-loss ci-plan
.PHONY: soak slurm cluster-test lint format docs docs-update wheel lock environment environment-key clean
.PHONY: test-gpu

# The job imports few of the installed modules. It compiles those itself, and must keep the result,
# or each of its processes would compile torch again.
run: $(INSTALLED)
	@env -u PYTHONDONTWRITEBYTECODE \
		$(BIN)/torchtitan run --job.config_file rl_ft.toml --job.dump_folder $(RUN_FOLDER) $(ARGS)

demo: environment
	@$(BIN)/python examples/demo.py --run-folder outputs/demo-$(shell date +%Y%m%d-%H%M%S) $(ARGS)

# Silence a warning about a library's SWIG types, which would follow pytest's last line.
QUIET_EXIT := PYTHONWARNINGS="ignore:builtin type swig:DeprecationWarning"
PYTEST := $(QUIET_EXIT) $(BIN)/python -m pytest -q
REGULAR := not soak and not slurm and not cluster and not gpu
PARALLEL = -n $(WORKERS) --dist loadfile --no-loadscope-reorder --max-worker-restart 0
# Naming them spares each worker the import of all other test files.
CI_FILES = $(sort $(shell grep -rlw --include='test_*.py' 'pytest\.mark\.ci' tests))

test-fast: environment
	@$(PYTEST) $(PARALLEL) -m "$(REGULAR) and not extended and not alone" --ignore tests/jobs \
		$(AREA:%=tests/%) $(ARGS)

test: environment
	@$(PYTEST) $(PARALLEL) -m "$(REGULAR) and not extended" $(AREA:%=tests/%) $(ARGS)

test-all: environment
	@$(PYTEST) $(PARALLEL) -m "$(REGULAR)" $(AREA:%=tests/%) $(ARGS)

test-extended: environment
	@$(PYTEST) $(PARALLEL) -m "$(REGULAR) and extended" $(ARGS)

test-ci: environment
	@$(PYTEST) $(PARALLEL) -m ci $(CI_FILES) $(ARGS)

test-left-out: environment
	@$(PYTEST) $(PARALLEL) -m "$(REGULAR) and extended and not ci" $(ARGS)

ci-plan: environment
	@$(PYTEST) -m ci --collect-only --disable-warnings $(CI_FILES) $(ARGS)

test-gpu: environment
	@$(WITH_GPUS) $(PYTEST) -n $(WORKERS) --dist loadgroup --max-worker-restart 0 -m gpu tests/gpu \
		-rsP --durations=0 $(ARGS)

soak: environment
	@$(BIN)/python -m pytest -m soak -v -rP --durations=0 --disable-warnings $(ARGS)

# The tests start and stop Slurm from Debian's packages. Its three nodes are namespaces.
slurm: environment
	@for program in munged slurmctld slurmd sbatch; do \
		PATH="$$PATH:/usr/sbin" command -v $$program >/dev/null || { \
			echo "no $$program: apt-get install slurmctld slurmd slurm-client munge"; exit 1; }; done
	@$(PYTEST) -m slurm $(ARGS)

# The hosts are namespaces of this machine.
cluster-test: environment
	@$(BIN)/python tests/support/namespace_host.py
	@$(PYTEST) -m cluster tests/cluster $(ARGS)

# The part of it that CI runs. Where there can be no hosts, it is skipped with the reason.
test-host-loss: environment
	@$(PYTEST) -rs tests/cluster/test_host_loss.py $(ARGS)

lint: $(INSTALLED)
	@twice=$$(find tests -name 'test_*.py' -printf '%f\n' | sort | uniq -d); [ -z "$$twice" ] || { \
		echo "$$twice: two test files of one name, pytest collects neither"; exit 1; }
	@$(BIN)/ruff check --quiet .
	@$(BIN)/ruff format --check --quiet .
	@$(BIN)/lint-imports --no-logo >$(VENV)/layers.txt || { cat $(VENV)/layers.txt; exit 1; }
	@$(BIN)/pyrefly check --summary=none --min-severity error --python-interpreter-path $(BIN)/python
	@echo "lint: ruff, import-linter and pyrefly found nothing"

format: $(INSTALLED)
	@$(BIN)/ruff check --fix --quiet .
	@$(BIN)/ruff format --quiet .

# From scratch, because an incremental build does not repeat the warnings of unchanged pages.
docs: $(INSTALLED)
	@rm -rf build/docs build/doctrees
	@$(BIN)/python -m sphinx --quiet --fail-on-warning --nitpicky --conf-dir manual \
		--doctree-dir build/doctrees . build/docs $(ARGS)
	@echo "docs: open build/docs/index.html"

docs-update: $(INSTALLED)
	@$(BIN)/python -m manual

wheel: $(INSTALLED)
	@$(BIN)/python -m build --wheel --no-isolation --outdir dist . >$(VENV)/wheel.log || { cat $(VENV)/wheel.log; exit 1; }
	@ls dist/*.whl

lock:
	@$(PYTHON) -m bootstrap lock $(VENV) $(ARGS)

environment: $(COMPILED)

environment-key:
	@echo $(KEY)

# The stamp's name hashes the dependency files, so their modification times do not matter.
$(INSTALLED):
	@echo "installing into $(VENV): a few minutes and 11 GB the first time"
	@rm -f $(VENV)/.installed-* $(COMPILED)
	@$(PYTHON) -m bootstrap --installer $(INSTALLER) install $(VENV)
	@touch $@

# uv writes no bytecode, and the time limits of tests leave no room to compile at an import. Like pip,
# ignore files that are not valid Python (exit code 1).
$(COMPILED): $(INSTALLED)
	@echo "compiling the packages in $(VENV): a few minutes the first time"
	@$(BIN)/python -W ignore -m compileall -qq -j $$(env -u OMP_NUM_THREADS nproc) $(VENV)/lib || [ $$? = 1 ]
	@touch $@

clean:
	@rm -rf build dist *.egg-info .pytest_cache .ruff_cache .import_linter_cache
