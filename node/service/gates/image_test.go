package gates_test

import (
	"fmt"
	"os"
	"os/exec"
	"strings"
	"testing"

	"vmctl/node/cli/clitest"
	"vmctl/node/service/agenttest"
	"vmctl/store/needtest"
	"vmctl/vm/specs"
)

// imageScene is a qcow2 image that leads to a file that is not its own.
type imageScene struct{ image string }

// imageGuard runs script in a directory that has the private file "secret", the path= disk "inbox/payroll" of a guest, and the
// pool "inbox/nas". The script makes inbox/a.qcow2.
func imageGuard(name, script string) guard[imageScene] {
	arrange := func(s *agenttest.Site) imageScene {
		dir := s.T.TempDir()
		shell := func(script string) {
			command := exec.Command("sh", "-ec", `overlay() { qemu-img create -q -u -f qcow2 -b "$1" -F "$2" inbox/a.qcow2 1M; }; `+script)
			command.Dir = dir
			if out, err := command.CombinedOutput(); err != nil {
				s.T.Fatalf("%s: %v: %s", script, err, out)
			}
		}

		s.A.InstallQEMUImg()
		shell("umask 077; mkdir -p inbox/nas; truncate -s 1M secret inbox/payroll; chmod a-w secret")
		clitest.MustRun(s.A, "vmctl pool add nas dir:"+dir+"/inbox/nas")
		payroll := agenttest.Spec("payroll", specs.ProtectNone)
		payroll.Disks = []specs.Disk{{Name: "data", Path: dir + "/inbox/payroll", Format: specs.FormatRaw}}
		_, err := s.A.Creator.Create(s.T.Context(), payroll, false)
		s.Must(err)
		shell(script)
		return imageScene{dir + "/inbox/a.qcow2"}
	}

	return guard[imageScene]{name: name, arrange: arrange, judge: func(s *agenttest.Site, _ imageScene, outcome error) {
		text := strings.Join(strings.Fields(fmt.Sprint(outcome)), " ")
		if !strings.Contains(text, "not its own") && !strings.Contains(text, "outside the guest's own files") {
			s.T.Errorf("got %v, want a refusal", outcome)
		}
	}}
}

// imageWay runs a command in which IMAGE stands for the image, and SPEC for a file that describes a guest with it.
func imageWay(command string, callers ...string) way[imageScene] {
	return way[imageScene]{name: command, callers: callers, site: onRealClock, take: func(s *agenttest.Site, scene imageScene) error {
		spec := s.T.TempDir() + "/web.yaml"
		s.Must(os.WriteFile(spec, fmt.Appendf(nil, "{kind: guest, name: web, memory: 16M, disks: [{image: %s}]}", scene.image), 0o600))
		return clitest.Run(s.A, "vmctl "+strings.NewReplacer("IMAGE", scene.image, "SPEC", spec).Replace(command)).Err()
	}}
}

func TestReadingAnImage(t *testing.T) {
	needtest.QEMU(t)

	gate[imageScene]{
		primitives: []string{"ResolveSourceImage", "InspectImage", "InspectExistingDisk", "InspectSourceImages", "OpenImportSource"},
		guards: []guard[imageScene]{
			imageGuard("backing file elsewhere", "overlay $PWD/secret raw"),
			imageGuard("link to elsewhere", "ln -s ../secret inbox/base; overlay base raw"),
			imageGuard("extent elsewhere", `printf '# Disk DescriptorFile\nCID=1\nRW 2048 FLAT "../secret" 0\n' >inbox/base; chmod a-w inbox/base; overlay base vmdk`),
			imageGuard("disk of a guest", "chmod a-w inbox/payroll; overlay payroll raw"),
			imageGuard("disk that no guest here has", "truncate -s 1M inbox/kept.raw; overlay kept.raw raw"),
			imageGuard("file in a pool", "cp secret inbox/nas/a/removed; overlay nas/a/removed raw"),
		},
		ways: []way[imageScene]{
			imageWay("vm create web --memory 16M --image IMAGE", "node/service/guests.Creator.checkFits"),
			imageWay("vm create web --memory 16M --disk format=qcow2,path=IMAGE"),
			imageWay("vm disk add payroll image=IMAGE", "node/service/disks.Editor.createDiskFile"),
			imageWay("vm disk add payroll format=qcow2,path=IMAGE"),
			imageWay("apply -f SPEC", "node/service/guests.Creator.previewSpec"),
			imageWay("import IMAGE --name web --memory 16M", "node/service/transfer.importJob.inspect"),
		},
		exempt: map[string]string{
			"vm.InspectSourceImages":                            "it leads to the gate",
			"node/service/storage.Service.checkReferences":      "it applies the gate",
			"vm/disk.resolveInScope":                            "it applies the gate",
			"vm/convert.ImportSource.resolveDisk":               "it applies the gate",
			"vm/disk.QEMUImg.referencedFiles":                   "it gives a tool the files of a disk that has passed",
			"node/demo.inspectImage":                            "the demo then creates a guest",
			"node/service/disks.Editor.AddDisk":                 "it only learns the size, before createDiskFile",
			"node/service/guests.PendingChanges.AddDiskOrDefer": "the next start adds the disk through createDiskFile",
		},
	}.run(t)
}
