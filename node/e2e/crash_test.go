//go:build long

package e2e

import (
	"strings"

	"vmctl/node/e2e/lab"
)

// expectWhyContains checks that the output of `vmctl ha why` contains all the fragments.
func (b *bench) why(on *lab.Host, words ...string) {
	b.t.Helper()
	out, err := on.CLI(b.t.Context(), "ha", "why", lab.GuestName)
	b.must(err)
	for _, word := range words {
		if !strings.Contains(out, word) {
			b.t.Errorf("it does not say %q: %s", word, out)
		}
	}
}
