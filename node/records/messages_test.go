package records

import (
	"testing"

	"vmctl/ha/wire"
)

// TestOpenResponseCompatibility checks both directions against the previous version, whose
// secondary sends no replica identity and whose primary ignores it.
func TestOpenResponseCompatibility(t *testing.T) {
	empty, err := wire.Encode(struct{}{})
	if err != nil {
		t.Fatal(err)
	}
	response := OpenReplicaResponse{}
	if err := wire.Decode(empty, &response); err != nil || response.Replica != nil {
		t.Errorf("%+v, %v", response, err)
	}
	encoded, err := wire.Encode(OpenReplicaResponse{Replica: []byte("which")})
	if err != nil {
		t.Fatal(err)
	}
	if err := wire.Decode(encoded, &struct{}{}); err != nil {
		t.Errorf("an owner of the previous version: %v", err)
	}
	if err := wire.Decode(encoded, &response); err != nil || string(response.Replica) != "which" {
		t.Errorf("%+v, %v", response, err)
	}
}
