package vm

import (
	"fmt"
	"os"
	"path/filepath"
)

// libTPMSPaths returns the places where distributions install libtpms.
func libTPMSPaths() []string {
	multiarch, _ := filepath.Glob("/usr/lib/*-linux-gnu/libtpms.so.0") // the pattern is valid
	return append(multiarch, "/usr/lib64/libtpms.so.0")
}

// InstalledLibTPMS returns N if this host has libtpms 0.N, and 0 if it has none.
func InstalledLibTPMS() int { return libTPMSRelease(libTPMSPaths()) }

// libTPMSRelease reads the release from a link's target, such as libtpms.so.0.9.2. swtpm does not report it.
func libTPMSRelease(links []string) (release int) {
	for _, link := range links {
		target, _ := os.Readlink(link) // a missing link matches nothing
		_, err := fmt.Sscanf(filepath.Base(target), "libtpms.so.0.%d", &release)
		if err == nil {
			return release
		}
	}
	return 0
}
