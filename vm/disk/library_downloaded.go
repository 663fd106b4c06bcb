package disk

import (
	"os"
	"path/filepath"
)

// IsDownloadedImage reports whether a file was downloaded by an ImageDownloadCache, whichever path or
// symlink names it. It looks for the library's metadata files next to the file, which move with the
// state directory.
func IsDownloadedImage(path string) bool {
	real, err := filepath.EvalSymlinks(path)
	if err != nil {
		return false
	}
	for _, record := range []string{downloadStateFileName, entryFileName} { // in this order, as the entry file is written before the state file is removed
		if _, err := os.Lstat(filepath.Join(filepath.Dir(real), record)); err == nil {
			return true
		}
	}
	return false
}
