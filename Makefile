# `make demo` shows a failover, `make test` runs the quick tests, and `make help` lists the other targets (see
# docs/testing.md). All need Go. As root on Debian, they install the packages that they use.
MAKEFLAGS += --no-print-directory
SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c
S3 := $(CURDIR)/.cache/s3
PROMETHEUS := $(CURDIR)/.cache/prometheus
ETCD := $(CURDIR)/.cache/etcd
SSHD := $(CURDIR)/.cache/sshd
export PATH := $(PATH):/usr/local/go/bin:/usr/sbin:/sbin:$(S3)/bin:$(PROMETHEUS)/usr/bin:$(ETCD)/usr/bin:$(SSHD)/usr/sbin
export CGO_ENABLED ?= 0
# Use the flags of release and test guest builds everywhere, so that the build cache is shared.
# No debugger reads these programs.
FLAGS := -trimpath -gcflags=all=-dwarf=false
# Go would fail to stamp the commit of a clone that Git refuses, such as another user's.
FLAGS += $(shell test ! -e .git || git rev-parse --git-dir >/dev/null 2>&1 || echo -buildvcs=false)
export GOFLAGS := $(filter-out $(FLAGS),$(GOFLAGS)) $(FLAGS)

# The version comes from node/version/VERSION, unless this overrides it.
VERSION ?=
FUZZTIME ?= 10s

QEMU_PACKAGES := qemu-system-x86 qemu-utils
LAB_PACKAGES := $(QEMU_PACKAGES) seabios busybox-static iproute2 lz4 e2fsprogs kmod
QUICK_PACKAGES := $(LAB_PACKAGES) nftables iptables gcc libc6-dev fence-agents openssl xz-utils zip ovmf swtpm xorriso dosfstools \
  util-linux-extra systemd tzdata zsh fish
PACKAGES := $(QUICK_PACKAGES) rpm mmdebstrap openssh-client libwrap0

##@ Build and try

.PHONY: all dist/vmctl
all: dist/vmctl ## build dist/vmctl
dist/vmctl:
	@mkdir -p dist
	go build -trimpath -ldflags "-s -w -X vmctl/node/version.override=$(VERSION)" -o $@ .

.PHONY: demo demo-cluster
demo: ## cut a host's power, and show that its guest continues
	@$(LITTLE_GC) packaging/demo/run.sh "$(QEMU_PACKAGES)" "$(LAB_PACKAGES)"
demo-cluster: PACKAGES := $(LAB_PACKAGES)
demo-cluster: deps ## two power cuts in a cluster of four hosts; needs root
	go run ./packaging/demo -cluster

