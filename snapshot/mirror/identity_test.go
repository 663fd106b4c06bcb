package mirror

import (
	"bytes"
	"os"
	"path/filepath"
	"testing"
	"time"

	"vmctl/snapshot/durable"
)

// The identity survives a reboot only if the replica was marked clean and no stream could have
// written since.
func TestIdentityAcrossReboot(t *testing.T) {
	wake := func(t *testing.T, i *ReplicaIdentity) uint64 {
		t.Helper()
		token, err := i.BeginWrites()
		must(t, err)
		return token
	}
	for name, c := range map[string]struct {
		live func(t *testing.T, i *ReplicaIdentity)
		same bool
	}{
		"nothing":      {func(*testing.T, *ReplicaIdentity) {}, false},
		"rests":        {func(t *testing.T, i *ReplicaIdentity) { must(t, i.MarkClean(wake(t, i), time.Now())) }, true},
		"writes again": {func(t *testing.T, i *ReplicaIdentity) { must(t, i.MarkClean(wake(t, i), time.Now())); wake(t, i) }, false},
		"another stream writes": {func(t *testing.T, i *ReplicaIdentity) {
			old := wake(t, i)
			wake(t, i)
			must(t, i.MarkClean(old, time.Now()))
		}, false},
		"and that one rests": {func(t *testing.T, i *ReplicaIdentity) { wake(t, i); must(t, i.MarkClean(wake(t, i), time.Now())) }, true},
		"becomes another replica": {func(t *testing.T, i *ReplicaIdentity) {
			token := wake(t, i)
			must(t, i.Renew())
			must(t, i.MarkClean(token, time.Now()))
		}, false},
		"is taken over": {func(t *testing.T, i *ReplicaIdentity) {
			token := wake(t, i)
			must(t, i.RenewWithoutSync())
			must(t, i.MarkClean(token, time.Now()))
		}, false},
		"its file is damaged": {func(t *testing.T, i *ReplicaIdentity) {
			must(t, i.MarkClean(wake(t, i), time.Now()))
			must(t, os.Truncate(i.path, 20))
		}, false},
	} {
		t.Run(name, func(t *testing.T) {
			dir := t.TempDir()
			image, path := filepath.Join(dir, "image"), filepath.Join(dir, "identity")
			must(t, os.WriteFile(image, nil, 0o600))
			before, err := OpenReplicaIdentity(durable.Files{}, path, "1", []string{image})
			must(t, err)
			wake(t, before)
			id := before.Value()
			c.live(t, before)
			after, err := OpenReplicaIdentity(durable.Files{}, path, "2", []string{image})
			must(t, err)
			if after.Value() != nil {
				t.Error("the identity was exposed before it was persisted")
			}
			wake(t, after)
			if same := bytes.Equal(after.Value(), id); same != c.same || len(after.Value()) == 0 {
				t.Errorf("identity unchanged: %t", same)
			}
			again, err := OpenReplicaIdentity(durable.Files{}, path, "3", []string{image})
			must(t, err)
			wake(t, again)
			if bytes.Equal(again.Value(), after.Value()) {
				t.Error("the identity survived an unclean shutdown in the second boot")
			}
		})
	}
}

// On a full disk a replica can still be opened and its identity renewed, but no stream may write.
func TestIdentityOnAFullDisk(t *testing.T) {
	dir := t.TempDir()
	path := filepath.Join(dir, "identity")
	i, err := OpenReplicaIdentity(durable.Files{}, path, "1", nil)
	must(t, err)
	token, err := i.BeginWrites()
	must(t, err)
	must(t, i.MarkClean(token, time.Now()))
	id := i.Value()
	must(t, os.Mkdir(path+".tmp", 0o700)) // makes writing the file fail
	i, err = OpenReplicaIdentity(durable.Files{}, path, "2", nil)
	must(t, err)
	if _, err := i.BeginWrites(); err == nil || i.Value() != nil {
		t.Errorf("BeginWrites on a full disk: identity %x, error %v", i.Value(), err)
	}
	must(t, i.Renew())
	must(t, os.Remove(path+".tmp"))
	i, err = OpenReplicaIdentity(durable.Files{}, path, "2", nil) // the agent was killed
	must(t, err)
	_, err = i.BeginWrites()
	must(t, err)
	if bytes.Equal(i.Value(), id) {
		t.Error("the replica still has its old identity")
	}
}
