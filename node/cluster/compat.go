package cluster

import (
	"fmt"
	"slices"

	"vmctl/vm"
)

// CheckSupportsSpec returns an error if spec uses a field that the node's vmctl release does not
// know. That node would ignore the field and give the guest different virtual hardware.
func (i NodeInfo) CheckSupportsSpec(spec vm.Spec) error {
	for _, field := range spec.FieldsUnknownToLastRelease() {
		if !slices.Contains(i.SpecFields, field) {
			return fmt.Errorf("the other node's version of vmctl does not know %s: upgrade vmctl there", field)
		}
	}
	return nil
}
