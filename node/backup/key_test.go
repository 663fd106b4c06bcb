package backup

import (
	"strings"
	"testing"

	"vmctl/snapshot/repository"
)

// TestNormalizeKey checks that a key is recovered from the forms in which people save it for
// disaster recovery.
func TestNormalizeKey(t *testing.T) {
	key := repository.NewKey()
	for _, saved := range []string{
		key + " \n", "\ufeff" + key + "\r\n", "   key: " + key + "\n", strings.ToLower(strings.ReplaceAll(key, "-", " ")),
		strings.Join(strings.Split(key, ""), "\x00"), strings.ReplaceAll(strings.ReplaceAll(key, "O", "0"), "B", "8"),
	} {
		if read := normalizeKey(saved); read != key {
			t.Errorf("%q was normalized to %q", saved, read)
		}
	}
	for _, other := range []string{"", "the key", key[:len(key)-2], key + "A"} {
		if read := normalizeKey(other); read != "" {
			t.Errorf("%q was normalized to %q", other, read)
		}
	}
}
