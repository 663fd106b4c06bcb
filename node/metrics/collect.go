package metrics

import (
	"cmp"
	"context"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"vmctl/node/api"
	"vmctl/vm"
	"vmctl/vm/specs"
)

// StatusAndUsageSource provides the status and usage of this node and the guests it owns, without
// contacting other nodes.
type StatusAndUsageSource interface {
	Status(ctx context.Context) (api.Status, error)
	Usage(ctx context.Context) (api.NodeUsage, error)
}

// A Prometheus scrape first reads the resource usage and then the status. Each step has its own
// timeout, so that the status is still read if a hung QEMU makes the first step time out.
const (
	usageTimeout  = 3 * time.Second
	statusTimeout = 5 * time.Second
)

// collector queries its source on every scrape.
type collector struct{ source StatusAndUsageSource }

// Describe sends no descriptors, because the set of metrics depends on the guests and their
// protection levels.
func (c collector) Describe(chan<- *prometheus.Desc) {}

// Collect implements prometheus.Collector.
func (c collector) Collect(to chan<- prometheus.Metric) {
	out := emitter{to, map[string]*prometheus.Desc{}}
	ctx, cancel := context.WithTimeout(context.Background(), usageTimeout)
	defer cancel()
	usage, usageErr := c.source.Usage(ctx) // read the usage first, so that Status need not query the QEMU processes that have just answered
	ctx, cancel = context.WithTimeout(context.Background(), statusTimeout)
	defer cancel()
	status, err := c.source.Status(ctx)
	if err != nil {
		to <- prometheus.NewInvalidMetric(prometheus.NewInvalidDesc(err), err)
		return
	}
	out.node(status)
	for _, v := range status.VMs {
		out.guest(v)
	}
	if usageErr != nil {
		to <- prometheus.NewInvalidMetric(prometheus.NewInvalidDesc(usageErr), usageErr)
		return
	}
	out.host(usage.Host)
	for _, g := range usage.Guests {
		out.guestUsage(g)
	}
}

// emitter converts API values to Prometheus metrics.
type emitter struct {
	to    chan<- prometheus.Metric
	descs map[string]*prometheus.Desc // descriptors by name, shared by all guests
}

// labels is a list of name and value pairs.
type labels [][2]string

func (t emitter) emit(kind prometheus.ValueType, name, help string, value float64, labelSets ...labels) {
	var names, values []string
	for _, pairs := range labelSets {
		for _, pair := range pairs {
			names, values = append(names, pair[0]), append(values, pair[1])
		}
	}
	desc := t.descs[name]
	if desc == nil {
		desc = prometheus.NewDesc("vmctl_"+name, help, names, nil)
		t.descs[name] = desc
	}
	metric, err := prometheus.NewConstMetric(desc, kind, value, values...)
	if err != nil {
		metric = prometheus.NewInvalidMetric(desc, err)
	}
	t.to <- metric
}

func (t emitter) gauge(name, help string, value float64, labelSets ...labels) {
	t.emit(prometheus.GaugeValue, name, help, value, labelSets...)
}

func (t emitter) counter(name, help string, value float64, labelSets ...labels) {
	t.emit(prometheus.CounterValue, name, help, value, labelSets...)
}

func boolValue(yes bool) float64 {
	if yes {
		return 1
	}
	return 0
}

