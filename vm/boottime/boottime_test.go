package boottime

import (
	"testing"

	"golang.org/x/sys/unix"
)

func TestNowNS(t *testing.T) {
	var kernel unix.Timespec
	before := NowNS()
	if err := unix.ClockGettime(unix.CLOCK_BOOTTIME, &kernel); err != nil {
		t.Fatal(err)
	}
	if after := NowNS(); before > kernel.Nano() || kernel.Nano() > after {
		t.Errorf("CLOCK_BOOTTIME read %d between %d and %d", kernel.Nano(), before, after)
	}
	if allocations := testing.AllocsPerRun(10, func() { NowNS() }); allocations > 0 {
		t.Errorf("a reading allocates %v times", allocations)
	}
}
