package doctor

import (
	"strings"
	"syscall"
	"testing"
	"time"

	"vmctl/vm/watchdog"
)

func TestIntelWatchdogNeedsLongerLease(t *testing.T) {
	f := watchdogFinding("/dev/watchdog", watchdog.DeviceInfo{Identity: watchdog.IntelTCO, MinTimeout: 3 * time.Second})
	if f.Grade != GradeWarning || !strings.Contains(f.Found, "leases of at least 3.5s") || !strings.Contains(f.Advice, "ha timing 3.5s") {
		t.Errorf("%+v", f)
	}
}

func TestMACFilterCannotBeLoaded(t *testing.T) {
	if f := checkMACFilter(syscall.EPERM); f.Grade != GradeWarning || !strings.Contains(f.Advice, "filter: off") {
		t.Errorf("%+v", f)
	}
}
