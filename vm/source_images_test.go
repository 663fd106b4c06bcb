package vm

import (
	"os"
	"testing"

	"vmctl/vm/specs"
)

// TestRequiredSpace checks the initial and the full space requirement for each kind of disk.
func TestRequiredSpace(t *testing.T) {
	file := t.TempDir() + "/image.raw"
	image, err := os.Create(file)
	if err != nil {
		t.Fatal(err)
	}
	defer image.Close()
	if _, err := image.Write(make([]byte, 3*specs.MiB)); err != nil {
		t.Fatal(err)
	}
	if err := image.Truncate(int64(20 * specs.MiB)); err != nil {
		t.Fatal(err)
	}
	for name, c := range map[string]struct {
		disk          specs.Disk
		here, replica DiskSpaceRequirement
	}{
		"empty":             {specs.Disk{Size: 10 * specs.MiB}, DiskSpaceRequirement{0, 10}, DiskSpaceRequirement{0, 10}},
		"empty, taken":      {specs.Disk{Size: 10 * specs.MiB, Preallocate: true}, DiskSpaceRequirement{10, 10}, DiskSpaceRequirement{0, 10}},
		"a copy":            {specs.Disk{Image: file}, DiskSpaceRequirement{3, 20}, DiskSpaceRequirement{3, 20}},
		"a copy, larger":    {specs.Disk{Image: file, Size: 30 * specs.MiB}, DiskSpaceRequirement{3, 30}, DiskSpaceRequirement{3, 30}},
		"a copy, taken":     {specs.Disk{Image: file, Size: 30 * specs.MiB, Preallocate: true}, DiskSpaceRequirement{30, 30}, DiskSpaceRequirement{3, 30}},
		"a disk that is so": {specs.Disk{Path: file}, DiskSpaceRequirement{}, DiskSpaceRequirement{3, 20}},
	} {
		spec := specs.Spec{Name: "x", Disks: []specs.Disk{c.disk}}
		images, err := InspectSourceImages(t.Context(), spec, Host{})
		if err != nil {
			t.Fatal(err)
		}
		here, replica := images.RequiredSpace(spec)
		mib := func(r DiskSpaceRequirement) DiskSpaceRequirement {
			return DiskSpaceRequirement{r.Initial >> 20, r.Full >> 20}
		}
		if mib(here) != c.here || mib(replica) != c.replica {
			t.Errorf("%s: %+v here and %+v for the replica, want %+v and %+v", name, here, replica, c.here, c.replica)
		}
	}
}
