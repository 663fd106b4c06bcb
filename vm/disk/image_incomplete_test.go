package disk

import (
	"crypto/rand"
	"os"
	"strings"
	"testing"
)

// TestInspectRefusesIncomplete checks that a truncated image, as left by an interrupted download,
// is rejected while the intact image is accepted.
func TestInspectRefusesIncomplete(t *testing.T) {
	dir := t.TempDir()
	raw := dir + "/raw"
	data := make([]byte, 8<<20)
	if _, err := rand.Read(data); err != nil { // an empty disk takes no space in some formats
		t.Fatal(err)
	}
	if err := os.WriteFile(raw, data, 0o600); err != nil {
		t.Fatal(err)
	}
	for _, kind := range []string{"qcow2", "vmdk", "vmdk,streamOptimized", "vmdk,monolithicFlat", "vhdx", "vhdx,fixed", "vdi", "vpc", "qed"} {
		format, subformat, _ := strings.Cut(kind, ",")
		path, args := dir+"/disk."+format, []string{"convert", "-S", "0", "-O", format}
		if subformat != "" {
			args = append(args, "-o", "subformat="+subformat)
		}
		imageQemuImg(t, append(args, raw, path)...)
		check := func() error {
			_, err := InspectImage(t.Context(), QEMUImg{}, path)
			return err
		}
		if err := check(); err != nil {
			t.Errorf("a whole %s: %v", kind, err)
		}
		file := path
		if subformat == "monolithicFlat" {
			file = dir + "/disk-flat.vmdk"
		}
		stat, err := os.Stat(file)
		if err != nil {
			t.Fatal(err)
		}
		for _, quarters := range []int64{3, 1} {
			if err := os.Truncate(file, stat.Size()*quarters/4); err != nil {
				t.Fatal(err)
			}
			if err := check(); err == nil || !strings.Contains(err.Error(), "damaged or incomplete") {
				t.Errorf("%d quarters of a %s: %v", quarters, kind, err)
			}
		}
	}
}
