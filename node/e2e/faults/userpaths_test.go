package faults

import (
	"bytes"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

// TestConflictingPaths checks that commands refuse a path that vmctl would later delete, or that
// another disk depends on.
func TestConflictingPaths(t *testing.T) {
	var disksDir string // the disk directory of guest "old"
	run := func(want, line string) func(*site) string {
		return func(s *site) string {
			fill := strings.NewReplacer("INSIDE", disksDir, "DIR", s.dir).Replace
			return expectOutput(want, strings.Fields(fill(line))...)(s)
		}
	}
	const deletes, backing = "whose files vmctl deletes", "is a backing file"
	regress(t, func(s *site) {
		startStandalone(s)
		s.shellInDir(`for n in 1 2 3; do qemu-img create -q -f raw base$n 1M; qemu-img create -q -f qcow2 -F raw -b base$n over$n; done
			mkdir ds1 ds2; printf SYSTEM >system; printf DATA >data; truncate -s 1M system data
			qemu-img convert -O vmdk system ds1/web.vmdk; qemu-img convert -O vmdk data ds2/web.vmdk`)
		s.writeFile("ds1/web.vmx", `config.version = "8"
			memsize = "32"
			scsi0:0.fileName = "web.vmdk"
			scsi0:1.fileName = "/vmfs/volumes/ds2/web/web.vmdk"`)
		if out, code := s.vmctl(s.A, "vm", "create", "old", "--memory", "32M", "--disk", "1M",
			"--disk", "format=qcow2,path="+s.dir+"/over1", "--disk", "format=qcow2,path="+s.dir+"/over2"); code != 0 {
			s.t.Fatal(out)
		}
		v, err := s.A.API().VM(s.t.Context(), "old")
		s.must(err)
		disksDir = filepath.Dir(v.Disks[0].Path)
		s.shellInDir("ln -s " + disksDir + "/b link; cd " + disksDir + "; truncate -s 1M a b; mkdir backups")
	}, []fault{
		{"an export into a guest's directory", "it is done", run(deletes, "export old INSIDE/old.vmctl")},
		{"backups in a guest's directory", "it is done", run(deletes, "backup place add in dir:INSIDE/backups")},
		{"a disk in another guest's directory", "it is done", run(deletes, "vm create a --memory 32M --disk format=raw,path=INSIDE/a")},
		{"a link into the guest's own directory", "it is done", run(deletes, "vm disk add old format=raw,path=DIR/link")},
		{"another guest's backing file", "it is done", run(backing, "vm create b --memory 32M --disk format=raw,path=DIR/base1")},
		{"the guest's own backing file", "it is done", run(backing, "vm disk add old format=raw,path=DIR/base2")},
		{"an overlay together with its backing file", "it is done", run(backing, "vm create c --memory 32M --disk format=raw,path=DIR/base3 --disk format=qcow2,path=DIR/over3")},
		{"one file for the disks of two datastores", "it is done", run("would both be read", "import DIR/ds1/web.vmx --dry-run")},
		{"the disk of the second datastore", "SYSTEM", func(s *site) string {
			if out := expectSuccess("import", s.dir+"/ds1/web.vmx", "--disk-dir", s.dir+"/ds2")(s); out != "" {
				return out
			}
			v, err := s.A.API().VM(s.t.Context(), "web")
			s.must(err)
			data, err := os.ReadFile(v.Disks[1].Path)
			s.must(err)
			if got := string(bytes.TrimRight(data, "\x00")); got != "DATA" {
				return "the data disk has " + got
			}
			return ""
		}},
		{"an import removes the snapshot that was exported", "is gone", func(s *site) string {
			for _, line := range []string{"vm create f --memory 32M --disk 1M", "snapshot create f mine", "export f " + s.dir + "/f.vmctl --snapshot mine", "import " + s.dir + "/f.vmctl --name g"} {
				if out := expectSuccess(strings.Fields(line)...)(s); out != "" {
					return out
				}
			}
			if out, _ := s.vmctl(s.A, "snapshot", "ls", "f"); !strings.Contains(out, "mine") {
				return "the snapshot is gone: " + out
			}
			return ""
		}},
		{"a password in the URL of a CD", "hunter2", func(s *site) string {
			out, _ := s.vmctl(s.A, "vm", "create", "d", "--cdrom", "https://anna:hunter2@127.0.0.1/a.iso")
			if events, _ := s.vmctl(s.A, "events"); strings.Contains(out+events, "hunter2") {
				return out + events
			}
			return ""
		}},
		{"a disk that has come into a guest's directory", "it is done", func(s *site) string {
			s.shellInDir("mkdir mine; truncate -s 1M mine/disk")
			if out := expectSuccess("vm", "create", "e", "--memory", "32M", "--disk", "format=raw,path="+s.dir+"/mine/disk")(s); out != "" {
				return out
			}
			s.shellInDir("mv mine " + disksDir + "; ln -s " + disksDir + "/mine mine")
			return run("First move that disk", "vm rm old")(s)
		}},
	})
}
