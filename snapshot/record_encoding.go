package snapshot

import (
	"cmp"
	"encoding/json"
)

// storedRecord is a Record in a repository.
type storedRecord struct {
	Record
	// Failback overrides that of the spec. Release 0.5.0 has stored it here for a guest with protection restart.
	Failback string `json:"failback,omitempty"`
}

func decodeRecord(data []byte, r *Record) error {
	var stored storedRecord
	err := json.Unmarshal(data, &stored)

	*r = stored.Record
	r.Spec.Recovery.Failback = cmp.Or(stored.Failback, r.Spec.Recovery.Failback)
	return err
}
