package mirror

import (
	"bytes"
	"path/filepath"
	"testing"
	"testing/synctest"
	"time"

	"vmctl/node/replication/undo"
	"vmctl/store/durable"
)

// After a link is cut, the replica's content is dated to when the owner fell silent, not to when
// the broken link was detected.
func TestCurrentUntil(t *testing.T) {
	for name, c := range map[string]struct {
		silent time.Duration // how long before the link ended the owner fell silent; 0 means never
		frame  time.Duration
		want   time.Duration
	}{
		"the owner ended":           {frame: 2 * time.Second},
		"it fell silent before":     {silent: 7 * time.Second, frame: 8 * time.Second, want: 7 * time.Second},
		"its last word was a frame": {silent: 7 * time.Second, frame: 6900 * time.Millisecond, want: 6900 * time.Millisecond},
		"and was heard since":       {silent: 7 * time.Second, frame: time.Second},
		"nothing was ever received": {silent: 7 * time.Second, frame: 1e6 * time.Second, want: 7 * time.Second},
	} {
		ended := time.Now()
		identity, err := OpenReplicaStateFile(durable.FileSystem{}, filepath.Join(t.TempDir(), "identity"), "boot", nil)
		must(t, err)
		must(t, identity.SetConsistent(ended.Add(-time.Hour)))
		r := NewReceiver(ReceiverOptions{Guest: "g", StateFile: identity, OwnerSilentSince: func() time.Time {
			if c.silent == 0 {
				return time.Time{}
			}
			return ended.Add(-c.silent)
		}}, discardLogger())
		r.lastFrame.Store(ended.Add(-c.frame).UnixNano())
		token, err := identity.MarkDirty()
		must(t, err)
		must(t, r.markClean(token))
		if got := ended.Sub(r.Consistency().Time); (got - c.want).Abs() > time.Second {
			t.Errorf("%s: consistent as of %v before the link closed, want %v", name, got, c.want)
		}
	}
}

// The replica is consistent after a reboot. It also keeps its identity if the hosts lost power one after
// the other, because it had ended the stream by then.
func TestSilentOwnerIsLeft(t *testing.T) {
	for name, c := range map[string]struct {
		gone          time.Duration // from the owner's last message until this host loses power
		keepsIdentity bool
	}{
		"together":            {gone: 0},
		"one after the other": {gone: ownerSilenceTimeout + 2*time.Second, keepsIdentity: true},
	} {
		t.Run(name, func(t *testing.T) {
			dir := t.TempDir()
			image, path := filepath.Join(dir, "d"), filepath.Join(dir, "identity")
			disk, err := undo.Open(image, replicaSize)
			must(t, err)
			identity, err := OpenReplicaStateFile(durable.FileSystem{}, path, "1", []string{image})
			must(t, err)
			must(t, identity.SetConsistent(time.Now()))
			synctest.Test(t, func(t *testing.T) {
				last := time.Now()
				r := NewReceiver(ReceiverOptions{Guest: "g", Epoch: 3, Disks: map[string]*undo.Disk{"d": disk}, StateFile: identity,
					OwnerLastSeen: func() time.Time { return last }}, discardLogger())
				owner, peer := pipe()
				defer owner.Close()
				served := make(chan error, 1)
				go func() { served <- r.Serve(t.Context(), peer) }()
				go func() {
					for {
						if _, _, err := owner.Receive(); err != nil {
							return
						}
					}
				}()
				greeting := hello()
				greeting.AnnouncesResyncs = true
				must(t, owner.Send(KindHello, greeting))
				must(t, owner.Send(KindWrite, &Write{ID: 1, Data: []byte("written")}))
				time.Sleep(c.gone)
				synctest.Wait()
				after, err := OpenReplicaStateFile(durable.FileSystem{}, path, "2", []string{image})
				must(t, err)
				got := after.Consistency()
				if kept := bytes.Equal(after.rec.ID, identity.ContentID()); !got.Consistent || got.Unflushed || got.Time.IsZero() || kept != c.keepsIdentity {
					t.Errorf("consistency after the next boot is %+v; the identity is kept: %v", got, kept)
				}
				owner.Close()
				<-served
			})
			must(t, disk.Close())
		})
	}
}
