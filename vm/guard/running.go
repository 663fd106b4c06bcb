package guard

import (
	"os"
	"path/filepath"
	"strings"

	"golang.org/x/sys/unix"
)

// ListRunning returns the configurations of all guards that run on this host as the current user,
// regardless of which agent started them. It skips guards whose configuration is unreadable.
func ListRunning() (configs []LaunchConfig) {
	lines, _ := filepath.Glob("/proc/[0-9]*/cmdline") // the pattern is valid
	for _, path := range lines {
		line, _ := os.ReadFile(path) // the process may have exited
		args := strings.Split(strings.TrimSuffix(string(line), "\x00"), "\x00")
		if len(args) != 3 || args[1] != "guard" || !isOwnProcess(filepath.Dir(path)) {
			continue
		}
		if info, err := os.Stat(args[2]); err != nil || !info.Mode().IsRegular() {
			continue
		}
		if launch, err := readLaunch(args[2]); err == nil {
			configs = append(configs, launch)
		}
	}
	return configs
}

// isOwnProcess reports whether a /proc/PID directory belongs to the current user. The check keeps
// other users' processes from posing as guards.
func isOwnProcess(procDir string) bool {
	var stat unix.Stat_t
	return unix.Stat(procDir, &stat) == nil && int(stat.Uid) == os.Geteuid()
}
