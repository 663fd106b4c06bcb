package node

import (
	"runtime"
	"testing"

	"golang.org/x/sys/unix"
)

// TestHostNameIsLowercased checks that the default node name is the host name in lower case.
func TestHostNameIsLowercased(t *testing.T) {
	runtime.LockOSThread() // never unlocked, so the thread and its UTS namespace end with the test
	if err := unix.Unshare(unix.CLONE_NEWUTS); err != nil {
		t.Fatal(err)
	}
	if err := unix.Sethostname([]byte("Node-A")); err != nil {
		t.Fatal(err)
	}
	c := Config{StateDir: t.TempDir(), RuntimeDir: "/run/vmctl"}
	if err := c.check(); err != nil || c.Name != "node-a" {
		t.Errorf("the node is named %q, %v", c.Name, err)
	}
}
