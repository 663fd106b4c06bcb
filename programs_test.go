package main

import (
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
)

// programStarters lists what each file of the product starts, one entry for each call. A path often hides in
// a variable, so a search for the names of image tools would miss them.
var programStarters = map[string][]string{
	"node/cli/connect.go":                 {"systemctl"},
	"node/cli/vm_ssh.go":                  {"ssh"},
	"node/cli/vm_tune.go":                 {"ssh"},
	"node/demo/helper.go":                 {"vmctl itself, for the hosts of the demo"},
	"node/drives/health.go":               {"smartctl"},
	"node/events/notify_hook.go":          {"the user's hook"},
	"node/fence/agent.go":                 {"a fence agent"},
	"node/host.go":                        {"QEMU, for its version"},
	"node/registry/etcd.go":               {"etcd"},
	"node/service/transfer/import_p2v.go": {"ssh", "ssh", "ssh"},
	"node/support/support.go":             {"diagnostic commands"},
	"node/upgrade/installer/installer.go": {"systemd's tools and the package manager"},
	"vm/compat.go":                        {"QEMU, without the guest's disks"},
	"vm/disk/volume.go":                   {"the tools of LVM and Ceph"},
	"vm/guard/child.go":                   {"a guest's QEMU, in its jail"},
	"vm/guard/launcher.go":                {"a guard"},
	"vm/host/accel_detector.go":           {"QEMU, for its version"},
	"vm/host/accel_probe.go":              {"QEMU, with a built-in test"},
	"vm/host/capabilities.go":             {"QEMU, for its options", "QEMU, for its CPUs"},
	"vm/host/quirks.go":                   {"QEMU, for its version and the options of its TPM"},
	"vm/kmod/kmod.go":                     {"modprobe", "systemctl"},
	"vm/ptrace/check.go":                  {"cat, to try ptrace on it"},
	"vm/ptrace/replace_amd64.go":          {"the tracer that replaces a descriptor"},
	"vm/sandbox/pid_namespace.go":         {"the first process of a tool's PID namespace"},
	"vm/sandbox/tool.go":                  {"every tool that parses an image"},
	"vm/scratch/process.go":               {"the server of the scratch files"},
}

func TestImagesAreParsedOnlyInTheSandbox(t *testing.T) {
	starts := []string{"exec.Command", "exec.Cmd{", "os.StartProcess", "syscall.StartProcess", "syscall.ForkExec", "syscall.Exec", "unix.Exec"}
	imageTool := regexp.MustCompile(`"(qemu-(img|io|nbd|storage-daemon)|xz|blkid)"|\.QEMUImg\b`)
	for _, path := range goFiles(t) {
		if strings.HasSuffix(path, "_test.go") || strings.HasSuffix(filepath.Dir(path), "test") || within(path, "packaging") {
			continue
		}
		data, err := os.ReadFile(path)
		if err != nil {
			t.Fatal(err)
		}
		calls := 0
		for _, start := range starts {
			calls += strings.Count(string(data), start)
		}
		if calls != len(programStarters[path]) {
			t.Errorf("%s starts %d programs: use sandbox.Tool for one that reads an image, and list any other in programStarters", path, calls)
		}
		if calls > 0 && imageTool.Match(data) {
			t.Errorf("%s starts programs and has %s: use sandbox.Tool", path, imageTool.Find(data))
		}
	}
}
