package records

import (
	"crypto/rand"

	"vmctl/vm/specs"
)

// SetSpec changes the guest's spec, and gives each disk that it adds an ID.
func (r *Guest) SetSpec(spec specs.Spec) {
	var ids map[string]string // an empty map would not equal its stored form
	for _, d := range spec.Disks {
		id := r.DiskIDs[d.Name]
		if !r.Spec.HasDisk(d.Name) {
			id = rand.Text()
		}
		if id == "" {
			continue
		}

		if ids == nil {
			ids = map[string]string{}
		}
		ids[d.Name] = id
	}
	r.Spec, r.DiskIDs = spec, ids
}
