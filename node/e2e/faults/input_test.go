package faults

import (
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/packaging/lab"
)

// startStandalone powers on host a, without a cluster.
func startStandalone(s *site) { s.must(s.A.PowerOn(s.t.Context())) }

// badImageFault returns a test case in which `vmctl vm create` gets an unsuitable image and must
// say what kind of file it is. The shell command creates that file, called name, and may use the
// raw image disk.raw.
func badImageFault(kind, name, command string) fault {
	return fault{"an image that is " + kind, "it is done", func(s *site) string {
		cmd := exec.CommandContext(s.t.Context(), "sh", "-ec", "[ -e disk.raw ] || qemu-img create -q -f raw disk.raw 4M; "+command)
		cmd.Dir = s.dir
		if out, err := cmd.CombinedOutput(); err != nil {
			s.t.Fatalf("%s: %v: %s", command, err, out)
		}
		guest := strings.Map(func(r rune) rune {
			if r < 'a' || r > 'z' {
				return -1
			}
			return r
		}, name)
		return expectOutput(strings.TrimPrefix(kind, "a "), "vm", "create", guest, "--memory", "32M", "--disk", "image="+filepath.Join(s.dir, name))(s)
	}}
}

// expectSpecResult returns a check that creates a guest from a spec file. The output must contain
// wantError; if wantError is empty, the command must succeed.
func expectSpecResult(text, wantError string) func(*site) string {
	return func(s *site) string {
		args := []string{"vm", "create", "-f", s.writeFile("spec", text)}
		if wantError == "" {
			return expectSuccess(args...)(s)
		}
		return expectOutput(wantError, args...)(s)
	}
}

// TestCreateInput checks that `vmctl vm create` accepts or clearly rejects common mistakes in
// images, spec files and flags.
func TestCreateInput(t *testing.T) {
	regressFirstRelease(t, startStandalone, []fault{
		badImageFault("compressed with gzip", "disk.raw.gz", "gzip -k disk.raw"),
		badImageFault("compressed with xz", "disk.raw.xz", `printf '\375\067zXZ\000\000 and more' >disk.raw.xz`),
		badImageFault("compressed with zstd", "disk.raw.zst", `printf '\050\265\057\375 and more' >disk.raw.zst`),
		badImageFault("a zip archive", "disk.zip", `printf 'PK\003\004 and more' >disk.zip`),
		badImageFault("a tar archive", "disk.tar", "tar cf disk.tar disk.raw"),
		badImageFault("a tar archive, such as an .ova file", "disk.ova", "echo '<Envelope/>' >disk.ovf; tar cf disk.ova disk.ovf disk.raw"),
		badImageFault("a web page", "page.qcow2", "echo '<!DOCTYPE html><title>404 Not Found</title>' >page.qcow2"),
		badImageFault("damaged or incomplete", "cut.qcow2", "qemu-img create -q -f qcow2 whole.qcow2 64M; qemu-io -c 'write 0 4M' whole.qcow2; head -c 2M whole.qcow2 >cut.qcow2"),
		badImageFault("a VHD of fixed size", "disk.vhd", "qemu-img convert -O vpc -o subformat=fixed,force_size=on disk.raw disk.vhd"),

		{"a number in quotes", "a whole number is wanted", expectSpecResult(`{name: quoted, memory: 32M, cpus: "2"}`, "")},
		{"a time with a unit", "a number is wanted", expectSpecResult("{name: timed, memory: 32M, restart: {window_seconds: 7d}}", "")},
		{"a switch in quotes", "true or false is wanted", expectSpecResult(`{name: switched, memory: 32M, autostart: "true"}`, "")},
		{"cpu for cpus", "it is done", expectSpecResult("{name: model, memory: 32M, cpu: 2}", "the number of CPUs is cpus")},
		{"disk for disks", `unknown field "disk"`, expectSpecResult("{name: disk, memory: 32M, disk: [{size: 1M}]}", `did you mean "disks"`)},
		{"priority outside recovery", `unknown field "priority"`, expectSpecResult("{name: prior, memory: 32M, priority: 3}", "recovery: {priority")},
		{"a blank before the first word of a spec", "did not find expected", expectSpecResult(" name: blank\nmemory: 32M\n", "indent top-level keys equally")},
		{"a disk without its format", `format ""`, expectSpecResult("{name: form, memory: 32M, disks: [{path: /srv/disk}]}", "say the format of /srv/disk")},

		{"a spec that was shown", "bad spec", func(s *site) string {
			expectSuccess("vm", "create", "shown", "--memory", "32M", "--disk", "1M", "--nic", "user")(s)
			shown, _ := s.vmctl(s.A, "vm", "show", "shown")
			expectSuccess("vm", "rm", "shown")(s)
			return expectSpecResult(shown, "")(s)
		}},
		{"one MAC address for two guests", "it is done", func(s *site) string {
			const nic = "bridge=br0,mac=52:54:00:12:34:56"
			expectSuccess("vm", "create", "first", "--memory", "32M", "--nic", nic)(s)
			return expectOutput("guest first on node a has too", "vm", "create", "second", "--memory", "32M", "--nic", nic)(s)
		}},
		{"a disk larger than the room", "it is done", expectOutput("free", "vm", "create", "large", "--memory", "32M", "--disk", "15T")},
		{"a CPU model that QEMU lacks", "it is done", expectOutput("does not have it", "vm", "create", "turin", "--memory", "32M", "--cpu", "EPYC-Turin")},
		{"an image that is gone when a guest is changed", "no such file", func(s *site) string {
			path := filepath.Join(s.dir, "gone.raw")
			s.must(exec.CommandContext(s.t.Context(), "qemu-img", "create", "-q", path, "1M").Run())
			expectSuccess("vm", "create", "old", "--memory", "32M", "--disk", "image="+path)(s)
			s.must(exec.CommandContext(s.t.Context(), "rm", path).Run())
			return expectSuccess("vm", "set", "old", "--autostart")(s)
		}},
	})
}

