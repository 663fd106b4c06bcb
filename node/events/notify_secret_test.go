package events

import (
	"os"
	"path/filepath"
	"testing"
)

func TestSecretFileAsEditorsSaveIt(t *testing.T) {
	path := filepath.Join(t.TempDir(), "secret")
	for saved, want := range map[string]string{
		"\ufeffpw\r\n":                   "pw",
		"\xff\xfep\x00w\x00\r\x00\n\x00": "pw",
		"\x9c\x00\xf1":                   "\x9c\x00\xf1",
	} {
		if err := os.WriteFile(path, []byte(saved), 0o600); err != nil {
			t.Fatal(err)
		}

		got, err := readSecret(path)
		if err != nil || string(got) != want {
			t.Errorf("%q: %q, %v", saved, got, err)
		}
	}
}
