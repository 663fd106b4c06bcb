# vmctl: `make demo` shows it, `make test` proves it. Both install what they
# need from Debian packages by name; they want root and Go.
SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c
S3 := $(CURDIR)/.cache/s3
PROMETHEUS := $(CURDIR)/.cache/prometheus
export PATH := $(PATH):/usr/local/go/bin:/usr/sbin:/sbin:$(S3)/bin:$(PROMETHEUS)/usr/bin
export CGO_ENABLED ?= 0
# As everything that is released or put into a guest is built, whatever else the
# shell says: nothing twice. No debugger reads these programs.
FLAGS := -trimpath -gcflags=all=-dwarf=false
export GOFLAGS := $(filter-out $(FLAGS),$(GOFLAGS)) $(FLAGS)

VERSION ?= $(shell git describe --tags --always --dirty 2>/dev/null || echo 0.0.0)
FUZZTIME ?= 10s
PACKAGES := qemu-system-x86 qemu-utils seabios busybox-static iproute2 lz4 nftables iptables e2fsprogs kmod gcc libc6-dev rpm fence-agents openssl mmdebstrap xz-utils ovmf swtpm xorriso dosfstools util-linux-extra

# Tests with hosts, networks and real guests: run without the race detector.
E2E := ./node/e2e ./node/e2e/container ./node/e2e/faults ./node/e2e/lab ./node/e2e/bench/...
CHAOSTEST := ./node/e2e/chaos

.PHONY: all
all: dist/vmctl

.PHONY: dist/vmctl
dist/vmctl:
	@mkdir -p dist
	go build -trimpath -ldflags "-s -w -X vmctl/node/cli.version=$(VERSION)" -o $@ .

