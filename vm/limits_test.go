package vm

import (
	"math"
	"strings"
	"testing"
)

func TestLimitsCheck(t *testing.T) {
	for want, l := range map[string]Limits{
		"":                 {CPU: 1.5, CPUWeight: 50, Memory: 1 << 30, IORead: 1 << 20, IOWrite: 1 << 20},
		"limits cpu NaN":   {CPU: math.NaN()},
		"limits cpu 0.01":  {CPU: 0.01},
		"use 1 to 10000":   {CPUWeight: 10001},
		"need 512M":        {Memory: 511 << 20},
		"limits io_write":  {IOWrite: 50},
		"NICs on a bridge": {NetRate: 1 << 20},
	} {
		if got := strings.Join(l.Check(512<<20, true), "; "); !strings.Contains(got, want) || (got == "") != (want == "") {
			t.Errorf("%+v: %q, want %q", l, got, want)
		}
	}
}