# REPOSITORY=DIR KEY=GPG-KEY also adds the packages to a signed apt and dnf repository.
PUBLISH = packaging/package/repository.sh "$(REPOSITORY)" "$(KEY)"
.PHONY: package
package: ## build the .deb and .rpm packages in dist/
	@$(if $(REPOSITORY),packaging/testenv/install.sh gnupg apt-utils createrepo-c rpm && $(PUBLISH))
	@echo "compiling the package builder" >&2
	@rm -rf dist/vmctl_*.deb dist/vmctl-*.rpm dist/witness
	go run ./packaging/package/build -version "$(VERSION)" -out dist
	@$(if $(REPOSITORY),$(PUBLISH) dist/vmctl_*.deb dist/vmctl-*.rpm dist/witness/*.deb dist/witness/*.rpm)

.PHONY: clean
clean: ## remove dist/ and .cache/
	rm -rf dist .cache

.PHONY: help
help: ## list the targets
	@awk -F ':.* ## ' '/^##@ / { printf "%s%s\n", gap, substr($$0, 5); gap = "\n" } \
	  /^[a-z0-9-]+:.* ## / { printf "  %-18s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

# Parts that run side by side prepare their tools one after the other.
ALONE := exec 7<Makefile; flock 7;
# A tool that cannot be installed is no error, because the tests that need it are skipped by name.
OR_LEAVE_OUT = $(if $(VMCTL_TEST_STRICT),,|| echo "continuing without: the tests that need it will say so")

.PHONY: deps
deps:
	@$(ALONE) packaging/testenv/install.sh $(PACKAGES) $(OR_LEAVE_OUT)

# A real S3 server for the tests of backups. Where SeaweedFS cannot be installed, versitygw is
# built, which takes minutes.
.PHONY: s3
s3:
	@$(ALONE) command -v weed versitygw >/dev/null || { command -v micromamba >/dev/null && micromamba create -y -q -p "$(S3)" -c conda-forge seaweedfs; } || \
	  GOBIN="$(S3)/bin" go install github.com/versity/versitygw/cmd/versitygw@v1.12.0

# $(call unpack,PACKAGE,DIR) extracts a server's package into a new directory, and does not install it.
unpack = { rm -rf "$(2).half" && mkdir -p "$(2).half" && cd "$(2).half" && \
  { $(DOWNLOAD) $(1) || { apt-get -qq update && $(DOWNLOAD) $(1); }; } && dpkg -x $(1)_*.deb . && rm $(1)_*.deb && rm -rf "$(2)" && mv "$(2).half" "$(2)"; }
DOWNLOAD := apt-get -qq -o APT::Sandbox::User=root download

# $(call server,PROGRAM,PACKAGE,DIR) unpacks a server for the tests of metrics, of `cluster grow --etcd` or of P2V.
server = $(ALONE) command -v $(1) >/dev/null || { packaging/testenv/install.sh --possible $(2) && $(call unpack,$(2),$(3)); } $(OR_LEAVE_OUT)
.PHONY: prometheus etcd sshd
prometheus: deps
	@$(call server,prometheus,prometheus,$(PROMETHEUS))
etcd: deps
	@$(call server,etcd,etcd-server,$(ETCD))
sshd: deps
	@$(call server,sshd,openssh-server,$(SSHD))

.PHONY: guest
guest: deps ## build the tests' Linux guest, and print its files
	go run ./packaging/testguest/build -cache .cache/guest

##@ Tests (RUN=REGEXP selects tests by name)

# Memory is plentiful and processors are not, so compilers and tests collect less garbage.
LITTLE_GC := GOGC=400
# Go's test cache does not know the machine. A test that needs anything of it reads this digest (package needtest).
CACHEDTEST = VMCTL_TEST_MACHINE=$$(packaging/testenv/machine.sh) go test $(JSON) -vet=off -ldflags='-s -w' -timeout 60m $(if $(RUN),-run '$(RUN)')
# Tests put sockets into TMPDIR, and a socket's path has at most 107 bytes.
export TMPDIR := $(shell dir=$${TMPDIR:-/tmp}; (($${#dir} <= 16)) && echo "$$dir" || echo /tmp)
# For tests that compile or lint the sources in a child process, which the cache does not see either.
GOTEST = $(CACHEDTEST) -count=1
# A process under the race detector would sleep for a second when it exits.
RACETEST = GOGC=off GOMEMLIMIT=512MiB CGO_ENABLED=1 $(GOTEST) -race -exec 'env -u GOMEMLIMIT GOGC=400 GORACE=atexit_sleep_ms=0'
# One test at a time, so that no other test takes the processor from a 2 s lease.
SERIAL := -p 1 -parallel 1
# For work that needs no clock, and can use the processor that the labs leave idle.
IDLE = $$(chrt --idle 0 echo chrt --idle 0 2>/dev/null || echo nice -n 19)
# Makes targets with one report for all their tests, and continues after a failure.
TALLY = umask 022; go run ./packaging/testenv/tally $(SUBMAKE) JSON=-json
SUBMAKE := env MAKEFLAGS= make --silent --keep-going
# Makes targets one after the other, when the tools have been installed.
IN_TURN := $(SUBMAKE) $(addprefix --assume-old=,deps prometheus javascript-tools)

# The decisions, with their simulator and model.
PURE := ./ha ./ha/forecast ./ha/model ./ha/placement ./ha/scheduler ./ha/seat ./ha/sim/...
# Packages whose tests hold leases, or elect a leader, in real time.
LEASED := ./node ./node/guest ./node/lease ./vm/guard ./vm/watchdog
EMBEDDED_ETCD := ./node/registry/member
# test-full runs these packages and the leased ones under the race detector. unit-race runs the rest under it.
RACED := ./ha/wire ./migrate/postcopy ./node/cluster ./node/state ./node/transport ./node/vote ./node/replication ./store/bubbletest \
  $(addprefix ./node/replication/,mirror checkpoint replica) $(addprefix ./node/service/,guests membership migration topology)
# Packages whose tests run the built binary or the lab; the race detector would see nothing of them.
E2E := ./node/e2e/... ./packaging/lab/... ./packaging/testguest
# The labs of `make test`. All others belong to test-full.
QUICK_LAB_PACKAGES := ./node/e2e ./node/e2e/demo ./node/e2e/grown
QUICK_LABS := ^(TestCableCut|TestMigrate|TestBackupOutlivesBothHosts|TestDemoOnce|TestRemoveALiveHost|TestTwoPowerCuts)$$
# Packages that have a target of their own.
SEPARATE := . ./packaging/package ./packaging/testenv/javascript $(E2E)
# $(call without,PACKAGES,EXCLUDED). An empty list would make go test pass with the root package alone.
without = $$(go list $(1) | grep -vxF "$$(go list $(2))" || echo ./go-list-has-failed)

.PHONY: test quick-start quick-end quick-clocked quick-idle
test: ## lint, unit tests, the simulator and a few labs; also without root or the Git history
	@$(TALLY) PACKAGES="$(QUICK_PACKAGES)" quick-start quick-end
quick-start:
	@$(MAKE) -j2 sim prometheus
quick-end:
	@$(MAKE) -j2 quick-clocked quick-idle
quick-clocked:
	@$(IN_TURN) unit e2e-quick
quick-idle:
	@$(IDLE) $(IN_TURN) check

.PHONY: test-full full-start full-idle
test-full: ## what `make test` leaves: the race detector, packages, the latest release, the other labs, JavaScript
	@$(TALLY) prometheus sshd javascript-tools full-start race
full-start:
	@$(MAKE) -j2 --assume-old=sshd e2e-rest full-idle
full-idle:
	@$(IDLE) $(IN_TURN) packages javascript race-build

# README's two commands on a new machine. Each word of FRESH is one call of make there, for example
# FRESH="demo 'e2e RUN=TestImportP2V'".
FRESH ?= demo test
.PHONY: test-fresh
test-fresh: ## `make demo` and `make test` on a minimal Debian; COLD=1 begins with empty Go caches
	@packaging/testenv/install.sh mmdebstrap ca-certificates
	@exec packaging/testenv/fresh.sh $(FRESH)

# The report lists a linter that has failed as it lists a package.
OR_REPORT = $(if $(JSON),|| { echo '{"Action": "fail"$(comma) "Package": "$@"}'; false; })
comma := ,
.PHONY: check rules vet staticcheck
check: rules vet staticcheck ## gofmt, vet, staticcheck, import layers and links; needs only Go
rules:
	$(GOTEST) .
vet:
	$(LITTLE_GC) go vet -tags=long ./... $(OR_REPORT)
	@printf 'ok  \tgo vet\n'
staticcheck:
	$(LITTLE_GC) GOMEMLIMIT=2GiB go tool staticcheck -tags=long ./... $(OR_REPORT)
	@printf 'ok  \tstaticcheck\n'

.PHONY: sim
sim: ## the lease protocol's simulator, scenarios, mutants and a shallow search of its model
	$(LITTLE_GC) $(CACHEDTEST) $(PURE)

# Most unit tests wait more than they compute, so there is one package more than there are processors.
.PHONY: unit unit-unleased unit-leased
unit: prometheus ## the unit tests
	@$(IN_TURN) unit-unleased unit-leased
unit-unleased: prometheus
	$(LITTLE_GC) $(CACHEDTEST) -p $$(($$(nproc) + 1)) $(call without,./...,$(SEPARATE) $(PURE) $(LEASED) $(EMBEDDED_ETCD))
unit-leased: deps
	$(LITTLE_GC) $(CACHEDTEST) -p 2 $(LEASED) $(EMBEDDED_ETCD)

.PHONY: e2e e2e-quick e2e-rest
e2e: sshd ## the labs of both test and test-full
	$(GOTEST) $(SERIAL) $(E2E)
e2e-quick: deps
	$(GOTEST) $(SERIAL) -run '$(or $(RUN),$(QUICK_LABS))' $(QUICK_LAB_PACKAGES)
e2e-rest: sshd
	$(GOTEST) $(SERIAL) -skip '$(QUICK_LABS)' $(QUICK_LAB_PACKAGES) || failed=1; \
	  $(GOTEST) $(SERIAL) $(call without,$(E2E),$(QUICK_LAB_PACKAGES)); exit $${failed-0}

.PHONY: race race-build race-unleased race-leased
race: deps ## the agent, its leases and replication under the race detector
	@$(IN_TURN) race-unleased race-leased
race-build: deps
	$(LITTLE_GC) CGO_ENABLED=1 go list -race -test -deps -export $(RACED) $(LEASED) >/dev/null
race-unleased: deps
	$(RACETEST) -p 2 $(RACED)
race-leased: deps
	$(RACETEST) $(SERIAL) $(LEASED)

.PHONY: packages
packages: prometheus ## contents, installation and upgrade of the .deb and the .rpm
	$(GOTEST) ./packaging/package

JAVASCRIPT := .cache/javascript
.PHONY: javascript javascript-tools
javascript: javascript-tools ## ESLint, tsc and `node --test` for the web console
	$(GOTEST) ./packaging/testenv/javascript
javascript-tools:
	@$(ALONE) cmp -s node/web/package-lock.json $(JAVASCRIPT)/installed || { \
	  { command -v npm >/dev/null || { echo "cannot check the web console: install Node.js 26 or later" >&2; false; }; } && \
	  mkdir -p $(JAVASCRIPT) && cp node/web/package*.json $(JAVASCRIPT) && cd $(JAVASCRIPT) && \
	  npm ci --engine-strict --include=dev --ignore-scripts --no-audit --no-fund --loglevel=error && cp package-lock.json installed; } $(OR_LEAVE_OUT)

.PHONY: fuzz
fuzz: ## fuzz each decoder for FUZZTIME
	@for pkg in $$(go list ./...); do \
	  for target in $$(go test -list '^Fuzz' "$$pkg" 2>/dev/null | grep '^Fuzz' || true); do \
	    echo "$$pkg $$target"; go test -run '^$$' -fuzz "^$$target$$" -fuzztime $(FUZZTIME) -fuzzminimizetime 10x "$$pkg" | tail -1; done; done

include packaging/testenv/long.mk packaging/bench/bench.mk
