package doctor

import (
	"io/fs"
	"os"
	"slices"
	"testing"
	"testing/fstest"
)

func TestCoverOfStackedDevices(t *testing.T) {
	tree, root := fstest.MapFS{}, t.TempDir()
	for path, text := range map[string]string{
		"sda/sda1/partition": "1", "dm-0/dm/uuid": "CRYPT-LUKS2-1-data", "dm-1/dm/uuid": "CRYPT-INTEGRITY-data", "dm-2/dm/name": "my--vg-thin_tdata",
		"md0/md0p1/partition": "1", "zram0/comp_algorithm": "lz4", "zram1/comp_algorithm": "lz4", "zram1/backing_dev": "/dev/sda1",
	} {
		tree["block/"+path] = &fstest.MapFile{Data: []byte(text + "\n")}
	}
	for _, link := range [][2]string{{"dm-1", "sda"}, {"dm-2", "dm-0"}, {"md0", "dm-0"}, {"md1", "dm-0"}, {"md1", "sda"}} {
		tree["block/"+link[0]+"/slaves/"+link[1]] = &fstest.MapFile{Mode: fs.ModeSymlink, Data: []byte("../../" + link[1])}
	}
	if err := os.CopyFS(root, tree); err != nil {
		t.Fatal(err)
	}
	for device, want := range map[string]cover{
		"sda/sda1": uncovered, "dm-0": byDMCrypt, "dm-1": uncovered, "md0/md0p1": byDMCrypt, "md1": uncovered, "zram0": inMemory, "zram1": uncovered,
	} {
		if got, err := coverOfDevices(root + "/block/" + device); got != want {
			t.Errorf("%s %s, but %s: %v", device, want, got, err)
		}
	}
	for location, want := range map[string]Grade{"lvmthin:my-vg/thin": GradeOK, "lvmthin:my/vg-thin": GradeWarning, "/dev/absent": GradeWarning} {
		if f := (secretPlace{}).finding(sysfs(root).coverOf(location)); f.Grade != want {
			t.Errorf("%s: %+v", location, f)
		}
	}
}

func TestSecretPlacesIncludeSwapAndDisksOutsidePools(t *testing.T) {
	places := SecretPlaces{Pools: map[string]string{"local": "dir:/state", "big": "dir:/big"}, Disks: []string{"/big/a/disk", "/bigger/disk"}}
	var got []string
	for _, place := range places.list("Filename\tType\n/dev/sda2 partition\n/my\\040swap\tfile\n") {
		got = append(got, place.location)
	}
	if want := []string{"/state", "/big", "/bigger/disk", "/dev/sda2", "/my swap"}; !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}

func TestUnavailablePoolIsNotJudged(t *testing.T) {
	places := SecretPlaces{Pools: map[string]string{"big": "dir:/dev/shm"}, Problems: map[string]string{"big": "it is not mounted"}}
	if f := CheckEncryption(t.Context(), places)[0]; f.Found != "not tested for pool big at /dev/shm: it is not mounted" {
		t.Errorf("got %+v", f)
	}
}
