package vm

import (
	"strings"
	"testing"

	"vmctl/vm/hostdev"
)

func TestFastFailoverNeedsBufferedOutput(t *testing.T) {
	device := func(name string, kind hostdev.Type) func(*Spec) {
		return func(s *Spec) { s.Devices = []Device{{Name: name, Type: kind}} }
	}
	for name, tc := range map[string]struct {
		change    func(*Spec)
		why       string // empty if a fast failover is possible
		isRefused bool
	}{
		"only NICs":     {func(*Spec) {}, "", false},
		"empty port":    {device("", hostdev.Serial), "", false},
		"serial":        {device("scale", hostdev.Serial), "the serial device scale", true},
		"USB":           {device("printer", hostdev.USB), "the usb device printer", true},
		"PCI":           {device("gpu", hostdev.PCI), "the pci device gpu", true},
		"shared disk":   {func(s *Spec) { s.Disks = []Disk{{Name: "data", Pool: "san", Volume: "v"}} }, "the shared pool san", true},
		"another level": {func(s *Spec) { s.Protection.Level = ProtectResume }, "needs protection ft", false},
		"degraded hold": {func(s *Spec) { s.Protection.Degraded = DegradedBlockOutput }, "--degraded hold", false},
		"no resume":     {func(s *Spec) { s.Recovery.Action = RecoverRestart }, "--recovery restart", false},
		"off":           {func(s *Spec) { device("scale", hostdev.Serial)(s); s.Protection.FastFailover = false }, "turned off", false},
	} {
		spec := Spec{Name: "till", Protection: Protection{Level: ProtectFT, FastFailover: true}}
		tc.change(&spec)
		if why := spec.WhyNoFastFailover(); !strings.Contains(why, tc.why) || (why == "") != (tc.why == "") {
			t.Errorf("%s: the reason is %q, want %q", name, why, tc.why)
		}
		problems := strings.Join(spec.WithDefaults(Host{}).check(Host{}), "\n")
		if refused := strings.Contains(problems, "fast_failover"); refused != tc.isRefused || refused && !strings.Contains(problems, tc.why) {
			t.Errorf("%s: the problems are %q", name, problems)
		}
	}
}
