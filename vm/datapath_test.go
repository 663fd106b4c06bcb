package vm

import (
	"strings"
	"testing"

	"vmctl/vm/specs"
)

// knownHost is a Host with given capabilities.
type knownHost struct {
	Host
	info specs.HostInfo
}

func (h knownHost) Info() specs.HostInfo { return h.info }

func TestWithFastIO(t *testing.T) {
	modern := specs.QEMUCapabilities{Vhost: true, KVM: specs.CPUSupport{Vendor: "GenuineIntel"}}
	bare := specs.QEMUCapabilities{KVM: modern.KVM}
	const queues, vhost = "num-queues=4", "vhost=on,queues=4"
	for name, test := range map[string]struct {
		peer   specs.QEMUCapabilities
		change func(*specs.Spec)
		want   []string
	}{
		"everything":           {modern, nil, []string{queues, vhost}},
		"many SynICs":          {modern, func(s *specs.Spec) { s.CPU, s.MaxCPUs = "max,hv-synic", 32 }, []string{queues}},
		"a peer without vhost": {bare, nil, []string{queues}},
		"a peer of 0.2.0":      {specs.QEMUCapabilities{}, nil, nil},
		"ft":                   {modern, func(s *specs.Spec) { s.Protection.Level = specs.ProtectFT }, nil},
		"restart":              {modern, func(s *specs.Spec) { s.Protection.Level = specs.ProtectRestart }, []string{queues, vhost}},
		"resume":               {modern, func(s *specs.Spec) { s.Protection.Level = specs.ProtectResume }, []string{"vhost=on"}},
		"resume with queues":   {modern, func(s *specs.Spec) { s.Protection.Level, s.Queues = specs.ProtectResume, 4 }, []string{queues, vhost}},
		"emulation":            {modern, func(s *specs.Spec) { s.Accel = specs.AccelTCG }, nil},
		"the user's choice":    {modern, func(s *specs.Spec) { s.Vhost, s.Queues = new(false), 1 }, nil},
		"an Intel NIC":         {modern, func(s *specs.Spec) { s.NICs[0].Model = specs.ModelE1000E }, []string{queues}},
	} {
		s := specs.Spec{Name: "db", CPUs: 6, Accel: specs.AccelKVM, Disks: []specs.Disk{{Size: specs.GiB}}, NICs: []specs.NIC{{Bridge: "br0"}}}
		if test.change != nil {
			test.change(&s)
		}
		pair := knownHost{info: specs.HostInfo{Capabilities: modern, HasPartner: true, PartnerCapabilities: test.peer}}
		s = s.WithDefaults(Host{}).WithMultiqueueAndVhost(s, pair)
		if test.want == nil && len(s.FieldsUnknownToLastRelease()) > 0 {
			t.Errorf("%s: a peer of release 0.2.0 does not support %q", name, s.FieldsUnknownToLastRelease())
		}
		line := strings.Join(Cmdline(s, Layout{}, Host{}, StartOptions{}), " ")
		for _, option := range []string{queues, vhost, "vhost=on"} {
			if want := strings.Contains(strings.Join(test.want, " "), option); strings.Contains(line, option) != want {
				t.Errorf("%s: %s is wanted: %t, in %s", name, option, want, line)
			}
		}
	}
}

// TestWithoutVhost checks that the guest's hardware does not depend on whether the host has
// vhost-net.
func TestWithoutVhost(t *testing.T) {
	s := specs.Spec{Name: "db", Queues: 2, Vhost: new(true), NICs: []specs.NIC{{Bridge: "br0"}}}.WithDefaults(Host{})
	with, without := Cmdline(s, Layout{}, Host{}, StartOptions{}), Cmdline(s, Layout{}, Host{}, StartOptions{NoVhost: true})
	if line := strings.Join(with, " "); strings.Replace(line, "vhost=on", "vhost=off", 1) != strings.Join(without, " ") || !strings.Contains(line, "mq=on,vectors=6,queue_reset=off") {
		t.Errorf("with vhost-net %q, without %q", with, without)
	}
}

// TestVhostGuestSwitchesToFT checks that the switch needs no restart, but a peer that can divert
// frames.
func TestVhostGuestSwitchesToFT(t *testing.T) {
	before := specs.Spec{Name: "db", Queues: 2, Vhost: new(true), NICs: []specs.NIC{{Bridge: "br0"}}}.WithDefaults(Host{})
	after := before
	after.Protection = specs.Protection{Level: specs.ProtectFT}.WithDefaults()
	if err, why := after.ValidateChange(before, Host{}), WhyChangeNeedsRestart(before, after); err != nil || why != "" {
		t.Errorf("the switch is refused: %v %s", err, why)
	}
	if had, has := before.FieldsUnknownToLastRelease(), after.FieldsUnknownToLastRelease(); len(has) != len(had)+1 {
		t.Errorf("the peer has to know %q before, and %q after", had, has)
	}
}
