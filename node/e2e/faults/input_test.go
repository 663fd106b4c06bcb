package faults

import (
	"bytes"
	"crypto/sha256"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"runtime"
	"strings"
	"testing"
	"time"

	"github.com/vishvananda/netns"

	"vmctl/node/api"
	"vmctl/packaging/lab"
)

// startStandalone powers on host a, without a cluster.
func startStandalone(s *site) { s.must(s.A.PowerOn(s.t.Context())) }

// badImageFault returns a test case in which `vmctl vm create` gets an unsuitable image and must
// say what kind of file it is. The shell command creates that file, called name, and may use the
// raw image disk.raw.
func badImageFault(kind, name, command string) fault {
	return fault{"an image that is " + kind, func(s *site) string {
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
	runFaults(t, startStandalone, []fault{
		badImageFault("compressed with gzip", "disk.raw.gz", "gzip -k disk.raw"),
		badImageFault("compressed with xz", "disk.raw.xz", `printf '\375\067zXZ\000\000 and more' >disk.raw.xz`),
		badImageFault("compressed with zstd", "disk.raw.zst", `printf '\050\265\057\375 and more' >disk.raw.zst`),
		badImageFault("a zip archive", "disk.zip", `printf 'PK\003\004 and more' >disk.zip`),
		badImageFault("a tar archive", "disk.tar", "tar cf disk.tar disk.raw"),
		badImageFault("a tar archive, such as an .ova file", "disk.ova", "echo '<Envelope/>' >disk.ovf; tar cf disk.ova disk.ovf disk.raw"),
		badImageFault("a web page", "page.qcow2", "echo '<!DOCTYPE html><title>404 Not Found</title>' >page.qcow2"),
		badImageFault("damaged or incomplete", "cut.qcow2",
			"qemu-img create -q -f qcow2 whole.qcow2 64M; qemu-io -c 'write 0 4M' whole.qcow2; head -c 2M whole.qcow2 >cut.qcow2"),
		badImageFault("a VHD of fixed size", "disk.vhd", "qemu-img convert -O vpc -o subformat=fixed,force_size=on disk.raw disk.vhd"),

		{"a number in quotes", expectSpecResult(`{name: quoted, memory: 32M, cpus: "2"}`, "")},
		{"a time with a unit", expectSpecResult("{name: timed, memory: 32M, restart: {window_seconds: 7d}}", "")},
		{"a switch in quotes", expectSpecResult(`{name: switched, memory: 32M, autostart: "true"}`, "")},
		{"cpu for cpus", expectSpecResult("{name: model, memory: 32M, cpu: 2}", "the number of CPUs is cpus")},
		{"disk for disks", expectSpecResult("{name: disk, memory: 32M, disk: [{size: 1M}]}", `did you mean "disks"`)},
		{"priority outside recovery", expectSpecResult("{name: prior, memory: 32M, priority: 3}", "recovery: {priority")},
		{"a blank before the first word of a spec", expectSpecResult(" name: blank\nmemory: 32M\n", "indent top-level keys equally")},
		{"a disk without its format", expectSpecResult("{name: form, memory: 32M, disks: [{path: /srv/disk}]}", "say the format of /srv/disk")},

		{"a spec that was shown", func(s *site) string {
			expectSuccess("vm", "create", "shown", "--memory", "32M", "--disk", "1M", "--nic", "user")(s)
			shown, _ := s.vmctl(s.A, "vm", "show", "shown")
			expectSuccess("vm", "rm", "shown")(s)
			return expectSpecResult(shown, "")(s)
		}},
		{"one MAC address for two guests", func(s *site) string {
			const nic = "bridge=br0,mac=52:54:00:12:34:56"
			expectSuccess("vm", "create", "first", "--memory", "32M", "--nic", nic)(s)
			return expectOutput("guest first on node a has too", "vm", "create", "second", "--memory", "32M", "--nic", nic)(s)
		}},
		{"a disk larger than the room", expectOutput("free", "vm", "create", "large", "--memory", "32M", "--disk", "15T")},
		{"a CPU model that QEMU lacks", expectOutput("does not have it", "vm", "create", "turin", "--memory", "32M", "--cpu", "EPYC-Turin")},
		{"an image that is gone when a guest is changed", func(s *site) string {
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
	runFaults(t, startStandalone, []fault{
		{"a blank before the first word", expectConfigResult(" kept-copies: 3\nguest-memory: 2G\n", "indent top-level keys equally",
			func(n api.Node) bool { return n.MemoryBytes == 2<<30 })},
		{"seconds without a unit", expectConfigResult("shutdown-timeout: 120\n", "", anyNode)},
		{"days", expectConfigResult("kept-for: 7d\n", "", anyNode)},
		{"a switch that is a flag, too", expectConfigResult("verbose: true\n", "", anyNode)},
		{"memory without a unit", expectConfigResult("guest-memory: 6144\n", "give a unit", func(n api.Node) bool { return n.MemoryBytes == 6<<30 })},
	})
}

// shellInDir runs shell commands in the site's scratch directory.
func (s *site) shellInDir(commands string) {
	s.t.Helper()
	cmd := exec.CommandContext(s.t.Context(), "sh", "-ec", commands)
	cmd.Dir = s.dir
	if out, err := cmd.CombinedOutput(); err != nil {
		s.t.Fatalf("%s: %v: %s", commands, err, out)
	}
}

// serveFiles serves the site's scratch directory over HTTP on the loopback interface of host a.
func (s *site) serveFiles() (url string) {
	runtime.LockOSThread()
	home, err := netns.Get()
	s.must(err)
	host, err := netns.GetFromName(s.A.NetNamespace())
	s.must(err)
	s.must(netns.Set(host))
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	s.must(errors.Join(err, netns.Set(home), home.Close(), host.Close()))
	runtime.UnlockOSThread()
	server := &httptest.Server{Listener: listener, Config: &http.Server{Handler: http.FileServer(http.Dir(s.dir))}}
	server.Start()
	s.t.Cleanup(server.Close)
	return server.URL
}

// withDownloads replaces each URL/NAME in text by the file's address at the server, with its checksum.
func (s *site) withDownloads(text, url string) string {
	return regexp.MustCompile(`URL/[\w.]+`).ReplaceAllStringFunc(text, func(match string) string {
		name := strings.TrimPrefix(match, "URL")
		content, err := os.ReadFile(s.dir + name)
		s.must(err)
		return fmt.Sprintf("%s%s#sha256:%x", url, name, sha256.Sum256(content))
	})
}

// firstDisk returns the content of a guest's first disk.
func (s *site) firstDisk(guest string) []byte {
	s.t.Helper()
	v, err := s.A.API().VM(s.t.Context(), guest)
	s.must(err)
	data, err := os.ReadFile(v.Disks[0].Path)
	s.must(err)
	return data
}

// TestUntrustedImages checks that every way of adding a downloaded image rejects one that refers to
// a host file (a backing file or VMDK extent). For a local image, vmctl names the file instead.
func TestUntrustedImages(t *testing.T) {
	var url string
	const refusal = "may not refer to other files"
	// run returns a check that the command line prints want. URL and DIR are placeholders for the
	// file server and its directory.
	run := func(want, line string) func(*site) string {
		return func(s *site) string {
			fill := func(text string) string { return strings.ReplaceAll(s.withDownloads(text, url), "DIR", s.dir) }
			return expectOutput(fill(want), strings.Fields(fill(line))...)(s)
		}
	}
	runFaults(t, func(s *site) {
		startStandalone(s)
		url = s.serveFiles()
		s.shellInDir(`printf PRIVATE >private; truncate -s 1M private; chmod a=r private
			qemu-img create -q -f qcow2 -F raw -b $PWD/private a.qcow2; gzip -k a.qcow2; cp a.qcow2 local.qcow2
			qemu-img create -q -f qcow2 plain.qcow2 1M; qemu-img create -q -f qcow2 -F raw -b $PWD/private -o cluster_size=512 a.iso
			printf '\1CD001' | dd of=a.iso bs=2048 seek=16 conv=notrunc,sync status=none
			printf '# Disk DescriptorFile\nversion=1\nCID=fffffffe\nparentCID=ffffffff\ncreateType="monolithicFlat"\nRW 2048 FLAT "%s" 0\n' \
				$PWD/private >a.vmdk`)
		s.writeFile("spec", s.withDownloads("{name: spec, memory: 32M, disks: [{image: 'URL/a.qcow2'}]}", url))
		if out, code := s.vmctl(s.A, "vm", "create", "old", "--memory", "32M", "--cdrom", s.dir+"/a.iso"); code != 0 {
			s.t.Fatal(out)
		}
		copies, _ := filepath.Glob(s.A.Dir() + "/*/*/*/boot/cd-*.iso")
		if len(copies) != 1 {
			s.t.Fatalf("copies of the CD: %q", copies)
		}
		if data, err := os.ReadFile(copies[0]); err != nil || bytes.Contains(data, []byte("PRIVATE")) {
			s.t.Fatalf("the CD was not copied verbatim: %v", err)
		}
	}, []fault{
		{"a backing file by --image", run(refusal, "vm create a --memory 32M --image URL/a.qcow2")},
		{"an extent by --disk", run(refusal, "vm create b --memory 32M --disk image=URL/a.vmdk")},
		{"a compressed download", run(refusal, "vm create c --memory 32M --image URL/a.qcow2.gz")},
		{"a spec file", run(refusal, "vm create -f DIR/spec")},
		{"import with --disk-dir", run(refusal, "import URL/a.qcow2 --name d --memory 32M --disk-dir DIR")},
		{"the image cache", func(s *site) string {
			images, err := s.A.API().Images(s.t.Context())
			s.must(err)
			return run(refusal, "vm disk add old image="+images[0].Path)(s) + run(refusal, "vm disk add old format=qcow2,path="+images[0].Path)(s)
		}},
		{"disk add from a URL", func(s *site) string {
			return run(refusal, "vm disk add old image=URL/a.vmdk")(s) + run("disk plain", "vm disk add old name=plain,image=URL/plain.qcow2")(s)
		}},
		{"a local backing file is named", func(s *site) string {
			problem := run("DIR/private", "vm create e --memory 32M --image DIR/a.qcow2")(s)
			if !bytes.HasPrefix(s.firstDisk("e"), []byte("PRIVATE")) {
				return "the disk lacks the data of its backing file"
			}
			return problem
		}},
		{"a local extent is named", run("DIR/private", "vm disk add old image=DIR/a.vmdk")},
		{"the backing file of path= is named", run("DIR/private", "vm create f --memory 32M --disk format=qcow2,path=DIR/local.qcow2")},
	})
}

// TestImportDialects checks the import of OVF, VMX, libvirt, Proxmox and VirtualBox descriptions
// with the quirks that those hypervisors write.
func TestImportDialects(t *testing.T) {
	imports := func(want, file, text string, flags ...string) func(*site) string {
		return func(s *site) string {
			return expectOutput(want, append([]string{"import", s.writeFile(file, text), "--memory", "64M"}, flags...)...)(s)
		}
	}
	system := func(id string) string {
		return fmt.Sprintf(`<VirtualSystem id="%s"><VirtualHardwareSection/></VirtualSystem>`, id)
	}
	vApp := "<Envelope><VirtualSystemCollection>" + system("web") +
		"<VirtualSystemCollection>" + system("db") + "</VirtualSystemCollection></VirtualSystemCollection></Envelope>"
	runFaults(t, func(s *site) {
		startStandalone(s)
		s.shellInDir(`qemu-img create -q -f vmdk Büro.vmdk 1M; truncate -s 1M 1.raw; truncate -s 2M 2.raw
			qemu-img create -q -f vdi base.vdi 2M; qemu-io -c 'write -P 65 0 2M' base.vdi
			qemu-img create -q -f vdi now.vdi 2M; qemu-io -c 'write -P 66 1M 1M' now.vdi; printf '\4' | dd of=now.vdi bs=1 seek=76 conv=notrunc status=none`)
	}, []fault{
		{"a nested vApp", imports(`"web", "db"`, "a.ovf", vApp, "--dry-run")},
		{"one guest of a vApp", imports("db imported from", "a.ovf", vApp, "--guest", "db")},
		{"a code page", imports("Büro.vmdk", "a.vmx", ".encoding = \"windows-1252\"\nconfig.version = \"8\"\nscsi0:0.fileName = \"B\xfcro.vmdk\"\n", "--dry-run")},
		{"Windows under libvirt", func(s *site) string {
			return imports("assumed to be Windows", "a.xml",
				`<domain><name>office</name><features><hyperv/></features>`+
					`<devices><interface><model type="e1000e"/></interface></devices></domain>`)(s) +
				expectOutput(`"e1000e"`, "vm", "show", "office", "--output", "json")(s) +
				expectOutput(`"windows"`, "vm", "show", "office", "--output", "json")(s)
		}},
		{"merged buses", func(s *site) string {
			problem := imports("was on scsi1, and is virtio disk 2", "a.conf",
				"name: files\nboot: order=virtio0\nscsi1: local:2.raw\nvirtio0: local:1.raw\n")(s)
			if len(s.firstDisk("files")) != 1<<20 {
				return "virtio0 is not the first disk"
			}
			return problem
		}},
		{"a .vbox with a snapshot", func(s *site) string {
			problem := imports("the current state is imported", "a.vbox",
				`<VirtualBox><Machine name="box"><MediaRegistry><HardDisks>`+
					`<HardDisk uuid="0" location="base.vdi"><HardDisk uuid="1" location="now.vdi"/></HardDisk></HardDisks></MediaRegistry>
				<Snapshot/><StorageControllers><StorageController type="AHCI">`+
					`<AttachedDevice type="HardDisk"><Image uuid="1"/></AttachedDevice></StorageController></StorageControllers></Machine></VirtualBox>`)(s)
			if problem == "" && string(s.firstDisk("box")) != strings.Repeat("A", 1<<20)+strings.Repeat("B", 1<<20) {
				return "the disk is not in its current state"
			}
			return problem
		}},
	})
}