func (t emitter) node(s api.Status) {
	t.gauge("build_info", "Agent version, QEMU version and accelerator. Always 1.", 1,
		labels{{"version", s.Node.Version}, {"qemu", s.Node.QEMU}, {"accel", s.Node.Accel}})
	t.gauge("start_time_seconds", "Start time of the agent, as a Unix timestamp.", float64(s.Node.Started.Unix()))
	t.gauge("maintenance", "Whether the node is in maintenance mode, in which it takes guests only in a failover.", boolValue(s.Node.Maintenance))
	for _, a := range s.Node.Alarms {
		t.gauge("alarm_start_time_seconds", "Time at which an active alarm was raised, as a Unix timestamp.",
			float64(a.Since.Unix()), labels{{"kind", a.Kind}, {"vm", a.VM}})
	}
	if console := s.Node.Console; console != nil {
		t.gauge("console_certificate_expiry_time_seconds", "Time at which the web console's certificate expires, as a Unix timestamp.",
			float64(console.CertificateExpires.Unix()))
	}
	for _, g := range s.DR {
		if g.Node != s.Node.Name || g.State == api.DREnded {
			continue
		}
		copied := labels{{"vm", g.VM}, {"uuid", g.UUID}, {"site", g.Site}}
		t.gauge("dr_rpo_seconds", "Age that a guest's copy at another site should not exceed.", g.RPOSeconds, copied)
		t.gauge("dr_here", "Whether this site holds a replicated guest, rather than its copy.", boolValue(g.Here), copied)
		if g.AgeSeconds != nil {
			t.gauge("dr_copy_age_seconds", "Age of a guest's newest recovery point.", *g.AgeSeconds, copied)
		}
	}
	for _, p := range s.Node.Pools {
		pool := labels{{"pool", p.Name}}
		t.gauge("pool_up", "Whether the storage of a pool is available.", boolValue(p.Problem == ""), pool)
		if p.Problem == "" {
			t.gauge("pool_free_bytes", "Free space of a storage pool.", float64(p.FreeBytes), pool)
			t.gauge("pool_size_bytes", "Size of a storage pool.", float64(p.TotalBytes), pool)
		}
	}
	for _, u := range s.Node.Uplinks {
		t.gauge("uplink_up", "Whether a bridge that guests use reaches the LAN.", boolValue(u.Up), labels{{"bridge", u.Bridge}})
	}
	if s.Cluster == nil {
		return
	}
	t.gauge("takeover_delay_seconds", "How long a node must be unreachable before its guests fail over.", s.Cluster.TakeoverSeconds)
	for _, m := range s.Cluster.Members {
		if m.Name == s.Node.Name {
			continue
		}
		t.gauge("peer_up", "Whether the named node is reachable.", boolValue(m.Reachable), labels{{"peer", m.Name}})
		for _, p := range m.Paths {
			t.gauge("peer_path_up", "Whether the named node answers heartbeats at one of its addresses.",
				boolValue(p.Up), labels{{"peer", m.Name}, {"address", p.Addr}})
		}
		if m.Fits != nil {
			t.gauge("peer_fits", "Whether the named node has capacity for all protected guests.", boolValue(*m.Fits), labels{{"peer", m.Name}})
		}
	}
	if w := s.Cluster.Witness; w != nil {
		t.gauge("witness_up", "Whether the witness is reachable.", boolValue(w.Reachable), labels{{"witness", w.Name}})
	}
	if etcd := s.Cluster.Etcd; etcd != nil {
		t.gauge("etcd_up", "Whether this node reaches a quorum of the cluster's etcd.", boolValue(etcd.Problem == ""))
	}
}

func (t emitter) guest(v api.VM) {
	vmLabels := labels{{"vm", v.Name}}
	t.gauge("guest_info", "UUID, protection level and state of the guest. Always 1.", 1, vmLabels,
		labels{{"uuid", v.UUID}, {"protection", v.Protection.Level}, {"state", v.State}})
	if v.State != api.StateUnknown {
		t.gauge("guest_up", "Whether the guest is running.", boolValue(v.State == string(vm.StateRunning)), vmLabels)
	}
	t.gauge("guest_wanted", "Whether the guest's desired state is running.", boolValue(v.Run), vmLabels)
	t.gauge("guest_cpus", "Number of vCPUs of the guest.", float64(v.CPUs), vmLabels)
	if size, err := specs.ParseSize(v.Memory); err == nil {
		t.gauge("guest_memory_bytes", "Configured memory size of the guest.", float64(size), vmLabels)
	}
	if v.Lease != nil && v.Lease.Required {
		t.gauge("guest_lease_remaining_seconds", "How long the guest may keep running without a lease renewal from its partner or witness.",
			v.Lease.RemainingSeconds, vmLabels)
	}
	if v.GuestAgent != nil {
		t.gauge("guest_agent_up", "Whether the guest agent responds.", boolValue(v.GuestAgent.Answers), vmLabels)
	}
	t.protection(v, vmLabels)
	t.backup(v.Backup, vmLabels)
}

