package registry

import (
	"bytes"
	"testing"

	"github.com/vmihailenco/msgpack/v5"

	"vmctl/node/records"
)

func TestSettingsInEtcdAreEncrypted(t *testing.T) {
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	ours, err := newSettingCipher([]byte("our CA key"))
	must(err)
	theirs, err := newSettingCipher([]byte("their CA key"))
	must(err)
	secret := []byte("the key of the backups")
	data, err := ours.encrypt("place/nas", records.Setting{Value: secret})
	must(err)
	stored, err := msgpack.Marshal(data)
	must(err)
	if setting, err := ours.decrypt("place/nas", stored); err != nil || !bytes.Equal(setting.Value, secret) || bytes.Contains(stored, secret) {
		t.Errorf("etcd has %q, which decrypts to %q (%v)", stored, setting.Value, err)
	}
	if _, err := theirs.decrypt("place/nas", stored); err == nil {
		t.Error("another cluster can read the setting")
	}
	if _, err := ours.decrypt("place/usb", stored); err == nil {
		t.Error("the setting is accepted under another key")
	}
}
