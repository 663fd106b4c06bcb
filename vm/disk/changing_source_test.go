package disk

import (
	"os"
	"strings"
	"testing"
	"time"
)

// TestCopyOfAChangingImageFails has a hypervisor write to one of an image's files while qemu-img reads them.
func TestCopyOfAChangingImageFails(t *testing.T) {
	for name, test := range map[string]struct{ make, image, written string }{
		"single file":  {"cp f.qcow2 a", "a", "a"},
		"flat extent":  {`mv f a-flat.vmdk; printf '` + descriptor + `RW 2048 FLAT "a-flat.vmdk" 0\n' >a.vmdk`, "a.vmdk", "a-flat.vmdk"},
		"backing file": {"chmod a-w f; qemu-img create -q -f qcow2 -F raw -b f a", "a", "f"},
	} {
		t.Run(name, func(t *testing.T) {
			dir := hostDir(t)
			imageShell(t, dir, test.make+"; truncate -s 1M copy")
			image, err := InspectImage(t.Context(), QEMUImg{}, dir+"/"+test.image)
			if err != nil {
				t.Fatal(err)
			}

			written := dir + "/" + test.written
			write := func(float64) {
				err := os.Chtimes(written, time.Time{}, time.Now().Add(time.Minute))
				if err != nil {
					t.Error(err)
				}
			}
			err = UntrustedImageConverter{}.Convert(t.Context(), image.source, dir+"/copy", "raw", write)
			if err == nil || !strings.Contains(err.Error(), written+" has changed") {
				t.Errorf("the copy ends with %v", err)
			}
		})
	}
}
