package cluster

import (
	"fmt"
	"slices"

	"vmctl/vm"
)

// CheckSupports returns an error if the node's vmctl release does not know every field that spec
// uses. That node would otherwise run a different machine.
func (i NodeInfo) CheckSupports(spec vm.Spec) error {
	for _, field := range spec.UsedNewFields() {
		if !slices.Contains(i.Words, field) {
			return fmt.Errorf("the other node's version of vmctl does not know %s: upgrade vmctl there", field)
		}
	}
	return nil
}
