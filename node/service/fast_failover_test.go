package service

import (
	"strings"
	"syscall"
	"testing"
)

func TestFastFailoverNeedsWorkingProbes(t *testing.T) {
	if why := whyProbesFail("b", true, nil); why != "" {
		t.Errorf("working probes give %q", why)
	}
	if why := whyProbesFail("b", false, nil); !strings.Contains(why, "node b does not answer") {
		t.Errorf("unanswered probes give %q", why)
	}
	if why := whyProbesFail("b", true, syscall.ENOENT); !strings.Contains(why, "modprobe tcp_diag") {
		t.Errorf("a kernel without tcp_diag gives %q", why)
	}
}
