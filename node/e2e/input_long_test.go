//go:build long

package e2e

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"vmctl/packaging/lab"
)

// TestBadInput sends invalid requests to live agents. Each must fail with a clear message and the
// right exit code, and leave no files behind.
func TestBadInput(t *testing.T) {
	own := &labKind{}
	sharedLabs.acquire(t, own, true)
	t.Cleanup(func() { sharedLabs.freeSlot(own) })
	ctx := t.Context()
	l, err := lab.New(ctx, binary, t.Logf)
	check(t, err)
	t.Cleanup(func() { check(t, l.Close()) })
	for _, h := range l.Hosts() {
		check(t, h.PowerOn(ctx))
	}
	dir := t.TempDir()
	write := func(name, text string) string {
		path := filepath.Join(dir, name)
		check(t, os.WriteFile(path, []byte(text), 0o600))
		return path
	}
	disk := write("disk", strings.Repeat("x", 1<<20))
	_, err = l.A.RunVmctl(ctx, "vm", "create", "first", "--disk", "path="+disk+",format=raw")
	check(t, err)
	otherClusterToken := initClusterToken(t, l.B, "bank")
	_, err = l.B.RunVmctl(ctx, "cluster", "leave")
	check(t, err)
	validToken := initClusterToken(t, l.A, "shop")
	elsewhere := filepath.Join(dir, "r")
	shm, err := os.MkdirTemp("/dev/shm", "input-")
	check(t, err)
	defer os.RemoveAll(shm)
	ram, other := filepath.Join(shm, "m"), filepath.Join(shm, "other")
	inA := func(args ...string) func() error {
		return func() error { return l.A.RunVmctlInNetNamespace(ctx, args...) }
	}
	runCLI := func(h *lab.Host, args ...string) func() error {
		return func() error { _, err := h.RunVmctl(ctx, args...); return err }
	}
	for _, test := range []struct {
		what    string
		do      func() error
		exit    int
		message string
	}{
		{"an unknown field", runCLI(l.A, "vm", "create", "-f", write("spec", "{name: x, cpuz: 2}")), 2, `"cpuz"`},
		{"no spec at all", runCLI(l.A, "vm", "create", "-f", write("empty", "")), 2, "empty"},
		{"a name with a slash", runCLI(l.A, "vm", "create", "a/b"), 2, `"a/b"`},
		{"a name of dots", runCLI(l.A, "vm", "create", ".."), 2, `".."`},
		{"a name with dots", runCLI(l.A, "vm", "create", "../../etc"), 2, `"../../etc"`},
		{"more memory than the host has", runCLI(l.A, "vm", "create", "x", "--memory", excessiveMemory(t)), 2, "this host has"},
		{"a missing image", runCLI(l.A, "vm", "create", "x", "--disk", "image=/none.qcow2"), 2, "/none.qcow2"},
		{"a missing image after a good disk", runCLI(l.A, "vm", "create", "x", "--disk", "10M", "--disk", "image=/none"), 2, "/none"},
		{"a disk in use", runCLI(l.A, "vm", "create", "x", "--disk", "path="+disk+",format=raw"), 4, "in use"},
		{"a disk in use, started at once", runCLI(l.A, "vm", "create", "x", "--start", "--disk", "path="+disk+",format=raw"), 4, "in use"},
		{"a name in use", runCLI(l.A, "vm", "create", "first"), 4, "first"},
		{"no such guest", runCLI(l.A, "vm", "start", "none"), 3, `"none"`},
		{"no token", runCLI(l.B, "cluster", "join", l.A.Addr+":7440", "--token", "hello"), 2, "token"},
		{"half a token", runCLI(l.B, "cluster", "join", l.A.Addr+":7440", "--token", validToken[:len(validToken)-5]), 2, "token"},
		{"a peer with another cluster's certificate", runCLI(l.B, "cluster", "join", l.A.Addr+":7440", "--token", otherClusterToken), 6, "certificate"},
		{"a witness that is none", runCLI(l.A, "witness", "add", l.B.Addr+":7440", "--token", validToken), 2, "witness token"},
		{"nobody there", runCLI(l.B, "cluster", "join", l.A.Addr+":7999", "--token", validToken), 5, "cannot be reached"},
		{"a second agent on the state directory", inA("node", "run", "--name", "a", "--state-dir", l.A.StateDir(),
			"--runtime-dir", elsewhere, "--ram-dir", ram, "--listen", l.A.Addr+":7999"), 4, "in use by another process"},
		{"a second agent on the runtime directory", inA("node", "run", "--name", "a", "--state-dir", elsewhere,
			"--runtime-dir", filepath.Dir(l.A.APISocket()), "--ram-dir", other, "--listen", l.A.Addr+":7999"), 4, "--runtime-dir"},
		{"a second agent on the address", inA("node", "run", "--name", "a", "--state-dir", elsewhere,
			"--runtime-dir", elsewhere, "--ram-dir", other, "--listen", l.A.Addr+":7440"), 4, "--listen"},
		{"guests' memory on a disk", inA("node", "run", "--name", "a", "--state-dir", elsewhere,
			"--runtime-dir", elsewhere, "--ram-dir", "/proc/ram"), 2, "not on a tmpfs"},
		{"a second witness on the state directory", inA("witness", "run", "--state-dir", l.Witness.StateDir(),
			"--listen", l.A.Addr+":7998"), 4, "in use by another process"},
		{"the agent is not there", inA("--socket", elsewhere, "vm", "ls"), 5, elsewhere},
	} {
		before := listLabFiles(t, l)
		err := test.do()
		var exit *exec.ExitError
		switch {
		case !errors.As(err, &exit):
			t.Errorf("%s: %v", test.what, err)
		case exit.ExitCode() != test.exit, !strings.Contains(err.Error(), test.message), strings.Contains(err.Error(), "goroutine "):
			t.Errorf("%s: exit code %d, want %d and %q: %v", test.what, exit.ExitCode(), test.exit, test.message, err)
		}
		if after := listLabFiles(t, l); !slices.Equal(before, after) {
			t.Errorf("%s: files before %v, after %v", test.what, before, after)
		}
	}
	if _, err := os.Stat(ram); err == nil {
		t.Errorf("the agent created %s although its start was refused", ram)
	}
	out, err := l.A.RunVmctl(ctx, "vm", "ls")
	check(t, err)
	if strings.Count(out, "\n") != 2 || !strings.Contains(out, "first") {
		t.Errorf("after all the bad input: %s", out)
	}
	testTokenIsSingleUse(t, l, validToken)
}

