package specs

import (
	"errors"
	"fmt"
	"math"
	"strings"
	"testing"
)

func TestValidateRefuses(t *testing.T) {
	const raw = "/srv/disk.raw"
	tests := []struct {
		name   string
		change func(*Spec)
		want   string // empty if accepted
	}{
		{"unchanged", func(s *Spec) {}, ""},
		{"no name", func(s *Spec) { s.Name = "" }, "name is missing"},
		{"path in name", func(s *Spec) { s.Name = "a/b" }, `name "a/b"`},
		{"dots in name", func(s *Spec) { s.Name = "a..b" }, `name "a..b"`},
		{"capital in name", func(s *Spec) { s.Name = "Web" }, `name "Web"`},
		{"newline in name", func(s *Spec) { s.Name = "web\n" }, "name"},
		{"63 characters", func(s *Spec) { s.Name = strings.Repeat("a", 63) }, ""},
		{"64 characters", func(s *Spec) { s.Name = strings.Repeat("a", 64) }, "name"},
		{"uuid is a path", func(s *Spec) { s.UUID = "../../etc" }, "uuid"},
		{"uuid in capitals", func(s *Spec) { s.UUID = strings.ToUpper(testUUID) }, "uuid"},
		{"no cpus", func(s *Spec) { s.CPUs = -1 }, "cpus -1"},
		{"more cpus than the host", func(s *Spec) { s.CPUs = 5 }, "cpus 5: this host has 4"},
		{"memory without unit", func(s *Spec) { s.Memory = 512 }, "give a unit"},
		{"odd memory", func(s *Spec) { s.Memory = 32*MiB + 1 }, "not a multiple"},
		{"more memory than the host", func(s *Spec) { s.Memory = 9 * GiB }, "this host has 8GiB"},
		{"unversioned machine", func(s *Spec) { s.Machine = "q35" }, "versioned"},
		{"machine with options", func(s *Spec) { s.Machine = "pc-q35-7.2,accel=kvm" }, "versioned"},
		{"kvm without kvm", func(s *Spec) { s.Accel = AccelKVM }, "KVM does not work"},
		{"accel auto left", func(s *Spec) { s.Accel = "auto" }, "accel"},
		{"number of cpus as a model", func(s *Spec) { s.CPU = "2" }, "the number of CPUs is cpus"},
		{"cpu with space", func(s *Spec) { s.CPU = "max -foo" }, "cpu"},
		{"cpu host on tcg", func(s *Spec) { s.CPU = "host" }, "needs accel kvm"},
		{"cpu host resumed", func(s *Spec) { s.CPU = "host,+x"; s.Protection.Level = "resume" }, "partner supports too"},
		{"interval of no level", func(s *Spec) { s.Protection = Protection{Level: "none", IntervalSeconds: -1} }, "interval_seconds -1"},
		{"interval of restart", func(s *Spec) { s.Protection = Protection{Level: "restart", IntervalSeconds: math.NaN()} }, "interval_seconds NaN"},
		{"display", func(s *Spec) { s.Display = "spice" }, "display"},
		{"disk twice", func(s *Spec) { s.Disks = append(s.Disks, s.Disks[0]) }, "listed twice"},
		{"disk without anything", func(s *Spec) { s.Disks[0].Size = 0 }, "give a size"},
		{"disk path and size", func(s *Spec) { s.Disks[0].Path = raw }, "leave out image, size"},
		{"disk name is a path", func(s *Spec) { s.Disks[0].Name = "../x" }, "disk 0: name"},
		{"disk without a format", func(s *Spec) { s.Disks[0] = Disk{Name: "d", Path: "/srv/d.img"} }, "say the format of /srv/d.img"},
		{"disk format", func(s *Spec) { s.Disks[0].Format = "vmdk" }, "use raw or qcow2"},
		{"disk size", func(s *Spec) { s.Disks[0].Size = MiB + 1 }, "multiple of 512"},
		{"disk image relative", func(s *Spec) { s.Disks[0].Image = "x.img" }, "absolute path"},
		{"same path twice", func(s *Spec) {
			s.Disks = []Disk{{Name: "a", Path: raw, Format: "raw"}, {Name: "b", Path: raw, Format: "raw"}}
		}, "another disk already uses"},
		{"too many disks", func(s *Spec) {
			s.Disks = nil
			for i := range MaxDisks + 1 {
				s.Disks = append(s.Disks, Disk{Name: fmt.Sprint("d", i), Size: MiB, Format: "raw"})
			}
		}, "at most 12"},
		{"bad mac", func(s *Spec) { s.NICs[0].MAC = "52:54:00" }, "mac"},
		{"group mac", func(s *Spec) { s.NICs[0].MAC = "01:00:5e:00:00:01" }, "is not a valid unicast address"},
		{"same mac", func(s *Spec) { s.NICs = append(s.NICs, s.NICs[0]); s.NICs[1].MAC = strings.ToUpper(s.NICs[0].MAC) }, "another nic already uses"},
		{"nic type", func(s *Spec) { s.NICs[0].Type = "vde" }, "use user, bridge or tap"},
		{"bridge without bridge", func(s *Spec) { s.NICs[0].Type = NICBridge }, "needs bridge"},
		{"bridge name", func(s *Spec) { s.NICs[0].Type, s.NICs[0].Bridge = NICBridge, "br0,script=x" }, "not the name"},
		{"user with tap", func(s *Spec) { s.NICs[0].Tap = "t0" }, "takes no tap"},
		{"tap resumed", func(s *Spec) {
			s.NICs[0].Type, s.NICs[0].Tap, s.Protection = NICTap, "t0", Protection{Level: "resume", IntervalSeconds: 1}
		}, "use a bridge"},
		{"forward on a bridge", func(s *Spec) {
			s.NICs[0] = NIC{Type: NICBridge, Bridge: "br0", MAC: s.NICs[0].MAC, Forward: []string{"tcp:127.0.0.1:1:1"}}
		}, "for type user"},
		{"forward twice", func(s *Spec) { s.NICs[0].Forward = []string{"tcp:127.0.0.1:81:80", "tcp:127.0.0.1:81:82"} }, "twice"},
		{"forward", func(s *Spec) { s.NICs[0].Forward = []string{"tcp:localhost:80:80"} }, "IPv4"},
		{"append without kernel", func(s *Spec) { s.Append = "quiet" }, "need a kernel"},
		{"append with newline", func(s *Spec) { s.Kernel, s.Append = raw, "a\nb" }, "one line"},
		{"protection", func(s *Spec) { s.Protection.Level = "full" }, "use none, restart, resume or ft"},
		{"latency", func(s *Spec) { s.Protection = Protection{Level: "ft", IntervalSeconds: 1, LatencySeconds: 2} }, "latency_seconds 2: use 0.01 to 1"},
		{"slowdown", func(s *Spec) {
			s.Protection = Protection{Level: "ft", IntervalSeconds: 1, LatencySeconds: 0.1, MaxSlowdown: 95}
		}, "max_slowdown 95: use 1 to 90"},
		{"degraded", func(s *Spec) {
			s.Protection = Protection{Level: "ft", IntervalSeconds: 1, LatencySeconds: 0.1, Degraded: "stop"}
		}, "use run or hold"},
		{"interval", func(s *Spec) { s.Protection = Protection{Level: "resume", IntervalSeconds: math.NaN()} }, "interval_seconds"},
		{"no interval", func(s *Spec) { s.Protection = Protection{Level: "resume", IntervalSeconds: 0} }, "interval_seconds"},
		{"resync rate", func(s *Spec) { s.Protection = Protection{Level: "restart", IntervalSeconds: 1, ResyncRate: 1000} }, "resync_rate"},
		{"negative resync rate", func(s *Spec) { s.Protection = Protection{Level: "restart", IntervalSeconds: 1, ResyncRate: -1} }, "resync_rate"},
		{"isolation", func(s *Spec) { s.Isolation = "thaw" }, "use freeze or stop"},
		{"restart policy", func(s *Spec) { s.Restart.Policy = "sometimes" }, "on-failure"},
		{"restart attempts", func(s *Spec) { s.Restart.Attempts = -1 }, "attempts"},
		{"restart backoff", func(s *Spec) { s.Restart.BackoffSeconds = math.Inf(1) }, "backoff_seconds"},
	}
	for _, test := range tests {
		base := Spec{Name: "web", UUID: testUUID, Disks: []Disk{{Name: "root", Size: GiB}}, NICs: []NIC{{Type: "user"}}}
		s := base.WithDefaults(testHost())
		test.change(&s)
		err := validate(s, testHost())
		switch {
		case test.want == "" && err != nil:
			t.Errorf("%s: refused: %v", test.name, err)
		case test.want != "" && (!errors.Is(err, ErrBadSpec) || !strings.Contains(err.Error(), test.want)):
			t.Errorf("%s: got %v, want %q", test.name, err, test.want)
		}
	}
}

