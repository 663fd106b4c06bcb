package mirror

import (
	"bytes"
	"context"
	"errors"
	"os"
	"path/filepath"
	"sync"
	"testing"
	"time"

	"vmctl/store/durable"
)

// The identity survives a reboot only if the replica was marked clean and no stream could have
// written since.
func TestIdentityAcrossReboot(t *testing.T) {
	wake := func(t *testing.T, i *ReplicaStateFile) uint64 {
		t.Helper()
		token, err := i.MarkDirty()
		must(t, err)
		return token
	}
	for name, c := range map[string]struct {
		live func(t *testing.T, i *ReplicaStateFile)
		same bool
	}{
		"nothing":      {func(*testing.T, *ReplicaStateFile) {}, false},
		"rests":        {func(t *testing.T, i *ReplicaStateFile) { must(t, i.MarkClean(wake(t, i), time.Now())) }, true},
		"writes again": {func(t *testing.T, i *ReplicaStateFile) { must(t, i.MarkClean(wake(t, i), time.Now())); wake(t, i) }, false},
		"another stream writes": {func(t *testing.T, i *ReplicaStateFile) {
			old := wake(t, i)
			wake(t, i)
			must(t, i.MarkClean(old, time.Now()))
		}, false},
		"and that one rests": {func(t *testing.T, i *ReplicaStateFile) { wake(t, i); must(t, i.MarkClean(wake(t, i), time.Now())) }, true},
		"becomes another replica": {func(t *testing.T, i *ReplicaStateFile) {
			token := wake(t, i)
			must(t, i.RotateContentID())
			must(t, i.MarkClean(token, time.Now()))
		}, false},
		"is taken over": {func(t *testing.T, i *ReplicaStateFile) {
			token := wake(t, i)
			must(t, i.RotateContentIDWithoutSync())
			must(t, i.MarkClean(token, time.Now()))
		}, false},
		"its file is damaged": {func(t *testing.T, i *ReplicaStateFile) {
			must(t, i.MarkClean(wake(t, i), time.Now()))
			must(t, os.Truncate(i.path, 20))
		}, false},
	} {
		t.Run(name, func(t *testing.T) {
			dir := t.TempDir()
			image, path := filepath.Join(dir, "image"), filepath.Join(dir, "identity")
			must(t, os.WriteFile(image, nil, 0o600))
			before, err := OpenReplicaStateFile(durable.FileSystem{}, path, "1", []string{image})
			must(t, err)
			wake(t, before)
			id := before.ContentID()
			c.live(t, before)
			after, err := OpenReplicaStateFile(durable.FileSystem{}, path, "2", []string{image})
			must(t, err)
			if after.ContentID() != nil {
				t.Error("the identity was exposed before it was persisted")
			}
			wake(t, after)
			if same := bytes.Equal(after.ContentID(), id); same != c.same || len(after.ContentID()) == 0 {
				t.Errorf("identity unchanged: %t", same)
			}
			again, err := OpenReplicaStateFile(durable.FileSystem{}, path, "3", []string{image})
			must(t, err)
			wake(t, again)
			if bytes.Equal(again.ContentID(), after.ContentID()) {
				t.Error("the identity survived an unclean shutdown in the second boot")
			}
		})
	}
}

// On a full disk a replica can still be opened and its identity renewed, but no stream may write.
func TestIdentityOnAFullDisk(t *testing.T) {
	dir := t.TempDir()
	path := filepath.Join(dir, "identity")
	i, err := OpenReplicaStateFile(durable.FileSystem{}, path, "1", nil)
	must(t, err)
	token, err := i.MarkDirty()
	must(t, err)
	must(t, i.MarkClean(token, time.Now()))
	id := i.ContentID()
	must(t, os.Mkdir(path+".tmp", 0o700)) // makes writing the file fail
	i, err = OpenReplicaStateFile(durable.FileSystem{}, path, "2", nil)
	must(t, err)
	if _, err := i.MarkDirty(); err == nil || i.ContentID() != nil {
		t.Errorf("BeginWrites on a full disk: identity %x, error %v", i.ContentID(), err)
	}
	must(t, i.RotateContentID())
	must(t, os.Remove(path+".tmp"))
	i, err = OpenReplicaStateFile(durable.FileSystem{}, path, "2", nil) // the agent was killed
	must(t, err)
	_, err = i.MarkDirty()
	must(t, err)
	if bytes.Equal(i.ContentID(), id) {
		t.Error("the replica still has its old identity")
	}
}

// An offline migration hands the guest over when WaitForSessions has returned, and this host may lose power at once.
func TestReplicaIsCleanAfterItsSessions(t *testing.T) {
	r, _ := newReceiver(t)
	path := filepath.Join(t.TempDir(), "identity")
	identity, err := OpenReplicaStateFile(durable.FileSystem{}, path, "1", nil)
	must(t, err)
	r.opts.StateFile = identity
	owner, peer := pipe()
	var serving sync.WaitGroup
	defer serving.Wait()
	serving.Go(func() { _ = r.Serve(t.Context(), peer) })
	must(t, owner.Send(KindHello, hello()))
	must(t, owner.Send(KindWrite, &Write{ID: 1, Data: []byte("x")}))
	_, _, err = owner.Receive()
	must(t, errors.Join(err, identity.SetConsistent(time.Now())))
	expired, cancel := context.WithCancel(t.Context())
	if cancel(); r.WaitForSessions(expired) == nil {
		t.Error("the wait ends while a stream may write")
	}
	owner.Close()
	must(t, r.WaitForSessions(t.Context()))
	rebooted, err := OpenReplicaStateFile(durable.FileSystem{}, path, "2", nil)
	must(t, err)
	if content := rebooted.Consistency(); !content.Consistent || content.Crashed {
		t.Errorf("after a power cut, the replica is %+v", content)
	}
}