// testTokenIsSingleUse checks that a join token is still valid after the refused requests, and can
// be used only once.
func testTokenIsSingleUse(t *testing.T, l *lab.Lab, validToken string) {
	t.Helper()
	_, err := l.A.RunVmctl(t.Context(), "vm", "rm", "first")
	check(t, err)
	join := []string{"cluster", "join", l.A.Addr + ":7440", "--token", validToken}
	_, err = l.B.RunVmctl(t.Context(), join...)
	check(t, err)
	_, err = l.B.RunVmctl(t.Context(), "cluster", "leave")
	check(t, err)
	_, err = l.B.RunVmctl(t.Context(), join...)
	var exit *exec.ExitError
	if !errors.As(err, &exit) || exit.ExitCode() != 6 || !strings.Contains(err.Error(), "used already") {
		t.Errorf("a used token: %v", err)
	}
}

// initClusterToken initializes a cluster on a host and returns a join token.
func initClusterToken(t *testing.T, h *lab.Host, cluster string) string {
	t.Helper()
	_, err := h.RunVmctl(t.Context(), "cluster", "init", cluster)
	check(t, err)
	out, err := h.RunVmctl(t.Context(), "cluster", "token")
	check(t, err)
	return strings.TrimSpace(out)
}

// excessiveMemory returns a size 1 MiB larger than this machine's memory.
func excessiveMemory(t *testing.T) string {
	t.Helper()
	return fmt.Sprintf("%dM", totalMemoryMiB(t)+1)
}

// totalMemoryMiB returns this machine's memory in MiB, rounded down.
func totalMemoryMiB(t *testing.T) int {
	t.Helper()
	data, err := os.ReadFile("/proc/meminfo")
	check(t, err)
	var kilobytes int
	_, err = fmt.Sscanf(string(data), "MemTotal: %d kB", &kilobytes)
	check(t, err)
	return kilobytes / 1024
}

// listLabFiles lists the files and directories of the lab's hosts, except the QEMU traces.
func listLabFiles(t *testing.T, l *lab.Lab) (list []string) {
	t.Helper()
	traceDir := func(h *lab.Host) string { return filepath.Dir(filepath.Dir(h.DefaultQEMUPath())) }
	for _, root := range []string{l.Dir, l.A.GuestRAMDir(), l.B.GuestRAMDir()} {
		err := filepath.WalkDir(root, func(path string, _ fs.DirEntry, err error) error {
			if errors.Is(err, fs.ErrNotExist) {
				return nil
			}
			if !slices.Contains([]string{traceDir(l.A), traceDir(l.B)}, filepath.Dir(path)) {
				list = append(list, path)
			}
			return err
		})
		check(t, err)
	}
	return list
}
