package snapshot

import (
	"testing"

	"vmctl/vm/specs"
)

func TestFailbackIsReadFromTheSpecOrBesideIt(t *testing.T) {
	for _, stored := range []string{
		`{"spec": {"recovery": {"failback": "when-synced"}}}`,
		`{"spec": {"recovery": {"failback": "never"}}, "failback": "when-synced"}`,
	} {
		var record Record
		err := decodeRecord([]byte(stored), &record)
		if err != nil || record.Spec.Recovery.Failback != specs.FailbackWhenSynced {
			t.Errorf("%s: read %+v, %v", stored, record.Spec.Recovery, err)
		}
	}
}
