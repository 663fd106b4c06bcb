##@ Benchmarks (docs/benchmarks.md)

.PHONY: bench-report
bench-report: ## make the page and its plots from the data files
	go run ./packaging/bench report

.PHONY: bench
bench: deps guest ## the usual benchmarks, one after the other
	go run ./packaging/bench

# What a scrape of metrics costs a host with 50 guests.
.PHONY: bench-metrics
bench-metrics: guest ## a scrape of metrics
	go test -tags long -vet=off -run '^$$' -bench Scrape -benchtime 36x ./node/e2e

# One witness for up to a thousand clusters, without guests or QEMU.
.PHONY: bench-witness
bench-witness: ## one witness for many clusters
	go run ./packaging/bench witness

# How long a busy guest keeps running after its lease has expired.
.PHONY: bench-guard
bench-guard: ## the delay of a freeze
	go test -tags long -count=1 -timeout 30m -v -run '^TestLastTick$$' ./vm/guard -deadline.n=120 -deadline.claim=1ms

# Time from a power cut to the guest's first reply, for vmctl and Pacemaker in turns: twenty minutes.
# FAILOVER="-append -for 8m" does a part of it and keeps the samples.
FAILOVER ?=
.PHONY: bench-failover
bench-failover: PACKAGES += systemd-container
bench-failover: deps guest ## failover, beside Pacemaker
	go run ./packaging/bench failover $(FAILOVER)

# Replication at rest, on a full host, and under a guest at native speed: a quarter of an hour.
# ENGINE="-parts disk,wide" measures some rows, and ENGINE=-before the latest release.
ENGINE ?=
.PHONY: bench-engine
bench-engine: PACKAGES += restic
bench-engine: deps ## the limits of replication, beside QEMU and restic
	go run ./packaging/bench engine $(ENGINE)

# The write overhead of disk replication, for vmctl and QEMU's own mirror in turns.
# REPLICATION="-append -for 8m" does a part of it and keeps the samples.
REPLICATION ?=
.PHONY: bench-replication
bench-replication: PACKAGES += sqlite3
bench-replication: deps guest ## disk writes, beside QEMU's mirror
	@mkdir -p dist # `go run` would not hand a signal on that is for this process alone
	go build -o dist/bench ./packaging/bench && exec dist/bench replication $(REPLICATION)

# What checkpoints cost a guest, by its size, compared with savevm; eight guests.
CHECKPOINTS ?=
.PHONY: bench-checkpoints
bench-checkpoints: PACKAGES += sqlite3
bench-checkpoints: deps guest ## the cost of checkpoints
	go run ./packaging/bench checkpoints $(CHECKPOINTS)

# Time unprotected and bytes read after restarts, migrations and crashes.
RESYNC ?=
.PHONY: bench-resync
bench-resync: deps ## resyncs after restarts and crashes
	go run ./packaging/bench resync $(RESYNC)

# Time from lease expiry to the guest's first output, with and without a standby QEMU.
TAKEOVER ?=
.PHONY: bench-takeover
bench-takeover: deps guest ## the start on the partner
	go run ./packaging/bench takeover $(TAKEOVER)

# Live migration: vmctl with unprotected and protected guests, and QEMU's own migration.
MIGRATE ?=
.PHONY: bench-migrate
bench-migrate: deps guest ## live migration, beside QEMU's own
	go run ./packaging/bench migrate $(MIGRATE)

# Snapshot and restore of a running guest: vmctl, QEMU's savevm and loadvm, and libvirt's.
SNAPSHOT ?=
.PHONY: bench-snapshot
bench-snapshot: PACKAGES += systemd-container
bench-snapshot: deps guest ## snapshots, beside QEMU's and libvirt's
	go run ./packaging/bench snapshots $(SNAPSHOT)

# The overhead of fault tolerance (output buffering): a quarter of an hour.
.PHONY: bench-ft
bench-ft: deps guest ## the cost of fault tolerance
	go run ./packaging/bench held $(FT)

# A PostgreSQL server under power cuts, at each level of protection.
# pgbench is in the server's package, which is not installed: it would start a server here.
POSTGRES ?=
PGBENCH := $(CURDIR)/.cache/pgbench
.PHONY: bench-postgres
bench-postgres: PACKAGES += postgresql-client
bench-postgres: deps guest ## PostgreSQL at each protection level
	@test -d "$(PGBENCH)" || $(call unpack,postgresql-15,$(PGBENCH))
	PATH="$(PGBENCH)"/usr/lib/postgresql/15/bin:$$PATH go run ./packaging/bench postgres $(POSTGRES)

# Downloads, HTTP and PostgreSQL with resume, --durable and ft in turns: six minutes.
DURABLE ?=
.PHONY: bench-durable
bench-durable: PACKAGES += postgresql-client
bench-durable: deps guest ## the cost of --durable, beside resume and ft
	@test -d "$(PGBENCH)" || $(call unpack,postgresql-15,$(PGBENCH))
	PATH="$(PGBENCH)"/usr/lib/postgresql/15/bin:$$PATH go run ./packaging/bench durable $(DURABLE)
