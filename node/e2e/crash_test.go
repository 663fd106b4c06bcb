//go:build long

package e2e

import (
	"strings"

	"vmctl/packaging/lab"
)

// expectWhyContains checks that the output of `vmctl ha why` contains all the fragments.
func (b *testbed) expectWhyContains(on *lab.Host, fragments ...string) {
	b.t.Helper()
	out, err := on.RunVmctl(b.t.Context(), "ha", "why", lab.GuestName)
	b.must(err)
	for _, fragment := range fragments {
		if !strings.Contains(out, fragment) {
			b.t.Errorf("missing %q in: %s", fragment, out)
		}
	}
}