// expectConfigResult returns a check that starts the agent of host a with text as its config file.
// The check passes in two cases:
//   - The agent's log or an alarm contains wantError.
//   - The agent starts without alarms, and the function applied returns true for the node's status.
func expectConfigResult(text, wantError string, applied func(api.Node) bool) func(*site) string {
	return func(s *site) string {
		if !s.A.HasAgentExited() {
			s.must(s.A.KillAgent())
		}
		s.must(s.A.WriteAgentConfig(text))
		before := lab.TailFile(s.A.AgentLogPath(), 1000)
		s.must(s.A.StartAgentNoWait())
		var status api.Status
		waitErr := lab.Eventually(s.t.Context(), 20*time.Second, func() (err error) {
			if status, err = s.A.API().Status(s.t.Context()); s.A.HasAgentExited() {
				return nil
			}
			return err
		})
		s.must(waitErr)
		messages := strings.TrimPrefix(lab.TailFile(s.A.AgentLogPath(), 1000), before)
		for _, alarm := range status.Node.Alarms {
			messages += alarm.Text
		}
		switch {
		case wantError != "" && strings.Contains(messages, wantError):
			return ""
		case s.A.HasAgentExited() || len(status.Node.Alarms) > 0:
			return messages
		case !applied(status.Node):
			return "the file is not taken as it is meant"
		}
		return ""
	}
}

// TestConfigFileInput checks that the agent accepts or clearly rejects common mistakes in its
// config file.
func TestConfigFileInput(t *testing.T) {
	anyNode := func(api.Node) bool { return true }
	regressFirstRelease(t, startStandalone, []fault{
		{"a blank before the first word", "not taken", expectConfigResult(" kept-copies: 3\nguest-memory: 2G\n", "indent top-level keys equally", func(n api.Node) bool { return n.MemoryBytes == 2<<30 })},
		{"seconds without a unit", "cannot unmarshal", expectConfigResult("shutdown-timeout: 120\n", "", anyNode)},
		{"days", "cannot unmarshal", expectConfigResult("kept-for: 7d\n", "", anyNode)},
		{"a switch that is a flag, too", `unknown word "verbose"`, expectConfigResult("verbose: true\n", "", anyNode)},
		{"memory without a unit", "not taken", expectConfigResult("guest-memory: 6144\n", "give a unit", func(n api.Node) bool { return n.MemoryBytes == 6<<30 })},
	})
}
