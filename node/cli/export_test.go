package cli

import "testing"

// TestExportNameProblem checks that export rejects a file name that misrepresents the file's
// format.
func TestExportNameProblem(t *testing.T) {
	for file, want := range map[string]bool{"till.vdi": true, "till.VHD": true, "/mnt/usb/": true, "till.vhdx": false, "till": false, "till.2026": false} {
		if why := exportNameProblem(file, ""); (why != "") != want {
			t.Errorf("%s: %q", file, why)
		}
	}
	if why := exportNameProblem("till.img", "qcow2"); why != "" {
		t.Errorf("with --format: %s", why)
	}
}
