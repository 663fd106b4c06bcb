package sandbox

import (
	"os"
	"testing"

	"golang.org/x/sys/unix"

	"vmctl/store/mounts"
)

func TestToolKeepsTheUserOnNFS(t *testing.T) {
	dir := t.TempDir()
	var stat unix.Stat_t
	must(t, os.WriteFile(dir+"/old", nil, 0o600), unix.Stat(dir+"/old", &stat))
	for fsType, isNFS := range map[string]bool{"nfs": true, "nfs4": true, "ext4": false} {
		table := mounts.Table{{FSType: fsType, Mountpoint: dir, Major: int(unix.Major(stat.Dev)), Minor: int(unix.Minor(stat.Dev))}}
		for path, want := range map[string]bool{dir + "/old": isNFS, dir + "/new": isNFS, "/proc/version": false} {
			if why := (Access{Write: []string{path}}).whyNeedsAgentUser(table); (why != "") != want {
				t.Errorf("%s with %s: %q", path, fsType, why)
			}
		}
	}
}
