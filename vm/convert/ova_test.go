package convert

import (
	"bytes"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"reflect"
	"testing"
)

// TestWriteOVA checks that both tar and the importer can read a written OVA.
func TestWriteOVA(t *testing.T) {
	path := filepath.Join(t.TempDir(), "web.ova")
	file, err := os.Create(path)
	if err != nil {
		t.Fatal(err)
	}
	want := SourceGuest{
		DescriptionFormat: "OVF", Name: "web", CPUs: 2, Memory: 2 << 30, Firmware: BIOS, OS: "otherGuest64",
		Disks: []Disk{{File: "web-disk1.vmdk", Size: 1 << 30, Bus: "sata", Slot: "sata0:0"}, {File: "web-disk2.vmdk", Size: 1 << 20, Bus: "sata", Slot: "sata0:1"}},
		NICs:  []NIC{{MAC: "52:54:00:12:34:56", Network: "a <b> & c", Model: "e1000"}},
	}
	content := [][]byte{bytes.Repeat([]byte("one"), 1000), []byte("two")}
	err = WriteOVA(file, want, func(i int, to io.Writer) (int64, error) {
		n, err := to.Write(content[i])
		return int64(n), err
	})
	if err != nil || file.Close() != nil {
		t.Fatal(err)
	}
	if out, err := exec.CommandContext(t.Context(), "tar", "-tf", path).CombinedOutput(); err != nil || string(out) != "web.ovf\nweb.mf\nweb-disk1.vmdk\nweb-disk2.vmdk\n" {
		t.Errorf("tar lists %s, %v", out, err)
	}
	if out, err := exec.CommandContext(t.Context(), "tar", "-xOf", path, "web-disk1.vmdk").Output(); err != nil || !bytes.Equal(out, content[0]) {
		t.Errorf("the first disk has %d bytes, %v", len(out), err)
	}
	set, err := OpenImportSource(t.Context(), path, "")
	if err != nil {
		t.Fatal(err)
	}
	name, text, err := set.ReadVMDescription()
	if err != nil {
		t.Fatal(err)
	}
	if got, err := ParseVMDescription(name, text); err != nil || !reflect.DeepEqual(got, want) {
		t.Errorf("got %+v, %v", got, err)
	}
	if known, err := set.VerifyManifest(t.Context(), name, "web-disk1.vmdk", "web-disk2.vmdk"); err != nil || !known {
		t.Errorf("VerifyManifest: %v, %v", known, err)
	}
}