.PHONY: deps
deps:
	@missing=(); for p in $(PACKAGES); do \
	  [ "$$(dpkg-query -W -f '$${db:Status-Status}' "$$p" 2>/dev/null)" = installed ] || missing+=("$$p"); done; \
	if [ $${#missing[@]} -gt 0 ]; then \
	  echo "installing $${missing[*]}"; \
	  apt-get update -qq; DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "$${missing[@]}" >/dev/null; fi

# An S3 server that people run, for the tests of backups. Where SeaweedFS cannot be installed,
# versitygw is built, which takes minutes. Without either these tests are left out.
.PHONY: s3
s3:
	@command -v weed versitygw >/dev/null || micromamba create -y -q -p $(S3) -c conda-forge seaweedfs || \
	  GOBIN=$(S3)/bin go install github.com/versity/versitygw/cmd/versitygw@v1.8.0 || echo "there is no S3 server for the tests"

# A Prometheus server for the tests of metrics. Its package is not installed: it would
# start a server here.
.PHONY: prometheus
prometheus: deps
	@command -v prometheus >/dev/null || { mkdir -p $(PROMETHEUS) && cd $(PROMETHEUS) && { apt-get -qq download prometheus || { apt-get -qq update && apt-get -qq download prometheus; }; } && dpkg -x prometheus_*.deb . && rm prometheus_*.deb; } || \
	  echo "there is no Prometheus for the tests"

.PHONY: guest
guest: deps
	go run ./packaging/testguest/build -cache .cache/guest

.PHONY: demo
demo: deps
	go run ./node/e2e/demo

# Before a commit: vet, staticcheck, formatting, arrows, and every package whose tests
# need no QEMU and no root. Left to `make test` are also the search of the model and
# what is killed or cut off at every step.
NEEDY = ^vmctl(/ha/model|/node|/node/(e2e|guest|protect|standby)(/.*)?|/packaging/.*|/snapshot|/vm|/vm/(accel|disk|guard|image|jail|network|qmp|trial|video))?$$
LONG := Qemu|AtEvery|EveryCall|EndsBadly|NothingAcknowledgedIsLost|^TestKill$$|^TestPowerCut|^TestMutants$$
.PHONY: check
check:
	GOGC=400 go test -vet=off -ldflags=-w -p 3 -short -skip '$(LONG)' . $$(go list ./... | grep -v -E '$(NEEDY)')

.PHONY: test
test: KVM = -kvm.cuts=2
test: unit newer sim-replica together test-kvm

# What the model and the simulator do needs no clock, and has what the hosts of the
# end-to-end tests leave of the processors: they wait most of their time.
.PHONY: together
together:
	@$(MAKE) --no-print-directory -j2 --output-sync=line e2e sim-ha SIMNICE='nice -n 19'

# TestTools of the module's root vets everything. There is memory enough: compilers
# collect no garbage, tests less. The package that takes longest begins first.
UNIT = $$(go list ./... | grep -v -e '^vmctl/node/e2e' -e '^vmctl/packaging/testguest$$')
.PHONY: unit
unit: deps s3 prometheus
	GOGC=off GOMEMLIMIT=512MiB CGO_ENABLED=1 go test -race -vet=off -ldflags=-w -p 3 -timeout 20m -exec 'env -u GOMEMLIMIT GOGC=400' \
	  . ./packaging/package $(UNIT)

# Debian 13's QEMU beside this host's own: guests on it, and pairs of both. Where it
# cannot be had, these tests are left out.
NEWER := $(CURDIR)/.cache/newer-qemu
NONEWER := ! test -x $(NEWER)/bin/qemu-system-x86_64
.PHONY: newer-qemu
newer-qemu: PACKAGES += mmdebstrap
newer-qemu: deps
	packaging/newerqemu/unpack.sh $(NEWER)

.PHONY: newer
newer: newer-qemu
	$(NONEWER) || VMCTL_NEWER_QEMU=$(NEWER)/bin/qemu-system-x86_64 go test -count=1 -vet=off -ldflags=-w -run TestMixedVersions ./vm/trial
	$(NONEWER) || PATH=$(NEWER)/bin:$$PATH go test -count=1 -vet=off -ldflags=-w -p 2 ./vm ./vm/trial ./vm/video
	$(NONEWER) || PATH=$(NEWER)/bin:$$PATH go test -count=1 -vet=off -ldflags=-w -run 'Qemu|Mirror|Sparse' ./snapshot/checkpoint ./snapshot/replicator ./snapshot/nbd
	$(NONEWER) || PATH=$(NEWER)/bin:$$PATH go test -count=1 -vet=off -ldflags=-w ./snapshot ./vm/blocks

# Who may run a guest: every state within small bounds, 10^4 schedules of at least
# twenty faults each, the mutants that they must catch, and every scenario. And what
# a replica is after a crash or a power cut at each of its changes, and after one at
# 200 random moments; and what the store is after one.
# The halves run beside each other: the second waits at times, for the kernel too.
SIMNICE :=
QUIETLY := grep -v -e '^=== ' -e '^ *--- PASS: .*/'
.PHONY: sim sim-ha sim-replica
sim:
	@$(MAKE) --no-print-directory -j2 --output-sync=target sim-ha sim-replica

sim-ha: export GOGC = 1600
sim-ha:
	GOGC=400 GOMEMLIMIT=4GiB $(SIMNICE) go test -count=1 -timeout 30m -v ./ha/model | grep -v '^=== '
	$(SIMNICE) go test -count=1 -timeout 30m -v -run 'TestSchedules|TestBrokenWorlds' ./ha/sim -ha.schedules=10000 | grep -v '^=== '
	$(SIMNICE) go test -count=1 -timeout 30m -v -run TestMutants ./ha | grep -v '^=== '
	$(SIMNICE) go test -count=1 -timeout 30m -run 'TestScenario|TestTakeoverTime|TestInvariants' ./ha/sim ./ha/recovery

sim-replica: export GOGC = 300
sim-replica:
	go test -count=1 -v -run 'TestCutAtEveryChange|TestPowerCutAtAnyMoment|TestCrashAtEveryChange|TestReplicaEquals' ./snapshot/checkpoint ./snapshot/replica ./snapshot/replicator | $(QUIETLY)
	go test -count=1 -run '^TestPowerCut$$' ./store

# The same for as long as one likes; what was done is kept, SOAK=-resume goes on.
SOAK ?=
.PHONY: soak
soak:
	go run ./ha/sim/soak -count 1000000 -state .cache/soak.json $(SOAK)

# Chaos beside the scenarios: a lab waits most of its time. A failure of the
# chaos names its seed, which throws the same faults again.
.PHONY: e2e
e2e: PACKAGES += systemd-container openssh-server
e2e: guest newer-qemu s3 prometheus
	VMCTL_NEWER_QEMU=$$($(NONEWER) || echo $(NEWER)/bin/qemu-system-x86_64) go test -count=1 -vet=off -ldflags=-w -timeout 50m -p 3 -parallel 3 $(CHAOSTEST) $(E2E) ./packaging/testguest

# Guests under KVM, in a host that is emulated, so that no machine has to have KVM:
# a quarter of an hour, less with fewer power cuts. The host is built once, in .cache/kvm.
KVM ?=
.PHONY: test-kvm
test-kvm: guest
	go test -count=1 -vet=off -timeout 60m ./node/e2e/kvm $(KVM)

# Guests as people download them: Debian with cloud-init, built once from its packages, which
# takes some minutes. Emulated, each boots for one or two.
.PHONY: test-cloud
test-cloud: PACKAGES += mtools fdisk openssh-client openssh-server isolinux syslinux-common debian-installer-12-netboot-amd64
test-cloud: deps
	go test -count=1 -vet=off -timeout 60m -v ./node/e2e/cloud | grep -v '^=== '

# The Ansible collection makes a pair and a guest in the lab, twice.
.PHONY: test-ansible
test-ansible: PACKAGES += ansible-core
test-ansible: guest
	go test -count=1 -vet=off -ldflags=-w -v ./node/e2e/ansible | grep -v '^=== '

# The web console in Debian's Chromium; pictures of its pages are left in dist/console.
AXE := $(CURDIR)/.cache/axe-core-4.14.1
.PHONY: test-console
test-console: PACKAGES += chromium fonts-inter fonts-dejavu-core $(if $(shell command -v npm),,npm)
test-console: guest
	@test -f $(AXE)/axe.min.js || { mkdir -p $(AXE) && cd $(AXE) && tar -xzf "$$(npm pack --silent axe-core@4.14.1)" --strip-components 1; }
	go test -count=1 -vet=off -timeout 30m -v ./node/e2e/console -console.axe $(AXE)/axe.min.js | grep -v '^=== '

# Random faults: three minutes of them in `make test`, 60 and more here.
CHAOS ?= -chaos.time=30m -chaos.faults=60
.PHONY: chaos
chaos: guest
	go test -count=1 -timeout 60m -v $(CHAOSTEST) $(CHAOS)

.PHONY: bench
bench: deps guest
	go run ./node/e2e/bench

# What a scrape of metrics costs a host with 50 guests.
.PHONY: bench-metrics
bench-metrics: guest
	go test -vet=off -run '^$$' -bench Scrape -benchtime 36x ./node/e2e

# One witness for up to a thousand pairs: no guests, no QEMU.
.PHONY: bench-witness
bench-witness:
	go run ./node/e2e/bench/witness

# When a busy guest has its last tick after its lease has ended.
.PHONY: bench-guard
bench-guard:
	go test -count=1 -timeout 30m -v -run '^TestLastTick$$' ./vm/guard -deadline.n=120 -deadline.claim=1ms

# Power cut to the guest's answer, ours and pacemaker's in turns: half an hour.
# FAILOVER="-append -for 8m" does a part of it and keeps the samples.
FAILOVER ?=
.PHONY: bench-failover
bench-failover: PACKAGES += systemd-container
bench-failover: deps guest
	go run ./node/e2e/bench/failover $(FAILOVER)

# What replicating a disk costs its writer: ours, and QEMU's own mirror, in turns.
# REPLICATION="-append -for 8m" does a part of it and keeps the samples.
REPLICATION ?=
.PHONY: bench-replication
bench-replication: PACKAGES += sqlite3
bench-replication: deps guest
	@mkdir -p dist # `go run` would not hand a signal on that is for this process alone
	go build -o dist/bench-replication ./node/e2e/bench/replication && exec dist/bench-replication $(REPLICATION)

# What checkpoints cost a guest, beside savevm; how pages are found; eight guests.
CHECKPOINTS ?=
.PHONY: bench-checkpoints
bench-checkpoints: PACKAGES += sqlite3
bench-checkpoints: deps guest
	go run ./node/e2e/bench/checkpoints $(CHECKPOINTS)

# A lease's end to the guest's first output, with a QEMU that waits and without.
TAKEOVER ?=
.PHONY: bench-takeover
bench-takeover: deps guest
	go run ./node/e2e/bench/takeover $(TAKEOVER)

# Moving a running guest: ours without and with protection, and QEMU's own migration.
MIGRATE ?=
.PHONY: bench-migrate
bench-migrate: deps guest
	go run ./node/e2e/bench/migrate $(MIGRATE)

# Keeping a running guest and going back: ours, QEMU's savevm and loadvm, and libvirt's.
SNAPSHOT ?=
.PHONY: bench-snapshot
bench-snapshot: PACKAGES += systemd-container
bench-snapshot: deps guest
	go run ./node/e2e/bench/snapshots $(SNAPSHOT)

# What it costs a guest that no answer is taken back: a quarter of an hour.
.PHONY: bench-ft
bench-ft: deps guest
	go run ./node/e2e/bench/held $(FT)

# A PostgreSQL server under power cuts, at each level of protection.
# pgbench is in the server's package, which is not installed: it would start a server here.
POSTGRES ?=
PGBENCH := $(CURDIR)/.cache/pgbench
.PHONY: bench-postgres
bench-postgres: PACKAGES += postgresql-client
bench-postgres: deps guest
	@test -d $(PGBENCH) || { mkdir -p $(PGBENCH).half && cd $(PGBENCH).half && apt-get -qq download postgresql-15 && dpkg -x postgresql-15_*.deb . && mv $(PGBENCH).half $(PGBENCH); }
	PATH=$(PGBENCH)/usr/lib/postgresql/15/bin:$$PATH go run ./node/e2e/bench/postgres $(POSTGRES)

.PHONY: package
package:
	@rm -f dist/vmctl_*.deb dist/vmctl-*.rpm
	go run ./packaging/package/build -version "$(VERSION)" -out dist

.PHONY: fuzz
fuzz:
	@for pkg in $$(go list ./...); do \
	  for target in $$(go test -list '^Fuzz' "$$pkg" 2>/dev/null | grep '^Fuzz' || true); do \
	    echo "$$pkg $$target"; go test -run '^$$' -fuzz "^$$target$$" -fuzztime $(FUZZTIME) -fuzzminimizetime 10x "$$pkg" | tail -1; done; done

.PHONY: clean
clean:
	rm -rf dist .cache
