//go:build long

package ledger

import (
	"os/exec"
	"testing"

	"vmctl/vm/disk"
)

func TestImagesOnBtrfsKeepTheirIdentity(t *testing.T) {
	c := newCopy(t)
	run := func(script string) {
		t.Helper()
		shell := exec.Command("sh", "-ec", script)
		shell.Dir = c.opts.Dir
		if out, err := shell.CombinedOutput(); err != nil {
			t.Fatalf("%s: %v: %s", script, err, out)
		}
	}
	run("truncate -s 128M drive; mkfs.btrfs -q drive; mkdir pool; mount -o loop drive pool")
	t.Cleanup(func() { run("umount pool") })
	run("mv d pool; ln -s pool/d d; sync d")
	c.bind()
	expectSize := func(when string, want int64) {
		t.Helper()
		if size := c.ReplicatedSize("d"); size != want {
			t.Errorf("%s, the ledger knows a size of %d, want %d", when, size, want)
		}
	}
	c.disks["d"].Seal.File = disk.BirthID(c.file("d"))
	expectSize("with the fingerprint of release 0.3.0", c.size)
	run("cp drive cut; umount pool; mount -o loop cut pool")
	expectSize("after a power cut", c.size)
	run("rm pool/d; umount pool; mount -o loop cut pool; touch pool/d")
	expectSize("for another file", 0)
}
