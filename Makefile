# `make help` lists the targets. Each installs what it alone needs first: requirements/needs.toml.
# `make test ONLY="tests/spec -k lost"` runs a part of the tests.
.DEFAULT_GOAL := help
.PHONY: help demo demo-lab test test-slow test-lab test-long test-fresh lab providers terraform lint bench soak simulate search \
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

# Which target has which tests. In each list of files those that take longest begin, or one would go on when all others
# have ended.
cluster-tests = $(patsubst %,tests/cluster/test_%.py,$(1))
lab-tests = $(patsubst %,tests/lab/test_%.py,$(1))
terraform-tests = $(patsubst %,tests/terraform/test_%.py,$(1))
# `make test`: all that isn't named below, and these real clusters.
DECISIVE := $(call cluster-tests,guarding nodes networks applications agents moves)
CALCULATING := tests/scenarios tests/simulation tests/spec
# `make test-slow`: what builds packages, or runs a browser or other people's servers; and the other real clusters.
SLOW := tests/packaging tests/setup tests/systemd tests/machines tests/services/pools/test_running.py \
	$(patsubst %,tests/console/test_%.py,pages page_commands signing_in) $(patsubst %,tests/docs/test_%.py,backup postgresql_example) \
	$(addprefix tests/kits/,container databases haproxy filesystem/test_real.py ocf/test_real.py)
SEARCHING := tests/simulation/test_search.py
LONGEST := $(call cluster-tests,quorum pools configuration gates replacing many_changes)
CLUSTERS := $(LONGEST) $(filter-out $(LONGEST) $(DECISIVE),$(sort $(wildcard tests/cluster/test_*.py)))
# `make test-lab`: guests of User-Mode Linux, and a look whether emulated ones work.
FIRST := $(call terraform-tests,lab) $(call lab-tests,quickstart mirror mirror_disks replicated) \
	$(call terraform-tests,modules changes elsewhere) $(call lab-tests,behind nfs)
EMULATED := $(addprefix $(call lab-tests,lab)::test_, \
	a_guest_has_the_tools_and_modules_that_replication_needs the_project_and_its_interpreter_run_in_a_guest)
# `make test-long`: what takes hours (LONG); the lab and a mirror's parts, which whole mirrors show (PARTS); what
# tests/packaging and tests/cluster show without a virtual machine (OTHERWISE); and clusters whose agents restart twice,
# one after the other, or that have 16 of them (PATIENT).
LONG := $(call lab-tests,postgresql replacing gray three trio behind_trio fileserver left_alone lvm nights watchdog mirror_bitmap mirror_resume replication_path pgbench) $(call terraform-tests,bare_roots existing_vpc second_interface)
PARTS := $(call lab-tests,lab array nbd)
OTHERWISE := $(addprefix $(call lab-tests,quickstart)::test_, \
	an_upgrade_restarts_the_agent_and_leaves_its_service_running \
	clients_hardly_notice_that_systemd_networkd_is_restarted)
PATIENT := $(call cluster-tests,adding crowd) $(addprefix tests/cluster/reconfig/test_replacing.py::test_, \
	another_arbiter_takes_the_place_of_the_one_before_by_one_command \
	an_instance_that_terraform_makes_anew_joins_without_a_command_on_the_other_node)

PYTEST := $(PYTHON) -m pytest
# More workers than processors, for tests wait half of their time.
SHARED := $(PYTEST) --durations 10 --numprocesses $(shell expr 2 \* $$(nproc))
BY_TEST := $(SHARED) --dist worksteal
BY_FILE := $(SHARED) --dist loadfile --no-loadscope-reorder
# What only calculates goes on beside the others at a low priority, so it has more time for each test.
BESIDE := nice -n 15 $(PYTEST) --durations 10 --timeout 1800 --numprocesses $$(nproc) --dist worksteal

test: setup-lint+test$(if $(ONLY),+slow) lint $(if $(findstring tests/lab,$(ONLY)),lab) ## Format, lint, types, and the tests, the decisive ones with real agents in namespaces included; 8 minutes (ONLY="tests/spec -k lost": a part, after the lint)
ifdef ONLY
	$(PYTEST) $(ONLY)
else
	@status=0; mkdir -p build; \
	$(BESIDE) $(CALCULATING) --ignore $(SEARCHING) >build/$@.log 2>&1 & \
	$(BY_TEST) $(addprefix --ignore ,$(CALCULATING) $(SLOW) tests/cluster tests/lab tests/terraform) || status=1; \
	$(BY_FILE) $(DECISIVE) || status=1; \
	wait $$! || status=1; cat build/$@.log; \
	exit $$status
endif

test-slow: setup-test+slow ## The tests of packages, of the console in a browser, of databases and balancers, and of the other real clusters; 9 minutes
	@status=0; mkdir -p build; \
	$(BESIDE) $(SEARCHING) >build/$@.log 2>&1 & \
	$(BY_TEST) $(SLOW) || status=1; \
	$(BY_FILE) $(CLUSTERS) $(addprefix --deselect ,$(PATIENT)) || status=1; \
	wait $$! || status=1; cat build/$@.log; \
	exit $$status

test-lab: lab setup-terraform ## The tests in virtual machines (as root; Debian), and those of Terraform's modules; 7 minutes
ifdef ONLY
	$(PYTEST) $(ONLY)
else
	@KAGE_KILLS=1 KAGE_TARGET_KILLS=1 $(BY_FILE) $(addprefix --deselect ,$(OTHERWISE)) $(FIRST) $(EMULATED) \
		$(filter-out $(FIRST) $(LONG) $(PARTS),$(wildcard tests/lab/test_*.py tests/terraform/test_*.py))
endif

test-long: lab setup-test+slow ## Four to five hours, before a release: 50 power cuts, PostgreSQL's page typed to the letter and 50 more, a machine replaced under load, nodes added, another arbiter, md and nbd alone, LVM, a real watchdog, 20 killed targets, bad disks, three nodes, a file server, an upgrade, who goes on alone, power cuts in a full copy, every edit met by every restart, 50 changes amid failures, six kinds of servers, ten minutes of any requests, each state of the console in each width, first boots of bare systems, both comm paths by each network daemon, a cluster in an existing VPC
	$(PYTHON) -m tests.lab.debian database
	$(PYTHON) -m tests.cluster.servers
	KAGE_EDITS=all KAGE_CHANGES=50 KAGE_SERVERS=all $(PYTEST) $(PATIENT) \
		$(call cluster-tests,edits many_changes servers)
	KAGE_BALANCER=all $(PYTEST) $(patsubst %,tests/kits/haproxy/test_%.py,affinity haproxy requests)
	KAGE_REQUESTS_S=150 $(PYTEST) tests/console/test_any_request.py
	KAGE_PAGES=all $(BY_TEST) tests/console/test_pages.py -k every
	KAGE_GUESTS=emulated KAGE_KILLS=50 KAGE_TARGET_KILLS=20 $(PYTEST) -s $(PARTS) $(LONG) \
		$(call lab-tests,mirror mirror_disks encrypted behind nfs quickstart replicated)

test-fresh: setup-fresh ## The README's commands on a bare Debian of its own, with their times (as root; ARGS="--suite trixie demo": another Debian, and the demo alone)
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
