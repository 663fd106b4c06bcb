//go:build long

package cloud

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"vmctl/packaging/lab"
)

var binary, image string

func TestMain(m *testing.M) {
	code, err := buildAndRun(m)
	if err != nil {
		fmt.Fprintln(os.Stderr, "cloud:", err)
		code = 1
	}
	os.Exit(code)
}

func buildAndRun(m *testing.M) (int, error) {
	root, err := filepath.Abs("../../..")
	if err != nil {
		return 1, err
	}
	cache := filepath.Join(root, ".cache", "cloud")
	build := exec.Command(filepath.Join(root, "packaging", "cloudimage", "build.sh"), cache)
	build.Stderr = os.Stderr
	if err := build.Run(); err != nil {
		return 1, fmt.Errorf("build the image: %w", err)
	}
	image = filepath.Join(cache, "debian.qcow2")
	dir, err := os.MkdirTemp("", "vmctl-cloud-")
	if err != nil {
		return 1, err
	}
	defer os.RemoveAll(dir)
	if binary, err = lab.BuildVmctl(context.Background(), root, dir); err != nil {
		return 1, err
	}
	return m.Run(), nil
}

// sshUser is a user with an SSH key pair.
type sshUser struct {
	t    *testing.T
	home string
}

func newSSHUser(t *testing.T) sshUser {
	t.Helper()
	p := sshUser{t, t.TempDir()}
	keygen := exec.CommandContext(t.Context(), "ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-C", `anna's "desk": #1`, "-f", p.keyPath())
	if out, err := keygen.CombinedOutput(); err != nil {
		t.Fatalf("generate a key: %v: %s", err, out)
	}
	return p
}

func (p sshUser) keyPath() string { return filepath.Join(p.home, "key") }

// ssh runs a command in a guest through `vmctl vm ssh` on h, and returns its standard output.
func (p sshUser) ssh(h *lab.Host, guest string, command ...string) (string, error) {
	ctx, cancel := context.WithTimeout(p.t.Context(), 20*time.Minute)
	defer cancel()
	// Pass the key explicitly: ssh takes the home directory from the user database, not from $HOME.
	ssh := []string{"netns", "exec", h.NetNamespace(), binary, "--socket", h.APISocket(), "vm", "ssh", "--wait", "15m", "-i", p.keyPath(), guest, "--"}
	line := append(ssh, command...)
	cmd := exec.CommandContext(ctx, "ip", line...)
	var stderr strings.Builder // separate, because ssh reports each new host key there
	cmd.Stderr = &stderr
	out, err := cmd.Output()
	if err != nil {
		err = fmt.Errorf("%w: %s%s", err, out, stderr.String())
	}
	return strings.TrimSpace(string(out)), err
}
