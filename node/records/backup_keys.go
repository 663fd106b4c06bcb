package records

import (
	"crypto/sha256"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"

	"vmctl/store"
)

// RetiredKeyPrefix starts the entries of the backup catalog that hold a generated key which its target has no more. vmctl cannot
// know whether another copy exists, so they are never removed. Their Target has only URL and Key.
const RetiredKeyPrefix = "retired-key/"

// generatedKey matches what repository.NewKey returns.
var generatedKey = regexp.MustCompile(`^([A-Z2-7]{5}-){5}[A-Z2-7]$`)

// Keys returns the target's encryption keys, the current one first.
func (t BackupTarget) Keys() []string {
	return append([]string{t.Key}, strings.FieldsFunc(t.OtherKeys, func(c rune) bool { return c == 0 })...)
}

// RetireKeys keeps the generated keys that a backup target loses when next replaces all versions of old.
func RetireKeys(tx *store.Tx, old, next Setting) error {
	remaining := generatedKeysOf(next)
	for _, target := range generatedKeysOf(old) {
		if slices.Contains(remaining, target) {
			continue
		}

		key := RetiredKeyPrefix + keyID(target)
		_, err := Backups.Get(tx, key)
		if errors.Is(err, store.ErrNotFound) {
			_, err = Backups.Put(tx, key, BackupCatalogEntry{Changed: old.Changed, Target: &target})
		}
		if err != nil {
			return fmt.Errorf("keep the key of %s: %w", target.URL, err)
		}
	}
	return nil
}

// FormerSiteKeys is like the entries of RetiredKeyPrefix for the keys of a site that this host has left. No other node gets them.
var FormerSiteKeys = store.NewTable[BackupTarget]("former-site-keys")

// KeepKeysLocally adds the keys of an entry of the backup catalog to FormerSiteKeys. That includes those that a user has chosen,
// because whoever enters the next cluster has not asked for the target's removal, and may not have them.
// It omits those that all other nodes are known to have.
func KeepKeysLocally(tx *store.Tx, entry BackupCatalogEntry) error {
	for _, target := range keysOf(entry.AsSetting()) {
		if isKeyShared(tx, target) {
			continue
		}
		_, err := FormerSiteKeys.Put(tx, keyID(target), target)
		if err != nil {
			return fmt.Errorf("keep the key of %s: %w", target.URL, err)
		}
	}
	return nil
}

func keyID(target BackupTarget) string {
	return fmt.Sprintf("%x", sha256.Sum256([]byte(target.URL+"\x00"+target.Key)))
}

func generatedKeysOf(s Setting) []BackupTarget {
	return slices.DeleteFunc(keysOf(s), func(target BackupTarget) bool { return !generatedKey.MatchString(target.Key) })
}

// keysOf returns each key of each version of a backup target, with its URL.
func keysOf(s Setting) (list []BackupTarget) {
	for _, version := range s.history().Heads {
		entry, err := Setting{Value: version.Value}.AsBackupEntry()
		if err != nil || entry.Target == nil {
			continue
		}
		for _, key := range entry.Target.Keys() {
			if key != "" {
				list = append(list, BackupTarget{URL: entry.Target.URL, Key: key})
			}
		}
	}
	return list
}
