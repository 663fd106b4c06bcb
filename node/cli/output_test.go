package cli

import (
	"strings"
	"testing"

	"vmctl/node/api"
)

func TestProtectionTextShowsOutputBuffering(t *testing.T) {
	v := api.VM{Protection: api.Protection{Level: "ft", Output: &api.OutputBufferingStats{MedianMS: 20, P99MS: 50, DroppedBytes: 2048}}}
	if got := protectionText(v); !strings.HasSuffix(got, "output buffered for 20 ms (p99 50 ms), 2.0 KiB dropped") {
		t.Error(got)
	}
}

func TestProtectionTextShowsBlockedOutput(t *testing.T) {
	for degraded, want := range map[string]string{"run": "ft, outdated", "hold": "ft, outdated, SILENT (--degraded hold)"} {
		v := api.VM{State: "running", Protection: api.Protection{Level: "ft", Degraded: degraded}, Replica: &api.Replica{State: "outdated"}}
		if got := protectionText(v); got != want {
			t.Errorf("%s; want %s", got, want)
		}
	}
}
