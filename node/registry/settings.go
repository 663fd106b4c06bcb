package registry

import (
	"context"
	"crypto/aes"
	"crypto/cipher"
	"crypto/hkdf"
	"crypto/sha256"
	"errors"
	"fmt"
	"strings"

	"github.com/vmihailenco/msgpack/v5"
	clientv3 "go.etcd.io/etcd/client/v3"

	"vmctl/node/model"
	"vmctl/node/records"
	"vmctl/node/transport"
)

// settingKey gives each CA its own keys, because the CA's key encrypts the values. They begin empty, as after a rebuild.
func (s session) settingKey(key string) string {
	if s.identity.CAGeneration == 0 {
		return s.prefix + "settings/" + key
	}
	return fmt.Sprintf("%s%.8x/%s", s.settingsOfGeneration(), transport.CertFingerprint(s.identity.CACert), key)
}

// settingsOfGeneration sorts after the keys of all earlier CAs.
func (s session) settingsOfGeneration() string {
	return fmt.Sprintf("%ssettings:%020d-", s.prefix, s.identity.CAGeneration)
}

// settingCipher encrypts the settings. They include the keys of backups, and an external etcd has other readers.
type settingCipher struct{ cipher.AEAD }

func newSettingCipher(clusterSecret []byte) (settingCipher, error) {
	key, err := hkdf.Key(sha256.New, clusterSecret, nil, "vmctl settings in etcd", 32)
	if err != nil {
		return settingCipher{}, err
	}
	block, err := aes.NewCipher(key)
	if err != nil {
		return settingCipher{}, err
	}
	aead, err := cipher.NewGCMWithRandomNonce(block)
	return settingCipher{aead}, err
}

func (c settingCipher) encrypt(key string, setting records.Setting) ([]byte, error) {
	plain, err := msgpack.Marshal(setting)
	return c.Seal(nil, nil, plain, []byte(key)), err
}

func (c settingCipher) decrypt(key string, stored []byte) (setting records.Setting, _ error) {
	var data []byte
	err := msgpack.Unmarshal(stored, &data)
	if err == nil {
		data, err = c.Open(nil, nil, data, []byte(key))
	}
	if err == nil {
		err = msgpack.Unmarshal(data, &setting)
	}
	if err != nil {
		return setting, fmt.Errorf("decode the setting %s: %w", key, err)
	}
	return setting, nil
}

// withSettings calls operation if this node is a member according to etcd.
func (r *Registry) withSettings(ctx context.Context, operation func(context.Context, session, settingCipher) error) error {
	local := r.Cluster.Roster()
	return r.do(ctx, local, func(ctx context.Context, s session) error {
		roster, _, err := s.readRoster(ctx, local)
		if err != nil {
			return err
		}
		if roster.Shrunk || !roster.Has(r.Node) {
			return refusal{model.Errorf(model.Conflict, "the cluster has shrunk, or has removed this node")}
		}
		c, err := newSettingCipher(s.identity.CAKey)
		if err != nil {
			return refusal{err}
		}
		return operation(ctx, s, c)
	})
}

// UpdateSetting stores the setting that next returns, provided that the committed one has not changed since next saw it. It
// calls next again otherwise. etcd has only the settings that were changed through it, so committed may be the zero Setting.
func (r *Registry) UpdateSetting(ctx context.Context, key string, next func(committed records.Setting) (records.Setting, error)) error {
	isInDoubt := false
	err := r.withSettings(ctx, func(ctx context.Context, s session, c settingCipher) error {
		for {
			got, err := s.Get(ctx, s.settingKey(key))
			if err != nil {
				return err
			}
			setting, revision := records.Setting{}, int64(0)
			for _, kv := range got.Kvs {
				if setting, err = c.decrypt(key, kv.Value); err != nil {
					return err
				}
				revision = kv.ModRevision
			}
			if setting, err = next(setting); err != nil {
				return refusal{err}
			}
			data, err := c.encrypt(key, setting)
			if err != nil {
				return refusal{err}
			}
			written, err := s.putIf(ctx, clientv3.Compare(clientv3.ModRevision(s.settingKey(key)), "=", revision), s.settingKey(key), revision, data)
			if isInDoubt = err != nil; written || err != nil {
				return err
			}
		}
	})
	var unavailable *model.Error
	if isInDoubt && errors.As(err, &unavailable) {
		unavailable.Message += "; the change may still take effect when etcd is back"
	}
	return err
}

// SettingsCursor is a position in the changes of the settings. The zero value is their beginning.
type SettingsCursor struct {
	prefix   string
	revision int64
}

// SettingsSince returns the settings that were committed after a position, and the next position.
func (r *Registry) SettingsSince(ctx context.Context, since SettingsCursor) (settings map[string]records.Setting, next SettingsCursor, _ error) {
	settings = map[string]records.Setting{}
	err := r.withSettings(ctx, func(ctx context.Context, s session, c settingCipher) error {
		if since.prefix != s.settingKey("") {
			since.revision = 0
		}
		if since.revision == 0 && s.identity.CAGeneration > 0 { // only a former key opens the earlier ones
			if _, err := s.Delete(ctx, s.prefix+"settings/", clientv3.WithRange(s.settingsOfGeneration())); err != nil {
				return err
			}
		}
		got, err := s.Get(ctx, s.settingKey(""), clientv3.WithPrefix(), clientv3.WithMinModRev(since.revision+1))
		if err != nil {
			return err
		}
		for _, kv := range got.Kvs {
			key := strings.TrimPrefix(string(kv.Key), s.settingKey(""))
			if settings[key], err = c.decrypt(key, kv.Value); err != nil {
				return err
			}
		}
		next = SettingsCursor{s.settingKey(""), got.Header.Revision}
		return nil
	})
	return settings, next, err
}
