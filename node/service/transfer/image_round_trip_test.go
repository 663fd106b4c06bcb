package transfer_test

import (
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"vmctl/node/api"
	"vmctl/node/cli/clitest"
	"vmctl/node/service/agenttest"
	"vmctl/store/needtest"
)

func TestImageSurvivesExportAndImport(t *testing.T) {
	for _, format := range api.ExportFormats {
		t.Run(format, func(t *testing.T) {
			n := agenttest.New(t)
			n.MustCreateWithData("web")
			export := api.ExportOptions{Path: filepath.Join(t.TempDir(), "web."+format), Format: format}
			_, err := n.Client.ExportGuest(t.Context(), "web", export, agenttest.IgnoreProgress)
			n.Must(err)
			wantNoTraceOfTheExport(n)

			_, err = n.Client.ImportGuest(t.Context(), api.ImportOptions{Path: export.Path, Name: "copy", Force: true}, agenttest.IgnoreProgress)
			n.Must(err)
			n.WantData("copy")
		})
	}
}

func TestFailedExportLeavesNoTrace(t *testing.T) {
	n := agenttest.New(t)
	n.MustCreateWithData("web")
	export := api.ExportOptions{Path: filepath.Join(t.TempDir(), "web.ova"), Format: api.ExportOVA}
	n.Must(os.WriteFile(export.Path+".part", nil, 0o600))

	_, err := n.Client.ExportGuest(t.Context(), "web", export, agenttest.IgnoreProgress)
	n.WantRefusal(err, api.Conflict, ".part")
	wantNoTraceOfTheExport(n)
}

func wantNoTraceOfTheExport(n *agenttest.Agent) {
	n.T.Helper()
	if taken := n.Logged("snapshot-taken"); len(taken) > 0 {
		n.T.Errorf("the export has gone through the repository: %q", taken)
	}
	snapshots, err := n.Client.Snapshots(n.T.Context(), "web")
	n.Must(err)
	operations, err := n.Guests.HostOperations()
	n.Must(err)
	if len(snapshots) > 0 || len(operations) > 0 {
		n.T.Errorf("the export has left the snapshots %+v and the operations %+v", snapshots, operations)
	}
}

func TestStoppedGuestIsExportedFromAnyFormat(t *testing.T) {
	needtest.Programs(t, "qemu-nbd")
	n := agenttest.New(t)
	n.MustCreateWithData("web")
	server, err := exec.LookPath("qemu-nbd")
	n.Must(errors.Join(err, os.Symlink(server, filepath.Join(filepath.Dir(n.Hardware.Host.QEMUImg), "qemu-nbd"))))
	clitest.MustRun(n, "vmctl vm disk move web disk0 "+t.TempDir()+" --format qcow2 --force")

	for _, format := range api.ExportFormats {
		path := filepath.Join(t.TempDir(), "web."+format)
		clitest.MustRun(n, "vmctl export web "+path)
		clitest.MustRun(n, "vmctl import "+path+" --force --name "+format)
		n.WantData(format)
	}
}

func TestImportOfATakenNameNamesTheFlag(t *testing.T) {
	n := agenttest.New(t)
	n.MustCreateWithData("web")
	path := filepath.Join(t.TempDir(), "web.raw")
	n.Must(os.WriteFile(path, make([]byte, 1<<20), 0o600))

	refused := clitest.Run(n, "vmctl import "+path)
	if refused.Err() == nil || !strings.Contains(refused.Output(), "--name NAME") {
		t.Errorf("the import says %q", refused.Output())
	}
}
