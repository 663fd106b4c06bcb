##@ Long tests (root; hours)

# Everything with the build tag "long", in parts that also work alone. A second run makes only the parts that have
# not yet passed with their inputs as they are now. A,B runs both at once, and A+B runs B at idle priority beside A.
ALL_PARTS = $(E2E_PARTS) test-kvm-bookworm test-kvm-trixie test-kvm-intel test-storage-bookworm test-storage-trixie test-devices \
  unit-long unit-race test-console test-ansible test-powercuts chaos $(SWEEP_PARTS) newer newest test-cloud sim-long crashes
# These parts mostly wait, for timeouts or for one emulated processor.
SIDE_BY_SIDE := e2e-long-faults.1of4,e2e-long-faults.2of4 e2e-long-faults.3of4,e2e-long-faults.4of4 \
  e2e-long-sites.1of3,e2e-long-sites.2of3,e2e-long-sites.3of3 test-cloud+sim-long
PARTS = $(call schedule,$(ALL_PARTS))

members = $(subst +, ,$(subst $(comma), ,$(1)))
groups_within = $(foreach group,$(SIDE_BY_SIDE),$(if $(filter-out $(1),$(call members,$(group))),,$(group)))
schedule = $(filter-out $(call members,$(call groups_within,$(1))),$(1)) $(call groups_within,$(1))

.PHONY: test-long test-long-status
test-long: ## the parts below that have not passed since their inputs changed; PARTS="A B" selects some
	@packaging/testenv/parts.sh run $(PARTS)
test-long-status: ## the state and duration of each part
	@packaging/testenv/parts.sh list $(PARTS)

include packaging/testenv/inputs.mk

