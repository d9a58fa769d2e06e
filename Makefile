# Everything from a fresh clone: each target installs what it needs first, once.
# Behind a target: tools/install.sh and tools/engines.sh; settings: tools/env.sh.

SHELL := bash
STAMPS := .venv/stamps
IN_ENV := source tools/env.sh &&
INSTALLER := pyproject.toml constraints.txt tools/install.sh tools/lib.sh
KERNELS := setup.py $(shell find consensus_opt -name '*.[ch]')
ARGS ?=

# Many tests wait for a peer or a timeout: three files at a time keep two cores busy. In the order
# of the folders, long jobs come first and short files fill up the end.
PYTEST := pytest -n 3 --dist loadfile --no-loadscope-reorder
UNIT_TESTS := tests/unit tests/docs -m "not slow" --ignore tests/unit/gpu --ignore tests/unit/test_packaging.py
BESIDE_LINT = tools/lint.sh >$(STAMPS)/lint.log 2>&1 & $(IN_ENV) $(1); tests=$$?; \
	wait $$!; lint=$$?; cat $(STAMPS)/lint.log; exit $$((tests ? tests : lint))

# Otherwise each of some hundred processes compiles the package anew.
unexport PYTHONDONTWRITEBYTECODE

.DEFAULT_GOAL := help
.NOTPARALLEL:
.PHONY: run test test-all test-long test-setup check lint format bench gpu docs site reference dist engines newest oldest clean help

run: $(STAMPS)/demo $(STAMPS)/kernels ## train an unedited script behind a slow link, plain and with auto (3 minutes)
	@$(IN_ENV) python -m benchmarks.demo $(ARGS)

test: test-setup ## lint, and the quick tests under every launcher (5 minutes)
	@($(call BESIDE_LINT,$(PYTEST) --suite quick $(ARGS))); status=$$?; \
		sed -n 's/^#> //p' tests/quick.txt; exit $$status

test-all: test-setup ## lint, and every test in its short variant (an hour; ARGS="-k ring" for some)
	@$(call BESIDE_LINT,$(PYTEST) --durations=15 $(ARGS))

test-long: test-setup ## every test in its long variant: all combinations, and fresh random examples
	@$(IN_ENV) CONSENSUS_OPT_LONG=1 $(PYTEST) --durations=15 --timeout=1800 $(ARGS)

test-setup: $(STAMPS)/test $(STAMPS)/kernels
	@$(MAKE) --no-print-directory $(STAMPS)/engines || { test -z "$$CI" && \
		echo "The tests of the engines that are left out will not run." >&2; }

check: $(STAMPS)/test $(STAMPS)/kernels ## lint, and the unit tests, which need no engine
	@$(call BESIDE_LINT,$(PYTEST) -n 2 --no-preload $(UNIT_TESTS) $(ARGS))

lint: $(STAMPS)/lint ## ruff, the order of the layers, and mypy --strict on the package
	@tools/lint.sh

format: $(STAMPS)/lint ## rewrite the code as ruff formats it
	@$(IN_ENV) ruff check --fix . ; ruff format .

bench: $(STAMPS)/report $(STAMPS)/kernels ## time the codecs against a pass through memory, and rounds against a bare all-reduce (ARGS="--bandwidth 1Gbit" behind links, "--against COMMIT")
	@$(IN_ENV) python -m benchmarks.rounds --json runs/rounds.json $(ARGS)

gpu: ## run consensus-opt verify and further checks on GPUs, then measure steps, losses and slow links (at most 45 minutes); does nothing without one
	@if ! test -e /dev/nvidiactl; then echo "There is no GPU here: nothing was checked."; \
	elif python3 -c 'import click, networkx, numpy, pydantic, quantiphy, sklearn, torch, wrapt; assert torch.__version__ >= (2, 15) and torch.cuda.is_available()' 2>/dev/null; then \
		python3 -m benchmarks.gpu --json benchmarks/results/gpu.json $(ARGS); \
	else $(MAKE) --no-print-directory $(STAMPS)/report && $(IN_ENV) \
		python -m benchmarks.gpu --json benchmarks/results/gpu.json $(ARGS); fi

docs: site ## build the documentation, and serve it on port 8000 until Ctrl-C
	@$(IN_ENV) zensical serve $(ARGS)

site: $(STAMPS)/docs ## build the documentation into site/, for any web server
	@$(IN_ENV) zensical build --clean --strict

reference: $(STAMPS)/docs ## rewrite docs/reference from the docstrings
	@$(IN_ENV) python tools/reference.py

dist: $(STAMPS)/test ## build sdist and wheel, and try the wheel and a git URL in a new environment
	@tools/dist.sh

engines: $(STAMPS)/test ## install Open MPI with mpi4py, DeepSpeed, and Horovod, with NCCL where there is a CUDA toolkit
	@tools/engines.sh
	@touch $(STAMPS)/engines

newest: ## test engines and frameworks with the newest torch, DeepSpeed, transformers, accelerate and lightning
	@tools/newest.sh $(PYTEST) $(ARGS)

oldest: ## the same tests with the lowest releases of torch and DeepSpeed that the package accepts
	@tools/oldest.sh $(PYTEST) $(ARGS)

clean: ## remove the environments and everything that was made here
	rm -rf .venv .venv-newest .venv-oldest .cache build dist runs site *.egg-info .mypy_cache .ruff_cache .pytest_cache .hypothesis
	find consensus_opt -name '*.so' -delete
	find . -name __pycache__ -type d -prune -exec rm -rf {} +

help: ## this list
	@sed -n 's/^\([a-z-]*\):[^#]*## /  make \1\t/p' $(MAKEFILE_LIST) | expand -t 18

$(STAMPS)/demo $(STAMPS)/report: $(INSTALLER)
	@tools/install.sh $(@F)
	@source tools/lib.sh && PATH=$$PATH:/usr/sbin need tc iproute2 || true
	@mkdir -p $(@D) && touch $@ $(STAMPS)/demo

# Without a compiler there is no stamp, so the next run tries again.
$(STAMPS)/kernels: $(KERNELS) | $(STAMPS)/demo
	@tools/kernels.sh && touch $@ || true

$(STAMPS)/lint: $(INSTALLER)
	@tools/install.sh lint
	@mkdir -p $(@D) && touch $@

$(STAMPS)/docs: $(INSTALLER)
	@tools/install.sh docs
	@mkdir -p $(@D) && touch $@

# Like their bytecode, mypy's cache of the libraries is made once, during the installation.
$(STAMPS)/test: $(INSTALLER)
	@tools/install.sh test,lint
	@$(IN_ENV) mypy -c 'import networkx, numpy, torch' >/dev/null || true
	@source tools/lib.sh && debian_install dataset-fashion-mnist iproute2 || true
	@mkdir -p $(@D) && touch $@ $(STAMPS)/demo $(STAMPS)/report $(STAMPS)/lint $(STAMPS)/docs

# Without a GPU, the tests do not wait for the longer build with NCCL.
$(STAMPS)/engines: tools/engines.sh tools/cxx20 $(STAMPS)/test
	@test -e /dev/nvidiactl || export CONSENSUS_OPT_NCCL=0; tools/engines.sh
	@mkdir -p $(@D) && touch $@
