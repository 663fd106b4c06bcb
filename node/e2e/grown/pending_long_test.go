//go:build long

package grown

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func TestPendingChangesFollowTheGuest(t *testing.T) {
	c := newCluster(t, 3)
	_, err := c.A.CreateFirmwareGuest(t.Context(), "till", "--start", "--protection", "resume", "--replica-on", "b")
	c.must(err)
	file := filepath.Join(t.TempDir(), "till.yaml")
	c.must(os.WriteFile(file, []byte("name: till\ncpus: 2\ndescription: front\n"), 0o600))
	c.expectRefusal(c.B, "vm set till --memory 80M", "--pending")
	c.run(c.B, "vm set till --memory 80M --pending")
	c.run(c.B, "vm disk add till size=8M,bus=sata,name=extra --pending")
	for _, want := range []string{"pending guest till", "nothing to change"} {
		if out := c.run(c.B, "apply --pending -f "+file); !strings.Contains(out, want) {
			t.Errorf("apply says %q, want %q", out, want)
		}
	}
	c.run(c.A, "migrate till --to c")
	_, err = c.WaitUntilProtected(t.Context(), 1, patience)
	c.must(err)
	c.powerCut(c.Node("c"))
	c.expectOutput(c.A, "vm ls", "unknown")
	c.runSoon(c.A, "vm wait till")
	c.expectOutput(c.A, "vm ls", "cpus,disks,memory")
	c.must(c.Node("c").PowerOn(t.Context()))
	c.runSoon(c.A, "vm kill till")
	c.run(c.A, "vm start till")
	v, err := c.A.API().VM(t.Context(), "till")
	if err != nil || v.Pending != nil || v.CPUs != 2 || v.Memory != "80MiB" || v.Disks[len(v.Disks)-1].SizeBytes != 8<<20 {
		t.Errorf("after a start, the guest is %+v (%v)", v, err)
	}
	c.run(c.A, "vm set till --protection restart")
	_, err = c.WaitUntilProtected(t.Context(), 1, patience)
	c.must(err)
}
