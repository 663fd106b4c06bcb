package cluster

import (
	"fmt"
	"slices"

	"vmctl/vm"
)

// Understands is an error if the node's version of vmctl does not know all words of a spec: it
// would run another machine.
func (i Info) Understands(spec vm.Spec) error {
	for _, word := range spec.Additions() {
		if !slices.Contains(i.Words, word) {
			return fmt.Errorf("the other node's version of vmctl does not know %s: upgrade vmctl there", word)
		}
	}
	return nil
}
