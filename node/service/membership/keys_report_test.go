package membership

import (
	"fmt"
	"strings"
	"testing"

	"github.com/vmihailenco/msgpack/v5"

	"vmctl/ha/wire"
	"vmctl/node/cluster"
	"vmctl/node/records"
	"vmctl/node/transport"
	"vmctl/node/transport/keyring"
)

func TestWitnessThatHasNotConfirmed(t *testing.T) {
	record := cluster.MembershipRecord{Keys: keyring.Keyring{Pins: keyring.Pins{}.Barring("b", 1)}}
	for err, want := range map[error]string{
		transport.ErrUnreachable:                         "has not confirmed",
		cluster.ErrOtherPins:                             "witness token --cluster",
		&wire.RefusedError{Code: transport.CodeReplaced}: "witness token --cluster",
		&wire.RefusedError{Code: transport.CodeCopied}:   "witness token --cluster",
	} {
		if got := fmt.Sprint(describeKeys(record, "w", err).Pending); !strings.Contains(got, want) {
			t.Errorf("after %#v, the report lacks %q: %s", err, want, got)
		}
	}
}

func TestExposedSettings(t *testing.T) {
	for key, c := range map[string]struct {
		value any
		want  string
	}{
		"account/anna": {map[string]string{"Salt": "secret", "TOTPSeed": "secret"}, "[password totp]"},
		"account/ci":   {map[string]string{"Hash": "secret"}, "[]"},
		"sso/provider": {map[string]any{"Provider": map[string]string{"ClientSecret": "secret"}}, "[sso-secret]"},
		"place/s3":     {records.BackupCatalogEntry{Target: &records.BackupTarget{Key: "secret", SecretKey: "secret"}}, "[backup-key s3-credentials]"},
	} {
		value, err := msgpack.Marshal(c.value)
		var kinds []string
		for _, e := range exposedBySetting(key, value) {
			kinds = append(kinds, e.Kind)
		}
		if fmt.Sprint(kinds) != c.want || err != nil {
			t.Errorf("%s exposes %v (%v), want %s", key, kinds, err, c.want)
		}
	}
}
