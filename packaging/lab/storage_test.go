package lab

import (
	"fmt"
	"os/exec"
	"syscall"
	"testing"

	"vmctl/store/needtest"
)

// A container starts with a copy of every mount, and a tmpfs keeps its memory until its last copy is gone.
func TestPowerCutUnmountsRAMInEveryNamespace(t *testing.T) {
	needtest.Root(t)
	needtest.Programs(t, "ip")
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	l, err := New(t.Context(), "", t.Logf)
	must(err)
	t.Cleanup(func() { must(l.Close()) })
	must(l.A.MountGuestRAMTmpfs(1 << 20))
	must(l.A.StartCommandAsAgent(exec.Command("true")))

	container := exec.CommandContext(t.Context(), "sleep", "infinity")
	container.SysProcAttr = &syscall.SysProcAttr{Unshareflags: syscall.CLONE_NEWNS, Pdeathsig: syscall.SIGKILL}
	must(container.Start())
	t.Cleanup(func() { _ = container.Wait() }) // the end of the test kills it
	containerMounts := fmt.Sprintf("/proc/%d/mounts", container.Process.Pid)
	if !FileContains(containerMounts, l.A.ram) {
		t.Fatalf("the container has no copy of the mount %s", l.A.ram)
	}

	must(l.A.PowerCut(t.Context()))
	if FileContains(containerMounts, l.A.ram) {
		t.Error("the container keeps the RAM that the host had before the power cut")
	}
	if !FileContains("/proc/mounts", l.A.ram) {
		t.Error("the host has no RAM after the power cut")
	}
}
