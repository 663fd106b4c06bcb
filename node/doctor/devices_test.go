package doctor

import (
	"strings"
	"syscall"
	"testing"
	"time"

	"vmctl/vm/watchdog"
)

func TestIntelWatchdogNeedsLongerLease(t *testing.T) {
	f := watchdogSeen("/dev/watchdog", watchdog.Sight{Identity: watchdog.IntelTCO, MinTimeout: 3 * time.Second})
	if f.Grade != Weak || !strings.Contains(f.Found, "leases of at least 3.5s") || !strings.Contains(f.Advice, "ha timing 3.5s") {
		t.Errorf("%+v", f)
	}
}

func TestMACFilterCannotBeLoaded(t *testing.T) {
	if f := macFilter(syscall.EPERM); f.Grade != Weak || !strings.Contains(f.Advice, "filter: off") {
		t.Errorf("%+v", f)
	}
}
