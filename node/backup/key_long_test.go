//go:build long

package backup

import (
	"testing"

	"vmctl/node/api"
)

// TestOpenWithRetypedKey checks that a retyped key, or one with trailing whitespace, opens a target
// and is stored in its original form.
func TestOpenWithRetypedKey(t *testing.T) {
	for _, keys := range [][2]string{{"ABCDE-FGHIJ-KLMNO-PQRST-UVWXY-Z", "abcde fghij klmno pqrst uvwxy z"}, {"our own", "our own \r\n"}} {
		url := "dir:" + t.TempDir()
		for _, key := range keys {
			b := newFixture(t)
			if _, err := b.AddPlace(t.Context(), api.BackupTargetOptions{Name: "nas", URL: url, Key: key}); err != nil {
				t.Errorf("%q: %v", key, err)
			} else if stored := b.target("nas").Key; stored != keys[0] {
				t.Errorf("%q was stored as %q", key, stored)
			}
		}
	}
}
