package agenttest

import (
	"bytes"
	"os"
	"os/exec"
	"path/filepath"

	"vmctl/store/needtest"
	"vmctl/vm/specs"
)

var diskData = bytes.Repeat([]byte("the guest's data"), 1<<16)

// MustCreateWithData creates an unprotected guest with a raw disk of 1 MiB that WantData recognizes. It needs the real qemu-img,
// and so an agent outside a bubble.
func (n *Agent) MustCreateWithData(name string) {
	n.T.Helper()
	needtest.Programs(n.T, "qemu-img")
	n.InstallQEMUImg()

	spec := Spec(name, specs.ProtectNone)
	spec.Disks = []specs.Disk{{Size: specs.MiB, Format: specs.FormatRaw}}
	v, err := n.Creator.Create(n.T.Context(), spec, false)
	n.Must(err)
	n.Must(os.WriteFile(v.Disks[0].Path, diskData, 0o600))
}

// WantData checks that a guest's first disk has the data of MustCreateWithData, and returns its path.
func (n *Agent) WantData(name string) string {
	n.T.Helper()
	v, err := n.Client.VM(n.T.Context(), name)
	n.Must(err)
	wanted := filepath.Join(n.T.TempDir(), "wanted.raw")
	n.Must(os.WriteFile(wanted, diskData, 0o600))

	out, err := exec.Command(n.host.QEMUImg, "compare", wanted, v.Disks[0].Path).CombinedOutput()
	if err != nil {
		n.T.Errorf("the disk of %s differs: %v: %s", name, err, out)
	}
	return v.Disks[0].Path
}

// IgnoreProgress is for the calls of a client that report their progress.
func IgnoreProgress[T any](T) error { return nil }
