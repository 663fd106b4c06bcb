package unlock

import (
	"os"
	"testing"
	"testing/fstest"

	"vmctl/vm/disk"
)

func TestLUKSWithoutKey(t *testing.T) {
	sysfs := t.TempDir()
	err := os.CopyFS(sysfs, fstest.MapFS{
		"block/dm-0/dm/uuid": {Data: []byte("LVM-1\n")}, "block/dm-0/dm/name": {Data: []byte("vg-root\n")},
		"block/dm-1/dm/uuid": {Data: []byte("CRYPT-PLAIN-swap\n")}, "block/dm-1/dm/name": {Data: []byte("swap\n")},
		"block/dm-2/dm/uuid": {Data: []byte("CRYPT-LUKS2-1-vault\n")}, "block/dm-2/dm/name": {Data: []byte("vault\n")},
	})
	if err != nil {
		t.Fatal(err)
	}
	for crypttab, want := range map[string]string{
		"vault UUID=1 /etc/key luks,nofail\r\n": "",
		"":                                      "vault",
		"vault UUID=1":                          "vault",
		"vault UUID=1 none luks,tpm2-device=auto": "vault",
		"#vault UUID=1 /etc/key":                  "vault",
		"other UUID=2 /etc/key":                   "vault",
		"vault UUID=1 /etc/key luks,noauto":       "vault",
		"vault UUID=1 /etc/key keyscript=ask":     "vault",
	} {
		if got := luksWithoutKey(sysfs, disk.ParseCrypttab(crypttab)); got != want {
			t.Errorf("%q: got %q, want %q", crypttab, got, want)
		}
	}
}
