package storage_test

import (
	"os"
	"os/exec"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"vmctl/node/api"
	"vmctl/node/service/agenttest"
	"vmctl/store/needtest"
	"vmctl/vm/sandbox"
	"vmctl/vm/specs"
)

// mounted returns a new file system of the given type.
func mounted(n *agenttest.Agent, kind string) string {
	dir := n.T.TempDir()
	n.Must(unix.Mount("storage-test", dir, kind, 0, ""))
	n.T.Cleanup(func() { _ = unix.Unmount(dir, unix.MNT_DETACH) })
	return dir
}

func TestPoolInMemoryNeedsForce(t *testing.T) {
	needtest.Root(t)
	n := agenttest.New(t)
	n.Storage.StateDir = "/var" // the tests' own is in memory

	for _, kind := range []string{"tmpfs", "ramfs"} {
		options := api.PoolOptions{Name: kind, Location: "dir:" + mounted(n, kind), DryRun: true}
		_, err := n.Client.AddPool(t.Context(), options)
		n.WantRefusal(err, api.Unsafe, "in the memory")

		options.DryRun = false
		_, err = n.Client.AddPool(t.Context(), options)
		n.WantRefusal(err, api.Unsafe, "in the memory")

		forced := *n.Client
		forced.Force = true
		_, err = forced.AddPool(t.Context(), options)
		n.Must(err)

		options.Default = true
		_, err = n.Client.AddPool(t.Context(), options)
		n.Must(err)
	}
}

func TestStorageThatWouldDropTheSandbox(t *testing.T) {
	needtest.Root(t)
	n := agenttest.New(t)
	dir := mounted(n, "tmpfs")
	root, err := os.Open(dir)
	n.Must(err)
	defer root.Close()

	const immutable = 0x10 // the directory then refuses root a new file, as NFS does with root_squash
	needtest.That(t, unix.IoctlSetPointerInt(int(root.Fd()), unix.FS_IOC_SETFLAGS, immutable) == nil, "file attributes on tmpfs")
	t.Cleanup(sandbox.SetPolicy(sandbox.Policy{}))

	_, err = n.Storage.AddPool(t.Context(), api.PoolOptions{Name: "usb", Location: "dir:" + dir, Force: true})
	n.WantRefusal(err, api.Unsafe, "jail: false")
	n.Must(n.Storage.CheckSandbox(t.Context(), "create", mounted(n, "ramfs")+"/disk"))

	t.Cleanup(sandbox.SetPolicy(sandbox.Policy{Disabled: true}))
	n.Must(n.Storage.CheckSandbox(t.Context(), "create", dir+"/disk"))
}

func TestDeviceWithLargeSectorsNeedsForce(t *testing.T) {
	needtest.Root(t)
	needtest.Programs(t, "losetup")
	n := agenttest.New(t)

	for size, isAccepted := range map[string]bool{"512": true, "4096": false} {
		file := t.TempDir() + "/drive"
		n.Must(os.WriteFile(file, make([]byte, 1<<20), 0o600))
		out, err := exec.Command("losetup", "--find", "--show", "--sector-size", size, file).Output()
		n.Must(err)
		device := strings.TrimSpace(string(out))
		defer exec.Command("losetup", "--detach", device).Run()

		spec := specs.Spec{Name: "db", Disks: []specs.Disk{{Name: "data", Path: device, Format: specs.FormatRaw}}}
		spec.Protection.Level = specs.ProtectNone
		_, err = n.Storage.AdmitDisks(t.Context(), spec, nil, false)
		if (err == nil) != isAccepted {
			t.Errorf("sectors of %s bytes: %v", size, err)
		}
		_, err = n.Storage.AdmitDisks(t.Context(), spec, nil, true)
		n.Must(err)
	}
}

func TestBackupTargetInMemoryNeedsForce(t *testing.T) {
	needtest.Root(t)
	n := agenttest.New(t)
	n.Storage.StateDir = "/var" // the tests' own is in memory
	options := api.BackupTargetOptions{Name: "nas", URL: "dir:" + mounted(n, "tmpfs"), Key: "key"}

	backups := api.BackupClient{Client: new(*n.Client)}
	_, err := backups.AddPlace(t.Context(), options)
	n.WantRefusal(err, api.Unsafe, "in the memory")

	for _, backups.Force = range []bool{true, false} { // once it exists, it can be added again
		_, err = backups.AddPlace(t.Context(), options)
		n.Must(err)
	}
}

func TestCephNeedsANamedUser(t *testing.T) {
	n := agenttest.New(t)
	t.Setenv("PATH", "") // no tool of Ceph may run

	_, err := n.Client.AddPool(t.Context(), api.PoolOptions{Name: "ceph", Location: "rbd:guests", Shared: true, DryRun: true})
	n.WantRefusal(err, api.Unsafe, "vmctl pool add ceph rbd:vmctl@guests --shared")

	n.WantRefusal(n.Storage.CheckSandbox(t.Context(), "create web", "rbd:guests/web"), api.Unsafe, "client.admin")
	n.Must(n.Storage.CheckSandbox(t.Context(), "create web", "rbd:vmctl@guests/web", "rbd:admin@guests/web"))
}
