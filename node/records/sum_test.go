package records

import (
	"bytes"
	"crypto/sha256"
	"os"
	"path/filepath"
	"testing"
	"time"
)

func TestSumFollowsTheFile(t *testing.T) {
	path := filepath.Join(t.TempDir(), "kernel")
	for _, c := range []struct {
		text string
		age  time.Duration
	}{{"one", 0}, {"two", time.Hour}, {"three", time.Hour}} {
		if err := os.WriteFile(path, []byte(c.text), 0o600); err != nil {
			t.Fatal(err)
		}
		want := sha256.Sum256([]byte(c.text))
		for range 2 {
			size, sum, err := sumFile(path, time.Now().Add(c.age))
			if err != nil || size != int64(len(c.text)) || !bytes.Equal(sum, want[:]) {
				t.Errorf("%s: %d bytes, %x, %v", c.text, size, sum, err)
			}
		}
	}
}

// TestPinOutlivesAnOlderPeer checks that a record with balancing settings supersedes the copy from
// an older vmctl that dropped them.
func TestPinOutlivesAnOlderPeer(t *testing.T) {
	var old, pinned, apart Guest
	pinned.Spec.Recovery.Pinned, apart.Spec.Recovery.ApartFrom = true, []string{"db"}
	if !pinned.NewerThan(old) || !apart.NewerThan(old) || old.NewerThan(pinned) {
		t.Error("the record without the pin or anti-affinity fields wins")
	}
}
