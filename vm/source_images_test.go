package vm

import (
	"os"
	"testing"
)

// TestRequiredSpace checks the initial and the full space requirement for each kind of disk.
func TestRequiredSpace(t *testing.T) {
	file := t.TempDir() + "/image.raw"
	image, err := os.Create(file)
	if err != nil {
		t.Fatal(err)
	}
	defer image.Close()
	if _, err := image.Write(make([]byte, 3*MiB)); err != nil {
		t.Fatal(err)
	}
	if err := image.Truncate(int64(20 * MiB)); err != nil {
		t.Fatal(err)
	}
	for name, c := range map[string]struct {
		disk          Disk
		here, replica DiskSpaceRequirement
	}{
		"empty":             {Disk{Size: 10 * MiB}, DiskSpaceRequirement{0, 10}, DiskSpaceRequirement{0, 10}},
		"empty, taken":      {Disk{Size: 10 * MiB, Preallocate: true}, DiskSpaceRequirement{10, 10}, DiskSpaceRequirement{0, 10}},
		"a copy":            {Disk{Image: file}, DiskSpaceRequirement{3, 20}, DiskSpaceRequirement{3, 20}},
		"a copy, larger":    {Disk{Image: file, Size: 30 * MiB}, DiskSpaceRequirement{3, 30}, DiskSpaceRequirement{3, 30}},
		"a copy, taken":     {Disk{Image: file, Size: 30 * MiB, Preallocate: true}, DiskSpaceRequirement{30, 30}, DiskSpaceRequirement{3, 30}},
		"a disk that is so": {Disk{Path: file}, DiskSpaceRequirement{}, DiskSpaceRequirement{3, 20}},
	} {
		spec := Spec{Name: "x", Disks: []Disk{c.disk}}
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