func (t emitter) protection(v api.VM, vmLabels labels) {
	if v.Protection.Level == specs.ProtectNone || v.PID == 0 {
		return
	}
	isProtected := v.Protection.Now == v.Protection.Level && !v.Protection.AwaitsDurability()
	t.gauge("guest_protected", "Whether the guest is protected at its configured level.", boolValue(isProtected), vmLabels)
	if r := v.Replica; r != nil {
		t.gauge("guest_replica_synced", "Whether the partner has every acknowledged write.", boolValue(r.State == "synced"), vmLabels)
		if r.Resync != nil {
			t.gauge("guest_replica_behind_bytes", "Upper bound of the data that the replica's disks are missing.", float64(r.Resync.DirtyBytes), vmLabels)
		}
	}
	if v.RPOSeconds != nil {
		t.gauge("guest_checkpoint_age_seconds", "Age of the newest checkpoint on the partner: the memory state that a failover would lose.",
			*v.RPOSeconds, vmLabels)
	}
	if c := v.Checkpoint; c != nil {
		t.counter("guest_checkpoints_total", "Checkpoints of the guest that the partner has received.", float64(c.Sequence), vmLabels)
		t.gauge("guest_checkpoint_pause_seconds", "How long the guest was paused for its last checkpoint.", c.PauseMS/1000, vmLabels)
		t.gauge("guest_checkpoint_bytes", "Size of the guest's last checkpoint.", float64(c.Bytes), vmLabels)
	}
	if p := v.Protection; p.DirtyTracking != "" {
		t.gauge("guest_dirty_tracking", "How checkpoints find the guest's dirty pages; always 1.", 1, vmLabels, labels{{"method", p.DirtyTracking}})
		t.gauge("guest_checkpoint_buffer_bytes", "Memory used by the dirty page buffer on the owner.", float64(p.BufferBytes), vmLabels)
		t.gauge("guest_checkpoint_strained", "Whether checkpoints are less frequent than configured, or throttle the guest.",
			boolValue(p.Strain != ""), vmLabels)
	}
	if o := v.Protection.Output; o != nil {
		const help = "How long recent guest output was buffered until the partner acknowledged its checkpoint."
		t.gauge("guest_output_delay_seconds", help, o.MedianMS/1000, vmLabels, labels{{"part", "half"}})
		t.gauge("guest_output_delay_seconds", help, o.P99MS/1000, vmLabels, labels{{"part", "99 of 100"}})
	}
}

func (t emitter) backup(b *api.GuestBackup, vmLabels labels) {
	if b == nil {
		return
	}
	if b.Time != nil {
		t.gauge("guest_backup_time_seconds", "Time of the guest's newest backup, as a Unix timestamp.", float64(b.Time.Unix()), vmLabels)
	}
	if b.Tried != nil {
		t.gauge("guest_tried_backup_time_seconds", "Time of the newest backup that had a restore test, as a Unix timestamp.",
			float64(b.Tried.Made.Unix()), vmLabels)
		t.gauge("guest_tried_backup_works", "Whether the last restore test succeeded.", boolValue(b.Tried.Failed == ""), vmLabels)
	}
}

func (t emitter) host(h api.HostUsage) {
	t.gauge("host_cpus", "Number of CPUs of the host.", float64(h.CPUs))
	t.counter("host_cpu_busy_seconds_total", "Busy CPU time, including guests.", h.BusySeconds)
	t.counter("host_cpu_waiting_seconds_total", "Idle CPU time spent waiting for disk I/O (iowait).", h.WaitingSeconds)
	t.counter("host_cpu_stolen_seconds_total", "CPU time stolen by the hypervisor, if this host is itself a guest.", h.StolenSeconds)
	t.gauge("host_memory_bytes", "Total memory of the host.", float64(h.MemoryBytes))
	t.gauge("host_memory_available_bytes", "Available memory of the host.", float64(h.AvailableBytes))
	if h.MemoryPressure != nil {
		t.gauge("host_memory_pressure_ratio", "Fraction of the last ten seconds in which some task was stalled on memory.", *h.MemoryPressure)
	}
	if h.Celsius != nil {
		t.gauge("host_temperature_celsius", "Temperature of the hottest sensor.", *h.Celsius)
	}
	if h.SpaceBytes > 0 {
		t.gauge("host_disk_bytes", "Size of the file system with the guests' disks.", float64(h.SpaceBytes))
		t.gauge("host_disk_free_bytes", "Free space on the file system with the guests' disks.", float64(h.SpaceFreeBytes))
	}
	t.nics("host", h.Cards, nil)
}

