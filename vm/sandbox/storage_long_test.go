//go:build long

package sandbox

import (
	"os"
	"os/exec"
	"strings"
	"testing"

	"github.com/hanwen/go-fuse/v2/fs"
	"github.com/hanwen/go-fuse/v2/fuse"
)

func TestImageOnFUSE(t *testing.T) {
	for _, allowOther := range []bool{true, false} {
		root, err := fs.NewLoopbackRoot(t.TempDir())
		must(t, err)
		dir, warnings := t.TempDir(), ""
		options := fuse.MountOptions{DirectMountStrict: true, AllowOther: allowOther, Options: []string{"default_permissions"}}
		server, err := fs.Mount(dir, root, &fs.Options{MountOptions: options})
		must(t, err)
		t.Cleanup(func() { must(t, server.Unmount()) })
		t.Cleanup(SetPolicy(Policy{Warn: func(text string) { warnings += text }}))
		image := dir + "/image"
		must(t, os.WriteFile(image, nil, 0o600))
		access := Access{Write: []string{image}}
		if out, err := output(t, access, "sh", "-ec", "qemu-img create -f qcow2 $0 1M; qemu-img resize $0 2M; qemu-img check $0", image); err != nil {
			t.Errorf("allow_other %t: %v: %s", allowOther, err, out)
		}
		if strings.Contains(warnings, "allow_other") == allowOther {
			t.Errorf("allow_other %t: warnings: %q", allowOther, warnings)
		}
		wantLines(t, startIdle(t, Tool{Program: "qemu-io", Access: access})+"/status", "CapPrm:\t0+", "NSpid:.+\t2")
	}
}

func TestImageOnBlockDevice(t *testing.T) {
	file := t.TempDir() + "/file"
	must(t, os.WriteFile(file, make([]byte, 1<<20), 0o600))
	name, err := exec.Command("losetup", "--find", "--show", file).Output()
	must(t, err)
	device := strings.TrimSpace(string(name))
	t.Cleanup(func() { must(t, exec.Command("losetup", "--detach", device).Run()) })
	args := []string{"-t", "none", "-c", "write -P 7 0 1M", "-c", "write -z 0 64k", "-c", "read -P 7 64k 4k", "--image-opts", "driver=host_device,filename=" + device}
	if out, err := output(t, Access{Write: []string{device}}, "qemu-io", args...); err != nil {
		t.Errorf("%v: %s", err, out)
	}
	if out, _ := output(t, Access{Read: []string{device}}, "qemu-io", args...); !strings.Contains(out, "Permission denied") {
		t.Errorf("a write to a read-only device: %s", out)
	}
}
