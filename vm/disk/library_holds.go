package disk

import (
	"os"
	"path/filepath"
)

// Holds reports whether a file came from the network, by whatever path or link it is named.
// It goes by the library's records beside the file, which move with the state directory.
func Holds(path string) bool {
	real, err := filepath.EvalSymlinks(path)
	if err != nil {
		return false
	}
	for _, record := range []string{partInfo, entryName} { // the second is written before the first is removed
		if _, err := os.Lstat(filepath.Join(filepath.Dir(real), record)); err == nil {
			return true
		}
	}
	return false
}
