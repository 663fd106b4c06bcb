# `make demo` shows a failover, and `make test` runs the tests (see docs/testing.md). Both need
# root and Go, and install the Debian packages that they use.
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
export GOFLAGS := $(filter-out $(FLAGS),$(GOFLAGS)) $(FLAGS)

# The version comes from node/version/VERSION, unless this overrides it.
VERSION ?=
FUZZTIME ?= 10s
PACKAGES := qemu-system-x86 qemu-utils seabios busybox-static iproute2 lz4 nftables iptables e2fsprogs kmod gcc libc6-dev rpm \
  fence-agents openssl mmdebstrap xz-utils zip ovmf swtpm xorriso dosfstools util-linux-extra systemd tzdata openssh-client libwrap0

.PHONY: all
all: dist/vmctl

.PHONY: dist/vmctl
dist/vmctl:
	@mkdir -p dist
	go build -trimpath -ldflags "-s -w -X vmctl/node/version.override=$(VERSION)" -o $@ .

.PHONY: deps
deps:
	@packaging/testenv/install.sh $(PACKAGES)

# A real S3 server for the tests of backups. Where SeaweedFS cannot be installed, versitygw is
# built, which takes minutes.
.PHONY: s3
s3:
	@command -v weed versitygw >/dev/null || { command -v micromamba >/dev/null && micromamba create -y -q -p $(S3) -c conda-forge seaweedfs; } || \
	  GOBIN=$(S3)/bin go install github.com/versity/versitygw/cmd/versitygw@v1.8.0

# $(call unpack,PACKAGE,DIR) extracts a server's package into a new directory, and does not install it.
unpack = { rm -rf $(2).half && mkdir -p $(2).half && cd $(2).half && \
  { $(DOWNLOAD) $(1) || { apt-get -qq update && $(DOWNLOAD) $(1); }; } && dpkg -x $(1)_*.deb . && rm $(1)_*.deb && rm -rf $(2) && mv $(2).half $(2); }
DOWNLOAD := apt-get -qq -o APT::Sandbox::User=root download

# Servers for the tests of metrics, of `cluster grow --etcd` and of P2V.
.PHONY: prometheus etcd sshd
prometheus: deps
	@command -v prometheus >/dev/null || $(call unpack,prometheus,$(PROMETHEUS))
etcd: deps
	@command -v etcd >/dev/null || $(call unpack,etcd-server,$(ETCD))
sshd: deps
	@command -v sshd >/dev/null || $(call unpack,openssh-server,$(SSHD))

.PHONY: guest
guest: deps
	go run ./packaging/testguest/build -cache .cache/guest

.PHONY: demo
demo: deps
	go run ./packaging/demo

.PHONY: demo-cluster
demo-cluster: deps
	go run ./packaging/demo -cluster

# RUN=REGEXP selects tests by name.
GOTEST := go test -count=1 -vet=off -ldflags=-w -timeout 60m $(if $(RUN),-run '$(RUN)')
# Memory is plentiful and processors are not: compilers collect no garbage, tests less. A process
# under the race detector would sleep for a second when it exits.
RACETEST := GOGC=off GOMEMLIMIT=512MiB CGO_ENABLED=1 $(GOTEST) -race -exec 'env -u GOMEMLIMIT GOGC=400 GORACE=atexit_sleep_ms=0'
# One test at a time, so that no other test takes the processor from a 2 s lease.
SERIAL := -p 1 -parallel 1

# The decisions, with their simulator and model.
PURE := ./ha ./ha/forecast ./ha/model ./ha/placement ./ha/scheduler ./ha/seat ./ha/sim/...
# Packages whose tests hold leases in real time.
LEASED := ./node ./node/guest ./node/lease ./vm/guard ./vm/watchdog
# Other packages whose tests need no clock, so that they can wait for the processor as long as it takes.
CLOCKLESS := ./migrate ./node/replication/ledger ./node/replication/undo ./snapshot/repository ./snapshot/schedule \
  ./node/service/backup ./node/service/snapshots ./node/service/transfer ./store ./vm/convert ./vm/memory ./vm/parse
# The gate has time to run only these packages and the leased ones under the race detector. unit-race runs the rest under it.
RACED := ./ha/wire ./migrate/postcopy ./node/cluster ./node/state ./node/transport ./node/vote ./node/replication \
  $(addprefix ./node/replication/,mirror checkpoint replica) $(addprefix ./node/service/,guests membership migration topology)
