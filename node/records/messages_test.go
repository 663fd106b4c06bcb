package records

import (
	"testing"

	"vmctl/snapshot/wire"
)

// TestOpenResponseCompatibility checks both directions against the previous version, whose
// secondary sends no replica identity and whose primary ignores it.
func TestOpenOneVersionBack(t *testing.T) {
	silent, err := wire.Encode(struct{}{})
	if err != nil {
		t.Fatal(err)
	}
	answer := OpenAnswer{}
	if err := wire.Decode(silent, &answer); err != nil || answer.Replica != nil {
		t.Errorf("%+v, %v", answer, err)
	}
	said, err := wire.Encode(OpenAnswer{Replica: []byte("which")})
	if err != nil {
		t.Fatal(err)
	}
	if err := wire.Decode(said, &struct{}{}); err != nil {
		t.Errorf("an owner of the version before: %v", err)
	}
	if err := wire.Decode(said, &answer); err != nil || string(answer.Replica) != "which" {
		t.Errorf("%+v, %v", answer, err)
	}
}