func (t emitter) guestUsage(g api.GuestUsage) {
	vmLabels := labels{{"vm", g.VM}}
	t.counter("guest_cpu_seconds_total", "CPU time used by the guest on this node, including QEMU's overhead.", g.CPUSeconds, vmLabels)
	t.gauge("guest_resident_memory_bytes", "Resident host memory of the guest's QEMU process.", float64(g.ResidentBytes), vmLabels)
	if g.MemoryUsed != nil {
		t.gauge("guest_memory_used_ratio", "Fraction of the guest's memory in use, as reported by the guest agent.", *g.MemoryUsed, vmLabels)
	}
	for _, d := range g.Disks {
		disk := labels{{"disk", d.Name}}
		t.counter("guest_disk_read_bytes_total", "Bytes read by the guest.", float64(d.ReadBytes), vmLabels, disk)
		t.counter("guest_disk_written_bytes_total", "Bytes written by the guest.", float64(d.WrittenBytes), vmLabels, disk)
		t.counter("guest_disk_reads_total", "Read requests of the guest.", float64(d.Reads), vmLabels, disk)
		t.counter("guest_disk_writes_total", "Write requests of the guest.", float64(d.Writes), vmLabels, disk)
		t.counter("guest_disk_flushes_total", "Flush requests of the guest.", float64(d.Flushes), vmLabels, disk)
		t.counter("guest_disk_read_time_seconds_total", "Total time spent on reads.", d.ReadSeconds, vmLabels, disk)
		t.counter("guest_disk_write_time_seconds_total", "Total time spent on writes.", d.WriteSeconds, vmLabels, disk)
		t.counter("guest_disk_flush_time_seconds_total", "Total time spent on flushes.", d.FlushSeconds, vmLabels, disk)
		t.counter("guest_disk_errors_total", "Reads, writes and flushes that failed.", float64(d.Failed), vmLabels, disk)
	}
	t.nics("guest", g.Cards, vmLabels)
	for _, d := range g.Dropped {
		cause := labels{{"card", d.MAC}, {"cause", d.Cause}}
		t.counter("guest_network_filtered_total", "Frames dropped by a NIC's options or the guest's firewall.", float64(d.Frames), vmLabels, cause)
	}
}

func (t emitter) nics(prefix string, nics []api.NICUsage, vmLabels labels) {
	for _, c := range nics {
		nicLabels := labels{{"card", cmp.Or(c.Name, "unknown")}}
		t.counter(prefix+"_network_receive_bytes_total", "Bytes received on a NIC.", float64(c.ReceivedBytes), vmLabels, nicLabels)
		t.counter(prefix+"_network_transmit_bytes_total", "Bytes transmitted on a NIC.", float64(c.SentBytes), vmLabels, nicLabels)
		t.counter(prefix+"_network_receive_packets_total", "Packets received on a NIC.", float64(c.ReceivedPackets), vmLabels, nicLabels)
		t.counter(prefix+"_network_transmit_packets_total", "Packets transmitted on a NIC.", float64(c.SentPackets), vmLabels, nicLabels)
		t.counter(prefix+"_network_errors_total", "Receive and transmit errors on a NIC.", float64(c.Errors), vmLabels, nicLabels)
		t.counter(prefix+"_network_dropped_total", "Packets dropped on a NIC, in both directions.", float64(c.Dropped), vmLabels, nicLabels)
	}
}
