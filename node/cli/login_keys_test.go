package cli

import (
	"os"
	"path/filepath"
	"testing"
)

func TestKeyAsPuTTYSavesIt(t *testing.T) {
	file, encoded := filepath.Join(t.TempDir(), "anna"), key[len("ssh-ed25519 "):]
	saved := "---- BEGIN SSH2 PUBLIC KEY ----\r\nComment: \"anna\"\r\n" + encoded[:64] + "\r\n" + encoded[64:] + "\r\n---- END SSH2 PUBLIC KEY ----\r\n"
	if err := os.WriteFile(file, []byte(saved), 0o600); err != nil {
		t.Fatal(err)
	}
	if keys, err := keysOf(file); err != nil || len(keys) != 1 || keys[0] != key {
		t.Errorf("%q, %v", keys, err)
	}
}
