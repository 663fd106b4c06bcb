package disk

import (
	"os"
	"path/filepath"
	"strings"
)

// MissingMount returns the mount point of a file system that path should be on according to
// /etc/fstab, but that is not mounted. It returns "" if there is none.
func Unmounted(path string) string {
	named, err := os.ReadFile("/etc/fstab")
	if err != nil {
		return ""
	}
	mounted, err := os.ReadFile("/proc/self/mountinfo")
	if err != nil {
		return ""
	}
	return unmounted(path, string(named), string(mounted))
}

// fstabUnescaper decodes the octal escapes that fstab and mountinfo use in paths.
var blanks = strings.NewReplacer(`\040`, " ", `\011`, "\t", `\134`, `\`)

func unmounted(path, named, mounted string) (missing string) {
	there := map[string]bool{"/": true}
	for line := range strings.Lines(mounted) {
		if words := strings.Fields(line); len(words) > 4 {
			there[blanks.Replace(words[4])] = true
		}
	}
	for line := range strings.Lines(named) {
		words := strings.Fields(line)
		if len(words) < 2 || strings.HasPrefix(words[0], "#") {
			continue
		}
		point := filepath.Clean(blanks.Replace(words[1]))
		if !there[point] && strings.HasPrefix(path, point+"/") && len(point) > len(missing) {
			missing = point
		}
	}
	return missing
}
