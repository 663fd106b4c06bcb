package specs

import (
	"cmp"
	"fmt"
	"time"
)

// Protection configures replication, and with it what the peer can recover when this host fails.
type Protection struct {
	Level string `yaml:"level,omitempty" json:"level" msgpack:"level"`
	// IntervalSeconds is the time between two checkpoints.
	IntervalSeconds float64 `yaml:"interval_seconds,omitempty" json:"interval_seconds,omitempty" msgpack:"interval_seconds,omitempty"`
	// Durable holds the guest's output from each of its flushes until the peer has a checkpoint that contains the
	// flush. It applies to ProtectResume, because the other levels roll back no flush that a client has heard of.
	// A guest with ProtectResume lacks it only if release 0.5.0 has stored its spec, and is then not durable.
	Durable *bool `yaml:"durable,omitempty" json:"durable,omitempty" msgpack:"durable,omitempty"`
	// ResyncRate limits the bytes per second that a resync compares with and sends to the replica.
	// 0 means no limit.
	ResyncRate Size `yaml:"resync_rate,omitempty" json:"resync_rate,omitempty" msgpack:"resync_rate,omitempty"`
	// HotSet limits how many bytes of the disks the activity log may mark as recently written, like
	// al-extents in DRBD. A resync after a crash compares the marked ranges.
	HotSet Size `yaml:"hot_set,omitempty" json:"hot_set,omitempty" msgpack:"hot_set,omitempty"`
	// LatencySeconds is the longest that outgoing frames wait for their checkpoint to begin. It
	// applies only to ProtectFT.
	LatencySeconds float64 `yaml:"latency_seconds,omitempty" json:"latency_seconds,omitempty" msgpack:"latency_seconds,omitempty"`
	// MaxSlowdown limits the percentage of time for which the guest is paused by the frequent
	// checkpoints that LatencySeconds or Durable requires. 0 means a third while the guest is busy.
	MaxSlowdown float64 `yaml:"max_slowdown,omitempty" json:"max_slowdown,omitempty" msgpack:"max_slowdown,omitempty"`
	// Degraded selects what happens to the guest's output while the peer is unavailable. It applies
	// to ProtectFT.
	Degraded string `yaml:"degraded,omitempty" json:"degraded,omitempty" msgpack:"degraded,omitempty"`
	// FastFailover lets the peer take the guest over without waiting for its lease to expire. It applies to
	// ProtectFT.
	FastFailover bool `yaml:"fast_failover,omitempty" json:"fast_failover,omitempty" msgpack:"fast_failover,omitempty"`
	// ReplicaOn names the node that should hold the replica in a cluster of more than two. If it is
	// empty, vmctl chooses.
	ReplicaOn string `yaml:"replica_on,omitempty" json:"replica_on,omitempty" msgpack:"replica_on,omitempty"`
	// AllowUnencrypted lets a disk or a replica go from encrypted storage to storage that is not known to be encrypted.
	AllowUnencrypted bool `yaml:"allow_unencrypted,omitempty" json:"allow_unencrypted,omitempty" msgpack:"allow_unencrypted,omitempty"`
}

// Values of Protection.Level.
const (
	ProtectNone    = "none"
	ProtectRestart = "restart"
	ProtectResume  = "resume"
	ProtectFT      = "ft" // like ProtectResume, and also buffers network output
)

// Values of Protection.Degraded.
const (
	DegradedSendOutput  = "run"  // send output unbuffered
	DegradedBlockOutput = "hold" // block output that a failover could roll back
)

// Values of Spec.Isolation.
const (
	OnLeaseExpiryFreeze = "freeze" // freeze the guest until the lease returns
	OnLeaseExpiryKill   = "stop"   // kill QEMU, and boot the guest when the lease returns
)

// WithDefaults returns the settings with all unset fields filled in.
func (p Protection) WithDefaults() Protection {
	p.Level = cmp.Or(p.Level, ProtectNone)
	if p.ResumesOnFailover() {
		p.IntervalSeconds = cmp.Or(p.IntervalSeconds, defaultInterval)
	}
	if p.Level == ProtectFT {
		p.LatencySeconds = cmp.Or(p.LatencySeconds, defaultLatency)
		p.Degraded = cmp.Or(p.Degraded, DegradedSendOutput)
	}
	return p
}

// ResumesOnFailover reports whether a failover resumes the guest from a checkpoint, with its memory.
func (p Protection) ResumesOnFailover() bool { return p.Level == ProtectResume || p.Level == ProtectFT }

// IsDurable reports whether Durable is on, whatever the level.
func (p Protection) IsDurable() bool { return isTrue(p.Durable) }

// DeclinesDurable reports whether Durable is turned off, as opposed to unset.
func (p Protection) DeclinesDurable() bool { return !isTrueOrUnset(p.Durable) }

// LacksDurableSetting reports whether the level is resume, and Durable is neither on nor off.
func (p Protection) LacksDurableSetting() bool { return p.Level == ProtectResume && p.Durable == nil }

// WithDurableDefault makes the level resume durable, unless the user has chosen.
func (p Protection) WithDurableDefault() Protection {
	if p.LacksDurableSetting() {
		p.Durable = new(true)
	}
	return p
}

// HoldsOutputAfterFlush reports whether the protection is resume with Durable.
func (p Protection) HoldsOutputAfterFlush() bool { return p.Level == ProtectResume && p.IsDurable() }

// OutputLatencyTarget returns the target delay of output buffering.
func (p Protection) OutputLatencyTarget() time.Duration {
	return time.Duration(cmp.Or(p.LatencySeconds, defaultLatency) * float64(time.Second))
}

