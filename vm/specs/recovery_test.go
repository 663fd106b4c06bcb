package specs

import (
	"bytes"
	"errors"
	"fmt"
	"reflect"
	"strings"
	"testing"

	"github.com/vmihailenco/msgpack/v5"
)

func TestRecoveryRefuses(t *testing.T) {
	for _, test := range []struct {
		change func(*Spec)
		want   string // empty if accepted
	}{
		{func(*Spec) {}, ""},
		{func(s *Spec) { s.Recovery.Action = "reboot" }, `recovery action "reboot": use resume, restart or leave`},
		{func(s *Spec) { s.Recovery.Action = "leave" }, ""},
		{func(s *Spec) { s.Recovery.Priority = 1001 }, "priority 1001: use -1000 to 1000"},
		{func(s *Spec) { s.Recovery.Priority = -1000 }, ""},
		{func(s *Spec) { s.Recovery.After = []string{"db", "cache"} }, ""},
		{func(s *Spec) { s.Recovery.After = []string{"a"} }, `after "a": a guest cannot wait for itself`},
		{func(s *Spec) { s.Recovery.After = []string{"db", "db"} }, `after "db": it is named twice`},
		{func(s *Spec) { s.Recovery.After = []string{"../x"} }, "not a valid guest name"},
		{func(s *Spec) { s.Recovery.After = strings.Split(strings.Repeat("x,", 65), ",") }, "the maximum is 64"},
		{func(s *Spec) { s.Recovery.Attempts = -1 }, "attempts -1: use 1 to 1000"},
		{func(s *Spec) { s.Recovery.BackoffSeconds = 601 }, "backoff_seconds 601: use more than 0, at most 600"},
		{func(s *Spec) { s.Recovery.Failback = "always" }, `failback "always": use never or when-synced`},
		{func(s *Spec) { s.Recovery.Failback = "when-synced" }, "needs protection resume"},
		{func(s *Spec) { s.Recovery.Failback, s.Protection.Level = "when-synced", "resume" }, ""},
		{func(s *Spec) { s.Recovery.Failback, s.Protection.Level = "when-synced", "restart" }, ""},
		{func(s *Spec) { s.Restart.StopTimeoutSeconds = -1 }, "stop_timeout_seconds -1"},
		{func(s *Spec) { s.Recovery.SettleSeconds = 86401 }, "settle_seconds 86401 (--failback-delay): use more than 0, at most 86400"},
	} {
		s := Spec{Name: "a", Protection: Protection{Level: ProtectNone}}.WithDefaults(testHost())
		test.change(&s)
		err := validate(s.WithDefaults(testHost()), testHost())
		if test.want == "" && err != nil || test.want != "" && (!errors.Is(err, ErrBadSpec) || !strings.Contains(err.Error(), test.want)) {
			t.Errorf("%+v: %v, want %q", s.Recovery, err, test.want)
		}
	}
}

func TestRecoveryDefaults(t *testing.T) {
	got := Spec{Name: "a"}.WithDefaults(testHost()).Recovery
	if want := (Recovery{Action: "resume", Attempts: UnlimitedAttempts, BackoffSeconds: 5, Failback: "never"}); !reflect.DeepEqual(got, want) {
		t.Errorf("%+v, want %+v", got, want)
	}
	if home := (Spec{Recovery: Recovery{Failback: "when-synced"}}).WithDefaults(testHost()).Recovery; home.SettleSeconds != 60 {
		t.Errorf("%+v", home)
	}
}

// TestChangeOfRecovery checks that a list in a change replaces the existing list and leaves the
// other fields alone.
func TestChangeOfRecovery(t *testing.T) {
	s := Spec{Name: "a", Recovery: Recovery{Priority: 3, After: []string{"db", "cache"}}}
	for change, want := range map[string][]string{
		"recovery: {after: [mail]}": {"mail"}, "recovery: {after: []}": {}, "recovery: {attempts: 9}": {"db", "cache"},
	} {
		got, err := PatchSpec(s, []byte(change))
		if err != nil || len(got.Recovery.After) != len(want) || len(want) > 0 && !reflect.DeepEqual(got.Recovery.After, want) || got.Recovery.Priority != 3 {
			t.Errorf("%s: %+v, %v", change, got.Recovery, err)
		}
	}
	if s.Recovery.After[0] != "db" {
		t.Error("the change modified the original spec")
	}
}

// TestEmptyRecoveryIsNotEncoded checks that a spec without a recovery policy encodes as it did
// before the field existed. Device states carry a hash of the encoded spec.
func TestEmptyRecoveryIsNotEncoded(t *testing.T) {
	data, err := msgpack.Marshal(Spec{Name: "a"})
	if err != nil || bytes.Contains(data, []byte("recovery")) {
		t.Errorf("%v, %q", err, data)
	}
}