# Packages that have a target of their own.
SEPARATE = . ./packaging/package $(PURE) $(E2E)
# Packages whose tests run the built binary; the race detector would see nothing of it.
E2E := ./node/e2e/... ./packaging/bench/... ./packaging/lab/... ./packaging/testguest
# Packages that replay a crash or a power cut at each change of a file.
CRASHES := ./node/replication/checkpoint ./node/replication/ledger ./node/replication/replica ./node/replication/mirror ./store
# $(call without,PACKAGES,EXCLUDED)
without = $$(go list $(1) | grep -vxF "$$(go list $(2))")
# $(call tagged,PACKAGES) are those that have a file with the build tag "long".
tagged = $$(go list -e -tags long -f '{{.Dir}}' $(1) | while read -r dir; do ! grep -qs '^//go:build long' "$$dir"/*.go || echo "$$dir"; done)

# The gate: at most 15 minutes on two cores with a warm build cache.
.PHONY: test
test: guest prometheus sshd
	@$(MAKE) --no-print-directory -j2 --output-sync=line e2e background
	@$(MAKE) --no-print-directory unit-leased

# These parts hold no lease, and use the processor that the end-to-end tests leave idle. Those that need
# no clock give it back at once.
.PHONY: background
background:
	@MAKEFLAGS= chrt --idle 0 $(MAKE) --no-print-directory check sim packages unit-clockless
	@MAKEFLAGS= $(MAKE) --no-print-directory unit-clocked

# gofmt, vet, staticcheck and the rules of the tree. It needs neither root nor QEMU.
.PHONY: check
check:
	$(GOTEST) .

.PHONY: unit unit-clockless unit-clocked unit-leased
unit: unit-clockless unit-clocked unit-leased
UNRACED = $(call without,./...,$(SEPARATE) $(CLOCKLESS) $(RACED) $(LEASED) ./node/registry/member)
# It also compiles the other packages' tests, while the processor has time for that.
unit-clockless: deps
	CGO_ENABLED=1 go list -race -test -deps -export $(RACED) $(LEASED) >/dev/null
	go list -test -deps -export $(UNRACED) >/dev/null
	GOGC=400 $(GOTEST) -p 2 $(CLOCKLESS)
unit-clocked: deps
	GOGC=400 $(GOTEST) -p 2 $(UNRACED)
	$(RACETEST) -p 1 $(RACED)
unit-leased: deps
	$(GOTEST) ./node/registry/member
	$(RACETEST) $(SERIAL) $(LEASED)

# The lease protocol's simulator, scenarios, mutants and a shallow search of its model.
.PHONY: sim
sim:
	GOGC=400 $(GOTEST) $(PURE)

.PHONY: packages
packages: prometheus
	$(GOTEST) ./packaging/package

.PHONY: e2e
e2e: guest sshd
	$(GOTEST) $(SERIAL) $(E2E)

# README's two commands on a new machine. Each word of FRESH is one call of make there, for example
# FRESH="demo 'e2e RUN=TestImportP2V'".
FRESH ?= demo test
.PHONY: test-fresh
test-fresh:
	@packaging/testenv/install.sh mmdebstrap ca-certificates
	@exec packaging/testenv/fresh.sh $(FRESH)

# Everything with the build tag "long", in parts that also work alone. A second run makes only the parts
# that have not yet passed for the current tree. A+B runs B at idle priority beside A.
PARTS = $(E2E_PARTS) test-kvm-bookworm test-kvm-trixie test-storage-bookworm test-storage-trixie test-devices \
  unit-long unit-race test-console test-ansible test-powercuts chaos $(SWEEP_PARTS) newer test-cloud+sim-long
.PHONY: test-long test-long-status
test-long:
	@packaging/testenv/parts.sh run $(PARTS)
test-long-status:
	@packaging/testenv/parts.sh list $(PARTS)

# Debian 13's QEMU, unpacked beside this host's own.
NEWER := $(CURDIR)/.cache/newer-qemu
export VMCTL_NEWER_QEMU := $(NEWER)/bin/qemu-system-x86_64
.PHONY: newer-qemu
newer-qemu: deps
	packaging/newerqemu/unpack.sh $(NEWER)

.PHONY: unit-long
unit-long: PACKAGES += btrfs-progs lintian gnupg apt-utils createrepo-c dnf glewlwyd sqlite3
unit-long: deps s3 newer-qemu
	$(RACETEST) -tags long -p 2 $(call tagged,$(call without,./...,$(PURE) $(E2E)))

.PHONY: unit-race
unit-race: deps
	$(RACETEST) -p 3 $(UNRACED) $(CLOCKLESS) $(filter-out ./ha/seat,$(PURE))

# Deep searches of the model, 10,000 schedules, and every crash point of replicas and the store.
.PHONY: sim-long
sim-long: PACKAGES += btrfs-progs
sim-long: deps
	GOGC=400 GOMEMLIMIT=4GiB $(GOTEST) -tags long $(call tagged,$(PURE)) $(CRASHES)

# The other end-to-end packages are parts by themselves, and the large ones are cut further:
# e2e-long-faults.2of4 runs every fourth test of node/e2e/faults, beginning with the second.
APART := chaos kvm cloud console ansible powercuts sweep
SHARES.e2e := 12
SHARES.faults := 4
SHARES.grown := 4
E2E_LONG = $(shell grep -rl --include='*.go' '^//go:build long' $(E2E:/...=) | xargs dirname | sort -u)
shares = $(if $(SHARES.$(1)),$(shell seq -f '$(1).%gof$(SHARES.$(1))' $(SHARES.$(1))),$(1))
E2E_PARTS = $(addprefix e2e-long-,$(foreach name,$(filter-out $(APART),$(notdir $(E2E_LONG))),$(call shares,$(name))))
.PHONY: e2e-long
e2e-long:
	@packaging/testenv/parts.sh run $(E2E_PARTS)

e2e-long-%: PACKAGES += gnupg apt-utils createrepo-c systemd-container qemu-user-static qemu-block-extra ceph-common ceph-mon ceph-osd
e2e-long-%: PACKAGES += fscrypt strace postgresql-client
e2e-long-%: package = $(or $(filter %/$(basename $*),$(E2E_LONG)),$(error no end-to-end package is named $(basename $*)))
e2e-long-%: share = $(or $(subst of,~,$(subst .,,$(suffix $*))),1~1)
e2e-long-%: guest newer-qemu s3 prometheus etcd sshd
	tests=$$($(GOTEST) -tags long -list '$(or $(RUN),.)' $(package) | grep -E '^(Test|Fuzz|Example)' | sed -n '$(share)p' | paste -sd '|'); \
	  $(GOTEST) -tags long -v -p 1 -parallel 3 -run "^($$tests)\$$" $(package)

# The packages that drive QEMU, with QEMU 10.
.PHONY: newer
newer: newer-qemu
	PATH=$(NEWER)/bin:$$PATH $(GOTEST) -tags long -p 2 ./vm ./vm/host ./snapshot ./node/replication/checkpoint ./vm/nbd ./node/replication/mirror

# A million simulator schedules; SOAK=-resume continues an interrupted run.
SOAK ?=
.PHONY: soak
soak:
	go run ./ha/sim/soak -count 1000000 -state .cache/soak.json $(SOAK)

# Guests under KVM inside an emulated host, so that the test machine needs no KVM.
# KVM=-kvm.cuts=5 cuts the power more often, a minute each. The host is built once, in .cache/kvm.
KVM ?= -kvm.cuts=2
.PHONY: test-kvm
test-kvm: test-kvm-bookworm test-kvm-trixie
test-kvm-%: guest
	$(GOTEST) -tags long -timeout 90m ./node/e2e/kvm $(KVM) -kvm.suite=$*

# Pools and shared storage on the LVM and NFS of an emulated host's kernel, and a bonded uplink.
.PHONY: test-storage test-storage-bookworm test-storage-trixie
test-storage: test-storage-bookworm test-storage-trixie
test-storage-bookworm: guest
	$(GOTEST) -tags long ./node/e2e/kvm -kvm.storage
test-storage-trixie: guest
	$(GOTEST) -tags long ./node/e2e/kvm -kvm.storage -kvm.suite=trixie -kvm.steps 'by the owner'

# A USB gadget, a serial port and a PCI card behind an IOMMU, in an emulated host with Debian's generic kernel.
.PHONY: test-devices
test-devices: guest
	$(GOTEST) -tags long ./node/e2e/kvm -kvm.devices

# Cloud images: Debian with cloud-init, built once from its packages, which takes some minutes.
# Under emulation, each boot takes minutes.
.PHONY: test-cloud
test-cloud: PACKAGES += mtools fdisk isolinux syslinux-common debian-installer-12-netboot-amd64
test-cloud: deps
	$(GOTEST) -tags long -v -timeout 2h ./node/e2e/cloud | grep --line-buffered -v '^=== '

# The Ansible collection creates a cluster and a guest in the lab, and then runs again.
.PHONY: test-ansible
test-ansible: PACKAGES += ansible-core
test-ansible: guest
	$(GOTEST) -tags long -v ./node/e2e/ansible | grep -v '^=== '

# The web console in Debian's Chromium; screenshots of its pages are written to dist/console.
AXE := $(CURDIR)/.cache/axe-core-4.14.1
.PHONY: test-console
test-console: PACKAGES += glewlwyd sqlite3 chromium fonts-inter fonts-dejavu-core $(if $(shell command -v npm),,npm)
test-console: guest
	@test -f $(AXE)/axe.min.js || { mkdir -p $(AXE) && cd $(AXE) && tar -xzf "$$(npm pack --silent axe-core@4.14.1)" --strip-components 1; }
	$(GOTEST) -tags long -v ./node/e2e/console -console.axe $(AXE)/axe.min.js | grep -v '^=== '

# Forty power cuts under PostgreSQL, on drives that lose what was not flushed.
# POWERCUTS="-level ft -kind migration -cuts 10 -seed 2" selects others.
POWERCUTS ?=
.PHONY: test-powercuts
test-powercuts: PACKAGES += postgresql-client
test-powercuts: guest
	$(GOTEST) -tags long -v ./node/e2e/powercuts $(POWERCUTS) | grep --line-buffered -v '^=== '

# Three times three minutes of random faults; CHAOS="-chaos.time=30m -chaos.faults=60" runs more.
CHAOS ?=
.PHONY: chaos
chaos: PACKAGES += qemu-block-extra ceph-common ceph-mon ceph-osd
chaos: guest
	$(GOTEST) -tags long ./node/e2e/chaos $(CHAOS)

# Every operation is interrupted at every durable write and message, which takes hours. A second run continues the first.
# SWEEP="-sweep.operations ^2/migrate -sweep.for 10m" runs less; sweep.2of8 is the second of eight shares.
SWEEP ?=
# Dozens of agents share the processors, so none keeps a second thread spinning.
SWEEPER := $(GOTEST) -tags long -v -timeout 0 -exec 'env GOMAXPROCS=1 GOGC=300' ./node/e2e/sweep
SWEEPTEST = $(SWEEPER) $(SWEEP)
SWEEP_PARTS := sweep-planted sweep-sample sweep-random-sample sweep-move-sample
.PHONY: sweep sweep-move sweep-replay sweep-random $(SWEEP_PARTS)
sweep: deps
	$(SWEEPTEST) -run 'TestSweep$$'
sweep.%: deps
	$(SWEEPTEST) -run 'TestSweep$$' -sweep.share $*
sweep-replay: deps
	$(SWEEPTEST) -run 'TestReplay$$' -sweep.replay '$(CASE)'
sweep-random: deps
	$(SWEEPER) -random.seeds 200 $(SWEEP) -run 'TestRandomOperations$$'
sweep-planted: deps
	$(SWEEPTEST) -run 'TestPlantedFaults$$|TestVCPUDump$$|TestFormerFailures$$' -parallel 3
sweep-sample: deps
	$(SWEEPTEST) -run 'TestSweep$$' -sweep.sample 200
sweep-move: deps
	$(SWEEPTEST) -run 'TestMoveBetweenSites$$'
sweep-move-sample: deps
	$(SWEEPTEST) -run 'TestMoveBetweenSites$$' -move.sample 25
sweep-random-sample: deps
	$(SWEEPTEST) -run 'TestRandomOperations$$' -random.seeds 12
	$(SWEEPTEST) -run 'TestRandomOperations$$' -random.seeds 3 -random.large -sweep.labs 1

.PHONY: bench
bench: deps guest
	go run ./packaging/bench

# What a scrape of metrics costs a host with 50 guests.
.PHONY: bench-metrics
bench-metrics: guest
	go test -tags long -vet=off -run '^$$' -bench Scrape -benchtime 36x ./node/e2e

# One witness for up to a thousand clusters, without guests or QEMU.
.PHONY: bench-witness
bench-witness:
	go run ./packaging/bench witness

# How long a busy guest keeps running after its lease has expired.
.PHONY: bench-guard
bench-guard:
	go test -tags long -count=1 -timeout 30m -v -run '^TestLastTick$$' ./vm/guard -deadline.n=120 -deadline.claim=1ms

# Time from a power cut to the guest's first reply, for vmctl and Pacemaker in turns: half an hour.
# FAILOVER="-append -for 8m" does a part of it and keeps the samples.
FAILOVER ?=
.PHONY: bench-failover
bench-failover: PACKAGES += systemd-container
bench-failover: deps guest
	go run ./packaging/bench failover $(FAILOVER)

# The write overhead of disk replication, for vmctl and QEMU's own mirror in turns.
# REPLICATION="-append -for 8m" does a part of it and keeps the samples.
REPLICATION ?=
.PHONY: bench-replication
bench-replication: PACKAGES += sqlite3
bench-replication: deps guest
	@mkdir -p dist # `go run` would not hand a signal on that is for this process alone
	go build -o dist/bench ./packaging/bench && exec dist/bench replication $(REPLICATION)

# What checkpoints cost a guest, by its size, compared with the release and savevm; eight guests.
CHECKPOINTS ?=
.PHONY: bench-checkpoints
bench-checkpoints: PACKAGES += sqlite3
bench-checkpoints: deps guest
	go run ./packaging/bench checkpoints $(CHECKPOINTS)

# Time unprotected and bytes read after restarts, migrations and crashes, compared with the release.
RESYNC ?=
.PHONY: bench-resync
bench-resync: deps
	go run ./packaging/bench resync $(RESYNC)

# Time from lease expiry to the guest's first output, with and without a standby QEMU.
TAKEOVER ?=
.PHONY: bench-takeover
bench-takeover: deps guest
	go run ./packaging/bench takeover $(TAKEOVER)

# Live migration: vmctl with unprotected and protected guests, and QEMU's own migration.
MIGRATE ?=
.PHONY: bench-migrate
bench-migrate: deps guest
	go run ./packaging/bench migrate $(MIGRATE)

# Snapshot and restore of a running guest: vmctl, QEMU's savevm and loadvm, and libvirt's.
SNAPSHOT ?=
.PHONY: bench-snapshot
bench-snapshot: PACKAGES += systemd-container
bench-snapshot: deps guest
	go run ./packaging/bench snapshots $(SNAPSHOT)

# The overhead of fault tolerance (output buffering): a quarter of an hour.
.PHONY: bench-ft
bench-ft: deps guest
	go run ./packaging/bench held $(FT)

# A PostgreSQL server under power cuts, at each level of protection.
# pgbench is in the server's package, which is not installed: it would start a server here.
POSTGRES ?=
PGBENCH := $(CURDIR)/.cache/pgbench
.PHONY: bench-postgres
bench-postgres: PACKAGES += postgresql-client
bench-postgres: deps guest
	@test -d $(PGBENCH) || $(call unpack,postgresql-15,$(PGBENCH))
	PATH=$(PGBENCH)/usr/lib/postgresql/15/bin:$$PATH go run ./packaging/bench postgres $(POSTGRES)

# REPOSITORY=DIR KEY=GPG-KEY also adds the packages to a signed apt and dnf repository.
PUBLISH = packaging/package/repository.sh "$(REPOSITORY)" "$(KEY)"
.PHONY: package
package:
	@$(if $(REPOSITORY),packaging/testenv/install.sh gnupg apt-utils createrepo-c rpm && $(PUBLISH))
	@echo "compiling the package builder" >&2
	@rm -rf dist/vmctl_*.deb dist/vmctl-*.rpm dist/witness
	go run ./packaging/package/build -version "$(VERSION)" -out dist
	@$(if $(REPOSITORY),$(PUBLISH) dist/vmctl_*.deb dist/vmctl-*.rpm dist/witness/*.deb dist/witness/*.rpm)

.PHONY: fuzz
fuzz:
	@for pkg in $$(go list ./...); do \
	  for target in $$(go test -list '^Fuzz' "$$pkg" 2>/dev/null | grep '^Fuzz' || true); do \
	    echo "$$pkg $$target"; go test -run '^$$' -fuzz "^$$target$$" -fuzztime $(FUZZTIME) -fuzzminimizetime 10x "$$pkg" | tail -1; done; done

.PHONY: clean
clean:
	rm -rf dist .cache
