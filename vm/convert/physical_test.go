package convert

import (
	"bytes"
	"errors"
	"io"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
)

// startP2VServer returns a client that is connected to a new server by pipes.
func serve(t *testing.T) *Client {
	t.Helper()
	toSender, fromClient := io.Pipe()
	toClient, fromSender := io.Pipe()
	ended := make(chan error, 1)
	go func() { ended <- new(Sender).Serve(toSender, fromSender) }()
	t.Cleanup(func() {
		if err := errors.Join(fromClient.Close(), <-ended); err != nil {
			t.Error(err)
		}
	})
	return NewClient(toClient, fromClient)
}

// TestCopyPassIsIncremental checks that later passes copy only the blocks that have changed.
func TestPasses(t *testing.T) {
	client := serve(t)
	path := filepath.Join(t.TempDir(), "disk")
	const size = 9*physicalBlock + 4096
	data := make([]byte, size)
	_, _ = rand.NewChaCha8([32]byte{1}).Read(data[physicalBlock : 2*physicalBlock])
	copy(data[5*physicalBlock:], strings.Repeat("packs well ", 10000))
	copy(data[size-5:], "ended")
	write := func() {
		t.Helper()
		if err := os.WriteFile(path, data, 0o600); err != nil {
			t.Fatal(err)
		}
	}
	write()
	to, err := os.Create(filepath.Join(t.TempDir(), "copy"))
	if err != nil || to.Truncate(size) != nil {
		t.Fatal(err)
	}
	defer to.Close()
	pass := NewCopy(PhysicalDisk{Path: path, Size: size}, to)
	for i, want := range []int64{2*physicalBlock + 4096, 0, 2 * physicalBlock} {
		if i == 2 {
			clear(data[physicalBlock : 2*physicalBlock])
			copy(data[3*physicalBlock:], "new")
			write()
		}
		moved, err := client.Pass(pass, func(int64, int64) {})
		if err != nil || moved != want {
			t.Fatalf("pass %d: %d bytes, want %d: %v", i, moved, want, err)
		}
		if got, err := os.ReadFile(to.Name()); err != nil || !bytes.Equal(got, data) {
			t.Errorf("pass %d: the copy is another one: %v", i, err)
		}
	}
	if _, err := client.Pass(NewCopy(PhysicalDisk{Path: path + "x", Size: size}, to), func(int64, int64) {}); err == nil || !strings.Contains(err.Error(), "no such file") {
		t.Errorf("a disk that is not there: %v", err)
	}
	if m, err := client.Describe(); err != nil || m.CPUs < 1 || m.Memory < 1<<20 || m.Name == "" {
		t.Errorf("the machine says %+v, %v", m, err)
	}
}

// TestFreeze checks that a frozen file system blocks writes and is thawed when the connection
// closes.
func TestFreeze(t *testing.T) {
	dir := t.TempDir()
	out, err := exec.CommandContext(t.Context(), "sh", "-ec", `
		cd "$0"; truncate -s 32M disk; mkfs.ext4 -q disk; mkdir at
		loop=$(losetup --find --show disk)
		mount $loop at || { losetup -d $loop; exit 1; }
		echo $loop`, dir).Output()
	if err != nil {
		t.Fatal(err)
	}
	loop, at := strings.TrimSpace(string(out)), filepath.Join(dir, "at")
	t.Cleanup(func() {
		if out, err := exec.Command("sh", "-c", `umount "$0"; losetup -d "$1"`, at, loop).CombinedOutput(); err != nil {
			t.Errorf("%v: %s", err, out)
		}
	})
	if got := mountedOf(loop); len(got) != 1 || got[0] != at {
		t.Errorf("mounted are %q", got)
	}
	written := make(chan error, 1)
	t.Run("frozen", func(t *testing.T) {
		client := serve(t)
		if err := client.Freeze(loop); err != nil {
			t.Fatal(err)
		}
		go func() { written <- os.WriteFile(filepath.Join(at, "file"), []byte("x"), 0o600) }()
		if _, err := client.Describe(); err != nil { // the server still responds while frozen
			t.Error(err)
		}
		select {
		case err := <-written:
			t.Errorf("it was written to: %v", err)
		default:
		}
	})
	if err := <-written; err != nil {
		t.Error(err)
	}
}
