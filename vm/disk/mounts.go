package disk

import (
	"os"
	"path/filepath"
	"strings"
)

// MissingFstabMount returns the mount point that /etc/fstab lists for path, if that file system is
// not mounted. Otherwise it returns "".
func MissingFstabMount(path string) string {
	fstab, err := os.ReadFile("/etc/fstab")
	if err != nil {
		return ""
	}
	mountinfo, err := os.ReadFile("/proc/self/mountinfo")
	if err != nil {
		return ""
	}
	return missingMount(path, string(fstab), string(mountinfo))
}

// fstabUnescaper decodes the octal escapes that fstab and mountinfo use in paths.
var fstabUnescaper = strings.NewReplacer(`\040`, " ", `\011`, "\t", `\134`, `\`)

func missingMount(path, fstab, mountinfo string) (missing string) {
	isMounted := map[string]bool{"/": true}
	for line := range strings.Lines(mountinfo) {
		if fields := strings.Fields(line); len(fields) > 4 {
			isMounted[fstabUnescaper.Replace(fields[4])] = true
		}
	}
	for line := range strings.Lines(fstab) {
		fields := strings.Fields(line)
		if len(fields) < 2 || strings.HasPrefix(fields[0], "#") {
			continue
		}
		point := filepath.Clean(fstabUnescaper.Replace(fields[1]))
		if !isMounted[point] && strings.HasPrefix(path, point+"/") && len(point) > len(missing) {
			missing = point
		}
	}
	return missing
}
