package node

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"vmctl/node/api"
	"vmctl/node/pool"
	"vmctl/node/records"
	"vmctl/node/task"
	"vmctl/node/transport"
	"vmctl/node/unlock"
	"vmctl/store"
	"vmctl/store/needtest"
	"vmctl/vm"
	"vmctl/vm/specs"
)

// announcingHost says when the agent's socket is open.
type announcingHost struct {
	thisHost
	unixSockets
	isListening chan struct{}
}

func (h announcingHost) UnixSockets() transport.Sockets { return h }

func (h announcingHost) Listen(path string) (net.Listener, error) {
	defer close(h.isListening)
	return h.unixSockets.Listen(path)
}

func TestWaitIsExplained(t *testing.T) {
	host := announcingHost{isListening: make(chan struct{})}
	config := Config{RuntimeDir: t.TempDir(), Environment: host, Log: slog.New(slog.DiscardHandler)}
	obstacle := func() string { return "it is locked" }
	stop := task.Start(t.Context(), func(ctx context.Context) { config.explainWait(ctx, obstacle) })
	defer stop()
	<-host.isListening

	client := api.NewClient(config.APISocketPath())
	defer client.Close()
	_, err := client.Status(t.Context())
	if err == nil || !strings.Contains(err.Error(), "waits for its state directory: it is locked") {
		t.Errorf("a command learns: %v", err)
	}
}

// No test may run on the main thread. Its mount namespace is the one that /proc/self shows to all others.
func init() { runtime.LockOSThread() }

func TestAgentWaitsForTheDriveOfItsGuests(t *testing.T) {
	needtest.Root(t)
	needtest.Files(t, "/etc/fstab")
	config := Config{StateDir: t.TempDir(), RuntimeDir: t.TempDir(), Log: slog.New(slog.DiscardHandler)}
	guests, fstab := vm.GuestsDir(config.StateDir), filepath.Join(t.TempDir(), "fstab")

	runtime.LockOSThread() // the thread ends with the test, and its mounts with it
	err := unix.Unshare(unix.CLONE_FS | unix.CLONE_NEWNS)
	if err == nil {
		err = unix.Mount("", "/", "", unix.MS_REC|unix.MS_PRIVATE, "")
	}
	if err == nil {
		err = errors.Join(os.WriteFile(fstab, []byte("none "+guests+" none nofail\n"), 0o600), unix.Mount(fstab, "/etc/fstab", "", unix.MS_BIND, ""))
	}
	if err != nil {
		t.Fatal(err)
	}

	ended, cancel := context.WithCancel(t.Context())
	cancel()
	if config.awaitStateDir(ended, "") {
		t.Error("the agent starts without the drive")
	}

	err = os.MkdirAll(filepath.Join(guests, "id"), 0o700)
	if err != nil || !config.awaitStateDir(ended, "") {
		t.Errorf("an unused line in fstab stops an agent that has its guests: %v", err)
	}
	err = unix.Unmount("/etc/fstab", 0)
	if err != nil {
		t.Error(err)
	}
}

func TestAgentWaitsForADriveOfItsGuestsThatIsNotInFstab(t *testing.T) {
	needtest.Root(t)
	check := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}

	config := Config{StateDir: t.TempDir(), RuntimeDir: t.TempDir(), Log: slog.New(slog.DiscardHandler)}
	db, err := store.Open(filepath.Join(config.StateDir, "vmctl.db"), store.Options{Schema: records.Schema})
	check(err)
	defer db.Close()
	pools, err := pool.Open(db, "a", config.StateDir, func(string) {})
	check(err)
	pools.LocalMount = unlock.GuestsMountOf(config.StateDir)

	ended, cancel := context.WithCancel(t.Context())
	cancel()
	wantStart := func(when string, want bool) {
		t.Helper()
		pools.Refresh(t.Context())
		if starts := config.awaitStateDir(ended, ""); starts != want {
			t.Errorf("%s, the agent starts: %v", when, starts)
		}
	}

	guests := vm.GuestsDir(config.StateDir)
	check(os.Mkdir(guests, 0o700))
	mount := func() { check(unix.Mount("drive", guests, "tmpfs", 0, "size=1m")) }
	unmount := func() error { return unix.Unmount(guests, unix.MNT_DETACH) }
	t.Cleanup(func() { _ = unmount() })

	mount()
	wantStart("with the drive", true)
	check(unmount())
	wantStart("without the drive", false)

	mount()
	nothing := func() error { return nil }
	check(pools.Detach(t.Context(), specs.LocalPool, nothing))
	check(unmount())
	wantStart("while the pool is detached", true)
	check(pools.AttachLocal(t.Context(), "dir:"+guests, pool.Options{Force: true}, nothing))
	wantStart("after the drive was given up", true)
}