# Packages that replay a crash or a power cut at each change of a file.
CRASHES := ./node/replication/checkpoint ./node/replication/ledger ./node/replication/replica ./node/replication/mirror ./store
# $(call tagged,PACKAGES) are those that have a file with the build tag "long".
tagged = $$(go list -e -tags long -f '{{.Dir}}' $(1) | while read -r dir; do ! grep -qs '^//go:build long' "$$dir"/*.go || echo "$$dir"; done)

# Debian 13's QEMU, unpacked beside this host's own.
NEWER := $(CURDIR)/.cache/newer-qemu
export VMCTL_NEWER_QEMU := $(NEWER)/bin/qemu-system-x86_64
.PHONY: newer-qemu
newer-qemu: deps
	@$(ALONE) packaging/newerqemu/unpack.sh "$(NEWER)"

.PHONY: unit-long
unit-long: PACKAGES += btrfs-progs xfsprogs lintian gnupg apt-utils createrepo-c dnf glewlwyd sqlite3
unit-long: prometheus s3 newer-qemu ## slow unit tests, and backups to a real S3 server
	$(RACETEST) -tags long -p 2 $(call tagged,$(call without,./...,$(PURE) $(E2E)))

.PHONY: unit-race
unit-race: export VMCTL_TEST_STRICT := 1
unit-race: prometheus ## the race detector on the packages that test-full leaves to it
	$(RACETEST) -p 3 $(call without,./...,$(SEPARATE) $(RACED) $(LEASED) $(EMBEDDED_ETCD) ./ha/seat)

# Deep searches of the model, 10,000 schedules, and every crash point of replicas and the store.
.PHONY: sim-long
sim-long: PACKAGES += btrfs-progs
sim-long: deps ## deep model checks, and every crash point of replicas
	GOGC=400 GOMEMLIMIT=4GiB $(GOTEST) -tags long $(call tagged,$(PURE)) $(CRASHES)

.PHONY: crashes
crashes: ## every crash point of the control logic, with a cluster in one process
	$(LITTLE_GC) $(GOTEST) -timeout 4h ./node/service/crashes -crashes.one-in 1

# The other end-to-end packages are parts by themselves, and the large ones are cut further:
# e2e-long-faults.2of4 runs every fourth test of node/e2e/faults, beginning with the second.
APART := chaos kvm cloud newest console ansible powercuts sweep
SHARES.e2e := 12
SHARES.faults := 4
SHARES.grown := 4
SHARES.sites := 3
E2E_LONG = $(shell grep -rl --include='*.go' '^//go:build long' $(E2E:/...=) | xargs dirname | sort -u)
e2e_package = $(or $(filter %/$(basename $(1)),$(E2E_LONG)),$(error no end-to-end package is named $(basename $(1))))
shares = $(if $(SHARES.$(1)),$(shell seq -f '$(1).%gof$(SHARES.$(1))' $(SHARES.$(1))),$(1))
E2E_PARTS = $(addprefix e2e-long-,$(foreach name,$(filter-out $(APART),$(notdir $(E2E_LONG))),$(call shares,$(name))))
.PHONY: e2e-long
e2e-long: ## all long scenarios; e2e-long-PACKAGE runs those of one package
	@packaging/testenv/parts.sh run $(call schedule,$(E2E_PARTS))

e2e-long-%: PACKAGES += gnupg apt-utils createrepo-c systemd-container qemu-user-static qemu-block-extra ceph-common ceph-mon ceph-osd
e2e-long-%: PACKAGES += fscrypt strace postgresql-client
e2e-long-%: package = $(call e2e_package,$*)
e2e-long-%: share = $(or $(subst of,~,$(subst .,,$(suffix $*))),1~1)
e2e-long-%: guest newer-qemu s3 prometheus etcd sshd
	tests=$$($(GOTEST) -tags long -list '$(or $(RUN),.)' $(package) | grep -E '^(Test|Fuzz|Example)' | sed -n '$(share)p' | paste -sd '|'); \
	  $(GOTEST) -tags long -v -p 1 -parallel 3 -run "^($$tests)\$$" $(package)

QEMU_DRIVERS := ./vm ./vm/host ./snapshot ./node/replication/checkpoint ./vm/nbd ./node/replication/mirror
.PHONY: newer
newer: newer-qemu ## the packages that drive QEMU, with QEMU 10
	PATH="$(NEWER)"/bin:$$PATH $(GOTEST) -tags long -p 2 $(QEMU_DRIVERS)

NEWEST := $(CURDIR)/.cache/newest-qemu
.PHONY: newest
newest: deps ## each kind of hardware with a failover, on the newest QEMU of Debian's backports
	@$(ALONE) packaging/newerqemu/unpack.sh "$(NEWEST)" backports
	VMCTL_NEWEST_QEMU="$(NEWEST)"/bin/qemu-system-x86_64 $(GOTEST) -tags long -v ./node/e2e/newest

# A million simulator schedules; SOAK=-resume continues an interrupted run.
SOAK ?=
.PHONY: soak
soak: ## a million simulator schedules; not a part of test-long
	go run ./ha/sim/soak -count 1000000 -state .cache/soak.json $(SOAK)

# Guests under KVM inside an emulated host, so that the test machine needs no KVM.
# KVM=-kvm.cuts=5 cuts the power more often, a minute each. The host is built once, in .cache/kvm.
KVM ?= -kvm.cuts=2
.PHONY: test-kvm
test-kvm: test-kvm-bookworm test-kvm-trixie ## guests under KVM, in an emulated host
test-kvm-%: guest
	$(GOTEST) -tags long -timeout 90m ./node/e2e/kvm $(KVM) -kvm.suite=$*

.PHONY: test-kvm-intel
test-kvm-intel: PACKAGES += bochs bochs-term bochsbios vgabios isolinux syslinux-common
test-kvm-intel: guest ## the self-test and a Linux guest's failover under kvm_intel, in Bochs
	$(GOTEST) -tags long -v -timeout 4h ./node/e2e/kvm -kvm.intel -kvm.suite=trixie

# Pools and shared storage on the LVM and NFS of an emulated host's kernel, and a bonded uplink.
.PHONY: test-storage test-storage-bookworm test-storage-trixie
test-storage: test-storage-bookworm test-storage-trixie ## LVM, LUKS and NFS, in an emulated host
test-storage-bookworm: guest
	$(GOTEST) -tags long ./node/e2e/kvm $(KVM) -kvm.storage
test-storage-trixie: guest
	$(GOTEST) -tags long ./node/e2e/kvm -kvm.storage -kvm.suite=trixie -kvm.steps 'by the owner'

# A USB gadget, a serial port and a PCI card behind an IOMMU, in an emulated host with Debian's generic kernel.
.PHONY: test-devices
test-devices: guest ## passthrough, in an emulated host
	$(GOTEST) -tags long ./node/e2e/kvm -kvm.devices

# Cloud images: Debian with cloud-init, built once from its packages, which takes some minutes.
# Under emulation, each boot takes minutes.
.PHONY: test-cloud
test-cloud: PACKAGES += mtools fdisk isolinux syslinux-common debian-installer-12-netboot-amd64
test-cloud: newer-qemu ## Debian with cloud-init, and on the hardware of a Windows guest
	$(GOTEST) -tags long -v -timeout 2h ./node/e2e/cloud | grep --line-buffered -v '^=== '

# The Ansible collection creates a cluster and a guest in the lab, and then runs again.
.PHONY: test-ansible
test-ansible: PACKAGES += ansible-core
test-ansible: guest ## the Ansible collection
	$(GOTEST) -tags long -v ./node/e2e/ansible | grep -v '^=== '

# The web console in Debian's Chromium; screenshots of its pages are written to dist/console.
AXE := $(CURDIR)/.cache/axe-core-4.14.2
.PHONY: test-console
test-console: PACKAGES += glewlwyd sqlite3 chromium fonts-inter fonts-dejavu-core
test-console: guest ## the web console in Chromium
	@test -f "$(AXE)"/axe.min.js || { mkdir -p "$(AXE)" && cd "$(AXE)" && tar -xzf "$$(npm pack --silent axe-core@4.14.2)" --strip-components 1; }
	$(GOTEST) -tags long -v ./node/e2e/console -console.axe "$(AXE)"/axe.min.js | grep -v '^=== '

# Sixty power cuts under PostgreSQL, on drives that lose what was not flushed.
# POWERCUTS="-level ft -kind migration -cuts 10 -seed 2" selects others.
POWERCUTS ?=
.PHONY: test-powercuts
test-powercuts: PACKAGES += postgresql-client
test-powercuts: guest ## power cuts under PostgreSQL
	$(GOTEST) -tags long -v ./node/e2e/powercuts $(POWERCUTS) | grep --line-buffered -v '^=== '

# Three times three minutes of random faults; CHAOS="-chaos.time=30m -chaos.faults=60" runs more.
CHAOS ?=
.PHONY: chaos
chaos: PACKAGES += qemu-block-extra ceph-common ceph-mon ceph-osd
chaos: guest ## random faults
	$(GOTEST) -tags long ./node/e2e/chaos $(CHAOS)

# Every operation is interrupted at every durable write and message, which takes hours. A second run continues the first.
# SWEEP="-sweep.operations ^2/migrate -sweep.for 10m" runs less; sweep.2of8 is the second of eight shares.
SWEEP ?=
# Dozens of agents share the processors, so none keeps a second thread spinning.
SWEEPER := $(GOTEST) -tags long -v -timeout 0 -exec 'env GOMAXPROCS=1 GOGC=300' ./node/e2e/sweep
SWEEPTEST = $(SWEEPER) $(SWEEP)
SWEEP_PARTS := sweep-planted sweep-sample sweep-random-sample sweep-move-sample
.PHONY: sweep sweep-move sweep-replay sweep-random $(SWEEP_PARTS)
sweep: deps ## a crash at every step of every operation; test-long runs a sample
	$(SWEEPTEST) -run 'TestSweep$$'
sweep.%: deps
	$(SWEEPTEST) -run 'TestSweep$$' -sweep.share $*
sweep-replay: deps ## one case of the sweep: CASE=NAME
	$(SWEEPTEST) -run 'TestReplay$$' -sweep.replay '$(CASE)'
sweep-random: deps ## random operations under random faults; test-long runs a sample
	$(SWEEPER) -random.seeds 200 $(SWEEP) -run 'TestRandomOperations$$'
sweep-planted: deps
	$(SWEEPTEST) -run 'TestPlantedFaults$$|TestVCPUDump$$|TestFormerFailures$$' -parallel 3
sweep-sample: deps
	$(SWEEPTEST) -run 'TestSweep$$' -sweep.sample 200
sweep-move: deps ## a cut at every step of a move between sites; test-long runs a sample
	$(SWEEPTEST) -run 'TestMoveBetweenSites$$'
sweep-move-sample: deps
	$(SWEEPTEST) -run 'TestMoveBetweenSites$$' -move.sample 25
sweep-random-sample: deps
	$(SWEEPTEST) -run 'TestRandomOperations$$' -random.seeds 12
	$(SWEEPTEST) -run 'TestRandomOperations$$' -random.seeds 3 -random.large -sweep.labs 1
