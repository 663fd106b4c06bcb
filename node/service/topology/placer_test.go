package topology

import (
	"testing"
	"time"

	"vmctl/vm/specs"
)

func TestFailedMovesBackOff(t *testing.T) {
	var f failedMove
	for _, want := range []time.Duration{
		3 * time.Second, 12 * time.Second, 48 * time.Second, 192 * time.Second, 768 * time.Second, 3072 * time.Second, time.Hour,
	} {
		if f = f.again("c", time.Time{}); f.delay != want {
			t.Fatalf("the delay is %v, want %v", f.delay, want)
		}
	}
	if f = f.again("d", time.Time{}); f.delay != placementRetryDelay {
		t.Errorf("another node starts with a delay of %v", f.delay)
	}
}

func TestHostBoundResource(t *testing.T) {
	for want, spec := range map[string]specs.Spec{
		"": {
			Disks: []specs.Disk{{Size: specs.GiB}, {Image: "https://example.org/debian.qcow2"}}, NICs: []specs.NIC{{Bridge: "br0"}, {Type: specs.NICUser}},
		},
		"the file /srv/a.raw": {Disks: []specs.Disk{{Path: "/srv/a.raw"}}},
		"the file /srv/a.iso": {CDROMs: []specs.Drive{{Image: "/srv/a.iso"}}},
		"the tap device tap0": {NICs: []specs.NIC{{Tap: "tap0"}}},
		"a forwarded port":    {NICs: []specs.NIC{{Forward: []string{"tcp:127.0.0.1:80:80"}}}},
	} {
		if got := hostBoundResource(spec); got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}
