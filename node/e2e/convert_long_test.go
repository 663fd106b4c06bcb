//go:build long

package e2e

import (
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/packaging/lab"
)

// TestImportFromURL checks that an appliance can be imported from an HTTP URL.
func TestImportFromURL(t *testing.T) {
	s := cliLab{bareLab: newSingleHostLab(t)}
	s.sh("qemu-img convert -O vmdk -o subformat=streamOptimized disk.raw stream.vmdk; tar cf web.ova stream.vmdk.ovf stream.vmdk")
	var server *httptest.Server
	s.must(lab.RunInNetNamespace(s.host.NetNamespace(), func() error { server = httptest.NewServer(http.FileServer(http.Dir(s.dir))); return nil }))
	defer server.Close()
	archive, err := os.ReadFile(filepath.Join(s.dir, "web.ova"))
	s.must(err)
	s.vmctl("import", server.URL+"/web.ova", "--checksum", fmt.Sprintf("%x", sha256.Sum256(archive)), "--name", "web", "--start")
	s.expectBoots("web")
}

// TestExport exports a running guest to a file, with two interruptions, and imports the file on a
// host that has never seen the guest. The guest must resume with matching memory and disks.
func TestExport(t *testing.T) {
	b := newTestbed(t, "--protection", "none", "--disk", "16M,format=qcow2")
	file := filepath.Join(t.TempDir(), "shop.vmctl")
	for range 2 { // an interrupted export is resumed by the next one
		result := make(chan error, 1)
		go func() { _, err := b.A.RunVmctl(t.Context(), "export", lab.GuestName, file); result <- err }()
		b.must(lab.Eventually(t.Context(), 30*time.Second, func() error {
			if info, err := os.Stat(file + ".part"); err != nil || info.Size() < 4<<20 {
				return api.Errorf(api.Failed, "nothing is written: %v", err)
			}
			return nil
		}))
		b.killAgent(b.A)
		if err := <-result; err == nil {
			t.Fatal("the export succeeded although the agent was killed")
		}
		b.must(b.A.StartAgent(t.Context()))
	}
	out, err := b.A.RunVmctl(t.Context(), "--output", "json", "export", lab.GuestName, file)
	b.must(err)
	var work api.ImportExportProgress
	b.must(json.Unmarshal([]byte(out), &work))
	at := b.recorder.WorkloadStepCountAt(work.Guest.Time.Time)
	page := filepath.Join(t.TempDir(), "disk.raw") // an error page saved in place of a download
	b.must(os.WriteFile(page, []byte("<html>404 not found</html>\n"), 0o600))
	for _, args := range [][]string{{"export", lab.GuestName, file}, {"import", file}, {"import", file + ".part"}, {"import", page}} {
		if out, err := b.A.RunVmctl(t.Context(), args...); err == nil {
			t.Errorf("%v: %s", args, out)
		} else {
			t.Log(err)
		}
	}
	if remaining, err := b.A.API().Snapshots(t.Context(), lab.GuestName); err != nil || len(remaining) > 0 {
		t.Errorf("leftover snapshots: %+v, %v", remaining, err)
	}

	b.must(b.A.PowerCut(t.Context()))
	b.must(b.B.PowerCut(t.Context()))
	b.must(os.RemoveAll(b.B.StateDir()))
	b.must(b.B.PowerOn(t.Context()))
	out, err = b.B.RunVmctl(t.Context(), "import", file, "--dry-run")
	b.must(err)
	if !strings.Contains(out, lab.GuestName) || !strings.Contains(out, "memory") {
		t.Errorf("the file's description lacks the guest or its memory: %s", out)
	}
	b.recorder.ExpectSnapshotRestore()
	began := time.Now()
	out, err = b.B.RunVmctl(t.Context(), "import", file, "--start")
	b.must(err)
	t.Logf("imported within %v: %s", time.Since(began).Round(time.Millisecond), out)
	runPeriod, err := b.recorder.WaitForGuestRunningOn(t.Context(), b.B.Name, began, 20*time.Second)
	b.must(err)
	if runPeriod.BootID != b.initial.Token || runPeriod.FirstStep < at || runPeriod.FirstStep > at+5 {
		t.Errorf("the guest resumed with %+v; the file has counter %d", runPeriod, at)
	}
	found, err := b.B.VerifyRunningGuestDisks(t.Context(), b.vm.UUID)
	b.must(err)
	t.Logf("the guest's disks: %s", found)
	_, err = b.B.RunVmctl(t.Context(), "import", file, "--name", "other")
	b.must(err)
	if v, err := b.B.API().VM(t.Context(), "other"); err != nil || v.UUID == b.vm.UUID || v.State != "stopped" {
		t.Errorf("a second guest imported from the same file: %+v, %v", v, err)
	}
}