func TestDurableNeedsBufferedOutput(t *testing.T) {
	for name, test := range map[string]struct {
		level, device string
		isRefused     bool
	}{
		"a device":      {ProtectResume, "printer", true},
		"an empty port": {ProtectResume, "", false},
		"another level": {ProtectRestart, "printer", false},
	} {
		spec := Spec{Name: "till", Protection: Protection{Level: test.level, Durable: new(true)}, Devices: []Device{{Name: test.device, Type: SerialDevice}}}
		problems := fmt.Sprint(spec.WithDefaults(fixedHost{}).Problems(fixedHost{}))
		if strings.Contains(problems, "durable") != test.isRefused {
			t.Errorf("%s: the problems are %q", name, problems)
		}
	}
}

func TestFastFailoverNeedsBufferedOutput(t *testing.T) {
	device := func(name string, kind DeviceType) func(*Spec) {
		return func(s *Spec) { s.Devices = []Device{{Name: name, Type: kind}} }
	}
	for name, tc := range map[string]struct {
		change    func(*Spec)
		why       string // empty if a fast failover is possible
		isRefused bool
	}{
		"only NICs":     {func(*Spec) {}, "", false},
		"empty port":    {device("", SerialDevice), "", false},
		"serial":        {device("scale", SerialDevice), "the serial device scale", true},
		"USB":           {device("printer", USBDevice), "the usb device printer", true},
		"PCI":           {device("gpu", PCIDevice), "the pci device gpu", true},
		"shared disk":   {func(s *Spec) { s.Disks = []Disk{{Name: "data", Pool: "san", Volume: "v"}} }, "the shared pool san", true},
		"another level": {func(s *Spec) { s.Protection.Level = ProtectResume }, "needs protection ft", false},
		"degraded hold": {func(s *Spec) { s.Protection.Degraded = DegradedBlockOutput }, "--degraded hold", false},
		"no resume":     {func(s *Spec) { s.Recovery.Action = RecoverRestart }, "--recovery restart", false},
		"off":           {func(s *Spec) { device("scale", SerialDevice)(s); s.Protection.FastFailover = false }, "turned off", false},
	} {
		spec := Spec{Name: "till", Protection: Protection{Level: ProtectFT, FastFailover: true}}
		tc.change(&spec)
		if why := spec.WhyNoFastFailover(); !strings.Contains(why, tc.why) || (why == "") != (tc.why == "") {
			t.Errorf("%s: the reason is %q, want %q", name, why, tc.why)
		}
		problems := fmt.Sprint(spec.WithDefaults(fixedHost{}).Problems(fixedHost{}))
		if refused := strings.Contains(problems, "fast_failover"); refused != tc.isRefused || refused && !strings.Contains(problems, tc.why) {
			t.Errorf("%s: the problems are %q", name, problems)
		}
	}
}

func TestNoStandbyReason(t *testing.T) {
	tests := map[string]struct {
		spec       Spec
		wantReason string
	}{
		"waits":       {Spec{Protection: Protection{Level: ProtectResume}, NICs: []NIC{{Type: NICBridge}, {Type: NICUser}}}, ""},
		"unprotected": {Spec{Protection: Protection{Level: ProtectNone}}, "no checkpoints"},
		"disks only":  {Spec{Protection: Protection{Level: ProtectRestart}}, "no checkpoints"},
		"not wanted":  {Spec{Protection: Protection{Level: ProtectResume}, Standby: new(bool)}, "standby: false"},
		"booted":      {Spec{Protection: Protection{Level: ProtectResume}, Recovery: Recovery{Action: RecoverRestart}}, "policy boots it"},
		"tap":         {Spec{Protection: Protection{Level: ProtectResume}, NICs: []NIC{{}, {Type: NICTap}}}, "tap"},
		"ports":       {Spec{Protection: Protection{Level: ProtectResume}, NICs: []NIC{{Type: NICUser, Forward: []string{"tcp:127.0.0.1:1:1"}}}}, "ports"},
	}
	for name, test := range tests {
		got := test.spec.NoStandbyReason()
		if (got == "") != (test.wantReason == "") || !strings.Contains(got, test.wantReason) {
			t.Errorf("%s: %q", name, got)
		}
	}
}

func TestStopTimeout(t *testing.T) {
	for want, spec := range map[string]Spec{
		"1m0s":  {},
		"10m0s": {OS: OSWindows},
		"20s":   {OS: OSWindows, Restart: Restart{StopTimeoutSeconds: 20}},
	} {
		if got := spec.StopTimeout().String(); got != want {
			t.Errorf("got %s, want %s", got, want)
		}
	}
}
