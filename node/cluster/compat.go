package cluster

import (
	"fmt"
	"slices"

	"vmctl/vm"
)

// CheckSupportsSpec returns an error if the vmctl release of the node that i describes does not know
// every field that spec uses. That node would ignore the fields and give the guest different
// virtual hardware.
func (i NodeInfo) CheckSupportsSpec(spec vm.Spec) error {
	for _, field := range spec.FieldsUnknownToLastRelease() {
		if !slices.Contains(i.Words, field) {
			return fmt.Errorf("the other node's version of vmctl does not know %s: upgrade vmctl there", field)
		}
	}
	return nil
}
