package web

import (
	"net/netip"
	"testing"
)

func TestCounterpartOpensNoFurtherNetwork(t *testing.T) {
	own := func() []netip.Prefix {
		return []netip.Prefix{netip.MustParsePrefix("127.0.0.1/8"), netip.MustParsePrefix("10.0.0.2/24"), netip.MustParsePrefix("192.168.1.11/24")}
	}
	for theirs, want := range map[string]string{
		":7443": ":7443", "0.0.0.0:443": "0.0.0.0:443", "192.168.1.10:8443": "192.168.1.11:8443",
		"172.16.0.1:7443": "", "127.0.0.1:7443": "", "localhost:7443": "", "a.example:7443": "",
	} {
		got, ok := counterpart(theirs, "", own)
		if ok != (want != "") || (ok && got != want) {
			t.Errorf("%s becomes %q, %v; want %q", theirs, got, ok, want)
		}
	}
}
