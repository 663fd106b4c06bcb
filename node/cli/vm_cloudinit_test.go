package cli

import (
	"os"
	"path/filepath"
	"testing"
)

func TestReadPuTTYPublicKey(t *testing.T) {
	file, encoded := filepath.Join(t.TempDir(), "anna"), testPublicKey[len("ssh-ed25519 "):]
	saved := "---- BEGIN SSH2 PUBLIC KEY ----\r\nComment: \"anna\"\r\n" + encoded[:64] + "\r\n" + encoded[64:] + "\r\n---- END SSH2 PUBLIC KEY ----\r\n"
	if err := os.WriteFile(file, []byte(saved), 0o600); err != nil {
		t.Fatal(err)
	}
	if keys, err := readPublicKeys(file); err != nil || len(keys) != 1 || keys[0] != testPublicKey {
		t.Errorf("%q, %v", keys, err)
	}
}
