# `make help` lists the targets. Each installs what it alone needs first: requirements/needs.toml.
# `make test ONLY="tests/spec -k lost"` runs a part of the tests.
.DEFAULT_GOAL := help
.PHONY: help demo demo-lab test test-lab test-long test-fresh lab providers terraform lint bench soak simulate search \
	mutants docs reference packages audit release setup lock clean

PYTHON := .venv/bin/python
SEEDS ?= 2000
HOURS ?= 1
unexport PYTHONDONTWRITEBYTECODE # each of the hundreds of processes would compile its modules again

help: ## This list
	@sed -n 's/^\([a-z-]*\):.*## /  make \1 \t/p' $(MAKEFILE_LIST)

setup: ## What all targets need: Debian packages (as root), and .venv from the lock files
	@requirements/bootstrap.sh

setup-%: # what the targets of these names need, parted by +
	@requirements/bootstrap.sh $(subst +, ,$*)

demo: setup-demo$(if $(WEB),+web) ## Two nodes and an arbiter; the active one is killed, cut off, parted from the other; about a minute (ARGS=--keep: a cluster to try things on; CONSOLE=1: with a page to look at; WEB=1: load balancers and web servers, as root)
	$(PYTHON) -m tests.demo $(if $(CONSOLE),--console) $(if $(WEB),--web) $(ARGS)

demo-lab: lab ## The same nodes as virtual machines, with their data on a mirror (as root; Debian); some minutes
	$(PYTHON) -m tests.demo lab $(ARGS)

# Agents in virtual machines (ALONE) have the processors to themselves, but for what runs at a low priority. Other files
# share them; those that take longest begin (FIRST), or one would go on when all others have ended. What takes hours (LONG),
# and what is shown otherwise as well, is left to `make test-long`: the lab and a mirror's parts (PARTS), which whole
# mirrors show; an upgrade and a restart of systemd-networkd in a virtual machine (OTHERWISE), since tests/packaging has
# one under a systemd, and tests/cluster the other in a namespace; and further power cuts, for after one the copy that
# was mended is compared with the other.
lab-tests = $(patsubst %,tests/lab/test_%.py,$(1))
ALONE := $(call lab-tests,quickstart replicated)
FIRST := $(call lab-tests,mirror) tests/terraform/test_lab.py $(call lab-tests,encrypted behind)
LONG := $(call lab-tests,postgresql replacing gray three trio behind_trio fileserver left_alone lvm nights) $(patsubst %,tests/terraform/test_%.py,bare_roots existing_vpc second_interface)
PARTS := $(call lab-tests,lab array nbd)
OTHERWISE := $(addprefix $(call lab-tests,quickstart)::test_, \
	an_upgrade_restarts_the_agent_and_leaves_its_service_running \
	clients_hardly_notice_that_systemd_networkd_is_restarted)
# Minutes each: agents restart twice, one after the other, or there are 16 of them.
PATIENT := tests/cluster/test_adding.py tests/cluster/test_crowd.py $(addprefix tests/cluster/test_replacing.py::test_, \
	another_arbiter_takes_the_place_of_the_one_before_by_one_command \
	an_instance_that_terraform_makes_anew_joins_without_a_command_on_the_other_node)
PYTEST := $(PYTHON) -m pytest
# More workers than processors, for tests also wait: small ones and clusters half of their time, machines a third.
SMALL := --numprocesses $(shell expr 2 \* $$(nproc)) --dist
SHARED := --numprocesses $(shell expr 3 \* $$(nproc) / 2) --dist
# What only calculates goes on beside the others at a low priority, so it has more time for each test.
CALCULATING := tests/scenarios tests/simulation tests/spec
CALCULATED := build/calculated.log

test: setup-lint+test lint $(if $(findstring tests/lab,$(ONLY)),lab) ## Format, lint, types, and the tests, those of real agents in namespaces included
ifdef ONLY
	$(PYTEST) $(ONLY)
else
	@status=0; mkdir -p $(dir $(CALCULATED)); \
	$(PRIORITY) $(PYTEST) --timeout 1800 --numprocesses $$(nproc) --dist worksteal --durations 10 $(CALCULATING) >$(CALCULATED) 2>&1 & \
	$(PYTEST) $(SMALL) worksteal --durations 10 \
		$(addprefix --ignore ,$(CALCULATING) tests/cluster tests/lab tests/terraform) || status=1; \
	$(PYTEST) $(SMALL) loadfile --durations 10 tests/cluster $(addprefix --deselect ,$(PATIENT)) || status=1; \
	wait $$! || status=1; cat $(CALCULATED); \
	exit $$status
endif

test-lab: lab setup-terraform ## The tests in virtual machines (as root; Debian), and those of Terraform's modules
ifdef ONLY
	$(PYTEST) $(ONLY)
