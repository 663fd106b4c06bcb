package specs

import (
	"strings"
	"testing"
)

func TestOnlyQcow2OnSATAGetsAFUAWarning(t *testing.T) {
	s := Spec{Disks: []Disk{
		{Name: "virtio", Format: FormatQcow2},
		{Name: "plain", Bus: BusSATA, Format: FormatRaw},
		{Name: "thin", Bus: BusSATA, Format: FormatQcow2},
	}}

	warnings := s.FUAWarnings()
	if len(warnings) != 1 || !strings.HasPrefix(warnings[0], "disk thin ") {
		t.Errorf("got %q", warnings)
	}
}