// TestValidateChange checks that a guest can still be changed after a failover to a smaller host
// that lacks its source image.
func TestValidateChange(t *testing.T) {
	before := Spec{Name: "a", CPUs: 8, Disks: []Disk{{Image: "/gone.qcow2"}}, Kernel: "/gone"}.WithDefaults(testHost())
	if validate(before, testHost()) == nil {
		t.Fatal("test precondition failed: the spec is valid for a new guest")
	}
	for name, test := range map[string]struct {
		change func(*Spec)
		want   string // empty if accepted
	}{
		"something else": {func(s *Spec) { s.Recovery.Priority = 3 }, ""},
		"for the better": {func(s *Spec) { s.CPUs = 2 }, ""},
		"for the worse":  {func(s *Spec) { s.CPUs = 9 }, "cpus 9: this host has 4"},
		"wrong together": {func(s *Spec) { s.Recovery.Failback = FailbackWhenSynced }, "needs protection resume"},
	} {
		changed := before
		test.change(&changed)
		err := changed.ValidateChange(before, testHost())
		if (err == nil) != (test.want == "") || err != nil && (!strings.Contains(err.Error(), test.want) || strings.Contains(err.Error(), "gone")) {
			t.Errorf("%s: %v, want %q", name, err, test.want)
		}
	}
}
