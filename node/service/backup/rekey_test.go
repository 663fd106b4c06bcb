package backup

import (
	"fmt"
	"strings"
	"testing"

	"vmctl/node/records"
)

func TestAcceptNewKey(t *testing.T) {
	const current = "ABCDE-FGHIJ-KLMNO-PQRST-UVWXY-Z"
	p := records.BackupTarget{Key: current, OtherKeys: "monday\x00tuesday"}
	for _, test := range []struct{ inUse, text, want string }{
		{current, "a fresh phrase\r\n", "a fresh phrase<nil>"},
		{current, "x", "12 to 4096"},
		{"monday", strings.ToLower(current), current + "<nil>"},
		{current, strings.ToLower(current), "already has this key"},
		{current, "tuesday", "earlier keys"},
		{current, " \n", "12 to 4096"},
		{current, "a long phrase\x00b", "12 to 4096"},
		{current, strings.Repeat("x", maxKeyLength+1), "12 to 4096"},
		{"", "fresh", "not encrypted"},
	} {
		if got := fmt.Sprint(acceptNewKey(p, test.inUse, test.text)); !strings.Contains(got, test.want) {
			t.Errorf("%.40q: got %s, want %s", test.text, got, test.want)
		}
	}
}
