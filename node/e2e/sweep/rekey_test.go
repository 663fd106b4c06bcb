package sweep

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"

	"vmctl/node/api"
	"vmctl/snapshot/repository"
)

const (
	oldTargetKey, newTargetKey = "old key", "a brand new key"
	rekeyedFact                = "target/rekeyed"
)

// newKeyPath is where the user has saved the new key.
func (s *site) newKeyPath() string { return filepath.Join(s.scratch, "new.key") }

func rekey(ctx context.Context, c *call) error {
	if err := os.WriteFile(c.newKeyPath(), []byte(newTargetKey), 0o600); err != nil {
		return err
	}
	return errorOf(api.BackupClient{Client: c.client}.Rekey(ctx, targetName, api.RekeyOptions{Key: newTargetKey}))
}

// observeTargetKey fails unless, after a rekey, every node lists the backups, both headers are equal, and exactly one of the
// user's keys opens them.
func (s *site) observeTargetKey(ctx context.Context, f facts) error {
	if _, err := os.Stat(s.newKeyPath()); errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	for _, h := range s.Nodes() {
		targets, err := api.BackupClient{Client: s.clients[h]}.Places(ctx)
		if err != nil || len(targets) != 1 || targets[0].Backups == 0 || targets[0].EarlierKey {
			return fmt.Errorf("%s cannot read the backups with the target's key: %+v, %v", h.Name, targets, err)
		}
	}
	dir := filepath.Join(s.scratch, targetName)
	header, err := os.ReadFile(filepath.Join(dir, "vmctl-repository"))
	if spare, _ := os.ReadFile(filepath.Join(dir, "vmctl-repository.copy")); err != nil || string(header) != string(spare) {
		return fmt.Errorf("the repository's headers differ: %v", err)
	}
	open := func(key string) error {
		return errorOf(repository.Open(ctx, &repository.DirectoryBackend{Path: dir}, repository.Options{Key: []byte(key)}))
	}
	withOld, withNew := open(oldTargetKey), open(newTargetKey)
	if (withOld == nil) == (withNew == nil) {
		return fmt.Errorf("exactly one key must open the backups; the old one: %v; the new one: %v", withOld, withNew)
	}
	if withNew == nil {
		f[rekeyedFact] = yes
	}
	return nil
}