else
	@status=0; export KAGE_KILLS=1 KAGE_TARGET_KILLS=1; \
	$(PYTEST) --durations 10 $(ALONE) $(addprefix --deselect ,$(OTHERWISE)) || status=1; \
	$(PYTEST) $(SHARED) loadfile --no-loadscope-reorder --durations 10 $(FIRST) \
		$(filter-out $(FIRST) $(ALONE) $(LONG) $(PARTS),$(wildcard tests/lab/test_*.py tests/terraform/test_*.py)) || status=1; \
	exit $$status
endif

test-long: lab setup-test ## What is too long for each change: 50 power cuts, PostgreSQL's page typed to the letter and 50 more, a machine replaced under load, 20 killed targets, bad disks, three nodes, a file server, an upgrade, who goes on alone, power cuts in a full copy, every edit met by every restart, 50 changes amid failures, six kinds of servers, ten minutes of any requests, each state of the console in each width, first boots of bare systems, both comm paths by each network daemon, a cluster in an existing VPC; four to five hours
	$(PYTHON) -m tests.lab.debian database
	$(PYTHON) -m tests.cluster.servers
	KAGE_EDITS=all KAGE_CHANGES=50 KAGE_SERVERS=all $(PYTEST) $(PATIENT) \
		$(patsubst %,tests/cluster/test_%.py,edits many_changes servers)
	KAGE_BALANCER=all $(PYTEST) $(patsubst %,tests/kits/haproxy/test_%.py,affinity haproxy requests)
	KAGE_REQUESTS_S=150 $(PYTEST) tests/console/test_any_request.py
	KAGE_PAGES=all $(PYTEST) $(SHARED) worksteal tests/console/test_pages.py -k every
	KAGE_KILLS=50 KAGE_TARGET_KILLS=20 $(PYTEST) -s $(PARTS) $(LONG) $(call lab-tests,mirror quickstart replicated)

test-fresh: setup-fresh ## The README's commands on a bare Debian of its own, with their times (as root; ARGS="--suite trixie demo test")
	$(PYTHON) -m tests.setup.fresh $(ARGS)

lab: setup-lab ## What virtual machines of the tests boot, under build/lab (as root; Debian)
	$(PYTHON) -m tests.lab.image
	$(PYTHON) -m tests.lab.debian

providers: ## Both major versions of Terraform's AWS provider, from conda-forge (needs micromamba); 2 GB
	for major in 5 6; do \
		test -d build/providers/$$major/plugins || micromamba create --yes --quiet --prefix build/providers/$$major \
			--override-channels --channel conda-forge --no-deps terraform-provider-aws=$$major || exit 1; \
	done

terraform: setup-terraform ## Terraform's modules and the lab (needs terraform, and its AWS provider: from a mirror, the registry, or `make providers`), with checkov
	KAGE_CHECKOV=1 $(PYTEST) tests/terraform $(patsubst %,--ignore=%,$(LONG))

lint: setup-lint ## Format, lint and types alone
	$(PYTHON) -m ruff format --check .
	$(PYTHON) -m ruff check .
	$(PYTHON) -m mypy

bench: setup-bench ## Outages, cost and route flips against the budgets
	$(PYTHON) -m tests.bench

soak: setup-bench ## Random faults on a real cluster for HOURS=1; fails if memory, descriptors or processes grow
	$(PYTHON) -m tests.bench.soak --hours $(HOURS) $(ARGS)

simulate: setup-simulate ## Whole clusters with everything going wrong, SEEDS=2000 of them; a failure is shrunk and kept
	$(PRIORITY) $(PYTHON) -m tests.simulation.compiled --seeds $(SEEDS) --scale 100 $(ARGS)

search: setup-simulate ## Every order of events in a small cluster, up to a bound
	$(PYTHON) -m tests.simulation.search

mutants: setup-simulate ## Break the protocol in every known way and see that the simulator notices
	$(PYTHON) -m tests.simulation.mutants

docs: setup-docs ## The documentation as a site, build/docs/site; a link that leads nowhere is an error
	$(PYTHON) -m tests.docs.site

reference: setup-docs ## Write docs/reference anew from the code
	$(PYTHON) -m tests.docs.reference

packages: setup-packages ## The wheel, the Debian package and the RPM into dist/ (ARGS="--machine aarch64")
	$(PYTHON) -m packages $(ARGS)

audit: setup-audit ## Known vulnerabilities in what a node gets; fails where PyPI's advisories can't be reached
	$(PYTHON) -m packages.audit $(ARGS)

release: setup-packages ## Audit; all packages, the sdist, an SBOM and checksums into dist/ (docs/releasing.md)
	$(PYTHON) -m packages --release $(ARGS)

lock: setup-lint ## Write the lock files anew from pyproject.toml (ARGS=--upgrade for newer versions)
	requirements/lock.sh $(ARGS)

clean: ## Remove what was built; .venv stays
	rm -rf build dist .mypy_cache .ruff_cache .pytest_cache .hypothesis
	find agent recovery_kits tests -name __pycache__ -type d -prune -exec rm -rf {} +