// ActivityLogHotSetBytes returns how many bytes of the disks the DRBD-style activity log may mark
// as recently written. A resync after a crash compares the marked ranges.
func (p Protection) ActivityLogHotSetBytes() int64 { return int64(cmp.Or(p.HotSet, 4*GiB)) }

// CheckpointInterval returns the time between two checkpoints.
func (p Protection) CheckpointInterval() time.Duration {
	return time.Duration(p.IntervalSeconds * float64(time.Second))
}

func (s Spec) checkProtection(f *Problems) {
	p := s.Protection
	if p.HotSet != 0 && (p.HotSet < 64*MiB || p.HotSet > 256*GiB) {
		f.Add("protection hot_set %v (--activity-log): use 64M to 256G", p.HotSet)
	}
	if p.ResyncRate != 0 && p.ResyncRate < MiB {
		f.Add("protection resync_rate %v: use at least 1M, or 0 for no limit", p.ResyncRate)
	}
	if (p.ResumesOnFailover() || p.IntervalSeconds != 0) && !(p.IntervalSeconds >= 0.01 && p.IntervalSeconds <= 86400) {
		f.AddAt("protection.interval_seconds", "protection interval_seconds %v: use 0.01 to 86400", p.IntervalSeconds)
	}
	if p.Level == ProtectFT || p.LatencySeconds != 0 {
		if !(p.LatencySeconds >= 0.01 && p.LatencySeconds <= 1) {
			f.Add("protection latency_seconds %v: use 0.01 to 1", p.LatencySeconds)
		}
	}
	if p.MaxSlowdown != 0 && !(p.MaxSlowdown >= 1 && p.MaxSlowdown <= 90) {
		f.Add("protection max_slowdown %v: use 1 to 90, in percent", p.MaxSlowdown)
	}
	if p.Degraded != "" && p.Degraded != DegradedSendOutput && p.Degraded != DegradedBlockOutput {
		f.Add("protection degraded %q: use run or hold", p.Degraded)
	}
	switch p.Level {
	case ProtectNone, ProtectRestart:
	case ProtectResume, ProtectFT:
		for _, nic := range s.NICs {
			if nic.Type == NICTap {
				f.AddAt("protection.level", "protection %s: the guest's partner cannot create tap %q, use a bridge", p.Level, nic.Tap)
			}
		}
	default:
		f.AddAt("protection.level", "protection level %q: use none, restart, resume or ft", p.Level)
	}
}

// unbufferedOutput names the first thing through which the guest has effects that output buffering cannot
// hold back, or returns "". A port without a device has none.
func (s Spec) unbufferedOutput() string {
	for _, d := range s.Devices {
		if d.Name != "" {
			return fmt.Sprintf("the %s device %s", d.Type, d.Name)
		}
	}
	for _, d := range s.SharedDisks() {
		return fmt.Sprintf("the disk %s in the shared pool %s", d.Name, d.Pool)
	}
	return ""
}

func (s Spec) checkFastFailover(f *Problems) {
	if output := s.unbufferedOutput(); s.Protection.FastFailover && output != "" {
		f.Add("protection fast_failover: output to %s is not buffered, so two copies of the guest could use it at once; "+
			"do without it, or use --fast-failover=false", output)
	}
}

// WhyNotDurable returns why some of the guest's output could not be held after a flush, or "".
func (s Spec) WhyNotDurable() string {
	output := s.unbufferedOutput()
	if output == "" {
		return ""
	}
	return "output to " + output + " cannot be held"
}

func (s Spec) checkDurable(f *Problems) {
	why := s.WhyNotDurable()
	if s.Protection.HoldsOutputAfterFlush() && why != "" && !s.HasSharedDisks() && !s.HasDevice(PCIDevice) { // those rule out resume itself
		f.Add("protection resume is durable, but %s, so it could confirm a write that a failover rolls back; "+
			"do without it, or use --protection restart or --durable=false", why)
	}
}

// WhyNoFastFailover returns which of the guest's settings rules out a failover that does not wait for the
// lease, or "" if none does.
func (s Spec) WhyNoFastFailover() string {
	switch p, output := s.Protection, s.unbufferedOutput(); {
	case !p.FastFailover:
		return "it is turned off"
	case p.Level != ProtectFT:
		return "it needs protection ft"
	case output != "": // a stored spec may have such a device
		return "output to " + output + " is not buffered"
	case p.Degraded == DegradedBlockOutput:
		return "with --degraded hold the guest is silent after a failover anyway"
	case cmp.Or(s.Recovery.Action, RecoverResume) != RecoverResume:
		return "with --recovery " + s.Recovery.Action + " a false alarm would end the running guest"
	}
	return ""
}

// NoStandbyReason returns why the guest gets no standby QEMU on the peer, or "" if it gets one.
// Guests with forwarded ports or user-supplied taps get none: the standby would open those at once,
// and accept connections or queue packets long before any failover.
func (s Spec) NoStandbyReason() string {
	switch {
	case !s.Protection.ResumesOnFailover():
		return "the guest has no checkpoints (protection " + s.Protection.Level + ")"
	case !isTrueOrUnset(s.Standby):
		return "the guest's spec says standby: false"
	case s.Recovery.Action == RecoverRestart:
		return "the guest's recovery policy boots it"
	}
	for _, n := range s.NICs {
		if n.Type == NICTap {
			return "the guest uses a tap device of the host"
		}
		if len(n.Forward) > 0 {
			return "the guest uses forwarded ports of the host"
		}
	}
	return ""
}
