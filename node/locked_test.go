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
	"vmctl/node/task"
	"vmctl/node/transport"
	"vmctl/store/needtest"
	"vmctl/vm"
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
